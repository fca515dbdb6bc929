package totals

import (
	"slices"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
)

// minCachedItems is the number of item records from which the size of a key's collections is cached.
const minCachedItems = 64

var collectionKinds = kv.CollectionKinds()

// kindSet has one bit for each element of collectionKinds.
type kindSet uint16

// selectKind returns the set with only one kind, which is empty unless that is a kind of collection.
func selectKind(kind kv.ItemKind) kindSet {
	if i := slices.Index(collectionKinds, kind); i >= 0 {
		return 1 << i
	}
	return 0
}

// itemSum is the number and size of some visible items.
type itemSum struct{ count, bytes int64 }

// item summarizes the record of a collection item. It is zero if the item is absent or removed.
type item struct {
	itemSum

	written kv.HLC
}

func describeItem(name string, r *kv.Record) item {
	written, isShown := r.LastShown()
	if !isShown {
		return item{}
	}
	return item{itemSum{1, int64(len(name)) + int64(r.Bytes())}, written}
}

// addItem adds an item unless the cutoff hides it, or subtracts it if sign is -1.
func (s *itemSum) addItem(i item, cutoff kv.HLC, sign int64) {
	if i.written >= cutoff {
		s.count, s.bytes = s.count+sign*i.count, s.bytes+sign*i.bytes
	}
}

// cachedSize is the size of a key's collections. It saves a scan when the key's expiry changes.
type cachedSize struct {
	itemSum

	cutoff      kv.HLC // older items are not included
	first, last kv.HLC // bounds of the times at which the included items were written
}

func (c *cachedSize) replaceItem(old, next item) {
	c.addItem(old, c.cutoff, -1)
	if next.count > 0 && next.written >= c.cutoff {
		if c.count == 0 {
			c.first, c.last = next.written, next.written
		}
		c.first, c.last = min(c.first, next.written), max(c.last, next.written)
		c.addItem(next, c.cutoff, 1)
	}
}

// sumPhases returns the visible items in each phase, or nil if only a scan can tell.
func (c *cachedSize) sumPhases(phases []phase) []itemSum {
	sums := make([]itemSum, len(phases))
	for i, p := range phases {
		switch {
		case p.cutoff < c.cutoff:
			return nil
		case c.count == 0 || p.cutoff > c.last:
		case p.cutoff <= c.first:
			sums[i] = c.itemSum
		default:
			return nil
		}
	}
	return sums
}

// countItems returns the number of visible items in each phase, without their bytes, or nil if only a scan can tell.
func countItems(snapshot *storage.Snapshot, own kv.Slot, kinds kindSet, phases []phase) ([]itemSum, error) {
	sums := make([]itemSum, len(phases))
	for _, kind := range collectionKinds {
		if kinds&selectKind(kind) == 0 {
			continue
		}
		summary, err := snapshot.ItemsOf(own, kind)
		if err != nil {
			return nil, err
		}
		for i, p := range phases {
			n, isKnown := summary.Count(p.cutoff)
			if !isKnown {
				return nil, nil
			}
			sums[i].count += int64(n)
		}
	}
	return sums, nil
}

// scanItems returns the visible items in each phase. If there are many records, it caches their size under the cutoff of the
// first phase.
func (t *Tracker) scanItems(snapshot *storage.Snapshot, b *account, own kv.Slot, kinds kindSet, phases []phase) ([]itemSum, error) {
	sums, size, records := make([]itemSum, len(phases)), cachedSize{cutoff: phases[0].cutoff}, 0
	for _, kind := range collectionKinds {
		if kinds&selectKind(kind) == 0 {
			continue
		}
		err := snapshot.ScanItems(own, kind, func(name string, r kv.Record) error {
			found := describeItem(name, &r)
			size.replaceItem(item{}, found)
			for i, p := range phases {
				sums[i].addItem(found, p.cutoff, 1)
			}
			records++
			return t.checkStopped()
		})
		if err != nil {
			return nil, err
		}
	}
	t.recordsRead += records
	if delete(t.sizes, own); records >= t.limits.minCachedItems {
		t.evictSize()
		t.sizes[own] = &sizeEntry{size, b.generation}
	}
	return sums, nil
}

// sizeEntry is an entry of [Tracker.sizes]. It is valid only while its bucket has missed no change.
type sizeEntry struct {
	cachedSize

	generation uint64 // see [account]
}

func (t *Tracker) findSize(b *account, own kv.Slot) *cachedSize {
	if e := t.sizes[own]; e != nil && e.generation == b.generation {
		return &e.cachedSize
	}
	return nil
}

// evictSize makes room in the cache. It drops the smallest of a few random entries, which is the cheapest to scan again.
func (t *Tracker) evictSize() {
	const candidates = 8
	if len(t.sizes) < t.limits.cachedSizes {
		return
	}
	var smallest kv.Slot
	seen := 0
	for own, e := range t.sizes {
		if seen == 0 || e.count < t.sizes[smallest].count {
			smallest = own
		}
		if seen++; seen == candidates {
			break
		}
	}
	delete(t.sizes, smallest)
}
