package totals

import (
	"errors"
	"slices"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
)

// A change summarizes one committed write.
type change struct {
	account *account
	own     kv.Slot // the key's own record, also if an item has changed
	kinds   kindSet // the collections that the key may have

	old, next         []phase // nil if an item has changed
	oldItem, nextItem item
}

// The approximate memory of a change and of a phase, in bytes.
const changeBytes, phaseBytes = 184, 40

// accountPartition identifies the keys of one bucket in one partition.
type accountPartition struct {
	account   *account
	partition uint16
}

// changeLog holds the changes since the last step.
type changeLog struct {
	changes []change
	phases  []phase // the memory of the changes' phases
	bytes   int
	// missed is the growth in bytes from the changes that did not fit. It keeps a quota in force until the next count ends.
	missed map[accountPartition]int64
}

func (l *changeLog) isEmpty() bool { return len(l.changes) == 0 && len(l.missed) == 0 }

// reset empties the log, and keeps the memory of a short one.
func (l *changeLog) reset() {
	const maxRetained = 8192
	if clear(l.changes); cap(l.changes) > maxRetained || cap(l.phases) > 4*maxRetained {
		l.changes, l.phases = nil, nil
	}
	*l = changeLog{changes: l.changes[:0], phases: l.phases[:0]}
}

func (l *changeLog) addPhases(r *kv.Record, lww bool, from int64) []phase {
	start := len(l.phases)
	l.phases = appendPhases(l.phases, r, lww, from)
	l.bytes += phaseBytes * (len(l.phases) - start)
	return slices.Clip(l.phases[start:])
}

// NoteCommit logs a change to a record, if its bucket has a quota. It must be called as [storage.Options.OnCommit].
func (t *Tracker) NoteCommit(partition uint16, key kv.Key, old, next *kv.Record) {
	b := (*t.accounts.Load())[key.Bucket]
	if b == nil {
		return
	}
	c := change{account: b, own: kv.Slot{Partition: partition, Key: key.Own()}, kinds: selectKind(key.Kind)}
	switch {
	case c.kinds != 0:
		b.hasItems.Store(true)
		c.oldItem, c.nextItem = describeItem(key.Item, old), describeItem(key.Item, next)
	case key.Kind != 0:
		return
	}
	if b.hasItems.Load() {
		c.kinds |= t.findKinds(c.own)
	} else {
		c.kinds = unknownKinds
	}

	t.logMu.Lock()
	defer t.logMu.Unlock()
	if t.log.isEmpty() {
		t.wakeWorker()
	}
	if t.log.bytes >= t.limits.logBytes {
		if t.log.missed == nil {
			t.log.missed = make(map[accountPartition]int64)
		}
		t.log.missed[accountPartition{b, partition}] += measureRecord(key, next) - measureRecord(key, old)
		return
	}
	if key.Kind == 0 {
		lww := b.isLWW.Load()
		c.old, c.next = t.log.addPhases(old, lww, t.logStart), t.log.addPhases(next, lww, t.logStart)
	}
	t.log.changes, t.log.bytes = append(t.log.changes, c), t.log.bytes+changeBytes+key.Size()
}

// unknownKinds stands for any collections. It saves the search for them in a bucket that has none.
const unknownKinds = ^kindSet(0)

// findKinds returns the collections that a key may have. It does not read the disk.
func (t *Tracker) findKinds(own kv.Slot) (kinds kindSet) {
	found, err := t.store.KindsOf(own, collectionKinds)
	if err != nil {
		return unknownKinds
	}
	for _, kind := range found {
		kinds |= selectKind(kind)
	}
	return kinds
}

// measureRecord approximates the bytes that a record adds to its bucket. It ignores expiries.
func measureRecord(key kv.Key, r *kv.Record) int64 {
	if key.Kind != 0 {
		return describeItem(key.Item, r).bytes
	}
	var size int64
	for i := range r.Live {
		if v := &r.Live[i].Value; v.Kind == kv.KindValue {
			size = max(size, int64(len(key.Name))) + measureValue(v)
		}
	}
	return size
}

