package kv

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/internal/base/wire"
)

// Limits on keys and requests, which are checked when a request arrives. They are also part of the storage
// format: a stored key or name that exceeds them is treated as corrupt.
const (
	MaxKeyBytes    = 2 << 10
	MaxBucketBytes = 128
	// MaxItemBytes is the maximum length of a set member or hash field name that is stored unchanged. For
	// longer names, see [StoredName].
	MaxItemBytes = 2 << 10
	// MaxN is the largest replication factor that a request may use.
	MaxN = 16
)

// Key identifies a record by its bucket and a name, which may contain any bytes.
//
// A key can also have items, such as the members of a set, and each item has a record of its own. Kind and
// Item select an item, and are zero for the key's own record. Clients leave them zero. Only Bucket and Name
// determine placement, so items are stored on the same replicas as their key.
type Key struct {
	Bucket string
	Name   string
	Kind   ItemKind
	Item   string
}

// Of returns the key of the record that stores one item of k's collection, such as a set member.
func (k Key) Of(kind ItemKind, item string) Key {
	return Key{Bucket: k.Bucket, Name: k.Name, Kind: kind, Item: item}
}

// Own returns k with Kind and Item cleared, so that it identifies the record of the key itself and not that
// of a collection item.
func (k Key) Own() Key { return Key{Bucket: k.Bucket, Name: k.Name} }

// Size returns the total length in bytes of the bucket, the name and the item name.
func (k Key) Size() int { return len(k.Bucket) + len(k.Name) + len(k.Item) }

// Compare orders keys by bucket, name, kind and item.
func (k Key) Compare(o Key) int {
	return cmp.Or(cmp.Compare(k.Bucket, o.Bucket), cmp.Compare(k.Name, o.Name), cmp.Compare(k.Kind, o.Kind), cmp.Compare(k.Item, o.Item))
}

// String formats the key as bucket/name, followed by the kind and name of the item if there is one. Names
// with unprintable characters are quoted.
func (k Key) String() string {
	if k.Kind != 0 {
		return k.Bucket + "/" + quoteIfNeeded(k.Name) + " " + k.Kind.String() + " " + quoteIfNeeded(k.Item)
	}
	return k.Bucket + "/" + quoteIfNeeded(k.Name)
}

func quoteIfNeeded(s string) string {
	if q := fmt.Sprintf("%q", s); q != `"`+s+`"` {
		return q
	}
	return s
}

// Hash returns the key's position in the 64-bit hash space. Keys that can change together atomically (see
// [Key.Group]) share the high bits, which select the partition, and differ in the remaining bits.
func (k Key) Hash() uint64 {
	hash := k.hashName()
	if group, ok := k.Group(); ok && group.Name != k.Name {
		const rest = 1<<(64-groupBits) - 1
		hash = group.hashName()&^rest | hash&rest
	}
	return hash
}

// hashName hashes the bucket and the name. A NUL byte separates them, which is unambiguous because bucket
// names cannot contain it.
func (k Key) hashName() uint64 {
	var buf [256]byte
	b := append(buf[:0], k.Bucket...)
	b = append(b, 0)
	b = append(b, k.Name...)
	return xxhash.Sum64(b)
}

// Spread returns a hash that, unlike [Key.Hash], differs between the collection items of one key. It
// distinguishes the records within a Merkle tree leaf. If k is not an item, it equals [Key.Hash].
func (k Key) Spread() uint64 {
	if k.Kind == 0 {
		return k.Hash()
	}
	var buf [256]byte
	b := append(binary.BigEndian.AppendUint64(buf[:0], k.Hash()), byte(k.Kind))
	return xxhash.Sum64(append(b, k.Item...))
}

// Validate returns an error if the key is invalid. The message is meant for the user who chose the key.
func (k Key) Validate() error {
	switch {
	case k.Bucket == "" || len(k.Bucket) > MaxBucketBytes:
		return fmt.Errorf("a bucket name must have 1 to %d characters, but this one has %d", MaxBucketBytes, len(k.Bucket))
	case strings.ContainsFunc(Ungrouped(k.Bucket), notBucketRune):
		return fmt.Errorf("bucket %q: use letters, digits, '.', '_' and '-' only, plus an optional suffix %s, %s or %s to group its keys",
			k.Bucket, GroupSlot, GroupTag, GroupAll)
	case k.Bucket == "." || k.Bucket == "..":
		return fmt.Errorf("bucket %q: the names '.' and '..' are not allowed", k.Bucket)
	case k.Name == "":
		return fmt.Errorf("the key is empty: it must have 1 to %d bytes", MaxKeyBytes)
	case len(k.Name) > MaxKeyBytes:
		return fmt.Errorf("a key may have at most %d bytes, but this one has %d: hash or shorten it", MaxKeyBytes, len(k.Name))
	}
	return k.CheckItem()
}

