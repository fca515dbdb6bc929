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
	if _, err := r.admitted(req.Fence); err != nil {
		return err
	}
	a := &assignCall{Replica: r, req: req}
	if !req.Redundant {
		var err error
		if a.sync, err = r.synced(req.Durability); err != nil {
			return err
		}
	}
	return told(a.submit())
}

// assignCall holds the state of one call to Assign while it waits in the store's queue.
type assignCall struct {
	*Replica

	req  message.AssignRequest
	sync bool

	// Only the store's commit goroutine uses the following fields.
	held    []kv.Record
	room    [1]kv.Record // backing array of held, since most writes touch one record
	decided bool
}

func (a *assignCall) submit() error {
	return a.store.SubmitStep(storage.Step{Sync: a.sync, Size: a.req.Size, Frees: a.req.Removes, Run: a.run, Done: a.done})
}

func (a *assignCall) run(tx *storage.Tx) error {
	v, err := a.fenced(a.req.Fence)
	if err != nil {
		return err
	}
	own := a.req.Slots[0]
	if err := a.heeds(own, a.req.Home); err != nil {
		return err
	}
	number, settled := a.numbers.latest(own.Partition)
	if !settled {
		return errNumberPending
	}
	a.held = slices.Grow(a.room[:0], len(a.req.Slots))
	tx.Reserve(len(a.req.Slots))
	for _, slot := range a.req.Slots {
		record, err := tx.Get(slot)
		if err != nil {
			return err
		}
		a.held = append(a.held, record)
	}
	made, err := a.req.Decide(message.Held{
		Records: a.held, Session: a.session(tx.Session()), Reap: number, Standing: a.stands(v, own) && !a.doubtsOtherKey(),
	})
	a.decided = err == nil && len(made) > 0
	for i := range made {
		m := &made[i]
		old, err := tx.Get(m.Slot)
		if err != nil {
			return err
		}
		a.recent.note(m.Slot.Key, &m.Record)
		tx.Put(m.Slot, storage.Change{
			Record: m.Record, Encoded: m.Encoded, Blobs: m.Blobs, Same: old.Covers(m.Record), Quiet: m.Record.SameDataAs(old),
		})
	}
	return err
}

// otherKeyIsSuspect reports whether the disk may have lost a record of any key in the request except the
// first. The keys of one group can lie in different Merkle tree leaves.
func (a *assignCall) doubtsOtherKey() bool {
	slots := a.req.Slots
	for i := 1; i < len(slots); i++ {
		if slots[i].Key.Name != slots[i-1].Key.Name && a.standing.Doubted(slots[i].Partition, slots[i].Key.Leaf()) {
			return true
		}
	}
	return false
}

// finish reports the result of the commit to the coordinator. Records are sent to other replicas while they
// are being committed, so the reap number that they carry must already be durable. If that number is still
// being committed, finish resubmits the step, which puts it behind the number in the queue.
func (a *assignCall) done(err error) {
	if errors.Is(err, errNumberPending) {
		if err = a.submit(); err == nil {
			return
		}
	}
	if err != nil && a.decided {
		a.voided.Add(1)
		if a.req.Home != 0 {
			a.homes.void(a.req.Slots[0].Partition)
		}
	}
	a.stored(a.req.Slots[0], err)
	a.req.Done(told(err))
}

// currentSession returns the session in which dots (version ids) are assigned. It is the store's session,
// advanced after every write that got a dot but was not stored. Other replicas may hold such a dot, so it
// must never be assigned to another value.
func (r *Replica) session(store uint64) uint64 { return store + r.voided.Load() }