// applyLog applies the changes that lead up to a snapshot.
func (t *Tracker) applyLog(snapshot *storage.Snapshot, log *changeLog) error {
	// The size of a key with collections depends on several records, so all its changes are applied together.
	groups := make(map[kv.Slot][]*change)
	for i := range log.changes {
		if c := &log.changes[i]; c.kinds != 0 && c.account.hasItems.Load() {
			groups[c.own] = nil
		}
	}
	for i := range log.changes {
		c := &log.changes[i]
		if group, isGrouped := groups[c.own]; isGrouped {
			groups[c.own] = append(group, c)
		} else {
			c.account.replaceKey(c.own, keyState{c.own.Key.Name, c.old, nil}, keyState{c.own.Key.Name, c.next, nil})
		}
	}
	for own, group := range groups {
		b := group[len(group)-1].account
		if err := t.applyGroup(snapshot, b, group); errors.Is(err, storage.ErrCorrupt) {
			b.markInexact() // the repair of the damage starts a new count
			delete(t.sizes, own)
		} else if err != nil {
			return err
		}
	}
	for at, bytes := range log.missed {
		t.applyMissed(at.account, at.partition, bytes)
	}
	return nil
}

// applyMissed adds the growth from changes that did not fit into the log, and has their bucket counted again. A running count
// ends first. If it began again after every overflow, a lasting overload would leave a new quota without any totals.
func (t *Tracker) applyMissed(b *account, partition uint16, bytes int64) {
	if b.complete != nil {
		b.complete.addChange(partition, t.now, amount{bytes: bytes})
		b.isUnsaved = true
	}
	t.noteMissedChanges(b)
	t.wakeWorker()
}

// applyGroup applies all changes of a key that may have collections. The snapshot shows the items after the changes, and
// undoing the changes gives the items before.
func (t *Tracker) applyGroup(snapshot *storage.Snapshot, b *account, group []*change) error {
	own := group[0].own
	if b.complete == nil && !b.count.hasPassed(own.Key.Name) {
		return nil
	}
	old, next, kinds := t.foldGroup(b, group)
	hasOwnChange := old != nil
	if !hasOwnChange {
		record, err := snapshot.Get(own)
		if err != nil {
			return err
		}
		old = appendPhases(nil, &record, b.isLWW.Load(), t.now)
		next = old
	}
	old, next = dropPastPhases(old, t.now), dropPastPhases(next, t.now)
	sums, err := t.sumItems(snapshot, b, own, kinds, slices.Concat(next, old), hasOwnChange)
	if err != nil {
		return err
	}
	oldSums := sums[len(next):]
	for _, c := range group {
		for i, p := range old {
			oldSums[i].addItem(c.nextItem, p.cutoff, -1)
			oldSums[i].addItem(c.oldItem, p.cutoff, 1)
		}
	}
	b.replaceKey(own, keyState{own.Key.Name, old, oldSums}, keyState{own.Key.Name, next, sums})
	return nil
}

// foldGroup applies a key's changes to its cached size. It returns the phases of the key's own record before and after the
// changes, which are nil if only items have changed, and the collections that the key may have.
func (t *Tracker) foldGroup(b *account, group []*change) (old, next []phase, kinds kindSet) {
	size := t.findSize(b, group[0].own)
	for _, c := range group {
		kinds |= c.kinds
		if old == nil {
			old = c.old
		}
		if c.next != nil {
			next = c.next
		} else if size != nil {
			size.replaceItem(c.oldItem, c.nextItem)
		}
	}
	return old, next, kinds
}

// sumItems returns a key's visible items in each phase. Without needsBytes, it may leave out their bytes: while the phases
// stay the same, the unchanged items add as much to the new size as to the old one.
func (t *Tracker) sumItems(
	snapshot *storage.Snapshot, b *account, own kv.Slot, kinds kindSet, phases []phase, needsBytes bool,
) ([]itemSum, error) {
	if size := t.findSize(b, own); size != nil {
		if sums := size.sumPhases(phases); sums != nil {
			return sums, nil
		}
	}
	if !needsBytes {
		if sums, err := countItems(snapshot, own, kinds, phases); sums != nil || err != nil {
			return sums, err
		}
	}
	return t.scanItems(snapshot, b, own, kinds, phases)
}
