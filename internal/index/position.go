package index

import (
	"strings"

	"github.com/starling-kv/starling/kv"
)

// MaxPositionBytes is the length of the longest result of [Position].
const MaxPositionBytes = 2*(MaxValueBytes+kv.MaxKeyBytes) + 4

// A part of a position ends in terminator. Zero bytes within it are escaped, so that it sorts before every longer part.
const terminator, escapedZero = "\x00\x00", "\x00\xff"

// Position returns the place of a key's entry in an index, or in its group's part of the index. Positions sort bytewise: by
// value, and then by name. No position is a prefix of another.
func Position(v Value, name string) string {
	return escape(string(v)) + terminator + escape(name) + terminator
}

// Below returns a bound that sorts below the positions of v, and above those of all lower values.
func Below(v Value) string { return escape(string(v)) + terminator }

// Above returns a bound that sorts above the positions of v, and below those of all higher values.
func Above(v Value) string { return escape(string(v)) + "\x00\x01" }

// SplitPosition is the inverse of [Position]. ok is false for any other input.
func SplitPosition(position string) (v Value, name string, ok bool) {
	value, rest, _ := strings.Cut(position, terminator)
	v, name = Value(unescape(value)), unescape(strings.TrimSuffix(rest, terminator))
	return v, name, name != "" && len(name) <= kv.MaxKeyBytes && len(v) <= MaxValueBytes && position == Position(v, name)
}

func escape(s string) string   { return strings.ReplaceAll(s, "\x00", escapedZero) }
func unescape(s string) string { return strings.ReplaceAll(s, escapedZero, "\x00") }

// Range selects entries of an index.
type Range struct {
	ID    ID
	Group string // see [Definition.GroupOf]
	// After and Before are exclusive bounds of the positions. An empty one is open.
	After, Before string
	// Prefix selects only the keys that begin with it. The other entries do not count toward a limit, so they cannot affect a page.
	Prefix  string
	Reverse bool // begin with the highest position
}

// Holders returns the range of the entries that have the value v in a group.
func (d *Definition) Holders(group string, v Value) Range {
	return Range{ID: d.ID, Group: group, After: Below(v), Before: Above(v)}
}

// Entry says that a key has a value in an index, or once had it.
type Entry struct {
	Value Value
	Slot  kv.Slot
}

// Position returns the [Position] of e.
func (e *Entry) Position() string { return Position(e.Value, e.Slot.Key.Name) }
