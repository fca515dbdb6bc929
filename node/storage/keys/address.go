package keys

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"strings"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/vclock"
)

// A Space is the first byte of every storage key. All integers behind it are
// of fixed width, big end first, so that bytewise order is numeric order.
type Space byte

const (
	// SpaceRecord: partition u16, leaf u8, kind of item u8, generation u24, bucket
	// length u8, bucket, name; of an item name length u16, name, item. The records
	// of a partition are contiguous, so that handing one over is one scan, within it
	// those of a leaf of its trees, and there the items of a key and kind.
	SpaceRecord Space = 'r'
	// SpaceHint: target u64, then as SpaceRecord. The hints for one target are
	// contiguous.
	SpaceHint Space = 'h'
	// SpaceMissed: target u64, then as SpaceRecord: that the target missed a
	// write of the key.
	SpaceMissed Space = 'n'
	// SpaceValue: partition u16, actor u64, counter u64, chunk u16: a piece of
	// an external value of a record. Dots are unique, so that no key is needed.
	SpaceValue Space = 'v'
	// SpaceHintValue: target u64, then as SpaceValue: a piece of an external
	// value of a hint. Hints share no values with records or with one another,
	// so that each record alone decides when its values go.
	SpaceHintValue Space = 'w'
	// SpacePart: id u64, part u16: a piece of a record or fact that is too large
	// for one entry.
	SpacePart Space = 'p'
	// SpaceJournal: number u64: how one transaction changed the trees.
	SpaceJournal Space = 'd'
	// SpacePage: partition u16, n u8: a tree.
	SpacePage Space = 't'
	// SpaceIndex: bucket length u8, bucket, name in which 0 is written as 0 255, then
	// 0 0, partition u16, kind of item u8: that the node has a record of the key, or
	// items of that kind under it. So names are in bytewise order.
	SpaceIndex Space = 'b'
	// SpaceItems: as SpaceRecord of an item without its name: how many items of that
	// kind the node has under a key.
	SpaceItems Space = 'c'
	// SpaceScore: as SpaceRecord of a member of a sorted set, with its score, u64, before
	// its name: so members are in the order of their scores.
	SpaceScore Space = 'z'
	// SpaceMeta: name. Facts of the layers above.
	SpaceMeta Space = 'm'
	// SpaceStore: name. The store's own facts.
	SpaceStore Space = 's'
)

// hasTarget reports whether keys of the space go on with the node that their
// record is held for.
func (s Space) hasTarget() bool {
	return s == SpaceHint || s == SpaceHintValue || s == SpaceMissed
}

// generation tells a bucket from an earlier one of the same name that was deleted.
// Buckets cannot be deleted yet, so there is one. It takes the lower three bytes of
// a word, the kind of item the upper one.
const generation uint32 = 0

// maxMetaName bounds the name of a fact, in bytes.
const maxMetaName = 1 << 10

// Address is a storage key taken apart. Which fields count depends on the
// space; the others are zero.
type Address struct {
	Space Space
	Slot  kv.Slot    // of records, hints and what was missed whole, of values without the key; of the index without an item's name
	Dot   vclock.Dot // of values
	ID    uint64     // of parts, and the number of a journal entry
	NMax  uint8      // of trees; their partition is in slot
	Piece uint16     // of values and parts: the place of the piece
	Name  string     // of facts
	Score float64    // of members of sorted sets
}

func SlotAddress(s kv.Slot) Address {
	if s.Target != 0 {
		return Address{Space: SpaceHint, Slot: s}
	}
	return Address{Space: SpaceRecord, Slot: s}
}

// ValueAddress is the address of the first chunk of the value that a record in
// slot s holds under d.
func ValueAddress(s kv.Slot, d vclock.Dot) Address {
	a := Address{Space: SpaceValue, Slot: kv.Slot{Target: s.Target, Partition: s.Partition}, Dot: d}
	if s.Target != 0 {
		a.Space = SpaceHintValue
	}
	return a
}

func PartAddress(id uint64) Address { return Address{Space: SpacePart, ID: id} }

