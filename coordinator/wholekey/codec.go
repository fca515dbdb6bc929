package wholekey

import (
	"encoding/binary"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
)

// stepTag is the first byte of an encoded step. It distinguishes the step from other procedures.
const stepTag = 0xb7

// Limits for decoding a step.
const (
	minChangeBytes = 8
	maxStepKeys    = MaxStepBytes / recordBytes
)

func isStep(body []byte) bool { return len(body) > 0 && body[0] == stepTag }

// AppendStep appends the encoding of a step.
func AppendStep(dst []byte, s Step) []byte {
	dst = appendChanges(appendChanges(append(dst, stepTag), s.Changes), s.Reserve)
	return wire.AppendBool(binary.AppendUvarint(dst, uint64(s.Journal)), s.RemovesOthers)
}

func appendChanges(dst []byte, changes []Change) []byte {
	return wire.AppendList(dst, changes, func(dst []byte, c Change) []byte {
		dst = wire.AppendBool(append(kv.AppendKey(dst, c.Key), c.MinN, c.MaxN), c.IsPatch)
		dst = wire.AppendBytes(wire.AppendBytes(dst, message.AppendOps(nil, c.To.Values)), message.AppendOps(nil, c.To.Items))
		if dst = wire.AppendBool(binary.AppendVarint(dst, c.To.ItemExpiry), c.Guard != nil); c.Guard == nil {
			return dst
		}
		dst = binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(dst, c.Guard.Before), c.Guard.After)
		return wire.AppendBool(binary.AppendVarint(dst, c.Guard.Expiry), c.Guard.IsForced)
	})
}

// ReadStep decodes the output of [AppendStep], and validates it.
func ReadStep(rd *wire.Reader) Step {
	rd.Version(stepTag)
	s := Step{Changes: readChanges(rd), Reserve: readChanges(rd), Journal: uint32(rd.Uvarint()), RemovesOthers: rd.Bool()}
	rd.RejectIf(len(s.Changes) == 0 || (len(s.Reserve) > 0 && s.Reserve[0].Key.Log() != s.Changes[0].Key.Log()))
	return s
}

func readChanges(rd *wire.Reader) []Change {
	step := wire.ReadList(rd, minChangeBytes, maxStepKeys, func() Change {
		c := Change{Key: kv.ReadKey(rd), MinN: rd.Byte(), MaxN: rd.Byte(), IsPatch: rd.Bool()}
		c.To.Values = readOps(rd, func(op *kv.Op) bool { return op.Item == kv.Item{} && op.Verb == kv.VerbSet })
		c.To.Items = readOps(rd, func(op *kv.Op) bool {
			return op.Item.Kind != 0 && (op.Verb == kv.VerbSet || (c.IsPatch && op.Verb == kv.VerbRemove))
		})
		if c.To.ItemExpiry = rd.Varint(); rd.Bool() {
			c.Guard = &Guard{Before: rd.Uint64(), After: rd.Uint64(), Expiry: rd.Varint(), IsForced: rd.Bool()}
		}
		rd.RejectIf(c.Key != c.Key.Own())
		return c
	})
	for i := 1; i < len(step); i++ {
		rd.RejectIf(step[i].Key.Log() != step[0].Key.Log() || step[i].Key.Name <= step[i-1].Key.Name)
	}
	return step
}

func readOps(rd *wire.Reader, isValid func(*kv.Op) bool) []kv.Op {
	ops, err := message.DecodeOps(rd.Bytes(rd.Len()))
	rd.RejectIf(err != nil)
	for i := range ops {
		rd.RejectIf(!isValid(&ops[i]))
	}
	return ops
}

func (o Outcome) encode() []byte {
	b := wire.AppendString(wire.AppendBool(nil, o.Changed), o.Unexpected)
	return wire.AppendList(wire.AppendBool(b, o.LacksJournal), o.Discarded, wire.AppendString)
}

func decodeOutcome(reply []byte) (Outcome, error) {
	rd := wire.NewReader(reply)
	o := Outcome{Changed: rd.Bool(), Unexpected: rd.String(kv.MaxKeyBytes), LacksJournal: rd.Bool()}
	o.Discarded = wire.ReadList(rd, 1, rd.Len(), func() string { return rd.String(kv.MaxKeyBytes) })
	return o, rd.Finish("reply to a write of whole keys")
}
