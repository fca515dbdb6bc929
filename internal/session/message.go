package session

import (
	"encoding/binary"
	"slices"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
)

// MarkRequest asks a peer for its [Mark].
type MarkRequest struct {
	View uint64 // the sender's [Node.Digest]
	// N is the largest replication factor with which sessions read at the sender, or 0 if none do. The peer must then
	// run rounds too, because the sender needs its reports.
	N uint8
}

// Mark describes a replica's state at the start of a round. The zero Mark is a refusal.
type Mark struct {
	Epoch uint64
	// Time is rounded down to a millisecond, because a value's timestamp carries its author's token only that precisely.
	Time       kv.HLC
	Sequence   kv.Moment // all changes up to this one are durable
	Partitions []uint16  // the shared partitions in which the replica is in sync, in ascending order
}

// Report tells a replica that by Time, the sender had durably merged its changes up to Sequence in the given partitions.
// Epoch and Sequence are those of the replica's [Mark].
type Report Mark

// Append appends the encoding of r.
func (r MarkRequest) Append(dst []byte) []byte {
	return append(binary.BigEndian.AppendUint64(dst, r.View), r.N)
}

// DecodeMarkRequest reads what [MarkRequest.Append] writes.
func DecodeMarkRequest(b []byte) (MarkRequest, error) {
	rd := wire.NewReader(b)
	r := MarkRequest{View: rd.Uint64(), N: rd.Byte()}
	rd.RejectIf(r.N > kv.MaxN)
	return r, rd.Finish("mark request")
}

// Append appends the encoding of m.
func (m Mark) Append(dst []byte) []byte {
	for _, field := range []uint64{m.Epoch, uint64(m.Time), uint64(m.Sequence)} {
		dst = binary.BigEndian.AppendUint64(dst, field)
	}
	return wire.AppendList(dst, m.Partitions, binary.BigEndian.AppendUint16)
}

// DecodeMark reads what [Mark.Append] writes.
func DecodeMark(b []byte) (Mark, error) {
	rd := wire.NewReader(b)
	m := Mark{Epoch: rd.Uint64(), Time: kv.HLC(rd.Uint64()), Sequence: kv.Moment(rd.Uint64())}
	m.Partitions = wire.ReadList(rd, 2, 1<<16, rd.Uint16)
	rd.RejectIf(!slices.IsSorted(m.Partitions))
	return m, rd.Finish("mark")
}

// Append appends the encoding of r.
func (r Report) Append(dst []byte) []byte { return Mark(r).Append(dst) }

// DecodeReport reads what [Report.Append] writes.
func DecodeReport(b []byte) (Report, error) {
	m, err := DecodeMark(b)
	return Report(m), err
}
