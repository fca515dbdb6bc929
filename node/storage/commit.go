package storage

import (
	"bytes"
	"errors"
	"fmt"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
)

// commitAll is the goroutine that commits: while one round is on its way to the
// disk, the next gathers in the queue. It ends, and closes the engine, after
// Close.
func (s *Store) commitAll() {
	defer close(s.done)
	var tasks []task
	r := &round{s: s, made: newResults()}
	r.tx.round = r
	for s.queue.await() {
		s.opts.Gather()
		tasks = s.queue.take(tasks[:0], s.opts.BatchLen, s.opts.BatchBytes)
		s.committing.start()
		r.commit(tasks)
		clear(tasks)
		r.reset()
		s.checkpoint()
		s.syncAside()
		s.committing.stop()
	}
	s.closeErr = errors.Join(s.lastCheckpoint(), s.engine.Close())
	s.cache.reset()
}

// commit applies the tasks in their order and answers each.
func (r *round) commit(tasks []task) {
	for i := range tasks {
		if r.err != nil || r.s.counts.failed.Load() {
			r.finish()
			r.s.refuseAll(tasks[i:])
			return
		}
		r.apply(&tasks[i])
	}
	r.finish()
}

// refuseAll answers tasks that will not be applied.
func (s *Store) refuseAll(tasks []task) {
	for _, t := range tasks {
		s.counts.updates.Add(1)
		s.answer(t.done, s.refusal())
	}
}

func (s *Store) answer(done func(error), err error) {
	done(err)
	if s.opts.Answered != nil {
		s.opts.Answered()
	}
}

func (s *Store) refusal() error {
	if s.counts.failed.Load() {
		return ErrFailed
	}
	return ErrDiskFull
}

// wait queues a task and waits for its answer. It must not be called by the
// committing goroutine.
func (s *Store) wait(t task) error {
	answer := make(chan error, 1)
	t.done = func(err error) { answer <- err }
	if err := s.queue.put(t); err != nil {
		return err
	}
	return <-answer
}

// result is what an entry holds and, within a round, what the round made of it:
// what later tasks of the same round are given to see, since the engine does
// not hold it yet.
type result struct {
	record kv.Record
	digest uint64 // of a record of the node's own that is not absent
	fact   []byte // of anything else
	ref    reference
}

// round is one turn of the committing goroutine. It is done after finish; its
// room, which the engine's MaxBatch bounds, serves the next one.
type round struct {
	s      *Store
	made   results
	batch  Batch          // not yet committed
	deltas []merkle.Delta // of the trees, by exactly the records in batch
	keys   []newKey       // that are new with them
	news   []kv.News      // what of the batch is to be told to who watches
	newsOf []leafID       // where there is any, whether somebody watches or not
	upto   kv.Moment      // of the last change in the batch
	sync   bool           // a task asked for it, and there is something to sync
	done   []func(error)  // to be called once the round is committed, and synced if sync says so
	later  []func(error)  // to be called after a sync that runs aside
	tx     Tx             // of the step that is being applied
	plan   plan           // of its changes
	losses int            // how often a leaf was found to have lost records
	err    error          // of the engine: the outcome is open

	counts    []*counted // of items; the batch gets those that changed
	countedAt map[kv.Slot]int
	itemsSize int // what these count towards the batch, at most
}

// reset makes it ready for the next turn.
func (r *round) reset() {
	r.made.forget()
	r.batch.Reset()
	r.plan.reset()
	clear(r.done)
	r.deltas, r.keys, r.done, r.later = r.deltas[:0], r.keys[:0], r.done[:0], nil
	r.sync, r.err = false, nil
	clear(r.news)
	r.news, r.newsOf, r.upto = r.news[:0], r.newsOf[:0], 0
	if len(r.counts) > 0 {
		r.counts, r.countedAt, r.itemsSize = nil, nil, 0
	}
}

// apply runs one task and adds what it changes to the batch. Errors that
// concern the task alone are answered at once.
func (r *round) apply(t *task) {
	wrote, err := r.run(t)
	if err != nil && r.err == nil {
		r.s.counts.updates.Add(1)
		r.s.answer(t.done, err)
		return
	}
	aside := r.s.aside.meet(t.sync)
	// A task that changed nothing may have seen what is not synced yet.
	if t.sync && (wrote || r.pending() || r.s.unsynced) {
		if aside {
			r.later = append(r.later, t.done)
			return
		}
		r.sync = true
	}
	r.done = append(r.done, t.done)
}

func (r *round) run(t *task) (wrote bool, err error) {
	if t.run != nil {
		return t.run(r)
	}
	return r.applyStep(t.step)
}

// pending reports whether there is something to commit.
func (r *round) pending() bool {
	return r.batch.Len() > 0 || len(r.deltas) > 0 || r.itemsSize > 0 || r.s.index.unsaved
}

// stored returns what the slot with a storage key holds, as the round has made
// it so far. To mend it is to look at the disk: the cache does not know what
// became of it there.
func (r *round) stored(slot kv.Slot, key []byte, mend bool) (result, error) {
	if known, ok := r.made.of(key); ok {
		return known, nil
	}
	read := r.s.record
	if mend {
		read = r.s.readRecord
	}
	record, payload, ref, err := read(slotAddress(slot), key)
	found := result{record: record, ref: ref}
	if payload != nil && slot.Target == 0 {
		found.digest = kv.Digest(slot.Key, kv.Canonical(payload))
	}
	return found, err
}

// keep notes what the round made of a slot.
func (r *round) keep(slot kv.Slot, key []byte, made result) {
	r.made.keep(key, made)
	switch {
	case slot.Target != 0:
		r.s.noteTarget(slot.Target)
	case r.s.opts.Changed != nil && slot.Key != kv.Key{}:
		r.s.opts.Changed(slot.Partition, slot.Key, made.record)
	}
}

