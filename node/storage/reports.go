package storage

import (
	"slices"

	"github.com/starling-kv/starling/kv"
)

// commitReport holds the arguments of [Options.OnCommit] until the change is committed.
type commitReport struct {
	slot      kv.Slot
	old, next kv.Record
}

// queueReport remembers a change that has been added to the batch.
func (r *round) queueReport(x *stagedSlot) {
	if x.slot.Target == 0 && r.s.opts.OnCommit != nil {
		r.reports = append(r.reports, commitReport{x.slot, x.old.record, x.next.record})
	}
}

// reportCommitted calls [Options.OnCommit] for the changes that the engine has just applied.
func (r *round) reportCommitted() {
	for i := range r.reports {
		c := &r.reports[i]
		r.s.opts.OnCommit(c.slot.Partition, c.slot.Key, &c.old, &c.next)
	}
	r.reports = slices.Delete(r.reports, 0, len(r.reports))
}

// UnreportedChanges counts the events that may have changed records without a call of [Options.OnCommit]: disk damage,
// failed commits and bulk loads. State that was derived from those calls must be rebuilt when the count rises.
func (s *Store) UnreportedChanges() uint64 { return s.unreported.Load() }

// BulkLoads counts the finished bulk loads. After each, the store has several times as many records as before.
func (s *Store) BulkLoads() uint64 { return s.bulkLoads.Load() }

// RecordWrites returns how many records the store has changed or removed since it was opened, including fallback copies.
func (s *Store) RecordWrites() uint64 { return s.recordWrites.Load() }
