package pledge

import (
	"encoding/binary"
	"maps"
	"slices"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

const (
	// encodingVersion is the first byte of every message and stored value.
	encodingVersion = 1
	// maxListLen limits the members, buckets and sets in decoded data.
	maxListLen = 1 << 20
)

// Append appends the encoding of t. Equal tables have equal encodings.
func (t Table) Append(dst []byte) []byte {
	buckets := t.SelectNamed("").listBuckets()
	dst = wire.AppendList(append(dst, encodingVersion), buckets, wire.AppendString)
	return wire.AppendList(dst, slices.Sorted(maps.Keys(t.pledges)), func(dst []byte, id kv.NodeID) []byte {
		dst = t.pledges[id].Version.append(binary.BigEndian.AppendUint64(dst, uint64(id)))
		return t.pledges[id].Excluded.appendSets(dst, buckets)
	})
}

// DecodeTable decodes the output of [Table.Append]. Empty input yields the zero Table.
func DecodeTable(b []byte) (Table, error) {
	if len(b) == 0 {
		return Table{}, nil
	}
	rd := newReader(b)
	buckets, pledges := readBuckets(rd), make(map[kv.NodeID]Pledge)
	for range rd.Count(8+len(buckets), maxListLen) {
		id := kv.NodeID(rd.Uint64())
		pledges[id] = Pledge{readVersion(rd), readSets(rd, buckets)}
	}
	return newTable(pledges), rd.Finish("table of pledges")
}

// Append appends the encoding of s.
func (s State) Append(dst []byte) []byte {
	return binary.AppendUvarint(binary.AppendUvarint(s.Refused.append(append(dst, encodingVersion)), s.DataLosses), s.Start)
}

// DecodeState decodes the output of [State.Append]. Empty input yields the zero State.
func DecodeState(b []byte) (State, error) {
	if len(b) == 0 {
		return State{}, nil
	}
	rd := newReader(b)
	s := State{Refused: readSets(rd, readBuckets(rd)), DataLosses: rd.Uvarint(), Start: rd.Uvarint()}
	return s, rd.Finish("refused partitions")
}

// Append appends the encoding of q.
func (q Query) Append(dst []byte) []byte {
	return appendSet(append(dst, encodingVersion), q.Partitions)
}

// DecodeQuery decodes the output of [Query.Append].
func DecodeQuery(b []byte) (Query, error) {
	rd := newReader(b)
	q := Query{Partitions: readSet(rd)}
	return q, rd.Finish("pledge query")
}

// Append appends the encoding of r.
func (r Report) Append(dst []byte) []byte {
	dst = binary.BigEndian.AppendUint64(r.Stored.append(append(dst, encodingVersion)), r.View)
	dst = r.Refused.append(wire.AppendBool(dst, r.Registered))
	return appendNumbers(appendNumbers(dst, r.Numbers), r.Reserved)
}

// DecodeReport decodes the output of [Report.Append].
func DecodeReport(b []byte) (Report, error) {
	rd := newReader(b)
	r := Report{
		Stored: readVersion(rd), View: rd.Uint64(), Registered: rd.Bool(), Refused: readSets(rd, readBuckets(rd)),
		Numbers: readNumbers(rd), Reserved: readNumbers(rd),
	}
	return r, rd.Finish("pledge report")
}

func newReader(b []byte) *wire.Reader {
	rd := wire.NewReader(b)
	rd.Version(encodingVersion)
	return rd
}

func (v Version) append(dst []byte) []byte {
	return binary.AppendUvarint(binary.AppendUvarint(dst, v.Start), v.Sequence)
}

func readVersion(rd *wire.Reader) Version {
	return Version{Start: rd.Uvarint(), Sequence: rd.Uvarint()}
}

func (s Scope) append(dst []byte) []byte {
	buckets := s.listBuckets()
	return s.appendSets(wire.AppendList(dst, buckets, wire.AppendString), buckets)
}

func readBuckets(rd *wire.Reader) []string {
	return wire.ReadList(rd, 1, maxListLen, func() string { return rd.String(kv.MaxBucketBytes) })
}

// appendSets appends the distinct sets, and then the position of each bucket's set, counted from 1. The position is 0 if s
// does not name the bucket. Buckets with the same n share a set, so most cost one byte.
func (s Scope) appendSets(dst []byte, buckets []string) []byte {
	sets := slices.Compact(slices.Sorted(maps.Values(s)))
	dst = wire.AppendList(dst, sets, appendSet)
	for _, bucket := range buckets {
		position := 0
		if set, named := s[bucket]; named {
			position = 1 + slices.Index(sets, set)
		}
		dst = binary.AppendUvarint(dst, uint64(position))
	}
	return dst
}

func readSets(rd *wire.Reader, buckets []string) Scope {
	sets, s := wire.ReadList(rd, 1, maxListLen, func() Set { return readSet(rd) }), make(Scope)
	for _, bucket := range buckets {
		switch position := rd.Uvarint(); {
		case position > uint64(len(sets)):
			rd.Fail(wire.ErrBadValue)
		case position > 0:
			s[bucket] = sets[position-1]
		}
	}
	return s
}

func appendSet(dst []byte, s Set) []byte { return wire.AppendString(dst, string(s)) }

func readSet(rd *wire.Reader) Set { return trimSet(rd.Bytes(ring.MaxPartitions / 8)) }

func appendNumbers(dst []byte, numbers map[uint16]uint64) []byte {
	return wire.AppendList(dst, slices.Sorted(maps.Keys(numbers)), func(dst []byte, p uint16) []byte {
		return binary.AppendUvarint(binary.BigEndian.AppendUint16(dst, p), numbers[p])
	})
}

func readNumbers(rd *wire.Reader) map[uint16]uint64 {
	numbers := make(map[uint16]uint64)
	for range rd.Count(3, ring.MaxPartitions) {
		p := rd.Uint16()
		numbers[p] = rd.Uvarint()
	}
	return numbers
}
