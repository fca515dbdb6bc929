package storage

import (
	"bytes"
	"errors"
	"fmt"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/keys"
)

// commitLoop is the goroutine that commits: while one round is on its way to the
// disk, the next gathers in the queue. It ends, and closes the engine, after
// Close.
func (s *Store) commitLoop() {
	defer close(s.done)
	var tasks []task
	r := &round{s: s, written: newRoundCache()}
	r.tx.round = r
	for s.queue.awaitTask() {
		s.opts.Gather()
		tasks = s.queue.takeBatch(tasks[:0], s.opts.BatchLen, s.opts.BatchBytes)
		s.committing.start()
		r.commitTasks(tasks)
		clear(tasks)
		r.reset()
		s.maybeCheckpoint()
		s.startAsyncSync()
		s.committing.stop()
	}
	s.closeErr = errors.Join(s.finalCheckpoint(), s.engine.Close())
	s.cache.Reset()
}

// commitTasks applies the tasks in their order and answers each.
func (r *round) commitTasks(tasks []task) {
	for i := range tasks {
		if r.err != nil || r.s.counts.failed.Load() {
			r.finishRound()
			r.s.rejectAll(tasks[i:])
			return
		}
		r.applyTask(&tasks[i])
	}
	r.finishRound()
}

// rejectAll answers tasks that will not be applied.
func (s *Store) rejectAll(tasks []task) {
	for _, t := range tasks {
		s.counts.updates.Add(1)
		s.completeTask(t.done, s.rejectionError())
	}
}

func (s *Store) completeTask(done func(error), err error) {
	done(err)
	if s.opts.Answered != nil {
		s.opts.Answered()
	}
}

func (s *Store) rejectionError() error {
	if s.counts.failed.Load() {
		return ErrFailed
	}
	return ErrDiskFull
}

// runTask queues a task and waits for its answer. It must not be called by the
// committing goroutine.
func (s *Store) runTask(t task) error {
	result := make(chan error, 1)
	t.done = func(err error) { result <- err }
	if err := s.queue.put(t); err != nil {
		return err
	}
	return <-result
}

// entryState is what an entry holds and, within a round, what the round made of it:
// what later tasks of the same round are given to see, since the engine does
// not hold it yet.
type entryState struct {
	record  kv.Record
	digest  uint64 // of a record of the node's own that is not absent
	payload []byte // of anything else
	ref     keys.Reference
}

// round is one turn of the committing goroutine. It is done after finish; its
// room, which the engine's MaxBatch bounds, serves the next one.
type round struct {
	s             *Store
	written       roundCache
	batch         engine.Batch   // not yet committed
	deltas        []merkle.Delta // of the trees, by exactly the records in batch
	newKeys       []newKey       // that are new with them
	changes       []kv.News      // what of the batch is to be told to who watches
	changedLeaves []leafID       // where there is any, whether somebody watches or not
	lastSeq       kv.Moment      // of the last change in the batch
	sync          bool           // a task asked for it, and there is something to sync
	done          []func(error)  // to be called once the round is committed, and synced if sync says so
	afterSync     []func(error)  // to be called after a sync that runs aside
	tx            Tx             // of the step that is being applied
	plan          writePlan      // of its changes
	losses        int            // how often a leaf was found to have lost records
	err           error          // of the engine: the outcome is open

	itemCounts     []*itemCount // of items; the batch gets those that changed
	itemCountIndex map[kv.Slot]int
	itemsSize      int // what these count towards the batch, at most
}

// reset makes it ready for the next turn.
func (r *round) reset() {
	r.written.reset()
	r.batch.Reset()
	r.plan.reset()
	clear(r.done)
	r.deltas, r.newKeys, r.done, r.afterSync = r.deltas[:0], r.newKeys[:0], r.done[:0], nil
	r.sync, r.err = false, nil
	clear(r.changes)
	r.changes, r.changedLeaves, r.lastSeq = r.changes[:0], r.changedLeaves[:0], 0
	if len(r.itemCounts) > 0 {
		r.itemCounts, r.itemCountIndex, r.itemsSize = nil, nil, 0
	}
}

