package kv

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"strings"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/internal/wire"
)

// Limits checked at the door. They are part of the formats: a stored key or
// name over them is refused as damage.
const (
	MaxKeyBytes    = 2 << 10
	MaxBucketBytes = 128
	// MaxItemBytes is the length up to which the name of an item is stored as it is: see [StoredName].
	MaxItemBytes = 2 << 10
	// MaxN is the largest number of replicas that a request may ask for.
	MaxN = 16
)

// ItemKind says in what kind of collection an item is. It is stored and travels:
// values are never reused.
type ItemKind uint8

// The kinds of item. Zero is the key's own record, which is no item.
const (
	ItemSet     ItemKind = 1 // a member of a set
	ItemHash    ItemKind = 2 // a field of a hash
	ItemZSet    ItemKind = 3 // a member of a sorted set, whose value is its score
	ItemReceipt ItemKind = 4 // the receipt of an increment: see [Record.Receive]
	ItemList    ItemKind = 5 // a part of a list: see package chain
	ItemStream  ItemKind = 6 // a part of a stream, likewise

	lastItemKind = ItemStream
)

var itemKindNames = [...]string{"value", "set", "hash", "zset", "receipt", "list", "stream"}

// String returns the name of the collection.
func (k ItemKind) String() string {
	if int(k) < len(itemKindNames) {
		return itemKindNames[k]
	}
	return fmt.Sprintf("kind %d", uint8(k))
}

// ParseItemKind reads what [ItemKind.String] writes.
func ParseItemKind(s string) (ItemKind, error) {
	for kind := ItemSet; kind <= lastItemKind; kind++ {
		if itemKindNames[kind] == s {
			return kind, nil
		}
	}
	return 0, fmt.Errorf("items of kind %q are not known to this version", s)
}

// Key names a record: a bucket and, within it, any bytes. Under a key may stand
// items, each a record of its own: Kind and Item name one. Bucket and name alone
// place a record, so that the items of a key are where the key is.
type Key struct {
	Bucket string
	Name   string
	Kind   ItemKind
	Item   string
}

// Of returns the key of an item under k.
func (k Key) Of(kind ItemKind, item string) Key {
	return Key{Bucket: k.Bucket, Name: k.Name, Kind: kind, Item: item}
}

// Own returns the key under which k stands: itself, unless it is that of an item.
func (k Key) Own() Key { return Key{Bucket: k.Bucket, Name: k.Name} }

// Size is how many bytes name the record.
func (k Key) Size() int { return len(k.Bucket) + len(k.Name) + len(k.Item) }

// Compare orders keys by bucket, name, kind and item.
func (k Key) Compare(o Key) int {
	return cmp.Or(cmp.Compare(k.Bucket, o.Bucket), cmp.Compare(k.Name, o.Name), cmp.Compare(k.Kind, o.Kind), cmp.Compare(k.Item, o.Item))
}

// String returns bucket/name, and of an item its kind and name, quoted where they
// are not printable.
func (k Key) String() string {
	if k.Kind != 0 {
		return k.Bucket + "/" + quoted(k.Name) + " " + k.Kind.String() + " " + quoted(k.Item)
	}
	return k.Bucket + "/" + quoted(k.Name)
}

func quoted(s string) string {
	if q := fmt.Sprintf("%q", s); q != `"`+s+`"` {
		return q
	}
	return s
}

// Hash returns the place of the key in the 64-bit xxhash space. Keys of one group share its first
// bits, which place them, and nothing else.
func (k Key) Hash() uint64 {
	hash := k.hash()
	if group, ok := k.Group(); ok && group.Name != k.Name {
		const rest = 1<<(64-groupBits) - 1
		hash = group.hash()&^rest | hash&rest
	}
	return hash
}

// hash is that of bucket and name. A bucket holds no NUL, so that the separator keeps them apart.
func (k Key) hash() uint64 {
	var buf [256]byte
	b := append(buf[:0], k.Bucket...)
	b = append(b, 0)
	b = append(b, k.Name...)
	return xxhash.Sum64(b)
}

