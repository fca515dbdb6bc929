package smalln

import (
	"maps"
	"slices"
	"time"

	"github.com/starling-kv/starling/kv"
)

// Holdings is what a node knows about the records with a smaller n in its own store, and the source of its [Report].
// The zero value is empty. It is not safe for concurrent use.
//
// It remembers one example record for each bucket. As long as that record exists, the node need not search for others.
type Holdings struct {
	version uint64
	buckets map[string]*holding
}

type holding struct {
	example   kv.Slot // zero if the bucket is known only from an earlier report
	confirmed bool    // a record has been noted since the last BeginCheck
	announced bool    // a write has tried to inform all other nodes
}

// Note adds a record with a smaller n, and reports whether that has changed the report.
func (h *Holdings) Note(record kv.Slot, now time.Time) (changed bool) {
	held, changed := h.addBucket(record.Key.Bucket)
	held.example, held.confirmed = record, true
	if changed {
		h.raiseVersion(now)
	}
	return changed
}

func (h *Holdings) addBucket(name string) (held *holding, isNew bool) {
	if h.buckets[name] == nil && len(h.buckets) >= MaxBuckets {
		name = AllBuckets
	}
	if h.buckets == nil {
		h.buckets = make(map[string]*holding)
	}
	if isNew = h.buckets[name] == nil; isNew {
		h.buckets[name] = new(holding)
	}
	return h.buckets[name], isNew
}

// raiseVersion uses the clock, so that the first report after a lost disk usually supersedes the forgotten ones.
func (h *Holdings) raiseVersion(now time.Time) {
	h.version = max(h.version+1, uint64(max(now.UnixMilli(), 0)))
}

// Adopt takes over the buckets of a report that an earlier process of this node has made, unless that is superseded.
// They count until a check has found no record in them.
func (h *Holdings) Adopt(earlier Report) {
	if !earlier.Supersedes(h.BuildReport()) {
		return
	}
	for _, name := range earlier.Buckets {
		h.addBucket(name)
	}
	if h.version = earlier.Version; !slices.Equal(h.BuildReport().Buckets, earlier.Buckets) {
		h.version++
	}
}

// BuildReport returns the node's current report.
func (h *Holdings) BuildReport() Report {
	return Report{Version: h.version, Buckets: slices.Sorted(maps.Keys(h.buckets))}
}

func (h *Holdings) findHolding(name string) *holding {
	if held := h.buckets[name]; held != nil {
		return held
	}
	return h.buckets[AllBuckets]
}

// Has reports whether the node's report matches the bucket.
func (h *Holdings) Has(name string) bool { return h.findHolding(name) != nil }

// NeedsAnnouncement reports whether the bucket has been added, and [Holdings.MarkAnnounced] has not been called since.
func (h *Holdings) NeedsAnnouncement(name string) bool {
	held := h.findHolding(name)
	return held != nil && !held.announced
}

// MarkAnnounced records that further writes to the bucket need not wait for the other nodes.
func (h *Holdings) MarkAnnounced(name string) {
	if held := h.findHolding(name); held != nil {
		held.announced = true
	}
}

// BeginCheck marks all buckets as unconfirmed, and returns their example records. The caller notes those that still have
// a smaller n. Unless that confirms all buckets, it then searches the store and calls [Holdings.DropUnconfirmed].
func (h *Holdings) BeginCheck() (examples []kv.Slot) {
	for _, name := range h.BuildReport().Buckets {
		held := h.buckets[name]
		if held.confirmed = false; held.example != (kv.Slot{}) {
			examples = append(examples, held.example)
		}
	}
	return examples
}

// IsConfirmed reports whether a record of each bucket has been noted since [Holdings.BeginCheck].
func (h *Holdings) IsConfirmed() bool {
	for _, held := range h.buckets {
		if !held.confirmed {
			return false
		}
	}
	return true
}

// DropUnconfirmed removes the buckets of which no record has been noted since [Holdings.BeginCheck].
func (h *Holdings) DropUnconfirmed(now time.Time) {
	if !h.IsConfirmed() {
		maps.DeleteFunc(h.buckets, func(_ string, held *holding) bool { return !held.confirmed })
		h.raiseVersion(now)
	}
}
