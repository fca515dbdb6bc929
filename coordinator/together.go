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
	Dot     vclock.Dot // that the write was given here, if any; of an exclusive value, also by an earlier attempt
	Claim   vclock.Dot // of this attempt at an exclusive write: see [kv.Author.Claim]
}

// Stored is a record that is stored in one step with the one that a request names
// first.
type Stored struct {
	Key    kv.Key
	Record []byte // canonical encoding
}

// RecordKeys names the records that the write may change, or must see: the key's own,
// then the items in the order of their operations, then the receipts of increments, then the
// items that a program has only read.
func (in *WriteRequest) RecordKeys() []kv.Key {
	if in.LogRound != nil {
		return in.LogRound.RecordKeys()
	}
	if in.GroupChanges != nil {
		return in.groupKeys()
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
	for _, i := range in.Seen.ItemsRead() {
		keys = append(keys, i.Of(in.Key))
	}
	return keys
}

// Size is how much the operations bring along.
func (in *WriteRequest) Size() int {
	n := len(in.Value)
	for i := range in.Ops {
		n += in.Ops[i].Size()
	}
	return n
}

// OnlyRemoves reports whether the write only takes something away.
func (in *WriteRequest) OnlyRemoves() bool {
	if len(in.Ops) == 0 {
		return in.Tombstone
	}
	return !slices.ContainsFunc(in.Ops, func(o Op) bool { return o.Verb == VerbSet || o.Verb == VerbAdd })
}

// makeEdit makes of the records what the operations ask for.
func (s *Replication) makeEdit(at Held) error {
	if !at.Standing {
		return catchingUpError()
	}
	base, err := mergeKnown(s.Request.Known, at.Records, at.Reap)
	if err != nil {
		return err
	}
	if s.Request.isStep() {
		if over, err := s.beforeEdit(at, base); over || err != nil {
			return err
		}
	}
	by := kv.Author{N: uint8(s.Request.Width), Session: at.Session, Mint: s.NewActor, Stamp: s.StampAfter(base), Home: s.Request.Home != nil}
	e := &editor{WriteRequest: &s.Request, by: by}
	if s.Request.Seen != nil && !e.isReadSetIntact(base) {
		return ErrChanged
	}
	next, done, err := e.editAll(base)
	if err != nil {
		return err
	}
	ends := next[0].record.Conclude(e.by.Stamp).End()
	if s.Request.isStep() {
		if err := s.Request.recordReply(base, next, done, e); err != nil {
			return err
		}
	}
	made, err := s.listChanges(at.Records, base, next)
	if err != nil {
		return err
	}
	s.Assignment = Assignment{Changes: made, reap: at.Reap, ops: done, ends: ends}
	if len(made) == 0 {
		return nil
	}
	s.record, s.exclusive = made[0].Record, s.Request.exclusiveDots(made)
	if s.Request.Ops[0].Exclusive && made[0].Slot.Key.Kind == 0 {
		s.token, s.dot = s.Request.exclusiveToken(made[0], at.Reap), made[0].Dot
	}
	return nil
}

// exclusiveDots lists the dots of exclusive values.
func (in *WriteRequest) exclusiveDots(made []Made) (dots []vclock.Dot) {
	if in.Home != nil { // which lets no other write come beside it
		return nil
	}
	for i := range in.Ops {
		if !in.Ops[i].Exclusive {
			continue
		}
		at := slices.IndexFunc(made, func(m Made) bool { return m.Slot.Key == in.Ops[i].Item.Of(in.Key) })
		if at >= 0 && !made[at].Dot.IsZero() {
			dots = append(dots, made[at].Dot)
		}
	}
	return dots
}

// exclusiveToken is the token of an exclusive value in the key's own place. It covers no value
// that took its place before this attempt.
func (in *WriteRequest) exclusiveToken(m Made, reap uint64) vclock.Token {
	t := vclock.Token{Floor: m.Record.Clock, Reap: reap}
	foreign := func(v kv.Version) bool { return v.Value.Kind == kv.KindValue && !in.isOwnVersion(v, m.Dot) }
	if !slices.ContainsFunc(m.Record.Live, foreign) {
		t.Seen = m.Record.Clock
	}
	return t
}

// StampAfter returns a time later than all that is in the records.
func (c *Pool) StampAfter(records []kv.Record) kv.HLC {
	for _, r := range records {
		c.Clock.Hear(r.LatestStamp())
	}
	return c.Clock.Stamp()
}

// mergeKnown returns what is held merged with what other owners told of the records, of
// which nothing may have been reaped since.
func mergeKnown(f *ReadResult, held []kv.Record, reap uint64) ([]kv.Record, error) {
	if f == nil {
		return held, nil
	}
	base := slices.Clone(held)
	for i := range base {
		told := f.RecordAt(i)
		if base[i].Covers(told.Merged) {
			continue
		}
		if told.ReapNumber() < reap {
			return nil, &StaleReapError{Number: reap}
		}
		base[i] = base[i].Merge(told.Merged)
	}
	return base, nil
}

// listChanges lists the records that the edit changed, or that an earlier attempt did, which
// may not have reached enough owners.
func (s *Replication) listChanges(held, base []kv.Record, next []editedRecord) ([]Made, error) {
	var all []Made
	if len(next) > MaxOps { // a slice that grows by appending allocates five times its size
		all = make([]Made, 0, len(next))
	}
	var missing []vclock.Dot
	for i, n := range next {
		if !n.repeated && base[i].Covers(n.record) {
			continue
		}
		m := Made{Slot: s.Slots[i], Record: n.record, Encoded: kv.AppendRecord(nil, n.record), Dot: n.earlier}
		for _, v := range n.record.Live {
			if !base[i].Clock.Covers(v.Dot) && !kv.IsNameTail(v) {
				m.Dot, m.Claim = cmp.Or(n.earlier, v.Dot), v.Dot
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
func (s *Replication) valueOf(v kv.Version, told bool) ([]byte, bool) {
	if told {
		i := slices.IndexFunc(s.given, func(b kv.Blob) bool { return b.Dot == v.Dot })
		if i < 0 {
			return nil, false
		}
		return s.given[i].Data, true
	}
	return s.Request.findExternal(v)
}

// findExternal returns the bytes of an external value that the write brings.
func (in *WriteRequest) findExternal(v kv.Version) ([]byte, bool) {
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
