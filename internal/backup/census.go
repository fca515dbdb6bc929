package backup

import (
	"cmp"
	"encoding/json"
	"iter"
	"maps"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// Census knows which keys of an index a client saw at the time of a backup. A key with a record whose outline is unknown
// counts as visible.
type Census struct {
	now  int64
	keys map[keyID]keyState
}

// keyState combines the facts about all records of one key.
type keyState struct {
	own          *facts
	items        kv.HLC // the first cutoff that hides all items
	lww, unknown bool
}

// FindLWWBuckets returns the set of buckets whose conflict policy is last write wins.
func (m *Manifest) FindLWWBuckets() map[string]bool {
	found := make(map[string]bool)
	for _, document := range m.Buckets {
		var b struct {
			Bucket string `json:"bucket"`
			Policy string `json:"policy"`
		}
		if json.Unmarshal(document, &b) == nil && b.Policy == bucket.LWW.String() {
			found[b.Bucket] = true
		}
	}
	return found
}

// TakeCensus evaluates index entries of the backup. They must include all records of their keys, and their log records.
func (m *Manifest) TakeCensus(entries []Entry) Census {
	return m.evaluateEntries(slices.Values(entries), func(Census, kv.Key) {})
}

// countKeys returns the number of visible keys, and the time in Unix milliseconds at which the first of them expires. The entries
// must be sorted, so that it can forget each key when the next one begins.
func (m *Manifest) countKeys(entries iter.Seq[Entry]) (keys uint64, validUntil int64) {
	validUntil = never
	count := func(c Census, key keyID) {
		if end := c.keys[key].findExpiry(); end > c.now {
			keys, validUntil = keys+1, min(validUntil, end)
		}
		delete(c.keys, key)
	}
	var current kv.Key
	rest := m.evaluateEntries(entries, func(c Census, record kv.Key) {
		if record.Own() != current {
			count(c, identifyKey(current))
			current = record.Own()
		}
	})
	for key := range rest.keys { // the last key, and those that only pending writes create
		count(rest, key)
	}
	return keys, validUntil
}

func (m *Manifest) evaluateEntries(entries iter.Seq[Entry], beforeRecord func(Census, kv.Key)) Census {
	c, lww := Census{now: m.Time.UnixMilli(), keys: make(map[keyID]keyState)}, m.FindLWWBuckets()
	unapplied := findUnapplied(entries)
	for _, w := range unapplied {
		c.addRecord(w.write.key, w.write.record == w.write.key, &w.write.facts, lww[w.log.Key.Bucket])
	}
	for e := range entries {
		beforeRecord(c, e.Key)
		if e.Outline == nil {
			c.keys[identifyKey(e.Key.Own())] = keyState{unknown: true}
		} else if _, replaced := unapplied[identifyKey(e.Key)]; !replaced {
			c.addRecord(identifyKey(e.Key.Own()), e.Key.Kind == 0, &e.Outline.facts, lww[e.Key.Bucket])
		}
	}
	return c
}

type loggedWrite struct {
	log   Entry
	write *pendingOutline
}

// findUnapplied returns, by record, the pending writes that [ApplyPending] would apply.
func findUnapplied(entries iter.Seq[Entry]) map[keyID]loggedWrite {
	writes, uncommitted := make(map[keyID]loggedWrite), make(map[keyID]bool)
	for e := range entries {
		for n := 0; e.Outline != nil && n < len(e.Outline.pending); n++ {
			writes[e.Outline.pending[n].record] = loggedWrite{e, &e.Outline.pending[n]}
		}
	}
	if len(writes) == 0 {
		return nil
	}
	for e := range entries {
		switch w, ok := writes[identifyKey(e.Key)]; {
		case !ok || e.Outline == nil:
		case e.Outline.facts.epoch > w.log.Outline.facts.epoch:
			uncommitted[w.write.key] = true
		case cmp.Or(cmp.Compare(e.Outline.facts.epoch, w.write.facts.epoch), cmp.Compare(e.Outline.facts.step, w.write.facts.step)) >= 0:
			delete(writes, w.write.record)
		}
	}
	maps.DeleteFunc(writes, func(_ keyID, w loggedWrite) bool { return uncommitted[w.write.key] })
	return writes
}

func (c Census) addRecord(key keyID, isOwn bool, f *facts, lww bool) {
	state := c.keys[key]
	if isOwn {
		state.own, state.lww = f, lww
	} else {
		state.items = max(state.items, f.stamp)
	}
	c.keys[key] = state
}

// findExpiry returns when the key's value and items have all expired, or 0 if it has neither.
func (s keyState) findExpiry() int64 {
	if s.unknown {
		return never
	}
	own := cmp.Or(s.own, new(facts))
	valueExpiry, itemsExpiry := own.siblingsUntil, int64(never)
	if s.lww {
		valueExpiry = own.lwwUntil
	}
	if s.items <= own.stamp {
		return valueExpiry
	}
	for _, end := range []int64{own.explicitEnd, own.end} {
		if s.items <= kv.Instant(end) {
			itemsExpiry = min(itemsExpiry, end)
		}
	}
	return max(valueExpiry, itemsExpiry)
}

// Has reports whether the key to which a record belongs was visible.
func (c Census) Has(record kv.Key) bool {
	return c.keys[identifyKey(record.Own())].findExpiry() > c.now
}

// IsCounted reports whether s.Keys is still right at the given time, provided that no record has changed.
func (s Span) IsCounted(now time.Time) bool { return s.Index == "" || s.KeysUntil > now.UnixMilli() }
