package bucket

import (
	"encoding/binary"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
)

// tableVersion is the first byte of an encoded table. Later releases may append fields to entries without
// changing it, and this release preserves such fields. A table with an unknown version must not be read.
const tableVersion = 1

// slotsVersion replaces tableVersion as the first byte if a bucket groups its keys like Redis hash slots
// ([kv.GroupSlot]). The encoding is otherwise the same. Release 0.3 cannot compute the partitions of such
// keys, and the unknown version stops it from loading the table from disk or from a peer.
const slotsVersion = 2

// extendedVersion is the first byte while any bucket sets ReplicasOnly, ReapAfter or HomeZone, which every entry then
// includes. Release 0.4 would ignore those properties, and drop them when it changes the bucket. The unknown version
// stops it from loading the table from disk, and from completing its start with the table of a peer.
const extendedVersion = 3

// linkedVersion replaces extendedVersion while any bucket has a link. Release 0.5 would ignore the link's restrictions, and
// the unknown version stops it in the same way.
const linkedVersion = 4

// indexedVersion replaces the others while any bucket has a secondary index. Release 0.8 would not maintain its entries, and the
// unknown version stops it in the same way.
const indexedVersion = 5

// leaderlessN is the factor under which [Entry.LeaderlessUntil] is encoded among the uses. Release 0.8 merges such a use in
// the same way, needs no quorum for it, and drops it when the migration ends. The table therefore needs no new version.
const leaderlessN = 0

// HasSlots reports whether a bucket that groups its keys like Redis hash slots ([kv.GroupSlot]) was ever
// created.
func (t Table) HasSlots() bool {
	for name := range t.entries {
		if kv.HasSlots(name) {
			return true
		}
	}
	return false
}

func (t Table) version() byte {
	for _, e := range t.entries {
		if len(e.Indexes()) > 0 {
			return indexedVersion
		}
	}
	for _, e := range t.entries {
		if e.IsLinked() {
			return linkedVersion
		}
	}
	for _, e := range t.entries {
		if e.ReplicasOnly || e.ReapAfter != 0 || e.HomeZone != "" {
			return extendedVersion
		}
	}
	if t.HasSlots() {
		return slotsVersion
	}
	return tableVersion
}

// Limits for decoding. A table that exceeds them is corrupt.
const (
	maxEntries    = 1 << 20
	maxEntryBytes = 64 << 10
	maxCountBytes = 64
	minEntryLen   = 3 // encoded size of the smallest entry
)

// Append appends the encoding of t. Equal tables have equal encodings.
func (t Table) Append(dst []byte) []byte {
	version := t.version()
	dst = binary.AppendUvarint(append(dst, version), uint64(len(t.entries)))
	var entry []byte
	for _, name := range slices.Sorted(maps.Keys(t.entries)) {
		entry = t.entries[name].append(entry[:0], version)
		dst = wire.AppendBytes(wire.AppendString(dst, name), entry)
	}
	return dst
}

// Decode decodes the output of [Table.Append]. Empty input yields the zero Table.
func Decode(b []byte) (Table, error) {
	if len(b) == 0 {
		return Table{}, nil
	}
	rd := wire.NewReader(b)
	v := rd.Byte()
	if v < tableVersion || v > indexedVersion {
		return Table{}, fmt.Errorf("decode bucket table: version %d is from a later release: upgrade this node", v)
	}
	entries := make(map[string]Entry)
	last := ""
	for range rd.Count(minEntryLen, maxEntries) {
		name := rd.String(kv.MaxBucketBytes)
		e, err := readEntry(rd.Bytes(len(b)), v)
		rd.RejectIf(err != nil || name <= last)
		entries[name], last = e, name
	}
	rd.RejectIf(v != (Table{entries: entries}).version())
	if err := rd.Close(); err != nil {
		return Table{}, fmt.Errorf("decode bucket table: %w", err)
	}
	return newTable(entries), nil
}

