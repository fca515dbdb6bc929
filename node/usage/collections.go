package usage

import (
	"errors"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// The first items of a collection say little about the others, because names often correlate with sizes. A meter therefore
// reads all items. If that exceeds the budget of one measurement, the next one continues the pass.
const (
	removedPerItem = 4       // how many removed items a scan may pass for each live one, before it turns to the live index
	bytesPerItem   = 1 << 10 // reading this much data uses as much of the budget as one more item
	maxTallies     = 10_000
	maxTallyAge    = 2 * time.Minute // after a longer pause between two measurements, all passes start again
)

type collectionID struct {
	slot  kv.Slot
	kind  kv.ItemKind
	since kv.HLC // items that were written before this time have expired
}

// A pass is one scan of a collection in name order.
type pass struct {
	summary              kv.Items // of the collection when the pass began
	next                 string   // where the scan continues
	scanned, live, bytes uint64
	isDone               bool
}

func (p *pass) addItem(name string, r *kv.Record, since kv.HLC) {
	if p.scanned++; r.Shows(since) {
		p.live++
		p.bytes += uint64(len(name)) + r.Bytes()
	}
}

// A tally holds the last complete pass over a collection, and the pass in progress.
type tally struct{ complete, running pass }

// estimateUsage multiplies the current number of items by their mean size in the pass that has seen more of them.
func (t tally) estimateUsage(items kv.Items, since kv.HLC) schema.Usage {
	p := t.complete
	if p.isDone && p.summary.Alike(items) {
		return schema.Usage{Keys: min(p.live, 1), Bytes: p.bytes, Exact: true}
	}
	if t.running.live > p.live {
		p = t.running
	}
	count, known := items.Count(since)
	switch {
	case known:
	case p.isDone:
		count = p.live
	default:
		count = min(items.Shown, items.Records*p.live/max(p.scanned, 1))
	}
	return schema.Usage{Keys: 1, Bytes: uint64(float64(p.bytes) / float64(max(p.live, 1)) * float64(count))}
}

// measureCollection returns the size of a collection. It reads a large one again only if it has changed.
func (s *survey) measureCollection(slot kv.Slot, kind kv.ItemKind, since kv.HLC, maxItems int) (schema.Usage, error) {
	items, err := s.store.ItemsOf(slot, kind)
	if count, known := items.Count(since); err != nil || (known && count == 0) {
		return schema.Usage{Exact: true}, err
	}
	id := collectionID{slot, kind, since}
	if t, found := s.visited[id]; found {
		return t.estimateUsage(items, since), nil
	}
	t := s.tallies[id]
	if !t.complete.summary.Alike(items) {
		if t.running.next == "" || items.Records <= uint64(maxItems) {
			t.running = pass{summary: items}
		}
		if err := s.advancePass(id, &t.running, maxItems); err != nil {
			return schema.Usage{}, err
		}
		if t.running.isDone {
			t = tally{complete: t.running}
		}
	}
	if items.Records > uint64(maxItems) && len(s.visited) < maxTallies {
		s.visited[id] = t
	}
	return t.estimateUsage(items, since), nil
}

// advancePass reads maxItems items, and then spends up to half of the remaining extra budget. The other half is left for the
// collections that follow.
func (s *survey) advancePass(id collectionID, p *pass, maxItems int) error {
	before, isStuck := *p, false
	limit := (s.extraRead + s.limits.extraItems) / 2
	err := s.store.ScanItems(id.slot, id.kind, p.next, func(name string, r kv.Record) error {
		live, scanned := int(p.live-before.live), int(p.scanned-before.scanned)
		isStuck = scanned-live >= removedPerItem*max(live, maxItems) // as at the front of a queue
		if p.next = name; isStuck || (live >= maxItems && s.extraRead >= limit) {
			return errEnough
		}
		if live >= maxItems {
			s.extraRead += 1 + int(min(r.Bytes(), kv.InlineLimit)/bytesPerItem)
		}
		p.addItem(name, &r, id.since)
		return nil
	})
	if p.isDone = err == nil; !errors.Is(err, errEnough) {
		return err
	}
	if isStuck {
		return s.advanceByIndex(id, p, maxItems)
	}
	return nil
}

// advanceByIndex reads the next maxItems live items, if the store has an index of them.
func (s *survey) advanceByIndex(id collectionID, p *pass, maxItems int) error {
	names, ok := s.store.LiveItems(id.slot, id.kind, p.next, maxItems, id.since)
	for _, name := range names {
		r, err := s.store.GetUncached(kv.Slot{Partition: id.slot.Partition, Key: id.slot.Key.Of(id.kind, name)})
		if err != nil {
			return err
		}
		p.addItem(name, &r, id.since)
		p.next = name + "\x00"
	}
	p.isDone = ok && len(names) < maxItems
	return nil
}
