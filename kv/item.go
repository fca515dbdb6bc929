package kv

import (
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"iter"
	"slices"

	"github.com/starling-kv/starling/internal/base/wire"
)

// Item identifies one element of a collection under a key, such as a set member or a hash field. The zero
// Item denotes the key's own value.
type Item struct {
	Kind ItemKind
	Name string
}

// Of returns the key of the item's record, given the key that the item belongs to.
func (i Item) Of(key Key) Key { return key.Of(i.Kind, i.Name) }

// ItemKind is the type of the collection that an item belongs to. Its values are stored on disk and sent
// between nodes, so they must never be reused.
type ItemKind uint8

// String returns the name of the collection type, such as "set".
func (k ItemKind) String() string {
	if name := k.describe().name; name != "" {
		return name
	}
	return fmt.Sprintf("kind %d", uint8(k))
}

// The kinds of collection items. The zero ItemKind denotes the record of the key itself.
const (
	ItemSet     ItemKind = 1 // a member of a set
	ItemHash    ItemKind = 2 // a field of a hash
	ItemZSet    ItemKind = 3 // a member of a sorted set, whose value is its score
	ItemReceipt ItemKind = 4 // a record that deduplicates the retries of an increment: see [Record.Receive]
	ItemList    ItemKind = 5 // a list's header record, or a chunk of its elements
	ItemStream  ItemKind = 6 // a stream's header record, or a chunk of its entries
)

// kindTraits holds the properties of an [ItemKind].
type kindTraits struct {
	name    string // empty if this release does not know the kind
	named   bool   // each element is a record, whose name the client chooses
	chunked bool   // the elements are stored in chunks, which a header record lists
}

// describe is the only list of all kinds. It is a switch, so that the linter notices a missing one.
func (k ItemKind) describe() kindTraits {
	switch k {
	case 0:
		return kindTraits{name: "value"}
	case ItemSet:
		return kindTraits{name: "set", named: true}
	case ItemHash:
		return kindTraits{name: "hash", named: true}
	case ItemZSet:
		return kindTraits{name: "zset", named: true}
	case ItemReceipt:
		return kindTraits{name: "receipt"}
	case ItemList:
		return kindTraits{name: "list", chunked: true}
	case ItemStream:
		return kindTraits{name: "stream", chunked: true}
	}
	return kindTraits{}
}

func (k ItemKind) isKnown() bool { return k.describe().name != "" }

// ItemKinds yields every kind of item in ascending order, including the kinds that clients cannot see.
func ItemKinds() iter.Seq[ItemKind] {
	return func(yield func(ItemKind) bool) {
		for kind := ItemKind(1); kind.isKnown(); kind++ {
			if !yield(kind) {
				return
			}
		}
	}
}

// SelectKinds returns a new slice of the [ItemKinds] for which keep returns true.
func SelectKinds(keep func(ItemKind) bool) []ItemKind {
	kinds := make([]ItemKind, 0, 8)
	for kind := range ItemKinds() {
		if keep(kind) {
			kinds = append(kinds, kind)
		}
	}
	return slices.Clip(kinds)
}

// CollectionKinds returns a new slice of the [ItemKinds] that clients can see.
func CollectionKinds() []ItemKind {
	return SelectKinds(func(kind ItemKind) bool { return HasNamedItems(kind) || IsChunked(kind) })
}

// HasNamedItems reports whether each element of such a collection is a record that the client names, as in a
// set or a hash.
func HasNamedItems(kind ItemKind) bool { return kind.describe().named }

// IsChunked reports whether such a collection is stored as a header record and chunks of elements, as a list
// is. Its records make sense only together.
func IsChunked(kind ItemKind) bool { return kind.describe().chunked }

// ParseItemKind parses the output of [ItemKind.String].
func ParseItemKind(s string) (ItemKind, error) {
	for kind := range ItemKinds() {
		if kind.String() == s {
			return kind, nil
		}
	}
	return 0, fmt.Errorf("items of kind %q are not known to this version", s)
}

