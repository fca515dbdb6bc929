package replica

import (
	"errors"
	"slices"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
)

// errNumberPending: the reap number of the partition is not on the disk yet.
var errNumberPending = errors.New("a reap round is being confirmed")

// Assign runs a decision of the coordinator in one step of the store's serial order.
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

// assignCall is one decision on its way into the store.
type assignCall struct {
	*Replica

	req  message.AssignRequest
	sync bool

	// Of the store's one committing goroutine:
	held    []kv.Record
	room    [1]kv.Record // of held: most writes are of one record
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

// doubtsOtherKey reports whether the disk may have lost a record of a key other than the first. The keys of a group lie
// in different leaves.
func (a *assignCall) doubtsOtherKey() bool {
	slots := a.req.Slots
	for i := 1; i < len(slots); i++ {
		if slots[i].Key.Name != slots[i-1].Key.Name && a.standing.Doubted(slots[i].Partition, slots[i].Key.Leaf()) {
			return true
		}
	}
	return false
}

// done answers. The records went out while they were being committed, under a reap number
// that must not be lost with them: if the number itself is being committed, the step goes to
// the end of the queue, behind it.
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

// session is that in which dots are given: the store's, and another one after each
// dot that was given and not stored, for whatever reason. Other replicas may have
// such a dot, so it must not be given to another value.
func (r *Replica) session(store uint64) uint64 { return store + r.voided.Load() }
