package totals

import (
	"errors"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
)

// A count is an unfinished scan of a bucket in name order. Its ledger covers the keys that it has passed.
type count struct {
	*ledger

	last string // the name of the last key that was counted
}

func (c *count) hasPassed(name string) bool { return c != nil && name <= c.last }

// advanceCounts continues the unfinished counts for a limited time. The buckets take turns, so that a large one does not
// delay the small ones.
func (t *Tracker) advanceCounts(snapshot *storage.Snapshot) error {
	for end := time.Now().Add(t.limits.countTime); len(t.counting) > 0; {
		b := t.counting[0]
		if err := t.countPage(snapshot, b, end); err != nil {
			return err
		}
		if t.counting = t.counting[1:]; b.count != nil {
			t.counting = append(t.counting, b)
		}
		if !time.Now().Before(end) {
			break
		}
	}
	return nil
}

// indexedKey is a key in the key index, with the kinds of its collections.
type indexedKey struct {
	own   kv.Slot
	kinds kindSet
}

var errPageFull = errors.New("the page is full")

// listPage returns the next keys of a count, and whether more follow.
func (t *Tracker) listPage(snapshot *storage.Snapshot, b *account) (page []indexedKey, more bool, err error) {
	err = snapshot.ScanIndex(b.name, b.count.last, func(entry kv.Slot) error {
		own, last := kv.Slot{Partition: entry.Partition, Key: entry.Key.Own()}, len(page)-1
		switch {
		case last >= 0 && page[last].own == own:
			page[last].kinds |= selectKind(entry.Key.Kind)
		case len(page) >= t.limits.pageKeys:
			return errPageFull
		default:
			page = append(page, indexedKey{own, selectKind(entry.Key.Kind)})
		}
		return nil
	})
	if errors.Is(err, errPageFull) {
		return page, true, nil
	}
	return page, false, err
}

// countPage counts the next keys of a bucket, and stops after a collection if the time end has passed. After the bucket's last
// key, it puts the new ledger into use.
func (t *Tracker) countPage(snapshot *storage.Snapshot, b *account, end time.Time) error {
	page, more, err := t.listPage(snapshot, b)
	if err != nil {
		return err
	}
	for _, k := range page {
		if err := t.countKey(snapshot, b, k.own, k.kinds); errors.Is(err, storage.ErrCorrupt) {
			b.count.isInexact = true // one damaged key must not suspend the quota
		} else if err != nil {
			return err
		}
		if b.count.last = k.own.Key.Name; k.kinds != 0 && time.Now().After(end) {
			return nil
		}
	}
	if !more {
		b.complete, b.count = b.count.ledger, nil
	}
	return nil
}

func (t *Tracker) countKey(snapshot *storage.Snapshot, b *account, own kv.Slot, kinds kindSet) error {
	record, err := snapshot.Get(own)
	if err != nil {
		return err
	}
	t.recordsRead++
	state := keyState{name: own.Key.Name, phases: appendPhases(nil, &record, b.isLWW.Load(), t.now)}
	if kinds != 0 {
		b.hasItems.Store(true)
		if state.items, err = t.sumItems(snapshot, b, own, kinds, state.phases, true); err != nil {
			return err
		}
	}
	b.count.addKey(own.Partition, state, 1)
	return nil
}