// applyTask runs one task and adds what it changes to the batch. Errors that
// concern the task alone are answered at once.
func (r *round) applyTask(t *task) {
	wrote, err := r.runTask(t)
	if err != nil && r.err == nil {
		r.s.counts.updates.Add(1)
		r.s.completeTask(t.done, err)
		return
	}
	async := r.s.asyncSync.observeUpdate(t.sync)
	// A task that changed nothing may have seen what is not synced yet.
	if t.sync && (wrote || r.hasPending() || r.s.unsynced) {
		if async {
			r.afterSync = append(r.afterSync, t.done)
			return
		}
		r.sync = true
	}
	r.done = append(r.done, t.done)
}

func (r *round) runTask(t *task) (wrote bool, err error) {
	if t.run != nil {
		return t.run(r)
	}
	return r.applyStep(t.step)
}

// hasPending reports whether there is something to commit.
func (r *round) hasPending() bool {
	return r.batch.Len() > 0 || len(r.deltas) > 0 || r.itemsSize > 0 || r.s.index.unsaved
}

// loadSlot returns what the slot with a storage key holds, as the round has made
// it so far. To mend it is to look at the disk: the cache does not know what
// became of it there.
func (r *round) loadSlot(slot kv.Slot, key []byte, repair bool) (entryState, error) {
	if known, ok := r.written.get(key); ok {
		return known, nil
	}
	read := r.s.getRecord
	if repair {
		read = r.s.readRecord
	}
	record, payload, ref, err := read(keys.SlotAddress(slot), key)
	found := entryState{record: record, ref: ref}
	if payload != nil && slot.Target == 0 {
		found.digest = kv.Digest(slot.Key, kv.Canonical(payload))
	}
	return found, err
}

// recordWrite notes what the round made of a slot.
func (r *round) recordWrite(slot kv.Slot, key []byte, state entryState) {
	r.written.put(key, state)
	switch {
	case slot.Target != 0:
		r.s.noteTarget(slot.Target)
	case r.s.opts.Changed != nil && slot.Key != kv.Key{}:
		r.s.opts.Changed(slot.Partition, slot.Key, state.record)
	}
}

// loadEntry returns what is stored at an address that holds no record, as the round
// has made it so far.
func (r *round) loadEntry(at keys.Address, key []byte) (entryState, error) {
	if known, ok := r.written.get(key); ok {
		return known, nil
	}
	payload, ref, err := r.s.loadPayload(at, key)
	return entryState{payload: payload, ref: ref}, err
}

func (r *round) applyEntry(at keys.Address, apply func([]byte) ([]byte, error)) (wrote bool, err error) {
	key := at.Bytes()
	old, err := r.loadEntry(at, key)
	if err != nil {
		return false, err
	}
	value, err := apply(old.payload)
	if err != nil {
		return false, err
	}
	if bytes.Equal(value, old.payload) && (value == nil) == (old.payload == nil) {
		r.written.put(key, old)
		return false, nil
	}
	return true, r.putEntry(key, value, old.ref)
}

// putEntry stores under key, or removes if it is nil, what is no record. old is
// the reference of what was there.
func (r *round) putEntry(key, value []byte, old keys.Reference) error {
	r.plan.reset()
	next := r.plan.addMeta(key, value, old, r.s.opts.Random)
	if err := r.addPlan(&r.plan); err != nil {
		return err
	}
	r.written.put(key, next)
	return nil
}

