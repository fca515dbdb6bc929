// Package exportfile defines the JSON Lines format of starling export, which docs/reference/formats.md describes.
//
// A file consists of a [Header], a [Line] or several for each key, and a [Trailer]. A line holds a bounded
// part of a key, so no reader or writer needs a whole collection in memory. Importing a line twice has the
// same effect as importing it once.
package exportfile

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// The types of lines.
const (
	TypeHeader = "header"
	TypeValue  = "value"
	TypeSet    = "set"
	TypeHash   = "hash"
	TypeZSet   = "zset"
	TypeList   = "list"
	TypeStream = "stream"
	TypeGroup  = "group"
	TypeEnd    = "end"
)

// Line is one part of a key. Type determines which one of the fields after Expires is set.
type Line struct {
	Key  jsontext.Text `json:"key"`
	Type string        `json:"type"`
	// Part numbers the lines of a key from 0. Importing part 0 replaces the key, and later parts add to it.
	Part int `json:"part,omitempty"`
	// Expires is the expiry of a key with collections. Values have their own.
	Expires time.Time `json:"expires,omitzero"`
	// Index is the number of siblings in the key's earlier lines, if they do not fit into one.
	Index int `json:"index,omitempty"`

	Values  []Value         `json:"values,omitempty"` // siblings, oldest first
	Members []Data          `json:"members,omitempty"`
	Fields  map[string]Data `json:"fields,omitempty"` // the names are encoded by [EncodeFieldName]
	Scores  []Score         `json:"scores,omitempty"`
	List    *List           `json:"list,omitempty"`
	Stream  *Stream         `json:"stream,omitempty"`
	Group   *Group          `json:"group,omitempty"`
}

// Value is a key's value, one of its siblings, or the total of a counter.
type Value struct {
	Data            *Data                    `json:"data"`
	ContentType     jsontext.Text            `json:"content_type,omitempty"`
	ContentEncoding jsontext.Text            `json:"content_encoding,omitempty"`
	Meta            map[string]jsontext.Text `json:"meta,omitempty"`
	Expires         time.Time                `json:"expires,omitzero"`
}

// Score is a member of a sorted set.
type Score struct {
	Item  *Data      `json:"item"`
	Score *kv.Number `json:"score"`
}

// List holds consecutive elements of a list. Index is the position of the first of them.
type List struct {
	Index    int    `json:"index"`
	Elements []Data `json:"elements"`
}

// Stream holds a stream's counters and some of its entries, in the order of their IDs.
type Stream struct {
	LastID       ID      `json:"last_id"`
	MaxDeletedID ID      `json:"max_deleted_id"`
	EntriesAdded uint64  `json:"entries_added"`
	Entries      []Entry `json:"entries,omitempty"`
}

// Entry is a stream entry. Fields alternates between names and values, because names may repeat.
type Entry struct {
	ID     ID     `json:"id"`
	Fields []Data `json:"fields"`
}

// Group holds a consumer group, all its consumers, and some of its pending entries.
type Group struct {
	Name            jsontext.Text `json:"name"`
	LastDeliveredID ID            `json:"last_delivered_id"`
	EntriesRead     *int64        `json:"entries_read"` // nil if deletions have made the number unknown
	Consumers       []Consumer    `json:"consumers,omitempty"`
	Pending         []Pending     `json:"pending,omitempty"`
}

// Consumer is a member of a consumer group.
type Consumer struct {
	Name jsontext.Text `json:"name"`
	Seen time.Time     `json:"seen"`
}

// Pending is a stream entry that was delivered to a consumer and has not been acknowledged.
type Pending struct {
	ID         ID            `json:"id"`
	Consumer   jsontext.Text `json:"consumer"`
	Delivered  time.Time     `json:"delivered"`
	Deliveries int64         `json:"deliveries"`
}

// ID identifies a stream entry. Its JSON form is a string such as "1700000000000-0".
type ID struct{ Time, Sequence uint64 }

// MarshalText implements [encoding.TextMarshaler].
func (id ID) MarshalText() ([]byte, error) {
	return fmt.Appendf(nil, "%d-%d", id.Time, id.Sequence), nil
}