// entry returns what is stored at an address that holds no record, as the round
// has made it so far.
func (r *round) entry(at address, key []byte) (result, error) {
	if known, ok := r.made.of(key); ok {
		return known, nil
	}
	payload, ref, err := r.s.load(at, key)
	return result{fact: payload, ref: ref}, err
}

func (r *round) applyEntry(at address, apply func([]byte) ([]byte, error)) (wrote bool, err error) {
	key := at.bytes()
	old, err := r.entry(at, key)
	if err != nil {
		return false, err
	}
	fact, err := apply(old.fact)
	if err != nil {
		return false, err
	}
	if bytes.Equal(fact, old.fact) && (fact == nil) == (old.fact == nil) {
		r.made.keep(key, old)
		return false, nil
	}
	return true, r.putEntry(key, fact, old.ref)
}

// putEntry stores under key, or removes if it is nil, what is no record. old is
// the reference of what was there.
func (r *round) putEntry(key, fact []byte, old reference) error {
	r.plan.reset()
	next := r.plan.fact(key, fact, old, r.s.opts.Random)
	if err := r.add(&r.plan); err != nil {
		return err
	}
	r.made.keep(key, next)
	return nil
}

// add adds a plan to the batch, so that at no moment a crash can leave an entry
// whose pieces it lost:
//
//   - an entry goes into one transaction with its new pieces if they fit;
//     otherwise the pieces go before, and are synced before the entry follows;
//   - the pieces that an entry keeps are either in the batch, to which the entry
//     is added, or in earlier transactions, which are synced first.
//
// An entry and its deltas of the trees are never apart.
func (r *round) add(p *plan) error {
	pieces, entry := opsSize(p.pieces), opsSize(p.entry)+deltasSize(len(p.deltas))+itemsSize(p.items)
	limit := r.s.engine.MaxBatch() - indexMarkBytes
	if entry > limit {
		return fmt.Errorf("%w: %d bytes", ErrTooLarge, entry)
	}
	if pieces+entry > limit {
		for _, op := range p.pieces {
			r.makeRoom(op.size())
			r.batch.add(op)
			r.s.committing.start() // the disk has not stalled as long as it takes piece after piece
		}
		r.flush(true)
	} else {
		r.makeRoom(pieces + entry)
		if p.keeps && r.s.unsynced {
			r.flush(true)
		}
		r.batch.add(p.pieces...)
	}
	r.batch.add(p.entry...)
	r.deltas, r.keys = append(r.deltas, p.deltas...), append(r.keys, p.keys...)
	r.count(p.items)
	return r.err
}

func opsSize(ops []Op) int {
	var n int
	for _, op := range ops {
		n += op.size()
	}
	return n
}

// makeRoom commits the batch if it has no room for size more bytes.
func (r *round) makeRoom(size int) {
	if r.batch.Size()+deltasSize(len(r.deltas))+r.itemsSize+size > r.s.engine.MaxBatch()-indexMarkBytes || len(r.deltas) > maxEntryDeltas {
		r.flush(false)
	}
}

// flush commits the batch; with sync it and all before it are durable then.
func (r *round) flush(sync bool) {
	s := r.s
	if r.err != nil || !r.pending() && (!sync || !s.unsynced) {
		return
	}
	if len(r.deltas) > 0 {
		r.batch.add(s.journal.entry(r.deltas))
	}
	r.addCounts()
	if s.index.unsaved {
		r.batch.add(s.index.mark.op())
	}
	s.trees.arrive(r.keys)
	s.cache.committing(r.batch.Ops())
	s.live.committing(r.batch.Ops())
	begun := time.Now()
	r.err = s.engine.Commit(&r.batch, sync)
	s.cache.committed(r.batch.Ops(), r.made.again, r.err)
	s.live.committed(s.engine, r.batch.Ops(), r.err)
	if r.err != nil {
		return
	}
	if len(r.deltas) > 0 {
		s.journal.wrote(len(r.deltas))
		s.trees.apply(r.deltas, r.keys...)
		r.deltas, r.keys = r.deltas[:0], r.keys[:0]
	}
	r.publish()
	s.index.unsaved = false
	s.unsynced = !sync
	s.counts.commits.Add(1)
	if sync {
		s.counts.syncs.Add(1)
		s.syncs.add(time.Since(begun))
	}
	s.counts.bytes.Add(uint64(r.batch.payload()))
	s.space.wrote(r.batch.Size())
	r.batch.Reset()
}

// finish ends the round: what is left is committed and the tasks are answered.
func (r *round) finish() {
	if r.pending() {
		r.carry()
	}
	r.flush(r.sync)
	if r.err != nil {
		r.err = r.s.fail(r.err)
	}
	if r.sync || r.err != nil {
		r.done = append(r.done, r.later...)
	} else {
		r.s.aside.waiting = append(r.s.aside.waiting, r.later...)
	}
	r.s.counts.updates.Add(uint64(len(r.done)))
	r.s.answerAll(r.done, r.err)
}

// fail draws the consequences of a failed commit and returns the error for
// those whom it concerns. Dots given in this session may have been sent to
// other replicas and are not stored here: the session ends. If the outcome is
// unclear, writes end too: after a failed sync the operating system may have
// dropped what it could not write, and call the next sync a success.
func (s *Store) fail(err error) error {
	s.newSession()
	if errors.Is(err, ErrDiskFull) {
		s.space.look()
		return err
	}
	err = fmt.Errorf("%w: %w", ErrFailed, err)
	s.counts.failed.Store(true)
	s.queue.refuse(err)
	if s.opts.Failed != nil {
		s.opts.Failed(err)
	}
	return err
}
