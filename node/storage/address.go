package storage

import (
	"encoding/binary"
	"fmt"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/vclock"
)

// A space is the first byte of every storage key. All integers behind it are
// of fixed width, big end first, so that bytewise order is numeric order.
type space byte

const (
	// spaceRecord: partition u16, leaf u8, kind of item u8, generation u24, bucket
	// length u8, bucket, name; of an item name length u16, name, item. The records
	// of a partition are contiguous, so that handing one over is one scan, within it
	// those of a leaf of its trees, and there the items of a key and kind.
	spaceRecord space = 'r'
	// spaceHint: target u64, then as spaceRecord. The hints for one target are
	// contiguous.
	spaceHint space = 'h'
	// spaceMissed: target u64, then as spaceRecord: that the target missed a
	// write of the key.
	spaceMissed space = 'n'
	// spaceValue: partition u16, actor u64, counter u64, chunk u16: a piece of
	// an external value of a record. Dots are unique, so that no key is needed.
	spaceValue space = 'v'
	// spaceHintValue: target u64, then as spaceValue: a piece of an external
	// value of a hint. Hints share no values with records or with one another,
	// so that each record alone decides when its values go.
	spaceHintValue space = 'w'
	// spacePart: id u64, part u16: a piece of a record or fact that is too large
	// for one entry.
	spacePart space = 'p'
	// spaceJournal: number u64: how one transaction changed the trees.
	spaceJournal space = 'd'
	// spacePage: partition u16, n u8: a tree.
	spacePage space = 't'
	// spaceIndex: bucket length u8, bucket, name in which 0 is written as 0 255, then
	// 0 0, partition u16, kind of item u8: that the node has a record of the key, or
	// items of that kind under it. So names are in bytewise order.
	spaceIndex space = 'b'
	// spaceItems: as spaceRecord of an item without its name: how many items of that
	// kind the node has under a key.
	spaceItems space = 'c'
	// spaceScore: as spaceRecord of a member of a sorted set, with its score, u64, before
	// its name: so members are in the order of their scores.
	spaceScore space = 'z'
	// spaceMeta: name. Facts of the layers above.
	spaceMeta space = 'm'
	// spaceStore: name. The store's own facts.
	spaceStore space = 's'
)

// hasTarget reports whether keys of the space go on with the node that their
// record is held for.
func (s space) hasTarget() bool {
	return s == spaceHint || s == spaceHintValue || s == spaceMissed
}

// generation tells a bucket from an earlier one of the same name that was deleted.
// Buckets cannot be deleted yet, so there is one. It takes the lower three bytes of
// a word, the kind of item the upper one.
const generation uint32 = 0

// maxMetaName bounds the name of a fact, in bytes.
const maxMetaName = 1 << 10

// address is a storage key taken apart. Which fields count depends on the
// space; the others are zero.
type address struct {
	space  space
	slot   kv.Slot    // of records, hints and what was missed whole, of values without the key; of the index without an item's name
	dot    vclock.Dot // of values
	id     uint64     // of parts, and the number of a journal entry
	nmax   uint8      // of trees; their partition is in slot
	number uint16     // of values and parts: the place of the piece
	name   string     // of facts
	score  float64    // of members of sorted sets
}

func slotAddress(s kv.Slot) address {
	if s.Target != 0 {
		return address{space: spaceHint, slot: s}
	}
	return address{space: spaceRecord, slot: s}
}

// valueAddress is the address of the first chunk of the value that a record in
// slot s holds under d.
func valueAddress(s kv.Slot, d vclock.Dot) address {
	a := address{space: spaceValue, slot: kv.Slot{Target: s.Target, Partition: s.Partition}, dot: d}
	if s.Target != 0 {
		a.space = spaceHintValue
	}
	return a
}

func missedAddress(m Missed) address {
	return address{space: spaceMissed, slot: kv.Slot{Target: m.Target, Partition: m.Partition, Key: m.Key}}
}

func partAddress(id uint64) address { return address{space: spacePart, id: id} }

func journalAddress(number uint64) address { return address{space: spaceJournal, id: number} }

