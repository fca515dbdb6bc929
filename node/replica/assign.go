package replica

import (
	"errors"
	"slices"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
)

// errNumberPending reports that the partition's reap number (its tombstone garbage collection round) is not
// on disk yet.
var errNumberPending = errors.New("a reap round is being confirmed")

// Assign runs the coordinator's read-modify-write function, req.Decide, atomically in the store's commit
// order. This is where a write is assigned its dot (its version id).
func (r *Replica) Assign(req message.AssignRequest) error {
	if _, err := r.admitWrite(req.Fence); err != nil {
		return err
	}
	a := &assignCall{Replica: r, req: req}
	if !req.Redundant {
		var err error
		if a.sync, err = r.needsSync(req.Durability); err != nil {
			return err
		}
	}
	return clientError(a.submitStep())
}

// assignCall holds the state of one call to Assign while it waits in the store's queue.
type assignCall struct {
	*Replica

	req  message.AssignRequest
	sync bool

	// Only the store's commit goroutine uses the following fields.
	held    []kv.Record
	inline  [1]kv.Record // backing array of held, since most writes touch one record
	decided bool
}

func (a *assignCall) submitStep() error {
	return a.store.SubmitStep(storage.Step{Sync: a.sync, Size: a.req.Size, Frees: a.req.Removes, Run: a.run, Done: a.finish})
}

func (a *assignCall) run(tx *storage.Tx) error {
	v, err := a.checkFence(a.req.Fence)
	if err != nil {
		return err
	}
	own := a.req.Slots[0]
	if err := a.checkHomeEpoch(own, a.req.Home); err != nil {
		return err
	}
	number, settled := a.reapNumbers.getKnown(own.Partition)
	if !settled {
		return errNumberPending
	}
	a.held = slices.Grow(a.inline[:0], len(a.req.Slots))
	tx.Reserve(len(a.req.Slots))
	for _, slot := range a.req.Slots {
		record, err := tx.Get(slot)
		if err != nil {
			return err
		}
		a.held = append(a.held, record)
	}
	changes, err := a.req.Decide(message.Held{
		Records: a.held, Session: a.currentSession(tx.Session()), Reap: number, Standing: a.isInSync(v, own) && !a.otherKeyIsSuspect(),
	})
	a.decided = err == nil && len(changes) > 0
	for i := range changes {
		m := &changes[i]
		old, err := tx.Get(m.Slot)
		if err != nil {
			return err
		}
		a.lastItems.noteWrite(m.Slot.Key, &m.Record)
		tx.Put(m.Slot, storage.Change{
			Record: m.Record, Encoded: m.Encoded, Blobs: m.Blobs, Same: old.Covers(m.Record), Quiet: m.Record.SameDataAs(old),
		})
	}
	return err
}

// otherKeyIsSuspect reports whether the disk may have lost a record of any key in the request except the
// first. The keys of one group can lie in different Merkle tree leaves.
func (a *assignCall) otherKeyIsSuspect() bool {
	slots := a.req.Slots
	for i := 1; i < len(slots); i++ {
		if slots[i].Key.Name != slots[i-1].Key.Name && a.tracker.Doubted(slots[i].Partition, slots[i].Key.Leaf()) {
			return true
		}
	}
	return false
}

// finish reports the result of the commit to the coordinator. Records are sent to other replicas while they
// are being committed, so the reap number that they carry must already be durable. If that number is still
// being committed, finish resubmits the step, which puts it behind the number in the queue.
func (a *assignCall) finish(err error) {
	if errors.Is(err, errNumberPending) {
		if err = a.submitStep(); err == nil {
			return
		}
	}
	if err != nil && a.decided {
		a.abortedWrites.Add(1)
		if a.req.Home != 0 {
			a.homeEpochs.invalidate(a.req.Slots[0].Partition)
		}
	}
	a.noteCommit(a.req.Slots[0], err)
	a.req.Done(clientError(err))
}

// currentSession returns the session in which dots (version ids) are assigned. It is the store's session,
// advanced after every write that got a dot but was not stored. Other replicas may hold such a dot, so it
// must never be assigned to another value.
func (r *Replica) currentSession(store uint64) uint64 { return store + r.abortedWrites.Load() }
