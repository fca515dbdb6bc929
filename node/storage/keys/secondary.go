package keys

import (
	"encoding/binary"
	"fmt"

	"github.com/starling-kv/starling/internal/index"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/vclock"
)

// In [SpaceSecondary], one of these bytes follows the ID of the index, and determines the rest of the key.
const (
	secondaryEntry   = 'e' // an entry, without payload: group length u16, group, [index.Position], partition u16
	secondarySkipped = 's' // marks a key with a value that the index has skipped: partition u16, name
	secondarySummary = 'v' // the indexed values of a large value: partition u16, actor u64, counter u64
)

// BuildAddress returns the address of an index's progress mark.
func BuildAddress(id index.ID) Address { return Address{Space: SpaceBuild, ID: uint64(id)} }

// SecondaryRange returns the key range of all data of an index, except for its progress mark.
func SecondaryRange(id index.ID) (from, to []byte) { return PrefixRange(beginSecondary(id, 0)) }

func beginSecondary(id index.ID, room int) []byte {
	return binary.BigEndian.AppendUint64(append(make([]byte, 0, 16+room), byte(SpaceSecondary)), uint64(id))
}

func beginEntry(id index.ID, group, position string) []byte {
	b := binary.BigEndian.AppendUint16(append(beginSecondary(id, len(group)+len(position)), secondaryEntry), uint16(len(group)))
	return append(append(b, group...), position...)
}

// EntryKey returns the storage key of an entry of a secondary index.
func EntryKey(id index.ID, group string, e index.Entry) []byte {
	return binary.BigEndian.AppendUint16(beginEntry(id, group, e.Position()), e.Slot.Partition)
}

// EntriesPrefix returns the common prefix of the entries that an index has in a key group.
func EntriesPrefix(id index.ID, group string) []byte { return beginEntry(id, group, "") }

// CutEntriesPrefix returns the [EntriesPrefix] with which a storage key begins. ok is false if it is not the key of an entry.
func CutEntriesPrefix(key []byte) (prefix []byte, ok bool) {
	const kindAt, groupAt = len("x12345678"), len("x12345678e12")
	if Space(key[0]) != SpaceSecondary || len(key) < groupAt || key[kindAt] != secondaryEntry {
		return nil, false
	}
	end := groupAt + int(binary.BigEndian.Uint16(key[kindAt+1:]))
	return key[:min(end, len(key))], end <= len(key)
}

// EntriesRange returns the key range of the entries that r selects, whatever their prefix.
func EntriesRange(r *index.Range) (from, to []byte) {
	from, to = PrefixRange(EntriesPrefix(r.ID, r.Group))
	if r.After != "" {
		from = beginEntry(r.ID, r.Group, r.After)
		if _, _, isPosition := index.SplitPosition(r.After); isPosition {
			_, from = PrefixRange(from) // the partition follows
		}
	}
	if r.Before != "" {
		to = beginEntry(r.ID, r.Group, r.Before)
	}
	return from, to
}

// ParseEntryKey is the inverse of [EntryKey], for a key in the [EntriesRange] of a group.
func ParseEntryKey(key []byte, bucket, group string) (index.Entry, error) {
	if begin, end := len("x12345678e12")+len(group), len(key)-2; begin < end {
		if v, name, ok := index.SplitPosition(string(key[begin:end])); ok {
			return index.Entry{Value: v, Slot: kv.Slot{Partition: binary.BigEndian.Uint16(key[end:]), Key: kv.Key{Bucket: bucket, Name: name}}}, nil
		}
	}
	return index.Entry{}, fmt.Errorf("%w: storage key %q", engine.ErrCorrupt, key)
}

// SkippedKey returns the storage key that marks a record with a value which the index has skipped.
func SkippedKey(id index.ID, slot kv.Slot) []byte {
	b := append(beginSecondary(id, len(slot.Key.Name)), secondarySkipped)
	return append(binary.BigEndian.AppendUint16(b, slot.Partition), slot.Key.Name...)
}

// SkippedRange returns the range of all results of [SkippedKey] for an index.
func SkippedRange(id index.ID) (from, to []byte) {
	return PrefixRange(append(beginSecondary(id, 0), secondarySkipped))
}

// SkippedPartition returns the partition in a result of [SkippedKey].
func SkippedPartition(key []byte) uint16 { return binary.BigEndian.Uint16(key[len("x12345678s"):]) }

// SummaryAddress returns the address at which an index keeps the indexed values of the large value with the dot d.
func SummaryAddress(id index.ID, partition uint16, d vclock.Dot) Address {
	b := binary.BigEndian.AppendUint16([]byte{secondarySummary}, partition)
	b = binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(b, uint64(d.Actor)), d.Counter)
	return Address{Space: SpaceSecondary, ID: uint64(id), Name: string(b)}
}
