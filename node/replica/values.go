package replica

import (
	"context"
	"errors"
	"slices"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/vclock"
)

// Value returns one large value, which is stored outside its record. If the value is missing or damaged on
// disk, Value schedules a repair; see [Config.ScheduleCheck].
func (r *Replica) Value(req message.ValueRequest) ([]byte, error) {
	v, err := r.checkFence(req.Fence.Digest)
	if err != nil {
		return nil, err
	}
	for _, slot := range r.slotsOf(v, req.Key, req.StandIn) {
		var b []byte
		if b, err = r.store.Value(slot, req.Dot, req.Length, req.Checksum); err == nil {
			return b, nil
		}
		r.noteValueError(slot, req.Dot, err)
	}
	return nil, clientError(err)
}

// noteValueError schedules a check of the leaf if the stored record refers to the unreadable value. Other
// failures are normal, because a peer may request a value that this node never had or has replaced.
func (r *Replica) noteValueError(slot kv.Slot, dot vclock.Dot, err error) {
	if slot.Target != 0 || !errors.Is(err, storage.ErrCorrupt) && !errors.Is(err, storage.ErrNotFound) {
		return
	}
	if rec, err := r.store.OnDisk(slot); err == nil && rec.Holds(dot) {
		r.scheduleCheck(slot.Partition, slot.Key.Leaf())
	}
}

// RepairValue overwrites the stored copy of the large value of v with data, and returns once it is durable.
// It does nothing if v is not in the record anymore.
func (r *Replica) RepairValue(ctx context.Context, key kv.Key, v kv.Version, data []byte) error {
	done := make(chan error, 1)
	err := r.store.Submit(storage.Update{
		Slot: slotOf(r.view(), key, 0), Sync: true, Size: len(data), Done: func(err error) { done <- err },
		Apply: func(old kv.Record, _ uint64) (storage.Change, error) {
			held := slices.ContainsFunc(old.Live, func(o kv.Version) bool { return o.Dot == v.Dot && o.Value.External })
			return storage.Change{Same: !held, Record: old, Blobs: []kv.Blob{{Dot: v.Dot, Data: data}}}, nil
		},
	})
	if err != nil {
		return clientError(err)
	}
	select {
	case err := <-done:
		return clientError(err)
	case <-ctx.Done():
		return ctx.Err()
	}
}
