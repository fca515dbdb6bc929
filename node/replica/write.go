package replica

import (
	"cmp"
	"errors"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/base/invariant"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/vclock"
)

// errNumberPending means that a write must wait, because a new round of tombstone garbage collection has
// begun in its partition and is not recorded on disk yet.
var errNumberPending = errors.New("a tombstone garbage collection round is being confirmed")

// Assign runs the coordinator's read-modify-write function, req.Decide, atomically in the store's commit
// order. This is where a write is assigned its dot (its version id).
func (r *Replica) Assign(req message.AssignRequest) error {
	if _, err := r.admitWrite(req.Fence); err != nil {
		return err
	}
	if err := r.checkWritePledge(req.Slots[0]); err != nil {
		return err
	}
	var sync bool
	if !req.Redundant {
		var err error
		if sync, err = r.needsSync(req.Durability); err != nil {
			return err
		}
	}
	a, ok := r.assignCalls.Get().(*assignCall)
	if !ok {
		a = &assignCall{Replica: r}
		a.runFunc, a.finishFunc = a.run, a.finish
	}
	a.req, a.sync = req, sync
	return clientError(a.submitStep())
}

// checkWritePledge is like checkPledge for a client's write, which another replica or a retry can complete. All records of
// a write have the same bucket and partition.
func (r *Replica) checkWritePledge(slot kv.Slot) error {
	if err := r.checkPledge(slot); err != nil {
		return &kv.Error{Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second, Message: err.Error() + ": try again later"}
	}
	return nil
}

// assignCall holds the state of one call to Assign while it waits in the store's queue.
type assignCall struct {
	*Replica

	req  message.AssignRequest
	sync bool

	// Only the store's commit goroutine uses the following fields.
	inline  [1]kv.Record // initial storage for the records that run reads; avoids an allocation for single-record writes
	decided bool
	tx      *storage.Tx

	runFunc    func(*storage.Tx) error // the run method, bound once to avoid an allocation per request
	finishFunc func(error)             // the finish method, bound once to avoid an allocation per request
}

// recycle returns a to the pool. The store must have finished with it.
func (a *assignCall) recycle() {
	*a = assignCall{Replica: a.Replica, runFunc: a.runFunc, finishFunc: a.finishFunc}
	a.assignCalls.Put(a)
}

func (a *assignCall) submitStep() error {
	return a.store.SubmitStep(storage.Step{
		Sync: a.sync, Size: a.req.Size, FreesSpace: a.req.Removes, Reads: &a.req.Slots[0], Run: a.runFunc, Done: a.finishFunc,
	})
}

func (a *assignCall) run(tx *storage.Tx) error {
	v, err := a.checkFence(a.req.Fence)
	if err != nil {
		return err
	}
	own := a.req.Slots[0]
	if err := a.checkHomeEpoch(own, a.req.Epoch); err != nil {
		return err
	}
	if err := a.checkWritePledge(own); err != nil {
		return err
	}
	number, settled := a.reapNumbers.getKnown(own.Partition)
	if !settled {
		return errNumberPending
	}
	held, err := tx.AppendRecords(a.inline[:0], a.req.Slots)
	if err != nil {
		return err
	}
	a.tx = tx
	changes, err := a.req.Decide(message.SlotState{
		Records: held, Session: a.currentSession(tx.Session()), Reap: number, InSync: a.isInSync(v, own) && !a.otherKeyIsSuspect(),
		Tx: a,
	})
	a.decided = err == nil && len(changes) > 0
	for i := range changes {
		m := &changes[i]
		old, err := tx.Get(m.Slot)
		if err != nil {
			return err
		}
		a.lastItems.noteWrite(m.Slot.Key, &m.Record)
		c := storage.Change{
			Record: m.Record, Encoded: m.Encoded, Blobs: m.Blobs, Unchanged: old.Covers(m.Record), Quiet: m.Record.SameDataAs(old),
		}
		a.markOrigin(m.Slot.Key, &old, &c, a.req.Epoch)
		if invariant.Enabled {
			a.assertWrite(m.Slot, old, c)
		}
		tx.Put(m.Slot, c)
	}
	return err
}

// CheckSize implements [message.StoreTx].
func (a *assignCall) CheckSize(changes []message.RecordChange) error {
	err := a.tx.CheckSize(len(changes), func(i int) (kv.Slot, storage.Change) {
		m := &changes[i]
		return m.Slot, storage.Change{Record: m.Record, Encoded: m.Encoded, Blobs: m.Blobs}
	})
	if errors.Is(err, storage.ErrTooLarge) {
		return errExceedsTransaction
	}
	return err
}

var errExceedsTransaction = &kv.Error{
	Code: kv.CodeTooLarge, Outcome: kv.NotApplied,
	Message: "the items exceed one storage transaction of about 1 MiB, because each is stored with the name of its key: " +
		"send fewer items in each request",
}

