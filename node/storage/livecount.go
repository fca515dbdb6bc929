package storage

import (
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage/internal/liveindex"
)

// A cut or an expiry hides a key's items without changing them. Once new items join the hidden ones, the collection's
// summary cannot count them. This file counts them in the live index, until the hidden items are gone.

// addCut notes whether replacing a key's own record hides its items. It skips keys with a value, which expire often and
// rarely have items.
func (p *writePlan) addCut(own kv.Slot, old, next *kv.Record) {
	if next.Notes != nil && next.Notes.Cut > old.Over(0) && !old.Shows(0) {
		p.items = append(p.items, itemsChange{slot: own, cut: next.Notes.Cut})
	}
}

// seedLiveIndexes gives an empty live index to each large collection whose items a cut hides. Building that index later
// would scan all the hidden items, at the key's home even while writers wait. Only the commit goroutine may call it.
func (s *Store) seedLiveIndexes(own kv.Slot, cut kv.HLC) {
	kinds, _ := s.KindsOf(own, kv.CollectionKinds()) // without the summaries, the first reader builds the index
	for _, kind := range kinds {
		if items, err := s.ItemsOf(own, kind); err == nil && items.Records > manyRemoved && items.Last < cut {
			s.live.Seed(own, kind, cut)
		}
	}
}

// CountLive returns how many items of a collection with the given summary were written at or after since. ok is false if
// the collection has no live index, or has changed since the summary was read. CountLive never scans, but may wait for a
// running commit.
func (s *Store) CountLive(own kv.Slot, kind kv.ItemKind, summary kv.Items, since kv.HLC) (n uint64, ok bool) {
	if !s.live.Read(own, kind, since, func(x *liveindex.Index) { n = uint64(x.Len()) }) {
		return 0, false
	}
	if after, err := s.ItemsOf(own, kind); err != nil || !after.Alike(summary) {
		return 0, false
	}
	if n == summary.Shown {
		s.raiseFirst(own, kind, since)
	}
	return n, true
}

// raiseFirst queues a task that stores in a collection's summary that no item is older than since, if that is still true.
// Counts then need no index, even after a restart. If the queue is full, the next count tries again.
func (s *Store) raiseFirst(own kv.Slot, kind kv.ItemKind, since kv.HLC) {
	_ = s.queue.put(task{done: func(error) {}, run: func(r *round) (bool, error) {
		changes := appendItems(nil, kv.Slot{Partition: own.Partition, Key: own.Key.Of(kind, "")}, kv.Items{}, kv.Items{})
		r.flush(false) // the index shows only committed items
		summary, live := r.itemCountFor(changes[0].slot), 0
		s.live.Read(own, kind, since, func(x *liveindex.Index) { live = x.Len() })
		if r.err != nil || s.index.readyError() != nil || live == 0 || uint64(live) != summary.Shown || summary.First >= since {
			return false, r.err
		}
		summary.First = since
		r.countItems(changes)
		return true, nil
	}})
}