func (e Entry) append(dst []byte, version byte) []byte {
	dst = binary.AppendUvarint(dst, e.Generation)
	dst = wire.AppendBool(append(appendStamp(dst, e.First), byte(e.Created)), e.Switched)
	uses := e.Uses
	if e.LeaderlessUntil != 0 {
		uses = slices.Concat([]Use{{leaderlessN, e.LeaderlessUntil}}, uses)
	}
	dst = binary.AppendUvarint(binary.BigEndian.AppendUint64(dst, uint64(e.MigratedAt)), uint64(len(uses)))
	for _, u := range uses {
		dst = binary.BigEndian.AppendUint64(append(dst, u.N), uint64(u.Last))
	}
	dst = wire.AppendUint64s(dst, e.Migrated)
	return e.appendChange(dst, version)
}

// appendChange appends the timestamp of the bucket's latest change, and the bucket's properties. These fields
// come last in an encoded entry, so that later releases can add properties.
func (e Entry) appendChange(dst []byte, version byte) []byte {
	dst = wire.AppendBool(appendStamp(dst, e.Last), e.Deleted)
	dst = wire.AppendString(wire.AppendString(append(dst, byte(e.N)), e.R), e.W)
	for _, v := range []uint64{uint64(e.TTL), uint64(e.MaxValue), uint64(e.MaxSiblings)} {
		dst = binary.AppendUvarint(dst, v)
	}
	hasIndexes := e.indexes != nil || e.unknownFields != ""
	hasLinks := e.links != nil || hasIndexes
	hasTail := e.Quota != 0 || hasLinks
	if e.HasHomes || hasTail || version >= extendedVersion {
		dst = wire.AppendBool(dst, e.HasHomes)
	}
	if version >= extendedVersion {
		dst = binary.AppendUvarint(wire.AppendBool(dst, e.ReplicasOnly), uint64(e.ReapAfter))
		dst = wire.AppendString(dst, e.HomeZone)
	}
	if hasTail { // release 0.5 preserves the quota as an unknown field, so it loads the table and computes the same digest
		dst = binary.AppendUvarint(dst, e.Quota)
	}
	if hasLinks {
		dst = e.links.append(dst)
	}
	if hasIndexes {
		dst = e.indexes.append(dst)
	}
	return append(dst, e.unknownFields...)
}

func readEntry(b []byte, version byte) (Entry, error) {
	rd := wire.NewReader(b)
	e := Entry{
		Generation: rd.Uvarint(), First: readStamp(rd), Created: Policy(rd.Byte()), Switched: rd.Bool(), MigratedAt: kv.HLC(rd.Uint64()),
	}
	e.Uses = wire.ReadList(rd, 9, kv.MaxN+1, func() Use { return Use{rd.Byte(), kv.HLC(rd.Uint64())} })
	if len(e.Uses) > 0 && e.Uses[0].N == leaderlessN {
		e.LeaderlessUntil, e.Uses = e.Uses[0].Last, e.Uses[1:]
	}
	e = e.normalizeUses()
	e.Migrated = wire.ReadUint64s[kv.NodeID](rd, maxEntryBytes/8)
	e.Last, e.Deleted = readStamp(rd), rd.Bool()
	e.N, e.R, e.W = int(rd.Byte()), rd.String(maxCountBytes), rd.String(maxCountBytes)
	e.TTL, e.MaxValue, e.MaxSiblings = time.Duration(rd.Uvarint()), int(rd.Uvarint()), int(rd.Uvarint())
	if rd.Err() == nil && rd.Len() > 0 {
		e.HasHomes = rd.Bool()
	}
	if version >= extendedVersion {
		e.ReplicasOnly, e.ReapAfter, e.HomeZone = rd.Bool(), time.Duration(rd.Uvarint()), rd.String(maxEntryBytes)
	}
	if rd.Err() == nil && rd.Len() > 0 {
		e.Quota = rd.Uvarint()
	}
	e.links = readLinks(rd)
	e.indexes = readIndexes(rd)
	rd.RejectIf(e.N > kv.MaxN || e.TTL < 0 || e.MaxValue < 0 || e.MaxSiblings < 0 || e.ReapAfter < 0)
	e.unknownFields = string(rd.Rest())
	return e, rd.Err()
}

func appendStamp(dst []byte, s Stamp) []byte {
	return binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(dst, uint64(s.At)), uint64(s.By))
}

func readStamp(rd *wire.Reader) Stamp {
	return Stamp{At: kv.HLC(rd.Uint64()), By: kv.NodeID(rd.Uint64())}
}
