// Package keys defines the store's disk format: the storage keys of all entries, the checksummed envelope
// around each value, and the pieces into which large values are split. Existing data directories depend on
// every byte of this format.
//
// The format has these invariants:
//
//   - Different addresses have different storage keys, and [ParseAddress] accepts only keys that
//     [Address.Bytes] produces.
//   - Entries that are read together are contiguous, such as the records of a partition or the items of a
//     collection.
//   - A value is valid only under the key for which it was sealed.
package keys

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"strings"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/vclock"
)

// A Space is the first byte of a storage key, and determines the layout of the rest. All integers in a key
// are big-endian and of fixed width, so that byte order equals numeric order.
type Space byte

// The key spaces. Their values are part of the disk format.
const (
	// SpaceRecord holds the node's local records. The key is: partition u16, leaf u8, item kind u8,
	// generation u24, bucket length u8, bucket, name. For a collection item, the name is replaced by: name
	// length u16, name, item name.
	//
	// The records of a partition are contiguous, so one scan transfers the partition. Within it, the records
	// of each Merkle leaf are contiguous, and within a leaf the items of each collection.
	SpaceRecord Space = 'r'
	// SpaceHint holds records for hinted handoff to other nodes. The key is the id of the target node (u64),
	// followed by the same fields as in SpaceRecord, so the records for one node are contiguous.
	SpaceHint Space = 'h'
	// SpaceMissed holds hints. Each hint says that another node has missed a write to one record. Its key is
	// the id of that node (u64), followed by the same fields as in SpaceRecord.
	SpaceMissed Space = 'n'
	// SpaceValue holds the pieces of large values, which are stored outside their records. The key is:
	// partition u16, actor u64, counter u64, piece u16. Actor and counter form the dot, the unique id of the
	// write, so the record's key is not needed.
	SpaceValue Space = 'v'
	// SpaceHintValue holds the pieces of large values whose records are kept for hinted handoff. The key is
	// the target node u64, followed by the same fields as in SpaceValue. Each such record has its own copy of
	// a value, so the value can be deleted without checking other records.
	SpaceHintValue Space = 'w'
	// SpacePart holds the pieces of records and metadata values that are too large for one entry. The key is:
	// id u64, piece u16.
	SpacePart Space = 'p'
	// SpaceJournal holds each transaction's changes to the Merkle trees, for crash recovery. The key is the
	// number of the journal entry (u64).
	SpaceJournal Space = 'd'
	// SpacePage holds the Merkle trees that a checkpoint has saved, one per entry. A partition has a separate
	// tree for each replication factor ([kv.Record.NMax]). The key is the partition (u16) and that factor
	// (u8).
	SpacePage Space = 't'
	// SpaceIndex holds the key index. An entry says that the node has a record for a key, or items of one
	// kind under it. The key is: bucket length u8, bucket, name, the bytes 0 0, partition u16, item kind u8.
	// A zero byte in the name is escaped as 0 255, so that names sort bytewise.
	SpaceIndex Space = 'b'
	// SpaceItems holds the number of items in each collection. Its storage keys are encoded like those of the
	// collection's items in SpaceRecord, but omit the item name.
	SpaceItems Space = 'c'
	// SpaceScore holds the members of sorted sets in score order. The key has the layout of a member in
	// SpaceRecord, with the score u64 inserted before the member's name.
	SpaceScore Space = 'z'
	// SpaceSecondary holds the data of secondary indexes. The key is the ID of the index (u64), followed by the bytes that
	// secondary.go describes. It lies among the spaces that every transaction writes, so it adds no others to a compaction.
	SpaceSecondary Space = 'e'
	// SpaceBuild holds the definition and the progress mark of each secondary index. The key is its ID (u64).
	SpaceBuild Space = 'f'
	// SpaceMeta holds the metadata of the store's callers. The key is the entry's name.
	SpaceMeta Space = 'm'
	// SpaceStore holds the store's own metadata. The key is the entry's name.
	SpaceStore Space = 's'
)

// hasTarget reports whether keys in the space begin with the id of a target node.
func (s Space) hasTarget() bool {
	return s == SpaceHint || s == SpaceHintValue || s == SpaceMissed
}

// generation is a reserved field of storage keys, meant to distinguish a bucket from a deleted bucket of the
// same name. Buckets cannot be deleted, so it is always 0. It takes the three bytes that follow the item
// kind.
const generation uint32 = 0

// maxMetaName is the maximum length of a metadata name, in bytes.
const maxMetaName = 1 << 10