// addPlan adds a plan to the batch, so that at no moment a crash can leave an entry
// whose pieces it lost:
//
//   - an entry goes into one transaction with its new pieces if they fit;
//     otherwise the pieces go before, and are synced before the entry follows;
//   - the pieces that an entry keeps are either in the batch, to which the entry
//     is added, or in earlier transactions, which are synced first.
//
// An entry and its deltas of the trees are never apart.
func (r *round) addPlan(p *writePlan) error {
	pieces, entry := opsSize(p.pieces), opsSize(p.entry)+deltasSize(len(p.deltas))+itemsSize(p.items)
	limit := r.s.engine.MaxBatch() - indexMarkBytes
	if entry > limit {
		return fmt.Errorf("%w: %d bytes", ErrTooLarge, entry)
	}
	if pieces+entry > limit {
		for _, op := range p.pieces {
			r.makeRoom(op.Size())
			r.batch.Add(op)
			r.s.committing.start() // the disk has not stalled as long as it takes piece after piece
		}
		r.flush(true)
	} else {
		r.makeRoom(pieces + entry)
		if p.reusesPieces && r.s.unsynced {
			r.flush(true)
		}
		r.batch.Add(p.pieces...)
	}
	r.batch.Add(p.entry...)
	r.deltas, r.newKeys = append(r.deltas, p.deltas...), append(r.newKeys, p.newKeys...)
	r.countItems(p.items)
	return r.err
}