// UnmarshalText implements [encoding.TextUnmarshaler].
func (id *ID) UnmarshalText(b []byte) error {
	_, err := fmt.Sscanf(string(b), "%d-%d", &id.Time, &id.Sequence)
	if err != nil || fmt.Sprintf("%d-%d", id.Time, id.Sequence) != string(b) {
		return fmt.Errorf("%.50q is not a stream ID: write two numbers, such as 1700000000000-0", b)
	}
	return nil
}

func (id ID) isAfter(o ID) bool {
	return id.Time > o.Time || id.Time == o.Time && id.Sequence > o.Sequence
}

// Position says where the export of one collection, or of large siblings, continues. It appears in page cursors, and not in files.
// The zero Position is the beginning.
type Position struct {
	More  bool   `json:"more,omitempty"`  // the collection has more lines
	Name  []byte `json:"name,omitempty"`  // the next item, or the consumer group
	Index int    `json:"index,omitempty"` // the next sibling, or the next element of a list
	State []byte `json:"state,omitempty"` // digest of the siblings or the list, which shows whether they have changed
	ID    ID     `json:"id,omitzero"`     // the next stream entry or pending entry
	Group bool   `json:"group,omitempty"` // the stream's entries are done, and its groups follow
}

// TimeOf converts Unix milliseconds to a time in UTC. It converts 0, which means never, to the zero time.
func TimeOf(millis int64) time.Time {
	if millis == 0 {
		return time.Time{}
	}
	return time.UnixMilli(millis).UTC()
}

// MillisOf is the inverse of [TimeOf]. It converts other times up to 1970 to 1, so that they stay in the past.
func MillisOf(t time.Time) int64 {
	if t.IsZero() {
		return 0
	}
	return max(1, t.UnixMilli())
}

// ParseLine decodes and validates one part of a key.
func ParseLine(b []byte) (*Line, error) {
	l := new(Line)
	if err := decodeStrictly(b, l); err != nil {
		return nil, err
	}
	if err := (kv.Key{Bucket: "any", Name: string(l.Key)}).Validate(); err != nil {
		return nil, err
	}
	if err := cmp.Or(l.checkType(), l.checkIndex()); err != nil {
		return nil, err
	}
	switch l.Type {
	case TypeValue:
		return l, l.checkValues()
	case TypeList:
		if l.List.Index < 0 || l.List.Index > 0 && l.Part == 0 || len(l.List.Elements) == 0 {
			return nil, errors.New(`invalid list: give at least one element, and set "index" to the number of elements in earlier lines`)
		}
		return l, nil
	case TypeStream:
		return l, l.Stream.checkEntries()
	case TypeGroup:
		return l, l.checkGroup()
	}
	_, err := l.ItemOps()
	return l, err
}

// FindFeatures returns the features that a bucket needs to hold the line's data, apart from the data that has expired by now.
func (l *Line) FindFeatures(now time.Time) (used bucket.Features) {
	for i := range l.Values {
		used |= bucket.ValueTTL.If(l.Values[i].Expires.After(now))
	}
	if l.Type != TypeValue && (l.Expires.IsZero() || l.Expires.After(now)) {
		used |= bucket.DataTypes.If(!l.IsQueue()) | bucket.Homes.If(l.IsQueue()) | bucket.KeyExpiry.If(!l.Expires.IsZero())
	}
	return used
}

// IsQueue reports whether the line is part of a list or a stream.
func (l *Line) IsQueue() bool { return l.List != nil || l.Stream != nil || l.Group != nil }

// checkType checks that the line has the data field of its type, and no other.
func (l *Line) checkType() error {
	if !slices.Contains([]string{TypeValue, TypeSet, TypeHash, TypeZSet, TypeList, TypeStream, TypeGroup}, l.Type) {
		return fmt.Errorf("unknown type %.50q: use value, set, hash, zset, list, stream or group", l.Type)
	}
	for _, f := range []struct {
		lineType, name string
		given          bool
	}{
		{TypeValue, "values", len(l.Values) > 0},
		{TypeSet, "members", len(l.Members) > 0},
		{TypeHash, "fields", len(l.Fields) > 0},
		{TypeZSet, "scores", len(l.Scores) > 0},
		{TypeList, TypeList, l.List != nil},
		{TypeStream, TypeStream, l.Stream != nil},
		{TypeGroup, TypeGroup, l.Group != nil},
	} {
		switch matches := l.Type == f.lineType; {
		case matches && !f.given:
			return fmt.Errorf("%q is missing or empty: add it, or remove the line", f.name)
		case !matches && f.given:
			return fmt.Errorf("%q does not belong in a line of type %.50q: set the type to %q", f.name, l.Type, f.lineType)
		}
	}
	return nil
}