// Address is a parsed storage key. Its space determines which fields are used; the others are zero.
type Address struct {
	Space Space
	// Slot holds the partition, key and target node of a record or hint. Some spaces use only part of it. The
	// address of a large value has no Slot.Key, and the address of a key index entry has no Slot.Key.Item.
	Slot  kv.Slot
	Dot   vclock.Dot // id of the write that created a large value
	ID    uint64     // id of a large entry that is split into parts or of a secondary index, or number of a journal entry
	NMax  uint8      // for a saved Merkle tree, the replication factor of the records in the tree
	Piece uint16     // index of the piece, if a large value or entry is split into several
	Name  string     // name of a metadata entry, or the rest of a key in SpaceSecondary
	Score float64    // score of a sorted set member
}

// SlotAddress returns the address of the record in slot s. If s names a target node, that is a hint record
// held for that node. Otherwise it is one of this node's own records.
func SlotAddress(s kv.Slot) Address {
	if s.Target != 0 {
		return Address{Space: SpaceHint, Slot: s}
	}
	return Address{Space: SpaceRecord, Slot: s}
}

// ValueAddress returns the address of the first piece of a large value. The value belongs to the record in
// slot s and was written with dot d.
func ValueAddress(s kv.Slot, d vclock.Dot) Address {
	a := Address{Space: SpaceValue, Slot: kv.Slot{Target: s.Target, Partition: s.Partition}, Dot: d}
	if s.Target != 0 {
		a.Space = SpaceHintValue
	}
	return a
}

// PartAddress returns the address of the first part of the large entry with the given id.
func PartAddress(id uint64) Address { return Address{Space: SpacePart, ID: id} }

// JournalAddress returns the address of an entry in the journal of the Merkle trees.
func JournalAddress(number uint64) Address { return Address{Space: SpaceJournal, ID: number} }

// PageAddress returns the address of a checkpointed Merkle tree.
func PageAddress(id merkle.ID) Address {
	return Address{Space: SpacePage, Slot: kv.Slot{Partition: id.Partition}, NMax: id.NMax}
}

// TreeID returns the id of the Merkle tree that is checkpointed at a.
func (a Address) TreeID() merkle.ID { return merkle.ID{Partition: a.Slot.Partition, NMax: a.NMax} }

// MetaAddress returns the address of a metadata entry.
func MetaAddress(name string) Address { return Address{Space: SpaceMeta, Name: name} }

// withPiece returns the address of the i-th piece of a large value or entry, given the address of any of its
// pieces.
func (a Address) withPiece(i int) Address {
	a.Piece = uint16(i)
	return a
}

// PiecesEnd returns the upper bound for a scan over data that is stored in pieces at this address. The bound
// sorts just after the last possible piece.
func (a Address) PiecesEnd() []byte { return Successor(a.withPiece(MaxPieces - 1).Bytes()) }

// Bytes encodes the address as a storage key.
func (a Address) Bytes() []byte {
	b := make([]byte, 0, 26+a.Slot.Key.Size()+len(a.Name))
	b = append(b, byte(a.Space))
	if a.Space.hasTarget() {
		b = binary.BigEndian.AppendUint64(b, uint64(a.Slot.Target))
	}
	switch a.Space {
	case SpaceRecord, SpaceHint, SpaceMissed, SpaceItems:
		b = appendKey(binary.BigEndian.AppendUint16(b, a.Slot.Partition), a.Slot.Key)
	case SpaceScore:
		b = appendKey(binary.BigEndian.AppendUint16(b, a.Slot.Partition), a.Slot.Key.Of(a.Slot.Key.Kind, ""))
		b = append(appendScore(b, a.Score), a.Slot.Key.Item...)
	case SpaceIndex:
		b = append(appendIndexName(b, a.Slot.Key.Bucket, a.Slot.Key.Name), 0, 0)
		b = append(binary.BigEndian.AppendUint16(b, a.Slot.Partition), byte(a.Slot.Key.Kind))
	case SpaceValue, SpaceHintValue:
		b = binary.BigEndian.AppendUint16(b, a.Slot.Partition)
		b = binary.BigEndian.AppendUint64(b, uint64(a.Dot.Actor))
		b = binary.BigEndian.AppendUint64(b, a.Dot.Counter)
		b = binary.BigEndian.AppendUint16(b, a.Piece)
	case SpacePart:
		b = binary.BigEndian.AppendUint64(b, a.ID)
		b = binary.BigEndian.AppendUint16(b, a.Piece)
	case SpaceJournal, SpaceBuild:
		b = binary.BigEndian.AppendUint64(b, a.ID)
	case SpaceSecondary:
		b = append(binary.BigEndian.AppendUint64(b, a.ID), a.Name...)
	case SpacePage:
		b = append(binary.BigEndian.AppendUint16(b, a.Slot.Partition), a.NMax)
	case SpaceMeta, SpaceStore:
		b = append(b, a.Name...)
	}
	return b
}