func opsSize(ops []engine.Op) int {
	var n int
	for _, op := range ops {
		n += op.Size()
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
	if r.err != nil || !r.hasPending() && (!sync || !s.unsynced) {
		return
	}
	if len(r.deltas) > 0 {
		r.batch.Add(s.journal.nextEntryOp(r.deltas))
	}
	r.writeItemCounts()
	if s.index.unsaved {
		r.batch.Add(s.index.mark.writeOp())
	}
	s.trees.addPending(r.newKeys)
	s.cache.BeginCommit(r.batch.Ops())
	s.live.BeginCommit(r.batch.Ops())
	begun := time.Now()
	r.err = s.engine.Commit(&r.batch, sync)
	s.cache.EndCommit(r.batch.Ops(), r.written.hasDuplicates, r.err)
	s.live.EndCommit(s.engine, r.batch.Ops(), r.err)
	if r.err != nil {
		return
	}
	if len(r.deltas) > 0 {
		s.journal.entryCommitted(len(r.deltas))
		s.trees.applyDeltas(r.deltas, r.newKeys...)
		r.deltas, r.newKeys = r.deltas[:0], r.newKeys[:0]
	}
	r.publishChanges()
	s.index.unsaved = false
	s.unsynced = !sync
	s.counts.commits.Add(1)
	if sync {
		s.counts.syncs.Add(1)
		s.syncTimes.add(time.Since(begun))
	}
	s.counts.bytes.Add(uint64(r.batch.PayloadSize()))
	s.space.AddWritten(r.batch.Size())
	r.batch.Reset()
}

// finishRound ends the round: what is left is committed and the tasks are answered.
func (r *round) finishRound() {
	if r.hasPending() {
		r.advanceCheckpoint()
	}
	r.flush(r.sync)
	if r.err != nil {
		r.err = r.s.handleCommitError(r.err)
	}
	if r.sync || r.err != nil {
		r.done = append(r.done, r.afterSync...)
	} else {
		r.s.asyncSync.waiting = append(r.s.asyncSync.waiting, r.afterSync...)
	}
	r.s.counts.updates.Add(uint64(len(r.done)))
	r.s.completeAll(r.done, r.err)
}

// handleCommitError draws the consequences of a failed commit and returns the error for
// those whom it concerns. Dots given in this session may have been sent to
// other replicas and are not stored here: the session ends. If the outcome is
// unclear, writes end too: after a failed sync the operating system may have
// dropped what it could not write, and call the next sync a success.
func (s *Store) handleCommitError(err error) error {
	s.newSession()
	if errors.Is(err, ErrDiskFull) {
		s.space.Refresh()
		return err
	}
	err = fmt.Errorf("%w: %w", ErrFailed, err)
	s.counts.failed.Store(true)
	s.queue.rejectWith(err)
	if s.opts.Failed != nil {
		s.opts.Failed(err)
	}
	return err
}

// roundCache are what a round has made of entries so far, by storage key. They are
// large for the values of a map, and their room serves one round after the other.
type roundCache struct {
	byHash        map[uint64]int // of the newest in list whose key has that hash
	list          []cachedEntry
	hasDuplicates bool // one was kept twice: a commit may hold several operations on it
}

// cachedEntry is what a round has made of the entry under key.
type cachedEntry struct {
	entryState
	key  []byte
	prev int // the place of one whose key has the same hash, or -1
}

// maxRetainedEntries is the number of results of which a round may leave the room behind.
const maxRetainedEntries = 512

func newRoundCache() roundCache { return roundCache{byHash: make(map[uint64]int)} }

func (rs *roundCache) get(key []byte) (entryState, bool) {
	i, ok := rs.findIndex(xxhash.Sum64(key), key)
	if !ok {
		return entryState{}, false
	}
	return rs.list[i].entryState, true
}

// findIndex returns the index of key in list. If the key is not there, ok is false, and i is the
// index of the newest entry with the same hash, or -1.
func (rs *roundCache) findIndex(hash uint64, key []byte) (i int, ok bool) {
	newest, ok := rs.byHash[hash]
	if !ok {
		return -1, false
	}
	for i = newest; i >= 0; i = rs.list[i].prev {
		if bytes.Equal(rs.list[i].key, key) {
			return i, true
		}
	}
	return newest, false
}

// put notes what became of an entry. It keeps the key.
func (rs *roundCache) put(key []byte, now entryState) {
	hash := xxhash.Sum64(key)
	i, ok := rs.findIndex(hash, key)
	if ok {
		rs.list[i].entryState, rs.hasDuplicates = now, true
		return
	}
	rs.byHash[hash] = len(rs.list)
	rs.list = append(rs.list, cachedEntry{key: key, entryState: now, prev: i})
}

// reset empties them.
func (rs *roundCache) reset() {
	if len(rs.list) > maxRetainedEntries {
		*rs = newRoundCache()
		return
	}
	clear(rs.byHash)
	clear(rs.list)
	rs.list, rs.hasDuplicates = rs.list[:0], false
}

// While most updates ask for no sync, aside runs a sync beside later commits, and only the
// updates that asked for it wait. Otherwise the committing goroutine syncs itself, and updates
// that arrive meanwhile form the next round. aside belongs to that goroutine.
type asyncSyncer struct {
	engine         engine.Syncer // nil: it cannot
	unsyncedCredit int           // goes up with each update that asks for no sync, and down with each other
	waiting        []func(error)
	running        bool
}

// maxUnsyncedCredit is how many updates in a row have to ask for a sync before all wait for it.
const maxUnsyncedCredit = 256

// observeUpdate notes whether an update asks for a sync, and reports whether that is to run aside.
func (a *asyncSyncer) observeUpdate(sync bool) bool {
	async := sync && a.engine != nil && a.unsyncedCredit > 0
	if sync {
		a.unsyncedCredit = max(a.unsyncedCredit-1, 0)
	} else {
		a.unsyncedCredit = min(a.unsyncedCredit+1, maxUnsyncedCredit)
	}
	return async
}

// startAsyncSync begins a sync if somebody waits for one and none runs. That it has ended is a
// task like others, for which the committing goroutine waits in any case.
func (s *Store) startAsyncSync() {
	a := &s.asyncSync
	switch {
	case len(a.waiting) == 0 || a.running:
		return
	case s.counts.failed.Load():
		s.completeAll(a.waiting, ErrFailed)
		a.waiting = nil
		return
	}
	waiting, sync, commits := a.waiting, a.engine.BeginSync(), s.counts.commits.Load()
	a.waiting, a.running = nil, true
	ended := func(err error) {
		a.running = false
		if err == nil {
			s.counts.syncs.Add(1)
			s.unsynced = s.unsynced && s.counts.commits.Load() != commits
		}
		s.completeAll(waiting, err)
	}
	s.queue.expectTask()
	go func() {
		begun := time.Now()
		s.syncing.start()
		err := sync()
		s.syncing.stop()
		s.syncTimes.add(time.Since(begun))
		s.queue.putExpected(task{done: ended, run: func(r *round) (bool, error) {
			r.err = err
			return false, nil
		}})
	}()
}

func (s *Store) completeAll(waiting []func(error), err error) {
	for _, done := range waiting {
		s.completeTask(done, err)
	}
}