// Set members, sorted set members and hash field names may be as long as a value. Each becomes part of a
// record's name. But record names must stay short, because indexes, hints and messages hold thousands of
// them.
//
// So a long name is stored as its first [MaxItemBytes] bytes, followed by the SHA-256 hash of the whole name.
// The remaining bytes, the tail, are stored in the item's record as an extra sibling next to the value. The
// tail is therefore repaired and removed together with the value.
//
// Stored names sort like full names, except among long names that share their first MaxItemBytes bytes.
// Readers that need the exact order sort these by their tails.

// LongNameBytes is the stored length of a set member or hash field name that had to be shortened. Such a name
// keeps its first [MaxItemBytes] bytes, followed by a SHA-256 hash.
const LongNameBytes = MaxItemBytes + sha256.Size

// StoredName returns the name under which a member or a field is stored. A name longer than [MaxItemBytes] is
// shortened to that many bytes plus its SHA-256 hash, and the rest (its tail) is stored in the item's record.
func StoredName(name string) string {
	if len(name) <= MaxItemBytes {
		return name
	}
	hash := sha256.Sum256([]byte(name))
	return name[:MaxItemBytes] + string(hash[:])
}

// FullName is the inverse of [StoredName]. The argument tail is the part that StoredName cut off, and is
// empty if the name was not shortened.
func FullName(stored, tail string) string {
	if tail == "" {
		return stored
	}
	return stored[:MaxItemBytes] + tail
}

// HasLongName reports whether the item's name was too long to store, and has been shortened by [StoredName].
func (i Item) HasLongName() bool {
	return len(i.Name) == LongNameBytes && HasNamedItems(i.Kind)
}

// Named returns op with its target set to the given set member or hash field. A long name is shortened by
// [StoredName], and the rest goes into op.NameTail.
func (op Op) Named(kind ItemKind, name string) Op {
	op.Item = Item{Kind: kind, Name: StoredName(name)}
	if len(name) > MaxItemBytes && op.Verb != VerbRemove {
		op.NameTail = name[MaxItemBytes:]
	}
	return op
}

// NameTail returns the sibling that holds the end of a collection item's name, if the name was too long to be
// part of a key (see [StoredName]). Concurrent writes can leave several such siblings, all with the same
// contents.
func (r Record) NameTail() (Version, bool) {
	if i := slices.IndexFunc(r.Live, IsNameTail); i >= 0 {
		return r.Live[i], true
	}
	return Version{}, false
}

// IsNameTail reports whether v holds the end of a collection item's name that was too long to be part of a
// key. See [StoredName].
func IsNameTail(v Version) bool { return v.Value.Kind == KindNameTail }

// putNameTail stores the end of a set member's or hash field's name, if the name is too long to be part of a
// key. That end (op.NameTail) becomes a sibling in the item's record, and replaces earlier copies. Every
// write of the item stores it again with the value's timestamp, so the name cannot be removed or expire
// before the value.
func (by Author) putNameTail(op *Op, r Record) Record {
	if op.NameTail == "" {
		return r
	}
	tail := ValueOf([]byte(op.NameTail))
	tail.Kind = KindNameTail
	r, _ = by.putSibling(r.Replace(IsNameTail), tail)
	return r
}

// Items summarizes the items of one collection as stored on one node. The summary is stored next to the
// items, so that they can be counted without being read.
type Items struct {
	Records uint64 // number of item records, including those of removed items
	Sum     uint64 // XOR of the records' digests; replicas with equal sums hold the same items
	Shown   uint64 // number of items that have not been removed
	// First and Last bound the times at which the visible items were written. They allow counting the items
	// without reading them after the key has expired. If it expired before First, all of them remain. If it
	// expired after Last, none do.
	First, Last HLC
}