// otherKeyIsSuspect reports whether the disk may have lost a record of any key in the request except the
// first. Data loss is tracked per Merkle tree leaf, and the keys of one atomic write can lie in different
// leaves.
func (a *assignCall) otherKeyIsSuspect() bool {
	slots := a.req.Slots
	for i := 1; i < len(slots); i++ {
		if slots[i].Key.Name != slots[i-1].Key.Name && a.tracker.IsSuspect(slots[i].Partition, slots[i].Key.Leaf()) {
			return true
		}
	}
	return false
}

// finish reports the result of the commit to the coordinator. It queues the write again instead if the write
// had to wait for a new round of tombstone garbage collection to be recorded on disk. That wait is needed
// because the write tells other replicas the round's number before it commits locally.
func (a *assignCall) finish(err error) {
	if errors.Is(err, errNumberPending) {
		if err = a.submitStep(); err == nil {
			return
		}
	}
	if err != nil && a.decided {
		a.abortedWrites.Add(1)
		if a.req.Epoch != 0 {
			a.homeEpochs.invalidate(a.req.Slots[0].Partition)
		}
	}
	a.noteCorruption(a.req.Slots[0], err)
	done := a.req.Done
	a.recycle()
	done(clientError(err))
}

// currentSession returns a number that changes whenever this node may have lost a write that already had a
// dot (version id). Other replicas may hold that write, so the node must not assign the same dot again. The
// argument store is the store's own such number. currentSession adds one for each write that failed after
// getting a dot.
func (r *Replica) currentSession(store uint64) uint64 { return store + r.abortedWrites.Load() }

// Store merges the records of a write into this node's store. If the request names a target node, the records
// are kept for hinted handoff to that node. done is called once, with nil after the merge is committed with
// the requested durability.
func (r *Replica) Store(req message.StoreRequest, done func(error)) {
	if req.Session != nil {
		done = r.acknowledgeInSession(req.Session, done)
	}
	s, ok := r.storeCalls.Get().(*storeCall)
	if !ok {
		s = &storeCall{Replica: r}
		s.submitFunc, s.runFunc, s.finishFunc = s.submitStep, s.run, s.finish
	}
	s.req, s.reply = req, done
	var err error
	s.step, err = s.buildStep()
	if err == nil {
		err = r.submitForHome(s.parts[0].slot, req.Epoch, s.submitFunc, done)
	}
	if err != nil {
		s.recycle()
		done(err)
	}
}

// storeCall holds the state of one [message.StoreRequest] while it waits in the store's queue.
type storeCall struct {
	*Replica

	req      message.StoreRequest
	reply    func(error)
	parts    []incomingRecord
	inline   [1]incomingRecord // backing array of parts, since most requests have one record
	conflict *message.SiblingError

	step       storage.Step
	submitFunc func() error            // the submitStep method, bound once to avoid an allocation per request
	runFunc    func(*storage.Tx) error // the run method, bound once to avoid an allocation per request
	finishFunc func(error)             // the finish method, bound once to avoid an allocation per request
}

// recycle returns s to the pool. The store must have finished with it.
func (s *storeCall) recycle() {
	*s = storeCall{Replica: s.Replica, submitFunc: s.submitFunc, runFunc: s.runFunc, finishFunc: s.finishFunc}
	s.storeCalls.Put(s)
}

// incomingRecord is one of the records that a request stores atomically.
type incomingRecord struct {
	slot     kv.Slot
	incoming kv.Record
	encoded  []byte
}

// buildStep validates the request, decodes its records and returns the store transaction that merges them.
func (s *storeCall) buildStep() (step storage.Step, err error) {
	incoming, err := kv.DecodeRecord(s.req.Record)
	if err != nil {
		return step, err
	}
	v, err := s.admitWrite(s.req.Fence.Digest)
	if err != nil {
		return step, err
	}
	if !ownsKey(v, s.req.Key, incoming.NMax, cmp.Or(s.req.Target, s.self)) {
		return step, message.ErrNotOwner // reads and repairs never look on a node that is not a replica
	}
	sync, err := s.needsSync(s.req.Durability)
	if err != nil {
		return step, err
	}
	s.parts = append(s.inline[:0], incomingRecord{slotOf(v, s.req.Key, s.req.Target), incoming, s.req.Record})
	size, removes := len(s.req.Record)+kv.BlobBytes(s.req.Blobs), incoming.Removes() && len(s.req.Blobs) == 0
	if t := s.req.Extra; t != nil {
		s.clock.Hear(t.Clock)
		for _, more := range t.Records {
			rec, err := kv.DecodeRecord(more.Record)
			if err != nil {
				return step, err
			}
			s.parts = append(s.parts, incomingRecord{slotOf(v, more.Key, s.req.Target), rec, more.Record})
			size, removes = size+len(more.Record), removes && rec.Removes()
		}
	}
	removes = s.req.Drains || (removes && !s.homeDeclaresDrains())
	return storage.Step{Sync: sync, Size: size, FreesSpace: removes, Reads: &s.parts[0].slot, Run: s.runFunc, Done: s.finishFunc}, nil
}

// homeDeclaresDrains reports whether the sender is a home, which sets Drains on every write that may use the reserve. The records
// are then no guide, because a log record holds no data of its own, and so looks like a removal even if it carries a push.
func (s *storeCall) homeDeclaresDrains() bool { return s.req.Epoch != 0 }

