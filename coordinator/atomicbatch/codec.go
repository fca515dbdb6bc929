package atomicbatch

import (
	"encoding/binary"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// bodyTag is the first byte of an encoded batch. A Redis procedure begins with 0 or 1.
const bodyTag = 0xb1

func isBatch(body []byte) bool { return len(body) > 0 && body[0] == bodyTag }

func encodeRequests(all []Request) []byte {
	return wire.AppendList([]byte{bodyTag}, all, func(dst []byte, r Request) []byte {
		dst = message.AppendCondition(kv.AppendKey(append(dst, byte(r.Verb)), r.Key), r.Condition)
		dst = message.AppendMeta(wire.AppendString(wire.AppendBytes(dst, r.Value), r.ContentType), r.Meta)
		if dst = binary.AppendUvarint(dst, uint64(r.TTL)); r.Verb == Patch {
			dst = wire.AppendBool(dst, r.Create)
		}
		return dst
	})
}

// appendPatchOptions completes the body of a batch, which begins with its encoded requests.
func (b *Batch) appendPatchOptions(dst []byte) []byte {
	if !slices.ContainsFunc(b.Requests, isPatch) {
		return dst
	}
	dst = binary.AppendUvarint(binary.AppendUvarint(dst, uint64(b.Patches.MaxValue)), uint64(b.Patches.TokenMaxValue))
	return wire.AppendBool(dst, b.Patches.ReturnsDocument)
}

// receivedBatch is a decoded body.
type receivedBatch struct {
	requests []Request
	patches  PatchOptions
	checksum uint64 // of the encoded requests
	size     int
}

func decodeBatch(body []byte) (receivedBatch, error) {
	rd := wire.NewReader(body)
	rd.Version(bodyTag)
	all := wire.ReadList(rd, 1, coordinator.MaxOps, func() Request {
		r := Request{
			Verb: Verb(rd.Byte()), Key: kv.ReadKey(rd), Condition: message.ReadCondition(rd),
			Value: rd.Bytes(rd.Len()), ContentType: rd.String(rd.Len()), Meta: message.ReadMeta(rd), TTL: time.Duration(rd.Uvarint()),
		}
		rd.RejectIf(r.Verb > Patch)
		r.Create = r.Verb == Patch && rd.Bool()
		return r
	})
	rd.RejectIf(len(all) == 0)
	b := receivedBatch{requests: all, checksum: kv.Checksum(body[:len(body)-rd.Len()]), size: len(body)}
	if slices.ContainsFunc(all, isPatch) {
		b.patches = PatchOptions{MaxValue: int(rd.Uvarint()), TokenMaxValue: int(rd.Uvarint()), ReturnsDocument: rd.Bool()}
	}
	return b, rd.Finish("atomic batch")
}

// verdict is the reply to a batch of writes. The group's log record keeps many such replies, so they must be short.
type verdict struct {
	checksum uint64       // of the encoded requests; reveals a reused write ID
	failed   []int        // the indexes of the false conditions, or of the first refused patch
	refusal  patchRefusal // encoded only for a batch with a patch
}

func (v verdict) encode(hasPatch bool) []byte {
	dst := wire.AppendList(binary.BigEndian.AppendUint64(nil, v.checksum), v.failed, func(dst []byte, i int) []byte {
		return binary.AppendUvarint(dst, uint64(i))
	})
	if hasPatch {
		dst = append(dst, byte(v.refusal))
	}
	return dst
}

// decodeVerdict returns a reply's verdict, and the encoded document that may follow. ok is false if the reply cannot belong to a
// batch with the given number of requests.
func decodeVerdict(reply []byte, requests int) (v verdict, document []byte, ok bool) {
	rd := wire.NewReader(reply)
	v.checksum = rd.Uint64()
	v.failed = wire.ReadList(rd, 1, requests, func() int { return rd.Count(0, requests-1) })
	if rd.Len() > 0 {
		v.refusal = patchRefusal(rd.Byte())
	}
	rd.RejectIf(int(v.refusal) >= len(patchErrors) || (v.refusal != patchAllowed && len(v.failed) == 0))
	return v, reply[len(reply)-rd.Len():], rd.Err() == nil
}

// appendResult appends the parts of a read's result that the response to a batch shows.
func appendResult(dst []byte, got *coordinator.GetResult) []byte {
	dst = binary.AppendUvarint(vclock.AppendClock(dst, got.Token.Seen), got.Token.Reap)
	dst = wire.AppendBool(binary.BigEndian.AppendUint64(dst, got.ETag), got.Deleted)
	return wire.AppendList(dst, got.Values, func(dst []byte, v coordinator.Value) []byte {
		dst = binary.AppendVarint(binary.BigEndian.AppendUint64(wire.AppendBytes(dst, v.Data), uint64(v.Value.Stamp)), v.Value.Expires)
		return message.AppendMeta(wire.AppendString(dst, v.Value.ContentType), v.Value.Meta)
	})
}

func decodeResults(reply []byte, requests int) ([]coordinator.GetResult, error) {
	rd, all := wire.NewReader(reply), make([]coordinator.GetResult, requests)
	readValue := func() coordinator.Value {
		v := coordinator.Value{Data: rd.Bytes(rd.Len())}
		v.Value = kv.Sibling{
			Kind: kv.KindValue, Length: uint64(len(v.Data)),
			Stamp: kv.HLC(rd.Uint64()), Expires: rd.Varint(), ContentType: rd.String(rd.Len()), Meta: message.ReadMeta(rd),
		}
		return v
	}
	for i := range all {
		clock := vclock.ReadClock(rd)
		all[i] = coordinator.GetResult{
			Token: vclock.Token{Seen: clock, Floor: clock, Reap: rd.Uvarint()}, ETag: rd.Uint64(), Deleted: rd.Bool(),
			Values: wire.ReadList(rd, 1, rd.Len(), readValue),
		}
	}
	return all, rd.Finish("reply to an atomic batch")
}