func pageAddress(id merkle.ID) address {
	return address{space: spacePage, slot: kv.Slot{Partition: id.Partition}, nmax: id.NMax}
}

// tree names the tree whose page is at a.
func (a address) tree() merkle.ID { return merkle.ID{Partition: a.slot.Partition, NMax: a.nmax} }

func metaAddress(name string) address { return address{space: spaceMeta, name: name} }

// piece returns the address of the i-th piece beside a.
func (a address) piece(i int) address {
	a.number = uint16(i)
	return a
}

// PiecesEnd returns the first key after all pieces of the value or entry at a.
func (a address) PiecesEnd() []byte { return behind(a.piece(maxPieces - 1).bytes()) }

// bytes returns the storage key.
func (a address) bytes() []byte {
	b := make([]byte, 0, 26+a.slot.Key.Size()+len(a.name))
	b = append(b, byte(a.space))
	if a.space.hasTarget() {
		b = binary.BigEndian.AppendUint64(b, uint64(a.slot.Target))
	}
	switch a.space {
	case spaceRecord, spaceHint, spaceMissed, spaceItems:
		b = appendKey(binary.BigEndian.AppendUint16(b, a.slot.Partition), a.slot.Key)
	case spaceScore:
		b = appendKey(binary.BigEndian.AppendUint16(b, a.slot.Partition), a.slot.Key.Of(a.slot.Key.Kind, ""))
		b = append(appendScore(b, a.score), a.slot.Key.Item...)
	case spaceIndex:
		b = append(appendSorted(b, a.slot.Key.Bucket, a.slot.Key.Name), 0, 0)
		b = append(binary.BigEndian.AppendUint16(b, a.slot.Partition), byte(a.slot.Key.Kind))
	case spaceValue, spaceHintValue:
		b = binary.BigEndian.AppendUint16(b, a.slot.Partition)
		b = binary.BigEndian.AppendUint64(b, uint64(a.dot.Actor))
		b = binary.BigEndian.AppendUint64(b, a.dot.Counter)
		b = binary.BigEndian.AppendUint16(b, a.number)
	case spacePart:
		b = binary.BigEndian.AppendUint64(b, a.id)
		b = binary.BigEndian.AppendUint16(b, a.number)
	case spaceJournal:
		b = binary.BigEndian.AppendUint64(b, a.id)
	case spacePage:
		b = append(binary.BigEndian.AppendUint16(b, a.slot.Partition), a.nmax)
	case spaceMeta, spaceStore:
		b = append(b, a.name...)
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

// parseAddress reads what [address.bytes] writes and refuses anything else.
func parseAddress(b []byte) (address, error) {
	r := wire.NewReader(b)
	a := address{space: space(r.Byte())}
	if a.space.hasTarget() {
		if a.slot.Target = kv.NodeID(r.Uint64()); a.slot.Target == 0 {
			r.Fail(wire.ErrBadValue)
		}
	}
	switch a.space {
	case spaceRecord, spaceHint, spaceMissed, spaceItems:
		a.slot.Partition = r.Uint16()
		a.slot.Key = readKey(r, checkOf(a.space == spaceItems))
	case spaceScore:
		a.slot.Partition = r.Uint16()
		a.slot.Key = readKey(r, checkScored)
		a.score, a.slot.Key.Item = cutScore(a.slot.Key.Item)
	case spaceIndex:
		a.slot = readSorted(r)
	case spaceValue, spaceHintValue:
		a.slot.Partition = r.Uint16()
		a.dot = vclock.Dot{Actor: vclock.Actor(r.Uint64()), Counter: r.Uint64()}
		a.number = r.Uint16()
		if a.dot.Actor == 0 || a.dot.Counter == 0 {
			r.Fail(wire.ErrBadValue)
		}
	case spacePart:
		a.id, a.number = r.Uint64(), r.Uint16()
	case spaceJournal:
		a.id = r.Uint64()
	case spacePage:
		a.slot.Partition, a.nmax = r.Uint16(), r.Byte()
	case spaceMeta, spaceStore:
		a.name = readName(r)
	default:
		r.Fail(wire.ErrBadValue)
	}
	if err := r.Close(); err != nil {
		return address{}, fmt.Errorf("storage key %q: %w", b, err)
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

// checkKey refuses keys that an address cannot hold. What a bucket may be named
// is not judged here: see [kv.Key.Validate].
func checkKey(k kv.Key) error {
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
func (a address) String() string {
	switch a.space {
	case spaceRecord:
		return fmt.Sprintf("record %v of partition %d", a.slot.Key, a.slot.Partition)
	case spaceHint:
		return fmt.Sprintf("hint %v of partition %d for node %v", a.slot.Key, a.slot.Partition, a.slot.Target)
	case spaceMissed:
		return fmt.Sprintf("note of a write of %v in partition %d that node %v missed", a.slot.Key, a.slot.Partition, a.slot.Target)
	case spaceValue:
		return fmt.Sprintf("value %v of partition %d", a.dot, a.slot.Partition)
	case spaceHintValue:
		return fmt.Sprintf("value %v of partition %d for node %v", a.dot, a.slot.Partition, a.slot.Target)
	case spaceIndex:
		return fmt.Sprintf("entry of %v, kind %v, in the index of keys", a.slot.Key.Own(), a.slot.Key.Kind)
	case spaceItems:
		return fmt.Sprintf("number of items of %v, kind %v", a.slot.Key.Own(), a.slot.Key.Kind)
	case spaceScore:
		return fmt.Sprintf("entry of %v in the index of scores", a.slot.Key)
	case spacePart:
		return fmt.Sprintf("parts %016x", a.id)
	case spaceJournal:
		return fmt.Sprintf("entry %d of the trees' journal", a.id)
	case spacePage:
		return fmt.Sprintf("tree of partition %d and n %d", a.slot.Partition, a.nmax)
	case spaceMeta, spaceStore:
		return fmt.Sprintf("fact %q", a.name)
	}
	return "unknown entry"
}

// Range returns the range of all keys in the space.
func (s space) Range() (from, to []byte) { return prefixRange([]byte{byte(s)}) }

// partitionRange returns the range of the records of a partition.
func partitionRange(partition uint16) (from, to []byte) {
	return prefixRange(binary.BigEndian.AppendUint16([]byte{byte(spaceRecord)}, partition))
}

// leafRange returns the range of the records of one leaf of a partition.
func leafRange(partition uint16, leaf uint8) (from, to []byte) {
	return prefixRange(append(binary.BigEndian.AppendUint16([]byte{byte(spaceRecord)}, partition), leaf))
}

// leafOf returns the leaf in whose range a key lies.
func leafOf(key []byte) uint8 { return key[3] }

// setKind makes the storage key that of items of another kind.
func setKind(key []byte, kind kv.ItemKind) { key[4] = byte(kind) }

// itemsRange returns the range of the items of one kind under a key, from the one
// named from on.
func itemsRange(partition uint16, key kv.Key, kind kv.ItemKind, first string) (from, to []byte) {
	at := slotAddress(kv.Slot{Partition: partition, Key: key.Of(kind, "")}).bytes()
	_, to = prefixRange(at)
	return append(at, first...), to
}

// targetRange returns the range of what a space that is ordered by targets
// holds for a node.
func targetRange(s space, target kv.NodeID) (from, to []byte) {
	return prefixRange(binary.BigEndian.AppendUint64([]byte{byte(s)}, uint64(target)))
}

// metaRange returns the range of the facts whose names begin with prefix.
func metaRange(prefix string) (from, to []byte) {
	return prefixRange(append([]byte{byte(spaceMeta)}, prefix...))
}

// prefixRange returns the range of all keys that begin with prefix, whose first
// byte is a space and so never the last byte value.
func prefixRange(prefix []byte) (from, to []byte) {
	to = append([]byte(nil), prefix...)
	for to[len(to)-1] == 0xff {
		to = to[:len(to)-1]
	}
	to[len(to)-1]++
	return prefix, to
}