// appendKey appends the leaf, item kind, generation, bucket, name and item name of k to b.
func appendKey(b []byte, k kv.Key) []byte {
	b = append(b, k.Leaf())
	b = binary.BigEndian.AppendUint32(b, uint32(k.Kind)<<24|generation)
	b = append(append(b, byte(len(k.Bucket))), k.Bucket...)
	if k.Kind != 0 {
		b = binary.BigEndian.AppendUint16(b, uint16(len(k.Name)))
	}
	return append(append(b, k.Name...), k.Item...)
}

// ParseAddress decodes a storage key. It rejects any input that [Address.Bytes] cannot produce.
func ParseAddress(b []byte) (Address, error) {
	r := wire.NewReader(b)
	a := Address{Space: Space(r.Byte())}
	if a.Space.hasTarget() {
		if a.Slot.Target = kv.NodeID(r.Uint64()); a.Slot.Target == 0 {
			r.Fail(wire.ErrBadValue)
		}
	}
	switch a.Space {
	case SpaceRecord, SpaceHint, SpaceMissed, SpaceItems:
		a.Slot.Partition = r.Uint16()
		a.Slot.Key = readKey(r, keyValidator(a.Space == SpaceItems))
	case SpaceScore:
		a.Slot.Partition = r.Uint16()
		a.Slot.Key = readKey(r, checkScoredMember)
		a.Score, a.Slot.Key.Item = cutScore(a.Slot.Key.Item)
	case SpaceIndex:
		a.Slot = readIndexKey(r)
	case SpaceValue, SpaceHintValue:
		a.Slot.Partition = r.Uint16()
		a.Dot = vclock.Dot{Actor: vclock.Actor(r.Uint64()), Counter: r.Uint64()}
		a.Piece = r.Uint16()
		r.RejectIf(min(uint64(a.Dot.Actor), a.Dot.Counter) == 0)
	case SpacePart:
		a.ID, a.Piece = r.Uint64(), r.Uint16()
	case SpaceJournal, SpaceBuild:
		a.ID = r.Uint64()
	case SpaceSecondary:
		a.ID, a.Name = r.Uint64(), string(r.Rest())
	case SpacePage:
		a.Slot.Partition, a.NMax = r.Uint16(), r.Byte()
	case SpaceMeta, SpaceStore:
		a.Name = readName(r)
	default:
		r.Fail(wire.ErrBadValue)
	}
	if err := r.Close(); err != nil {
		return Address{}, fmt.Errorf("storage key %q: %w", b, err)
	}
	return a, nil
}

func readName(r *wire.Reader) string {
	name := string(r.Rest())
	if name == "" || len(name) > maxMetaName {
		r.Fail(wire.ErrBadValue)
	}
	return name
}

// readKey decodes the output of [appendKey]. It makes r fail if check rejects the key.
func readKey(r *wire.Reader, check func(kv.Key) error) kv.Key {
	leaf, word := r.Byte(), r.Uint32()
	n := int(r.Byte())
	rest := r.Rest()
	if n > len(rest) {
		r.Fail(wire.ErrShort)
		return kv.Key{}
	}
	k := kv.Key{Bucket: string(rest[:n]), Kind: kv.ItemKind(word >> 24)}
	if rest = rest[n:]; k.Kind != 0 {
		if len(rest) < 2 || len(rest) < 2+int(binary.BigEndian.Uint16(rest)) {
			r.Fail(wire.ErrShort)
			return kv.Key{}
		}
		n, rest = int(binary.BigEndian.Uint16(rest)), rest[2:]
		k.Item, rest = string(rest[n:]), rest[:n]
	}
	k.Name = string(rest)
	if check(k) != nil || k.Leaf() != leaf || word&(1<<24-1) != generation {
		r.Fail(wire.ErrBadValue)
	}
	return k
}

