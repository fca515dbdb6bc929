package smalln

import (
	"cmp"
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
	version   uint64
	announced uint64 // the latest version that all nodes have stored
	buckets   map[string]*holding
}

type holding struct {
	n       int     // the smallest n of the bucket's records
	found   int     // the smallest n that has been noted since the last BeginCheck, or 0
	example kv.Slot // a record with that n; zero if the bucket is known only from a report or from a write in progress
	writes  int     // the writes between BeginWrite and EndWrite

	// since is the version from which all reports have covered n, and addedAt the time at which this process made that version.
	since   uint64
	addedAt time.Time
}

// Note adds a record with a smaller n, and reports whether that has changed the report.
func (h *Holdings) Note(record kv.Slot, n int, now time.Time) (changed bool) {
	held, changed := h.confirmN(record.Key.Bucket, n, now)
	if held.found == n {
		held.example = record
	}
	return changed
}

// BeginWrite adds a write with a smaller n to the report, and keeps it there until [Holdings.EndWrite]. It returns the time since
// which the report has covered the write. If the report has no room for the bucket, it does nothing and returns false.
func (h *Holdings) BeginWrite(name string, n int, now time.Time) (addedAt time.Time, ok bool) {
	if !h.hasRoomFor(name) {
		return addedAt, false
	}
	held, _ := h.confirmN(name, n, now)
	held.writes++
	return held.addedAt, true
}

// EndWrite ends a write for which [Holdings.BeginWrite] has succeeded. If the write has stored a record, that must have been noted.
func (h *Holdings) EndWrite(name string) { h.buckets[name].writes-- }

func (h *Holdings) hasRoomFor(name string) bool {
	return h.buckets[name] != nil || len(h.buckets) < MaxBuckets
}

// confirmN makes the report cover n, and keeps a check in progress from withdrawing that.
func (h *Holdings) confirmN(name string, n int, now time.Time) (held *holding, changed bool) {
	if held, changed = h.lowerN(name, n); changed {
		h.raiseVersion(now)
		held.since, held.addedAt = h.version, now
	}
	held.found = min(cmp.Or(held.found, n), n)
	return held, changed
}

func (h *Holdings) lowerN(name string, n int) (held *holding, changed bool) {
	if !h.hasRoomFor(name) {
		name = AllBuckets
	}
	if h.buckets == nil {
		h.buckets = make(map[string]*holding)
	}
	if h.buckets[name] == nil {
		h.buckets[name] = new(holding)
	}
	held = h.buckets[name]
	if changed = held.n == 0 || n < held.n; changed {
		held.n = n
	}
	return held, changed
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
		h.lowerN(name, earlier.countName(name))
	}
	if h.version = earlier.Version; !slices.Equal(h.BuildReport().Buckets, earlier.Buckets) {
		h.version++
	}
	for _, held := range h.buckets { // some nodes have kept the earlier report, and ignored those of this process
		held.since = h.version
	}
}

// BuildReport returns the node's current report.
func (h *Holdings) BuildReport() Report {
	names := slices.Sorted(maps.Keys(h.buckets))
	var repeated []string
	for _, name := range names {
		repeated = append(repeated, slices.Repeat([]string{name}, h.buckets[name].n)...)
	}
	if len(repeated) > maxNames {
		repeated = names // n=1 covers every other n
	}
	return Report{Version: h.version, Buckets: repeated}
}

// Has reports whether the node's report matches the bucket.
func (h *Holdings) Has(name string) bool {
	return h.buckets[name] != nil || h.buckets[AllBuckets] != nil
}

// MarkAnnounced records that this node and all others have stored the report with the given version.
func (h *Holdings) MarkAnnounced(version uint64) { h.announced = version }

// IsAnnounced reports whether all nodes know of the bucket's records and of its writes in progress.
func (h *Holdings) IsAnnounced(name string) bool {
	held := h.buckets[name]
	return held != nil && held.since <= h.announced
}

// BeginCheck marks all buckets without a write in progress as unconfirmed, and returns the example records. The caller notes those
// that still have a smaller n. Unless that confirms all buckets, it then searches the store and calls [Holdings.DropUnconfirmed].
func (h *Holdings) BeginCheck() (examples []kv.Slot) {
	for _, name := range slices.Sorted(maps.Keys(h.buckets)) {
		held := h.buckets[name]
		if held.found = 0; held.writes > 0 {
			held.found = held.n
		}
		if held.example != (kv.Slot{}) {
			examples = append(examples, held.example)
		}
	}
	return examples
}

// ListUnconfirmed returns the sorted names of the buckets in which no record with the reported n has been noted since
// [Holdings.BeginCheck].
func (h *Holdings) ListUnconfirmed() []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(h.buckets)), func(name string) bool {
		return h.buckets[name].found == h.buckets[name].n
	})
}

// DropUnconfirmed reduces the report to what has been noted since [Holdings.BeginCheck].
func (h *Holdings) DropUnconfirmed(now time.Time) {
	for _, name := range h.ListUnconfirmed() {
		held := h.buckets[name]
		if held.n = held.found; held.n == 0 {
			delete(h.buckets, name)
		}
		h.raiseVersion(now)
	}
}