// ItemsOf returns the summary of a collection that has only one item, given that item's record and the
// record's digest.
func ItemsOf(r Record, digest uint64) Items {
	if r.Absent() {
		return Items{}
	}
	i := Items{Records: 1, Sum: digest}
	if last, ok := r.LastShown(); ok {
		i.Shown, i.First, i.Last = 1, last, last
	}
	return i
}

// Count returns the number of visible items that were written at or after since. The result known is false if
// the summary cannot tell, and the items must be read.
func (i Items) Count(since HLC) (n uint64, known bool) {
	switch {
	case i.Shown == 0 || since > i.Last:
		return 0, true
	case since <= i.First:
		return i.Shown, true
	}
	return 0, false
}

// Alike reports whether the summaries i and o describe the same items.
func (i Items) Alike(o Items) bool { return i.Records == o.Records && i.Sum == o.Sum }

// Plus updates i, the summary of a collection, for a write to one of its items. by is the change that
// [Replaced] computed for that write. The counts are unsigned, and may wrap around temporarily while several
// changes are summed.
func (i Items) Plus(by Items) Items {
	switch {
	case i.Last == 0:
		i.First, i.Last = by.First, by.Last
	case by.Last != 0:
		i.First, i.Last = min(i.First, by.First), max(i.Last, by.Last)
	}
	i.Records, i.Sum, i.Shown = i.Records+by.Records, i.Sum^by.Sum, i.Shown+by.Shown
	return i
}

// Replaced returns how a write to one item changes the totals of its collection. old and next are the results
// of [ItemsOf] for the item before and after the write. Apply the change with [Items.Plus].
func Replaced(old, next Items) Items {
	next.Records, next.Sum, next.Shown = next.Records-old.Records, next.Sum^old.Sum, next.Shown-old.Shown
	return next
}

// MaxItemsBytes is the maximum encoded size of an [Items].
const MaxItemsBytes = 8 + 4*binary.MaxVarintLen64

// AppendItems appends the encoding of i.
func AppendItems(dst []byte, i Items) []byte {
	dst = binary.BigEndian.AppendUint64(binary.AppendUvarint(dst, i.Records), i.Sum)
	for _, n := range []uint64{i.Shown, uint64(i.First), uint64(i.Last)} {
		dst = binary.AppendUvarint(dst, n)
	}
	return dst
}

// ReadItems decodes the output of [AppendItems].
func ReadItems(r *wire.Reader) Items {
	return Items{Records: r.Uvarint(), Sum: r.Uint64(), Shown: r.Uvarint(), First: HLC(r.Uvarint()), Last: HLC(r.Uvarint())}
}

// Place is the position of a member in a sorted set. Members are ordered by score, then by name.
type Place struct {
	Score float64
	Name  string
}

// Compare orders two members of a sorted set by score, then by name.
func (p Place) Compare(o Place) int {
	return cmp.Or(cmp.Compare(p.Score, o.Score), cmp.Compare(p.Name, o.Name))
}

// Scores is a query for up to Limit members of a sorted set within a range of scores.
type Scores struct {
	From, To float64 // lowest and highest score, both inclusive
	Reverse  bool    // return the highest scores first
	After    *Place  // last member of the previous page; nil for the first page
	Skip     int     // number of members to skip
	Limit    int
}

// Order compares two members of a sorted set in the direction that the query requests.
func (q *Scores) Order(a, b Place) int {
	if q.Reverse {
		return b.Compare(a)
	}
	return a.Compare(b)
}

// Holds reports whether p is within the score range and comes after q.After.
func (q *Scores) Holds(p Place) bool {
	return p.Score >= q.From && p.Score <= q.To && (q.After == nil || q.Order(p, *q.After) > 0)
}

// Score returns the score stored in r, the record of a sorted set member. It does not consider the expiry of
// the key. The result ok is false if the record holds no score.
func (r Record) Score() (score float64, ok bool) {
	n, found, err := r.Number(0)
	return n.Float(), found && err == nil
}