// CheckKey returns [ErrBadKey] if k cannot be encoded in a storage key. It does not check which characters a
// bucket name may contain; [kv.Key.Validate] does.
func CheckKey(k kv.Key) error {
	switch {
	case k.Bucket == "" || len(k.Bucket) > kv.MaxBucketBytes:
		return fmt.Errorf("%w: the bucket name has %d bytes, but must have 1 to %d", ErrBadKey, len(k.Bucket), kv.MaxBucketBytes)
	case k.Name == "" || len(k.Name) > kv.MaxKeyBytes:
		return fmt.Errorf("%w: the key name has %d bytes, but must have 1 to %d", ErrBadKey, len(k.Name), kv.MaxKeyBytes)
	}
	if err := k.CheckItem(); err != nil {
		return fmt.Errorf("%w: %w", ErrBadKey, err)
	}
	return nil
}

// String describes the entry at the address, for use in error messages.
func (a Address) String() string {
	switch a.Space {
	case SpaceRecord:
		return fmt.Sprintf("record %v of partition %d", a.Slot.Key, a.Slot.Partition)
	case SpaceHint:
		return fmt.Sprintf("hint %v of partition %d for node %v", a.Slot.Key, a.Slot.Partition, a.Slot.Target)
	case SpaceMissed:
		return fmt.Sprintf("missed write of %v in partition %d for node %v", a.Slot.Key, a.Slot.Partition, a.Slot.Target)
	case SpaceValue:
		return fmt.Sprintf("value %v of partition %d", a.Dot, a.Slot.Partition)
	case SpaceHintValue:
		return fmt.Sprintf("value %v of partition %d for node %v", a.Dot, a.Slot.Partition, a.Slot.Target)
	case SpaceIndex:
		return fmt.Sprintf("key index entry of %v, kind %v", a.Slot.Key.Own(), a.Slot.Key.Kind)
	case SpaceItems:
		return fmt.Sprintf("item count of %v, kind %v", a.Slot.Key.Own(), a.Slot.Key.Kind)
	case SpaceScore:
		return fmt.Sprintf("score index entry of %v", a.Slot.Key)
	case SpaceSecondary, SpaceBuild:
		return fmt.Sprintf("data of secondary index %016x", a.ID)
	case SpacePart:
		return fmt.Sprintf("parts %016x", a.ID)
	case SpaceJournal:
		return fmt.Sprintf("Merkle tree journal entry %d", a.ID)
	case SpacePage:
		return fmt.Sprintf("Merkle tree of partition %d with n_max %d", a.Slot.Partition, a.NMax)
	case SpaceMeta, SpaceStore:
		return fmt.Sprintf("metadata entry %q", a.Name)
	}
	return "unknown entry"
}

// LeafOf returns the Merkle leaf that is encoded in the storage key of a local record or an item count.
func LeafOf(key []byte) uint8 { return key[3] }

// SetKind overwrites the item kind in the storage key of a local record or an item count.
func SetKind(key []byte, kind kv.ItemKind) { key[4] = byte(kind) }

// ErrBadKey means that a key cannot be stored, for example because its bucket or name is empty or too long.
var ErrBadKey = errors.New("key cannot be stored")

// IndexAddress returns the address of the key index entry for the record in slot, or for its collection if it
// is an item.
func IndexAddress(slot kv.Slot) Address {
	return Address{Space: SpaceIndex, Slot: kv.Slot{Partition: slot.Partition, Key: slot.Key.Of(slot.Key.Kind, "")}}
}

// ItemsAddress returns the address where a collection's item count is stored. slot may identify any item of
// the collection.
func ItemsAddress(slot kv.Slot) Address {
	return Address{Space: SpaceItems, Slot: kv.Slot{Partition: slot.Partition, Key: slot.Key.Of(slot.Key.Kind, "")}}
}

// ScoreAddress returns the address of the score index entry for the sorted set member in slot.
func ScoreAddress(slot kv.Slot, score float64) Address {
	return Address{Space: SpaceScore, Slot: slot, Score: score}
}

// appendIndexName appends a bucket and a name or name prefix. It escapes zero bytes so that names sort
// bytewise.
func appendIndexName(b []byte, bucket, name string) []byte {
	b = append(append(b, byte(len(bucket))), bucket...)
	for {
		i := strings.IndexByte(name, 0)
		if i < 0 {
			return append(b, name...)
		}
		b = append(append(b, name[:i]...), 0, 0xff)
		name = name[i+1:]
	}
}