// submitStep queues the step. A full disk admits a request like a removal if it leaves the stored data as it is.
// That is a retry, or a takeover on which reads may depend.
func (s *storeCall) submitStep() error {
	step := s.step
	err := s.store.SubmitStep(step)
	if !errors.Is(err, storage.ErrDiskFull) || slices.ContainsFunc(s.parts, s.changesData) {
		return err
	}
	step.FreesSpace = true
	return s.store.SubmitStep(step)
}

func (s *storeCall) changesData(p incomingRecord) bool {
	old, err := s.getRecord(p.slot)
	return err != nil || len(p.incoming.Pending()) > 0 || !p.incoming.SameDataAs(old)
}

// CheckDisk returns the client's error for a write that needs space, if the disk has only its reserve left.
func (r *Replica) CheckDisk() error { return clientError(r.store.CheckSpace()) }

func (s *storeCall) run(tx *storage.Tx) error {
	if s.req.OnApply != nil {
		s.req.OnApply()
	}
	if _, err := s.checkFence(s.req.Fence.Digest); err != nil {
		return err
	}
	slot := s.parts[0].slot
	if err := s.checkWritePledge(slot); err != nil {
		return err
	}
	if err := cmp.Or(s.checkHomeEpoch(slot, s.req.Epoch), s.reapNumbers.checkReap(slot.Partition, s.req.Reap)); err != nil {
		return err
	}
	for _, p := range s.parts {
		if err := s.mergeInTx(tx, p, s.req.Blobs, s.req.Epoch); err != nil {
			return err
		}
	}
	return s.checkExclusive(tx)
}

func (s *storeCall) finish(err error) {
	s.noteCorruption(s.parts[0].slot, err)
	if err == nil && s.conflict != nil {
		err = s.conflict
	}
	reply := s.reply
	s.recycle()
	reply(clientError(err))
}

// checkExclusive records a conflict in s.conflict if the value of an exclusive (create-only) write has a
// concurrent sibling or has been replaced.
func (s *storeCall) checkExclusive(tx *storage.Tx) error {
	if s.req.Extra == nil || len(s.req.Extra.ExclusiveDots) == 0 {
		return nil
	}
	own := s.parts[0].slot
	own.Key = own.Key.Own()
	key, err := tx.Get(own)
	if err != nil {
		return err
	}
	over := key.Over(s.clock.Now())
	conflict, all := &message.SiblingError{Oldest: true}, true
	for _, d := range s.req.Extra.ExclusiveDots {
		// Check whether other writes compete with this one to create the key. alone means that none does, and
		// first means that this write is older than all that do. Both stay false if no record holds this
		// write.
		alone, first := false, false
		for _, p := range s.parts {
			rec, err := tx.Get(p.slot)
			if err != nil {
				return err
			}
			if rec.Holds(d) {
				alone, first = rec.Alone(d, over)
			}
		}
		all, conflict.Oldest = all && alone, conflict.Oldest && first
	}
	if !all {
		s.conflict = conflict
	}
	return nil
}

// mergeInTx merges one record within a transaction. epoch is that of the sender, or [fromRepair].
//
// A retried counter increment must count only once, so a separate record, the receipt, says which attempt
// takes effect. When mergeInTx merges a receipt, it also updates the counter accordingly.
func (r *Replica) mergeInTx(tx *storage.Tx, p incomingRecord, blobs []kv.Blob, epoch uint64) error {
	old, err := tx.Get(p.slot)
	if err != nil {
		return err
	}
	c, err := r.computeChange(p.slot.Key, old, p.incoming, p.encoded, blobs, r.currentSession(tx.Session()))
	if err != nil {
		return err
	}
	c.AfterDamage = r.tracker.IsSuspect(p.slot.Partition, p.slot.Key.Leaf())
	r.markOrigin(p.slot.Key, &old, &c, epoch)
	if invariant.Enabled {
		r.assertWrite(p.slot, old, c)
	}
	tx.Put(p.slot, c)
	r.lastItems.noteWrite(p.slot.Key, &c.Record)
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

// computeChange returns the change that merges incoming into old. encoded is the encoding of incoming, which
// is reused if incoming supersedes old.
func (r *Replica) computeChange(
	key kv.Key, old, incoming kv.Record, encoded []byte, blobs []kv.Blob, session uint64,
) (storage.Change, error) {
	if old.Reused(incoming, session) {
		r.reused.Add(1)
		r.log.Error("a version id (dot) of this node was assigned twice: another process is running on a copy of its data directory, "+
			"or its disk was rolled back while it ran; stop the copy", zap.Stringer("key", key), zap.Stringer("actor", old.Mine.Actor))
		old.Mine = kv.Mine{}
	}
	if old.Covers(incoming) {
		return storage.Change{Record: old, Unchanged: true}, nil
	}
	old = old.TrimmedFor(incoming)
	c := storage.Change{Blobs: blobs}
	if incoming.Covers(old) { // the common case: store the record as it arrived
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
