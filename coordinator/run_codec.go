package coordinator

import (
	"encoding/binary"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
)

// Append appends the encoding of r.
func (r LeaseRequest) Append(dst []byte) []byte {
	dst = appendHead(dst, r.Fence, r.Key)
	dst = binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(dst, r.ID), r.Holder)
	return wire.AppendBool(dst, r.Ends)
}

// DecodeLeaseRequest reads what [LeaseRequest.Append] writes.
func DecodeLeaseRequest(b []byte) (LeaseRequest, error) {
	rd := wire.NewReader(b)
	var r LeaseRequest
	r.Fence, r.Key = readHead(rd)
	r.ID, r.Holder, r.Ends = rd.Uint64(), rd.Uint64(), rd.Bool()
	return r, closeExtensible(rd, "lease request")
}

// Append appends the encoding of r.
func (r RunRequest) Append(dst []byte) []byte {
	dst = appendHead(dst, r.Fence, r.Program.Key)
	dst = appendOptions(binary.BigEndian.AppendUint64(dst, uint64(r.Clock)), r.Program.Options)
	return r.Trip.appendTo(append(wire.AppendBytes(dst, r.Program.Body), r.Program.ID[:]...))
}

// DecodeRunRequest reads what [RunRequest.Append] writes. The body shares b's storage.
func DecodeRunRequest(b []byte) (RunRequest, error) {
	rd := wire.NewReader(b)
	var r RunRequest
	r.Fence, r.Program.Key = readHead(rd)
	r.Clock, r.Program.Options = kv.HLC(rd.Uint64()), readOptions(rd)
	r.Program.Body, r.Program.ID = rd.Bytes(maxValueBytes), readWriteID(rd)
	r.Trip = readTrip(rd)
	return r, closeExtensible(rd, "program")
}