// Spread is a hash that tells the records of one leaf apart, those of one key's
// items too. Of a key's own record it is [Key.Hash].
func (k Key) Spread() uint64 {
	if k.Kind == 0 {
		return k.Hash()
	}
	var buf [256]byte
	b := append(binary.BigEndian.AppendUint64(buf[:0], k.Hash()), byte(k.Kind))
	return xxhash.Sum64(append(b, k.Item...))
}

// Validate reports what is wrong with the key, in words for its author.
func (k Key) Validate() error {
	switch {
	case k.Bucket == "" || len(k.Bucket) > MaxBucketBytes:
		return fmt.Errorf("a bucket has 1 to %d characters, this one has %d", MaxBucketBytes, len(k.Bucket))
	case strings.ContainsFunc(Ungrouped(k.Bucket), notBucketRune):
		return fmt.Errorf("bucket %q: use letters, digits, '.', '_' and '-' only, and %s, %s or %s at the end if its keys are to be groups",
			k.Bucket, GroupSlot, GroupTag, GroupAll)
	case k.Bucket == "." || k.Bucket == "..":
		return fmt.Errorf("bucket %q: the names '.' and '..' are not allowed", k.Bucket)
	case k.Name == "":
		return fmt.Errorf("the key is empty: a key has 1 to %d bytes", MaxKeyBytes)
	case len(k.Name) > MaxKeyBytes:
		return fmt.Errorf("a key has at most %d bytes, this one has %d: hash or shorten it", MaxKeyBytes, len(k.Name))
	}
	return k.CheckItem()
}

// CheckItem is the part of [Key.Validate] that concerns the item.
func (k Key) CheckItem() error {
	most := MaxItemBytes
	if k.Kind == ItemReceipt {
		most = maxReceiptBytes
	}
	switch {
	case k.Kind == 0 && k.Item == "":
		return nil
	case k.Kind == 0 || k.Kind > lastItemKind:
		return fmt.Errorf("an item of kind %d is not known to this version", k.Kind)
	case k.Item == "":
		return errors.New("the name of an item is empty: it needs at least 1 byte")
	case len(k.Item) > most && !k.HasLongName():
		return fmt.Errorf("an item is stored under a name of 1 to %d bytes, this one has %d", most, len(k.Item))
	}
	return nil
}

// HasLongName reports whether k names an item with a long name: see [StoredName].
func (k Key) HasLongName() bool { return Item{Kind: k.Kind, Name: k.Item}.HasLongName() }

// itemMark ends the bucket of an item's key where keys travel: the kind follows it.
// No bucket holds it, so that a version that knows no items refuses the key.
const itemMark = 0

// AppendKey appends the encoding of k: bucket and name; of an item the bucket ends
// in a mark and the kind, and its name follows.
func AppendKey(dst []byte, k Key) []byte {
	if k.Kind == 0 {
		return wire.AppendString(wire.AppendString(dst, k.Bucket), k.Name)
	}
	dst = binary.AppendUvarint(dst, uint64(len(k.Bucket)+2))
	dst = append(append(dst, k.Bucket...), itemMark, byte(k.Kind))
	return wire.AppendString(wire.AppendString(dst, k.Name), k.Item)
}

// ReadKey reads what [AppendKey] writes and refuses keys that are not valid.
func ReadKey(rd *wire.Reader) Key {
	k := Key{Bucket: rd.String(MaxBucketBytes + 2), Name: rd.String(MaxKeyBytes)}
	if at := len(k.Bucket) - 2; at >= 0 && k.Bucket[at] == itemMark {
		k.Bucket, k.Kind = k.Bucket[:at], ItemKind(k.Bucket[at+1])
		k.Item = rd.String(maxReceiptBytes)
		if k.Kind == 0 {
			rd.Fail(wire.ErrBadValue)
		}
	}
	if rd.Err() == nil {
		if err := k.Validate(); err != nil {
			rd.Fail(err)
		}
	}
	return k
}

const bucketAlphabet = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789._-"

func notBucketRune(r rune) bool { return !strings.ContainsRune(bucketAlphabet, r) }

// Slot is where a node keeps a record: among the keys that it owns (Target is
// zero), or as a hint that it holds for the owner Target, for which it stands in.
type Slot struct {
	Target    NodeID
	Partition uint16
	Key       Key
}