// CheckItem validates only the Kind and Item fields. [Key.Validate] includes this check.
func (k Key) CheckItem() error {
	limit := MaxItemBytes
	if k.Kind == ItemReceipt {
		limit = maxReceiptBytes
	}
	switch {
	case k.Kind == 0 && k.Item == "":
		return nil
	case k.Kind == 0 || !k.Kind.isKnown():
		return fmt.Errorf("an item of kind %d is not known to this version", k.Kind)
	case k.Item == "":
		return errors.New("the name of an item is empty: it needs at least 1 byte")
	case len(k.Item) > limit && !k.HasLongName():
		return fmt.Errorf("an item name must have 1 to %d bytes, but this one has %d", limit, len(k.Item))
	}
	return nil
}

// HasLongName reports whether k identifies a collection item whose name was shortened by [StoredName].
func (k Key) HasLongName() bool { return Item{Kind: k.Kind, Name: k.Item}.HasLongName() }

// itemMark is the byte that follows the bucket name in the encoded key of a collection item. The item's kind
// comes next. No valid bucket name contains this byte, so a release without collections rejects the key.
const itemMark = 0

// AppendKey appends the encoding of k: the bucket, then the name. For an item, the bucket is extended by a
// marker byte and the kind, and the item's name comes last.
func AppendKey(dst []byte, k Key) []byte {
	if k.Kind == 0 {
		return wire.AppendString(wire.AppendString(dst, k.Bucket), k.Name)
	}
	dst = binary.AppendUvarint(dst, uint64(len(k.Bucket)+2))
	dst = append(append(dst, k.Bucket...), itemMark, byte(k.Kind))
	return wire.AppendString(wire.AppendString(dst, k.Name), k.Item)
}

// ReadKey decodes the output of [AppendKey] and rejects invalid keys.
func ReadKey(rd *wire.Reader) Key {
	k := Key{Bucket: rd.String(MaxBucketBytes + 2), Name: rd.String(MaxKeyBytes)}
	if at := len(k.Bucket) - 2; at >= 0 && k.Bucket[at] == itemMark {
		k.Bucket, k.Kind = k.Bucket[:at], ItemKind(k.Bucket[at+1])
		k.Item = rd.String(maxReceiptBytes)
		rd.RejectIf(k.Kind == 0)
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

// Slot is the address of a record in a node's store. Target is zero if the node is a replica of the key.
// Otherwise the node is a fallback that keeps the record for the unreachable replica Target.
type Slot struct {
	Target    NodeID
	Partition uint16
	Key       Key
}

// Quarantine is a special [Slot.Target] for records that a node has set aside because its disk was rolled
// back. The node neither serves nor discards these records. No real node has this id.
const Quarantine NodeID = math.MaxUint64

// EscapeName percent-encodes a key name, which may contain any bytes, for use in a URL path. The unreserved
// characters of RFC 3986 and slashes are left as they are. If an HTTP client might normalize the path because
// a segment is empty, "." or "..", dots and slashes are encoded too.
func EscapeName(name string) string {
	const digits = "0123456789ABCDEF"
	needsEscaping := slices.ContainsFunc(strings.Split(name, "/"), func(s string) bool { return s == "" || s == "." || s == ".." })
	var out strings.Builder
	for i := range len(name) {
		switch c := name[i]; {
		case isUnreserved(c), !needsEscaping && (c == '.' || c == '/'):
			out.WriteByte(c)
		default:
			out.Write([]byte{'%', digits[c>>4], digits[c&15]})
		}
	}
	return out.String()
}

func isUnreserved(c byte) bool {
	return 'a' <= c && c <= 'z' || 'A' <= c && c <= 'Z' || '0' <= c && c <= '9' || c == '-' || c == '_' || c == '~'
}