func JournalAddress(number uint64) Address { return Address{Space: SpaceJournal, ID: number} }

func PageAddress(id merkle.ID) Address {
	return Address{Space: SpacePage, Slot: kv.Slot{Partition: id.Partition}, NMax: id.NMax}
}

// TreeID names the tree whose page is at a.
func (a Address) TreeID() merkle.ID { return merkle.ID{Partition: a.Slot.Partition, NMax: a.NMax} }

func MetaAddress(name string) Address { return Address{Space: SpaceMeta, Name: name} }

// withPiece returns the address of the i-th piece beside a.
func (a Address) withPiece(i int) Address {
	a.Piece = uint16(i)
	return a
}

// PiecesEnd returns the first key after all pieces of the value or entry at a.
func (a Address) PiecesEnd() []byte { return Successor(a.withPiece(MaxPieces - 1).Bytes()) }

// Bytes returns the storage key.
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
	case SpaceJournal:
		b = binary.BigEndian.AppendUint64(b, a.ID)
	case SpacePage:
		b = append(binary.BigEndian.AppendUint16(b, a.Slot.Partition), a.NMax)
	case SpaceMeta, SpaceStore:
		b = append(b, a.Name...)
	}
	return b
}

// appendKey appends leaf, kind, generation, bucket and name, and of an item its name.
func appendKey(b []byte, k kv.Key) []byte {
	b = append(b, k.Leaf())
	b = binary.BigEndian.AppendUint32(b, uint32(k.Kind)<<24|generation)
	b = append(append(b, byte(len(k.Bucket))), k.Bucket...)
	if k.Kind != 0 {
		b = binary.BigEndian.AppendUint16(b, uint16(len(k.Name)))
	}
	return append(append(b, k.Name...), k.Item...)
}

// ParseAddress reads what [Address.Bytes] writes and refuses anything else.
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
		if a.Dot.Actor == 0 || a.Dot.Counter == 0 {
			r.Fail(wire.ErrBadValue)
		}
	case SpacePart:
		a.ID, a.Piece = r.Uint64(), r.Uint16()
	case SpaceJournal:
		a.ID = r.Uint64()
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

// readKey reads what [appendKey] writes, and refuses what check does.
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

// CheckKey refuses keys that an address cannot hold. What a bucket may be named
// is not judged here: see [kv.Key.Validate].
func CheckKey(k kv.Key) error {
	switch {
	case k.Bucket == "" || len(k.Bucket) > kv.MaxBucketBytes:
		return fmt.Errorf("%w: its bucket has %d bytes, 1 to %d are allowed", ErrBadKey, len(k.Bucket), kv.MaxBucketBytes)
	case k.Name == "" || len(k.Name) > kv.MaxKeyBytes:
		return fmt.Errorf("%w: its name has %d bytes, 1 to %d are allowed", ErrBadKey, len(k.Name), kv.MaxKeyBytes)
	}
	if err := k.CheckItem(); err != nil {
		return fmt.Errorf("%w: %w", ErrBadKey, err)
	}
	return nil
}

// String names what the address holds, for errors.
func (a Address) String() string {
	switch a.Space {
	case SpaceRecord:
		return fmt.Sprintf("record %v of partition %d", a.Slot.Key, a.Slot.Partition)
	case SpaceHint:
		return fmt.Sprintf("hint %v of partition %d for node %v", a.Slot.Key, a.Slot.Partition, a.Slot.Target)
	case SpaceMissed:
		return fmt.Sprintf("note of a write of %v in partition %d that node %v missed", a.Slot.Key, a.Slot.Partition, a.Slot.Target)
	case SpaceValue:
		return fmt.Sprintf("value %v of partition %d", a.Dot, a.Slot.Partition)
	case SpaceHintValue:
		return fmt.Sprintf("value %v of partition %d for node %v", a.Dot, a.Slot.Partition, a.Slot.Target)
	case SpaceIndex:
		return fmt.Sprintf("entry of %v, kind %v, in the index of keys", a.Slot.Key.Own(), a.Slot.Key.Kind)
	case SpaceItems:
		return fmt.Sprintf("number of items of %v, kind %v", a.Slot.Key.Own(), a.Slot.Key.Kind)
	case SpaceScore:
		return fmt.Sprintf("entry of %v in the index of scores", a.Slot.Key)
	case SpacePart:
		return fmt.Sprintf("parts %016x", a.ID)
	case SpaceJournal:
		return fmt.Sprintf("entry %d of the trees' journal", a.ID)
	case SpacePage:
		return fmt.Sprintf("tree of partition %d and n %d", a.Slot.Partition, a.NMax)
	case SpaceMeta, SpaceStore:
		return fmt.Sprintf("fact %q", a.Name)
	}
	return "unknown entry"
}

