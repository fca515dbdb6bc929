// Package index defines secondary indexes: their definitions, the values that they extract from JSON documents, and the
// order of their entries.
//
// An index only proposes keys, and a read decides. Each replica indexes every value that it stores, even a hidden or expired
// one, so entries depend on neither the time nor the bucket's policy. They are never replicated, compared or backed up.
package index

import (
	"encoding/binary"
	"encoding/json/jsontext"
	"errors"
	"fmt"
	"regexp"
	"strings"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
)

// Limits on indexes. They refuse the writes of clients, and never a repair.
const (
	MaxPerBucket    = 8
	MaxEntries      = 64  // the most array elements that one document may have in one index
	MaxValueBytes   = 512 // the longest indexed value
	MaxNameBytes    = 64
	MaxPointerBytes = 256
)

// Type is the JSON type of the values in an index.
type Type uint8

// The types. Their numbers are stored on disk.
const (
	String Type = 1
	Number Type = 2
)

// ParseType is the inverse of [Type.String].
func ParseType(s string) (Type, error) {
	for _, t := range []Type{String, Number} {
		if s == t.String() {
			return t, nil
		}
	}
	return 0, fmt.Errorf("unknown index type %q: use string or number", s)
}

// String returns "string" or "number".
func (t Type) String() string {
	if t == Number {
		return "number"
	}
	return "string"
}

// ID identifies an index in the whole cluster. It is never zero, and never reused after the index is dropped.
type ID uint64

// Definition describes an index. It never changes.
type Definition struct {
	ID      ID
	Bucket  string
	Name    string
	Pointer string // the JSON pointer (RFC 6901) to the indexed field
	Type    Type
	// PerGroup orders the entries by key group first, so that a query needs only the replicas of one group.
	PerGroup bool
	// Unique allows each value at most once in a key group. It implies PerGroup.
	Unique bool
}

var namePattern = regexp.MustCompile(`^[A-Za-z0-9_][A-Za-z0-9._-]*$`)

// CheckName returns an error unless name is valid for an index.
func CheckName(name string) error {
	if len(name) > MaxNameBytes || !namePattern.MatchString(name) {
		return fmt.Errorf("invalid index name: use 1 to %d letters, digits, '_', '.' and '-', and do not begin with '.' or '-'", MaxNameBytes)
	}
	return nil
}

// Validate returns an error if the definition is invalid. It ignores the ID.
func (d *Definition) Validate() error {
	switch {
	case len(d.Pointer) > MaxPointerBytes:
		return fmt.Errorf("the JSON pointer is too long: use at most %d bytes", MaxPointerBytes)
	case d.Pointer == "" || !jsontext.Pointer(d.Pointer).IsValid():
		return fmt.Errorf("invalid JSON pointer %q: name a field, as in /email or /address/city, and write ~ as ~0", d.Pointer)
	case d.Type != String && d.Type != Number:
		return errors.New("unknown index type: use string or number")
	case d.Unique && !d.PerGroup:
		return errors.New("a unique index must be per group: set per_group")
	case d.PerGroup && !kv.Grouped(d.Bucket):
		return fmt.Errorf("bucket %s has no key groups, which a per-group or unique index needs: use a bucket whose name ends in %s, %s or %s",
			d.Bucket, kv.GroupTag, kv.GroupSlot, kv.GroupAll)
	}
	return CheckName(d.Name)
}

// GroupOf returns the part of the index that holds the entries of a key. For a per-group index, that is the key's tag without
// its braces, or "" in a bucket that is one group. Any other index has only the part "". ok is false if the index is per group,
// and the key belongs to no group.
func (d *Definition) GroupOf(name string) (group string, ok bool) {
	if !d.NeedsGroup() {
		return "", true
	}
	key, ok := kv.Key{Bucket: d.Bucket, Name: name}.Group()
	if ok && !kv.HasSlots(d.Bucket) {
		return strings.TrimSuffix(key.Name[1:], "}"), true
	}
	return key.Name, ok
}

// NeedsGroup reports whether a query must name a key group.
func (d *Definition) NeedsGroup() bool { return d.PerGroup && !kv.IsOneGroup(d.Bucket) }

// FormatTag returns the tag of a group, by which its partition is found. It returns "" for the group "".
func FormatTag(group string) string {
	if group == "" {
		return ""
	}
	return "{" + group + "}"
}

// MinDefinitionBytes is the size of the smallest encoded definition.
const MinDefinitionBytes = 14

// Append appends the encoding of d, which is stored on disk.
func Append(dst []byte, d Definition) []byte {
	dst = wire.AppendString(binary.BigEndian.AppendUint64(dst, uint64(d.ID)), d.Bucket)
	dst = append(wire.AppendString(wire.AppendString(dst, d.Name), d.Pointer), byte(d.Type))
	return wire.AppendBool(wire.AppendBool(dst, d.PerGroup), d.Unique)
}

// Read decodes the output of [Append], and rejects an invalid definition.
func Read(rd *wire.Reader) Definition {
	d := Definition{
		ID: ID(rd.Uint64()), Bucket: rd.String(kv.MaxBucketBytes), Name: rd.String(MaxNameBytes), Pointer: rd.String(MaxPointerBytes),
		Type: Type(rd.Byte()), PerGroup: rd.Bool(), Unique: rd.Bool(),
	}
	rd.RejectIf(d.ID == 0 || d.Validate() != nil)
	return d
}