func (l *Line) checkIndex() error {
	if l.Index < 0 || l.Index > 0 && (l.Part == 0 || l.Type != TypeValue) {
		return errors.New(`invalid "index": set it only in a line of type value, to the number of siblings in earlier lines`)
	}
	return nil
}

func (l *Line) checkValues() error {
	if !l.Expires.IsZero() {
		return errors.New(`a line of type value cannot have "expires": move it into each of the values`)
	}
	for _, v := range l.Values {
		if v.Data == nil {
			return errors.New(`a value has no "data": add it, and write "" for an empty value`)
		}
		headers := v.ContentType + v.ContentEncoding
		for name, text := range v.Meta {
			if name == "" || strings.Trim(name, "abcdefghijklmnopqrstuvwxyz0123456789!#$%&'*+-.^_`|~") != "" {
				return fmt.Errorf("invalid metadata name %.50q: use lower-case letters, digits and hyphens", name)
			}
			headers += jsontext.Text(name) + text
		}
		if strings.ContainsAny(string(headers), "\r\n\x00") || len(headers) > maxHeaderBytes {
			return fmt.Errorf("the content type and metadata must fit into HTTP headers: use at most %d bytes, and no line breaks", maxHeaderBytes)
		}
	}
	return nil
}

// maxHeaderBytes is the most that a PUT can store as content type and metadata together.
const maxHeaderBytes = 9 << 10

func (s *Stream) checkEntries() error {
	var previous ID
	for _, e := range s.Entries {
		if !e.ID.isAfter(previous) || e.ID.isAfter(s.LastID) {
			return errors.New(`invalid entry ID: the IDs must ascend, starting after 0-0 and ending no later than "last_id"`)
		}
		if len(e.Fields) == 0 || len(e.Fields)%2 != 0 {
			return errors.New(`invalid "fields" in a stream entry: list one or more names, each followed by its value`)
		}
		previous = e.ID
	}
	return nil
}

func (l *Line) checkGroup() error {
	if l.Part == 0 {
		return errors.New("a consumer group cannot be the first part of a key: put it after its stream")
	}
	if n := l.Group.EntriesRead; n != nil && *n < 0 {
		return errors.New(`"entries_read" is negative: write null if the number is unknown`)
	}
	for _, p := range l.Group.Pending {
		if p.ID == (ID{}) || !slices.ContainsFunc(l.Group.Consumers, func(c Consumer) bool { return c.Name == p.Consumer }) {
			return errors.New(`invalid pending entry: give its "id", and a "consumer" that is listed in "consumers"`)
		}
	}
	return nil
}

// ItemOps returns the operations that write the items in a line of a set, hash or sorted set.
func (l *Line) ItemOps() ([]kv.Op, error) {
	ops := slices.Grow([]kv.Op(nil), len(l.Members)+len(l.Fields)+len(l.Scores))
	add := func(kind kv.ItemKind, name, value string) {
		ops = append(ops, kv.Op{Verb: kv.VerbSet, Value: []byte(value)}.Named(kind, name))
	}
	for _, member := range l.Members {
		add(kv.ItemSet, string(member), "")
	}
	for text, value := range l.Fields {
		var name jsontext.Name
		if err := name.UnmarshalText([]byte(text)); err != nil {
			return nil, err
		}
		add(kv.ItemHash, string(name), string(value))
	}
	for _, s := range l.Scores {
		if s.Item == nil || s.Score == nil {
			return nil, errors.New(`a member of a sorted set is incomplete: give both "item" and "score"`)
		}
		add(kv.ItemZSet, string(*s.Item), s.Score.String())
	}
	seen := make(map[string]bool, len(ops))
	for _, op := range ops {
		if err := (kv.Key{Kind: op.Item.Kind, Item: op.Item.Name}).CheckItem(); err != nil {
			return nil, err
		}
		if seen[op.Item.Name] {
			return nil, fmt.Errorf("the item %.50q appears twice: remove one of them", op.Item.Name)
		}
		seen[op.Item.Name] = true
	}
	return ops, nil
}