// LeafOf returns the leaf in whose range a key lies.
func LeafOf(key []byte) uint8 { return key[3] }

// SetKind makes the storage key that of items of another kind.
func SetKind(key []byte, kind kv.ItemKind) { key[4] = byte(kind) }

// ErrBadKey: a key that cannot be stored: an empty or overlong bucket or
// name.
var ErrBadKey = errors.New("key cannot be stored")

func IndexAddress(slot kv.Slot) Address {
	return Address{Space: SpaceIndex, Slot: kv.Slot{Partition: slot.Partition, Key: slot.Key.Of(slot.Key.Kind, "")}}
}

func ItemsAddress(slot kv.Slot) Address {
	return Address{Space: SpaceItems, Slot: kv.Slot{Partition: slot.Partition, Key: slot.Key.Of(slot.Key.Kind, "")}}
}

func ScoreAddress(slot kv.Slot, score float64) Address {
	return Address{Space: SpaceScore, Slot: slot, Score: score}
}

// appendIndexName appends a bucket and the beginning of a name so that names sort.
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

// readIndexKey reads the rest of a key of the index.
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

// keyValidator returns what refuses keys that an address cannot hold: of a record, or of a
// collection of items.
func keyValidator(collection bool) func(kv.Key) error {
	if collection {
		return checkCollection
	}
	return CheckKey
}

// checkCollection refuses keys that name no collection of items.
func checkCollection(k kv.Key) error {
	if k.Kind == 0 || k.Item != "" {
		return fmt.Errorf("%w: %v is no collection", ErrBadKey, k)
	}
	return CheckKey(k.Of(k.Kind, "-"))
}

const scoreBytes = 8

// appendScore appends a score so that the bytes are in the order of the numbers.
func appendScore(b []byte, f float64) []byte {
	bits := math.Float64bits(f + 0) // 0 for -0
	if bits>>63 != 0 {
		return binary.BigEndian.AppendUint64(b, ^bits)
	}
	return binary.BigEndian.AppendUint64(b, bits|1<<63)
}

// cutScore returns the score before a name, and the name.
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

// checkScoredMember refuses keys whose item is not a member of a sorted set behind its score.
func checkScoredMember(k kv.Key) error {
	if k.Kind != kv.ItemZSet || len(k.Item) < scoreBytes {
		return fmt.Errorf("%w: %v has no score", ErrBadKey, k)
	}
	_, k.Item = cutScore(k.Item)
	return CheckKey(k)
}

func CheckMetaName(name string) error {
	if name == "" || len(name) > maxMetaName {
		return fmt.Errorf("%w: the name of a fact has 1 to %d bytes, not %d", ErrBadKey, maxMetaName, len(name))
	}
	return nil
}

// TargetOf reads the target of a key in a space that is ordered by targets, also
// if the rest of the key is damaged.
func TargetOf(key []byte) kv.NodeID {
	r := wire.NewReader(key[1:])
	return kv.NodeID(r.Uint64())
}

func ItemsPrefix(own kv.Slot, kind kv.ItemKind) []byte {
	return SlotAddress(kv.Slot{Partition: own.Partition, Key: own.Key.Of(kind, "")}).Bytes()
}

// CutItemName splits the storage key of an item before the item's name. ok is false for any other key.
func CutItemName(key []byte) (prefix, name []byte, ok bool) {
	const bucketAt = 9 // behind space, partition, leaf, kind, generation and the length of the bucket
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