// readIndexKey decodes a key of [SpaceIndex], after its first byte.
func readIndexKey(r *wire.Reader) kv.Slot {
	n := int(r.Byte())
	rest := string(r.Rest())
	if n > len(rest) {
		r.Fail(wire.ErrShort)
		return kv.Slot{}
	}
	k := kv.Key{Bucket: rest[:n]}
	rest = rest[n:]
	for {
		i := strings.IndexByte(rest, 0)
		if i < 0 || i+2 > len(rest) {
			r.Fail(wire.ErrShort)
			return kv.Slot{}
		}
		k.Name += rest[:i]
		mark := rest[i+1]
		if rest = rest[i+2:]; mark != 0xff {
			if mark != 0 || len(rest) != 3 {
				r.Fail(wire.ErrBadValue)
				return kv.Slot{}
			}
			break
		}
		k.Name += "\x00"
	}
	k.Kind = kv.ItemKind(rest[2])
	if err := keyValidator(k.Kind != 0)(k); err != nil {
		r.Fail(err)
	}
	return kv.Slot{Partition: binary.BigEndian.Uint16([]byte(rest[:2])), Key: k}
}

// keyValidator returns a function that validates keys: collection keys if the argument is true, and record
// keys otherwise.
func keyValidator(collection bool) func(kv.Key) error {
	if collection {
		return checkCollection
	}
	return CheckKey
}

// checkCollection returns [ErrBadKey] unless k names a collection: it must have an item kind but no item
// name.
func checkCollection(k kv.Key) error {
	if k.Kind == 0 || k.Item != "" {
		return fmt.Errorf("%w: %v is not a collection", ErrBadKey, k)
	}
	return CheckKey(k.Of(k.Kind, "-"))
}

const scoreBytes = 8

// appendScore appends a score in an encoding whose byte order equals numeric order.
func appendScore(b []byte, f float64) []byte {
	bits := math.Float64bits(f + 0) // adding 0 turns -0 into 0
	if bits>>63 != 0 {
		return binary.BigEndian.AppendUint64(b, ^bits)
	}
	return binary.BigEndian.AppendUint64(b, bits|1<<63)
}

// cutScore splits b into the encoded score at its start and the member name that follows.
func cutScore(b string) (float64, string) {
	if len(b) < scoreBytes {
		return 0, ""
	}
	bits := binary.BigEndian.Uint64([]byte(b[:scoreBytes]))
	if bits>>63 != 0 {
		return math.Float64frombits(bits &^ (1 << 63)), b[scoreBytes:]
	}
	return math.Float64frombits(^bits), b[scoreBytes:]
}

// checkScoredMember returns [ErrBadKey] unless k's item is an encoded score followed by the name of a sorted
// set member.
func checkScoredMember(k kv.Key) error {
	if k.Kind != kv.ItemZSet || len(k.Item) < scoreBytes {
		return fmt.Errorf("%w: %v has no score", ErrBadKey, k)
	}
	_, k.Item = cutScore(k.Item)
	return CheckKey(k)
}

// CheckMetaName returns [ErrBadKey] if name is empty or too long for a metadata entry.
func CheckMetaName(name string) error {
	if name == "" || len(name) > maxMetaName {
		return fmt.Errorf("%w: a metadata name must have 1 to %d bytes, not %d", ErrBadKey, maxMetaName, len(name))
	}
	return nil
}

// TargetOf returns the node for which a hinted handoff entry is kept, given the entry's storage key. The node
// id directly follows the key's first byte, so TargetOf works even if the rest of the key is damaged.
func TargetOf(key []byte) kv.NodeID {
	r := wire.NewReader(key[1:])
	return kv.NodeID(r.Uint64())
}

// ItemsPrefix returns the common prefix of the storage keys of a collection's items. The argument own locates
// the collection's key.
func ItemsPrefix(own kv.Slot, kind kv.ItemKind) []byte {
	return SlotAddress(kv.Slot{Partition: own.Partition, Key: own.Key.Of(kind, "")}).Bytes()
}

// CutItemName splits the storage key of a local item into the prefix of its collection and the item name. ok
// is false for any other key.
func CutItemName(key []byte) (prefix, name []byte, ok bool) {
	const bucketAt = 9 // offset of the bucket: after space, partition, leaf, kind, generation and bucket length
	if Space(key[0]) != SpaceRecord || len(key) < bucketAt || key[4] == 0 {
		return nil, nil, false
	}
	end := bucketAt + int(key[bucketAt-1]) + 2
	if end <= len(key) {
		end += int(binary.BigEndian.Uint16(key[end-2:]))
	}
	if end > len(key) {
		return nil, nil, false
	}
	return key[:end], key[end:], true
}
