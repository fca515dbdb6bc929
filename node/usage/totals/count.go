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

	last    string // the name of the last key that was counted
	records int    // how many the count has read
}

func (c *count) hasPassed(name string) bool { return c != nil && name <= c.last }

// advanceCounts continues the unfinished counts for a limited time. The buckets take turns, so that a large one does not
// delay the small ones.
func (t *Tracker) advanceCounts(snapshot *storage.Snapshot) error {
	for end := time.Now().Add(t.limits.countTime); len(t.counting) > 0; {
		b := t.counting[0]
		err := t.countPage(snapshot, b, end)
		if err == nil && b.complete == nil && b.count.records >= t.limits.sampleKeys {
			b.complete, err = t.estimateTotals(snapshot, b)
			b.isUnsaved = true
		}
		if err != nil {
			return err
		}
		t.wakeWorker() // to continue the count, or to save its result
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
		before := t.recordsRead
		switch state, err := t.readKey(snapshot, b, k.own, k.kinds); {
		case err == nil:
			b.count.addKey(k.own.Partition, state, 1)
		case errors.Is(err, storage.ErrCorrupt):
			b.count.isInexact = true // one damaged key must not suspend the quota
		default:
			return err
		}
		b.count.records += t.recordsRead - before
		if b.count.last = k.own.Key.Name; k.kinds != 0 && time.Now().After(end) {
			return nil
		}
	}
	if !more {
		b.complete, b.count, b.isUnsaved = b.count.ledger, nil, true
	}
	return nil
}

// readKey reads a key's own record and its collections.
func (t *Tracker) readKey(snapshot *storage.Snapshot, b *account, own kv.Slot, kinds kindSet) (keyState, error) {
	record, err := snapshot.Get(own)
	if err != nil {
		return keyState{}, err
	}
	t.recordsRead++
	state := keyState{name: own.Key.Name, phases: appendPhases(nil, &record, b.isLWW.Load(), t.now)}
	if kinds != 0 {
		b.hasItems.Store(true)
		state.items, err = t.sumItems(snapshot, b, own, kinds, state.phases, true)
	}
	return state, err
}
