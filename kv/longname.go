package kv

import (
	"crypto/sha256"
	"slices"
)

// A member of a set or sorted set, or the name of a hash field, may be as long as a value. The name of a record may
// not, because indexes, hints and messages hold thousands of them. So an item with a long name is stored under the first
// [MaxItemBytes] of that name, followed by the SHA-256 hash of the whole name. The rest of the name, its tail, is a
// sibling in the item's record. Repairs copy it with the value, and a removal replaces both.
//
// Stored names sort like full names, except among long names that begin with the same MaxItemBytes. Readers that
// need the exact order sort these by their tails.

// LongNameBytes is the length of the stored form of every name that is longer than [MaxItemBytes].
const LongNameBytes = MaxItemBytes + sha256.Size

// StoredName returns the name under which a member or a field is stored.
func StoredName(name string) string {
	if len(name) <= MaxItemBytes {
		return name
	}
	hash := sha256.Sum256([]byte(name))
	return name[:MaxItemBytes] + string(hash[:])
}

// FullName is the inverse of [StoredName]. The tail is empty unless the name is long.
func FullName(stored, tail string) string {
	if tail == "" {
		return stored
	}
	return stored[:MaxItemBytes] + tail
}

// HasLongName reports whether the item's name is the stored form of a long name.
func (i Item) HasLongName() bool {
	return len(i.Name) == LongNameBytes && i.Kind >= ItemSet && i.Kind <= ItemZSet
}

// Named returns op as an operation on the member or field with the given full name.
func (op Op) Named(kind ItemKind, name string) Op {
	op.Item = Item{Kind: kind, Name: StoredName(name)}
	if len(name) > MaxItemBytes && op.Verb != VerbRemove {
		op.NameTail = name[MaxItemBytes:]
	}
	return op
}

// NameTail returns the sibling that holds the tail of the item's name. Concurrent writes leave several, which are equal.
func (r Record) NameTail() (Version, bool) {
	if i := slices.IndexFunc(r.Live, IsNameTail); i >= 0 {
		return r.Live[i], true
	}
	return Version{}, false
}

// IsNameTail reports whether a sibling holds the tail of a long name.
func IsNameTail(v Version) bool { return v.Value.Kind == KindNameTail }

// putNameTail writes op.NameTail to r, replacing earlier copies. Every write of the item does so, with the
// same timestamp as its value. A removal or an expiry that spares the value therefore spares the tail too.
func (by Author) putNameTail(op *Op, r Record) Record {
	if op.NameTail == "" {
		return r
	}
	tail := ValueOf([]byte(op.NameTail))
	tail.Kind = KindNameTail
	r, _ = by.putSibling(r.Replace(IsNameTail), tail)
	return r
}
