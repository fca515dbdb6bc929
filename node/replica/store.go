package replica

import (
	"cmp"
	"slices"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/vclock"
)

// Store merges records into what this node holds, or keeps them as hints where the
// request names a target. done is called once, with nil when the merge is committed as
// durably as asked.
func (r *Replica) Store(req message.StoreRequest, done func(error)) {
	s, ok := r.storeCalls.Get().(*storeCall)
	if !ok {
		s = &storeCall{Replica: r}
		s.runs, s.ends = s.run, s.done
	}
	s.req, s.answer = req, done
	step, err := s.step()
	if err == nil {
		err = r.beforeHome(s.parts[0].slot, req.Home, func() error { return r.store.SubmitStep(step) }, done)
	}
	if err != nil {
		s.recycle()
		done(err)
	}
}

// storeCall is a [message.StoreRequest] on its way into the store.
type storeCall struct {
	*Replica

	req    message.StoreRequest
	answer func(error)
	parts  []part
	room   [1]part // of parts: most requests are of one record
	beside *message.BesideError

	runs func(*storage.Tx) error // run
	ends func(error)             // done
}

// recycle gives the call back, once the store is done with it.
func (s *storeCall) recycle() {
	*s = storeCall{Replica: s.Replica, runs: s.runs, ends: s.ends}
	s.storeCalls.Put(s)
}

// part is one of the records that are stored together.
type part struct {
	slot     kv.Slot
	incoming kv.Record
	encoded  []byte
}

func (s *storeCall) step() (step storage.Step, err error) {
	incoming, err := kv.DecodeRecord(s.req.Record)
	if err != nil {
		return step, err
	}
	v, err := s.admitted(s.req.Fence.Digest)
	if err != nil {
		return step, err
	}
	if !owns(v, s.req.Key, incoming.NMax, cmp.Or(s.req.Target, s.self)) {
		return step, message.ErrNotOwner // nobody would serve the record, or repair it
	}
	sync, err := s.synced(s.req.Durability)
	if err != nil {
		return step, err
	}
	s.parts = append(s.room[:0], part{slotOf(v, s.req.Key, s.req.Target), incoming, s.req.Record})
	size, removes := len(s.req.Record)+blobBytes(s.req.Blobs), incoming.Removes() && len(s.req.Blobs) == 0
	if t := s.req.Together; t != nil {
		s.clock.Hear(t.Clock)
		for _, more := range t.Records {
			rec, err := kv.DecodeRecord(more.Record)
			if err != nil {
				return step, err
			}
			s.parts = append(s.parts, part{slotOf(v, more.Key, s.req.Target), rec, more.Record})
			size, removes = size+len(more.Record), removes && rec.Removes()
		}
	}
	return storage.Step{Sync: sync, Size: size, Frees: removes, Run: s.runs, Done: s.ends}, nil
}

func (s *storeCall) run(tx *storage.Tx) error {
	if _, err := s.fenced(s.req.Fence.Digest); err != nil {
		return err
	}
	if err := cmp.Or(s.heeds(s.parts[0].slot, s.req.Home), s.numbers.check(s.parts[0].slot.Partition, s.req.Reap)); err != nil {
		return err
	}
	for _, p := range s.parts {
		if err := s.mergeIn(tx, p, s.req.Blobs); err != nil {
			return err
		}
	}
	return s.findBeside(tx)
}

func (s *storeCall) done(err error) {
	s.stored(s.parts[0].slot, err)
	if err == nil && s.beside != nil {
		err = s.beside
	}
	answer := s.answer
	s.recycle()
	answer(told(err))
}

// findBeside notes if another value is shown beside one that
// should stand alone, or has taken its place.
func (s *storeCall) findBeside(tx *storage.Tx) error {
	if s.req.Together == nil || len(s.req.Together.Alone) == 0 {
		return nil
	}
	own := s.parts[0].slot
	own.Key = own.Key.Own()
	key, err := tx.Get(own)
	if err != nil {
		return err
	}
	over := key.Over(s.clock.Now())
	beside, all := &message.BesideError{First: true}, true
	for _, d := range s.req.Together.Alone {
		alone, first := false, false // if nobody holds it
		for _, p := range s.parts {
			rec, err := tx.Get(p.slot)
			if err != nil {
				return err
			}
			if rec.Holds(d) {
				alone, first = rec.Alone(d, over)
			}
		}
		all, beside.First = all && alone, beside.First && first
	}
	if !all {
		s.beside = beside
	}
	return nil
}

// mergeIn merges one record within a step. The receipt of an increment also marks, in the same step, which attempt
// counts in its counter.
func (r *Replica) mergeIn(tx *storage.Tx, p part, blobs []kv.Blob) error {
	old, err := tx.Get(p.slot)
	if err != nil {
		return err
	}
	c, err := r.merge(p.slot.Key, old, p.incoming, p.encoded, blobs, r.session(tx.Session()))
	if err != nil {
		return err
	}
	tx.Put(p.slot, c)
	r.recent.note(p.slot.Key, &c.Record)
	of, _, ok := p.slot.Key.Received()
	if !ok {
		return nil
	}
	target := p.slot
	target.Key = of
	counted, err := tx.Get(target)
	if err != nil {
		return err
	}
	if honoured := counted.Honour(c.Record); !counted.Covers(honoured) {
		tx.Put(target, storage.Change{Record: honoured})
	}
	return nil
}

// merge is the change that incoming, which came encoded, makes to old.
func (r *Replica) merge(
	key kv.Key, old, incoming kv.Record, encoded []byte, blobs []kv.Blob, session uint64,
) (storage.Change, error) {
	if old.Reused(incoming, session) {
		r.reused.Add(1)
		r.log.Error("a dot of this node was given twice: another process runs on a copy of its data directory, or its "+
			"disk was rolled back under it; stop the copy", zap.Stringer("key", key), zap.Stringer("actor", old.Mine.Actor))
		old.Mine = kv.Mine{}
	}
	if old.Covers(incoming) {
		return storage.Change{Record: old, Same: true}, nil
	}
	c := storage.Change{Blobs: blobs}
	if incoming.Covers(old) { // nearly always: it is stored as it came
		c.Record, c.Encoded = incoming, encoded
		c.Record.Mine = old.Mine
	} else {
		c.Record = old.Merge(incoming)
	}
	c.Quiet = c.Record.SameDataAs(old)
	var missing []vclock.Dot
	for _, v := range c.Record.Live {
		if v.Value.External && !old.Holds(v.Dot) && !slices.ContainsFunc(blobs, func(b kv.Blob) bool { return b.Dot == v.Dot }) {
			missing = append(missing, v.Dot)
		}
	}
	if len(missing) > 0 {
		return storage.Change{}, &message.MissingBlobsError{Dots: missing}
	}
	return c, nil
}
