package coordinator

import (
	"cmp"
	"slices"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// This file carries an edit over replicas as one write: its records are changed in one
// step of the local store, and travel and are stored together.

// Made is what a write makes of one record.
type Made struct {
	Slot    kv.Slot
	Record  kv.Record
	Encoded []byte // canonical encoding of Record
	Blobs   []kv.Blob
	dot     vclock.Dot // that the write was given here, if any; of an exclusive value, also by an earlier attempt
	claim   vclock.Dot // of this attempt at an exclusive write: see [kv.Author.Claim]
}

// Stored is a record that is stored in one step with the one that a request names
// first.
type Stored struct {
	Key    kv.Key
	Record []byte // canonical encoding
}

// records names the records that the write may change, or must see: the key's own,
// then the items in the order of their operations, then the receipts of increments, then the
// items that a program has only read.
func (in *intent) records() []kv.Key {
	if in.round != nil {
		return in.round.keys
	}
	if in.parts != nil {
		return in.ofGroup()
	}
	keys := append(make([]kv.Key, 0, 1+2*len(in.Ops)), in.Key)
	for i := range in.Ops {
		if in.Ops[i].Item.Kind != 0 {
			keys = append(keys, in.Ops[i].Item.Of(in.Key))
		}
	}
	for i := range in.Ops {
		if in.Ops[i].Verb == VerbAdd && !in.WriteID.IsZero() {
			keys = append(keys, in.Ops[i].Item.Of(in.Key).Receipt(in.WriteID))
		}
	}
	for _, i := range in.seen.items() {
		keys = append(keys, i.Of(in.Key))
	}
	return keys
}

// bytes is how much the operations bring along.
func (in *intent) bytes() int {
	n := len(in.Value)
	for i := range in.Ops {
		n += in.Ops[i].Size()
	}
	return n
}

// removes reports whether the write only takes something away.
func (in *intent) removes() bool {
	if len(in.Ops) == 0 {
		return in.Tombstone
	}
	return !slices.ContainsFunc(in.Ops, func(o Op) bool { return o.Verb == VerbSet || o.Verb == VerbAdd })
}

// makeEdit makes of the records what the operations ask for.
func (s *replication) makeEdit(at Held) error {
	if !at.Standing {
		return errCatchingUp()
	}
	base, err := s.in.known.with(at.Records, at.Reap)
	if err != nil {
		return err
	}
	if s.in.isStep() {
		if over, err := s.beforeEdit(at, base); over || err != nil {
			return err
		}
	}
	by := kv.Author{N: uint8(s.in.n), Session: at.Session, Mint: s.mint, Stamp: s.stamp(base), Home: s.in.home != nil}
	e := &editor{intent: &s.in, by: by}
	if s.in.seen != nil && !e.unchanged(base) {
		return ErrChanged
	}
	next, done, err := e.editAll(base)
	if err != nil {
		return err
	}
	ends := next[0].record.Conclude(e.by.Stamp).End()
	if s.in.isStep() {
		if err := s.in.noteAnswer(base, next, done, e); err != nil {
			return err
		}
	}
	made, err := s.made(at.Records, base, next)
	if err != nil {
		return err
	}
	s.assignment = assignment{all: made, reap: at.Reap, ops: done, ends: ends}
	if len(made) == 0 {
		return nil
	}
	s.record, s.alone = made[0].Record, s.in.alone(made)
	if s.in.Ops[0].Exclusive && made[0].Slot.Key.Kind == 0 {
		s.token, s.dot = s.in.tokenAlone(made[0], at.Reap), made[0].dot
	}
	return nil
}

// alone lists the dots of exclusive values.
func (in *intent) alone(made []Made) (dots []vclock.Dot) {
	if in.home != nil { // which lets no other write come beside it
		return nil
	}
	for i := range in.Ops {
		if !in.Ops[i].Exclusive {
			continue
		}
		at := slices.IndexFunc(made, func(m Made) bool { return m.Slot.Key == in.Ops[i].Item.Of(in.Key) })
		if at >= 0 && !made[at].dot.IsZero() {
			dots = append(dots, made[at].dot)
		}
	}
	return dots
}

// tokenAlone is the token of an exclusive value in the key's own place. It covers no value
// that took its place before this attempt.
func (in *intent) tokenAlone(m Made, reap uint64) vclock.Token {
	t := vclock.Token{Floor: m.Record.Clock, Reap: reap}
	foreign := func(v kv.Version) bool { return v.Value.Kind == kv.KindValue && !in.made(v, m.dot) }
	if !slices.ContainsFunc(m.Record.Live, foreign) {
		t.Seen = m.Record.Clock
	}
	return t
}

// stamp returns a time later than all that is in the records.
func (c *Coordinator) stamp(records []kv.Record) kv.HLC {
	for _, r := range records {
		c.Clock.Hear(r.LatestStamp())
	}
	return c.Clock.Stamp()
}

// with returns what is held merged with what other owners told of the records, of
// which nothing may have been reaped since.
func (f *findings) with(held []kv.Record, reap uint64) ([]kv.Record, error) {
	if f == nil {
		return held, nil
	}
	base := slices.Clone(held)
	for i := range base {
		told := f.of(i)
		if base[i].Covers(told.merged) {
			continue
		}
		if told.number() < reap {
			return nil, &StaleReapError{Number: reap}
		}
		base[i] = base[i].Merge(told.merged)
	}
	return base, nil
}

// made lists the records that the edit changed, or that an earlier attempt did, which
// may not have reached enough owners.
func (s *replication) made(held, base []kv.Record, next []edited) ([]Made, error) {
	var all []Made
	if len(next) > MaxOps { // a slice that grows by appending allocates five times its size
		all = make([]Made, 0, len(next))
	}
	var missing []vclock.Dot
	for i, n := range next {
		if !n.repeated && base[i].Covers(n.record) {
			continue
		}
		m := Made{Slot: s.slots[i], Record: n.record, Encoded: kv.AppendRecord(nil, n.record), dot: n.earlier}
		for _, v := range n.record.Live {
			if !base[i].Clock.Covers(v.Dot) && !kv.IsNameTail(v) {
				m.dot, m.claim = cmp.Or(n.earlier, v.Dot), v.Dot
			}
		}
		for _, v := range n.record.Live {
			if !v.Value.External || held[i].Holds(v.Dot) {
				continue
			}
			data, ok := s.valueOf(v, base[i].Holds(v.Dot))
			if !ok {
				missing = append(missing, v.Dot)
				continue
			}
			m.Blobs = append(m.Blobs, kv.Blob{Dot: v.Dot, Data: data})
		}
		all = append(all, m)
	}
	if len(missing) > 0 {
		return nil, &MissingBlobsError{Dots: missing}
	}
	return all, nil
}

// valueOf returns the bytes of an external value: the write's own, or one that was
// fetched for it because another owner told of it.
func (s *replication) valueOf(v kv.Version, told bool) ([]byte, bool) {
	if told {
		i := slices.IndexFunc(s.given, func(b kv.Blob) bool { return b.Dot == v.Dot })
		if i < 0 {
			return nil, false
		}
		return s.given[i].Data, true
	}
	return s.in.value(v)
}

// value returns the bytes of an external value that the write brings.
func (in *intent) value(v kv.Version) ([]byte, bool) {
	if in.externals == nil { // one pass, since a step may bring thousands of values
		in.externals = make(map[uint64][]byte)
		for i := range in.Ops {
			if value := in.Ops[i].Value; len(value) > kv.InlineLimit {
				in.externals[kv.Checksum(value)] = value
			}
			if len(in.Ops[i].NameTail) > kv.InlineLimit {
				tail := []byte(in.Ops[i].NameTail)
				in.externals[kv.Checksum(tail)] = tail
			}
		}
	}
	if value := in.externals[v.Value.Checksum]; uint64(len(value)) == v.Value.Length {
		return value, true
	}
	return nil, false
}
