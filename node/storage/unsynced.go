package storage

import (
	"sync/atomic"

	"github.com/starling-kv/starling/kv"
)

// unsyncedTable counts the records that reads can see although the sync that their steps requested has not
// finished. That happens when syncs run in the background, and when a round needs several commits. Keys share
// counters by their hashes.
type unsyncedTable struct {
	total  atomic.Int32 // lets reads skip the hash while the table is empty
	byHash [1 << 13]atomic.Int32
}

func (t *unsyncedTable) counterOf(key kv.Key) *atomic.Int32 {
	return &t.byHash[key.Hash()%uint64(len(t.byHash))]
}

// AwaitsSync reports whether a power failure could still undo a visible write of the record in slot, although
// its step requested a sync. It knows only the record that a step names in [Step.Reads], and it may wrongly
// return true. Call it after reading the record.
func (s *Store) AwaitsSync(slot kv.Slot) bool {
	return s.awaitingSync.total.Load() > 0 && s.awaitingSync.counterOf(slot.Key).Load() > 0
}

// countUnsynced enters the records that need a sync into the table, before a commit without one shows them.
func (r *round) countUnsynced() {
	t := &r.s.awaitingSync
	for _, slot := range r.needSync {
		counter := t.counterOf(slot.Key)
		counter.Add(1)
		t.total.Add(1)
		r.unsynced = append(r.unsynced, counter)
	}
}

// releaseAfterSync arranges that the round's records leave the table once they are synced, and before their
// steps are acknowledged. The round must have made its last commit.
func (r *round) releaseAfterSync() {
	if len(r.unsynced) == 0 {
		return
	}
	t, counters, callbacks := &r.s.awaitingSync, r.unsynced, r.afterSync
	if len(callbacks) == 0 { // the round has synced by itself
		callbacks = r.done
	}
	first := callbacks[0]
	r.unsynced, callbacks[0] = nil, func(err error) {
		for _, counter := range counters {
			counter.Add(-1)
			t.total.Add(-1)
		}
		first(err)
	}
}

// HasUnsynced reports whether any readable change may not be on disk yet.
func (s *Store) HasUnsynced() bool { return s.unsynced.Load() }
