package kv

import (
	"encoding/binary"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/vclock"
)

// recordVersionNotes is the first byte of an encoded record that holds more than values and tombstones. The
// notes follow the fields of [recordVersion], and the siblings may be of any kind.
const recordVersionNotes = 2

// recordVersionHome is the first byte of an encoded record that a home has written. The format is that of
// [recordVersionNotes], followed by the [Home].
const recordVersionHome = 3

// maxVoid limits the number of void increments in a decoded record. It is far above anything that a node
// writes.
const maxVoid = 1 << 16

func versionOf(r *Record) byte {
	switch {
	case r.Home != nil:
		return recordVersionHome
	case isPlain(r):
		return recordVersion
	}
	return recordVersionNotes
}

// appendNotes appends the encoding of n: the removed totals, the void increments and the expiry cutoff.
func appendNotes(dst []byte, n *Notes) []byte {
	if n == nil {
		return append(dst, 0, 0, 0)
	}
	dst = binary.AppendUvarint(dst, uint64(len(n.Base)))
	for _, b := range n.Base {
		dst = binary.AppendUvarint(vclock.AppendDot(dst, b.Dot), b.Count)
		dst = AppendNumber(dst, b.Sum)
	}
	dst = binary.AppendUvarint(dst, uint64(len(n.Void)))
	for _, i := range n.Void {
		dst = AppendNumber(vclock.AppendDot(dst, i.Dot), i.Amount)
		dst = binary.AppendUvarint(dst, uint64(len(i.Twins)))
		for _, d := range i.Twins {
			dst = vclock.AppendDot(dst, d)
		}
	}
	return binary.AppendUvarint(dst, uint64(n.Cut))
}

func (n *Notes) sizeHint() int {
	if n == nil {
		return 0
	}
	return 12 + 20*len(n.Base) + 24*len(n.Void)
}

// readNotes decodes the output of [appendNotes]. It also validates the siblings of r, the part of the record
// that is already decoded.
func readNotes(rd *wire.Reader, r Record) *Notes {
	for i := range r.Live {
		if !hasValidPayload(&r.Live[i]) {
			rd.Fail(wire.ErrBadValue)
		}
	}
	var n Notes
	for range rd.Count(12, vclock.MaxActors) {
		b := Removed{Dot: vclock.ReadDot(rd), Count: rd.Uvarint(), Sum: ReadNumber(rd)}
		if last := len(n.Base) - 1; !r.Clock.Covers(b.Dot) || last >= 0 && n.Base[last].Dot.Actor >= b.Dot.Actor {
			rd.Fail(wire.ErrBadValue)
		}
		n.Base = append(n.Base, b)
	}
	n.Void = readVoid(rd)
	n.Cut = HLC(rd.Uvarint())
	if rd.Err() != nil || len(n.Base) == 0 && len(n.Void) == 0 && n.Cut == 0 {
		return nil
	}
	if pruneNotes(&n, r.Set) != &n {
		rd.Fail(wire.ErrBadValue)
	}
	return &n
}

func readVoid(rd *wire.Reader) (void []Repeated) {
	for range rd.Count(12, maxVoid) {
		i := Repeated{Increment: readIncrement(rd)}
		for range rd.Count(9, maxAttempts) {
			d := vclock.ReadDot(rd)
			if last := len(i.Twins) - 1; d.Compare(i.Dot) >= 0 || last >= 0 && i.Twins[last].Compare(d) >= 0 {
				rd.Fail(wire.ErrBadValue)
			}
			i.Twins = append(i.Twins, d)
		}
		if last := len(void) - 1; last >= 0 && void[last].Dot.Compare(i.Dot) >= 0 {
			rd.Fail(wire.ErrBadValue)
		}
		void = append(void, i)
	}
	return void
}

// hasValidPayload reports whether the inline bytes of v are well-formed for its kind.
func hasValidPayload(v *Version) bool {
	s := &v.Value
	rd := wire.NewReader(s.Inline)
	switch s.Kind {
	case KindTotal:
		if t := readTotal(rd); t.from > v.Dot.Counter {
			return false
		}
	case KindReceipt:
		readIncrement(rd)
	case KindEnd:
		if setAt := HLC(rd.Uvarint()); setAt == 0 || setAt > s.Stamp || s.Expires < 0 {
			return false
		}
	default:
		return true
	}
	return !s.External && rd.Close() == nil
}
