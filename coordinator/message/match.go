package message

import (
	"context"
	"encoding/binary"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
)

// Matcher reads this node's records, and asks other replicas whether they have the same. Its methods do not block.
//
// A copy is *settled* if it counts toward a read quorum without further checks: the replica is in sync, the record is
// in memory, and in a linearizable bucket the copy helps to prove the commit. The absence of a key is settled if the
// replica cannot have lost the record, and has no items of the key.
type Matcher interface {
	// ReadSettled returns the record of a key and its digest, which is 0 for an absent key. ok is false unless the
	// copy is settled, and this node's view has the digest fence.
	ReadSettled(fence uint64, own kv.Slot) (r kv.Record, digest uint64, ok bool)
	// Match calls another node under the rules of [Replicas].
	Match(ctx context.Context, to kv.NodeID, req *MatchRequest, done func(MatchReply, error))
}

// MaxMatchKeys limits the keys of one [MatchRequest].
const MaxMatchKeys = 512

// MatchRequest asks a replica for which keys of a bucket it has a settled copy with the given digest.
type MatchRequest struct {
	Fence  uint64 // the digest of the sender's view
	Clock  kv.HLC
	Bucket string
	Keys   []KeyDigest
}

// KeyDigest is the name of a key, and the digest of the sender's record.
type KeyDigest struct {
	Name   string
	Digest uint64
}

// MatchReply has one result for each key of a [MatchRequest].
type MatchReply struct {
	Clock kv.HLC
	Same  []bool
}

// Append appends the encoding of r.
func (r *MatchRequest) Append(dst []byte) []byte {
	dst = binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(dst, r.Fence), uint64(r.Clock))
	return wire.AppendList(wire.AppendString(dst, r.Bucket), r.Keys, func(dst []byte, k KeyDigest) []byte {
		return binary.BigEndian.AppendUint64(wire.AppendString(dst, k.Name), k.Digest)
	})
}

// DecodeMatchRequest reads what [MatchRequest.Append] writes.
func DecodeMatchRequest(b []byte) (*MatchRequest, error) {
	const minKeyBytes = 9
	rd, text := wire.NewReader(b), string(b) // all names share this one copy
	r := &MatchRequest{Fence: rd.Uint64(), Clock: kv.HLC(rd.Uint64()), Bucket: rd.String(kv.MaxBucketBytes)}
	r.Keys = wire.ReadList(rd, minKeyBytes, MaxMatchKeys, func() KeyDigest {
		length := len(rd.Bytes(kv.MaxKeyBytes))
		end := len(b) - rd.Len()
		return KeyDigest{Name: text[end-length : end], Digest: rd.Uint64()}
	})
	return r, rd.Finish("match request")
}

// Append appends the encoding of r.
func (r MatchReply) Append(dst []byte) []byte {
	return wire.AppendList(binary.BigEndian.AppendUint64(dst, uint64(r.Clock)), r.Same, wire.AppendBool)
}

// DecodeMatchReply reads what [MatchReply.Append] writes.
func DecodeMatchReply(b []byte) (MatchReply, error) {
	rd := wire.NewReader(b)
	r := MatchReply{Clock: kv.HLC(rd.Uint64()), Same: wire.ReadList(rd, 1, MaxMatchKeys, rd.Bool)}
	return r, rd.Finish("match reply")
}
