package reap

import (
	"cmp"
	"math"
	"slices"
	"sort"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
)

const (
	// minSpanRecords is the number of records after which a scan splits a span. It doubles, up to maxDoublings times, with
	// every doublingBytes that all schedules take. So their memory grows only with the logarithm of a large store.
	minSpanRecords = 128
	doublingBytes  = 4 << 20
	maxDoublings   = 10
	// spanOverhead is the memory that a span takes in addition to the names in its key.
	spanOverhead = 128
	// maxScanAge is the time after which a span is scanned in any case, because disk damage changes records without a commit.
	maxScanAge = 7 * 24 * time.Hour
)

// immediately returns a due time that has passed on every clock.
func immediately() time.Time { return time.Unix(0, 0) }

// position is the place of a key in the order of [Local.Scan]. The zero position precedes all keys.
type position struct {
	leaf uint8
	key  kv.Key
}

func positionOf(key kv.Key) position { return position{key.Leaf(), key} }

// IsScannedBefore defines the order that [Local.Scan] must follow.
func IsScannedBefore(a, b kv.Key) bool { return positionOf(a).isBefore(positionOf(b)) }

// beforeItems returns the position at which one of the collections of the position's key begins.
func (a position) beforeItems(kind kv.ItemKind) position { return position{a.leaf, a.key.Of(kind, "")} }

func (a position) isBefore(b position) bool {
	x, y := &a.key, &b.key
	switch {
	case a.leaf != b.leaf:
		return a.leaf < b.leaf
	case x.Kind != y.Kind:
		return x.Kind < y.Kind
	case x.Bucket != y.Bucket:
		return isShorterOrLess(x.Bucket, y.Bucket)
	case x.Kind == 0:
		return x.Name < y.Name
	case x.Name != y.Name:
		return isShorterOrLess(x.Name, y.Name)
	}
	return x.Item < y.Item
}

func isShorterOrLess(a, b string) bool {
	return cmp.Or(cmp.Compare(len(a), len(b)), strings.Compare(a, b)) < 0
}

// bounds is a range of positions. It excludes after, and includes last. A zero last means no upper bound.
type bounds struct{ after, last position }

func (b bounds) endsBefore(at position) bool { return b.last.key != (kv.Key{}) && b.last.isBefore(at) }

// mayHoldItems reports whether the range overlaps the collection that begins at first.
func (b bounds) mayHoldItems(first position) bool {
	return !b.endsBefore(first) && !first.isBefore(b.after.beforeItems(b.after.key.Kind))
}

// span is a run of consecutive records, which ends where the next span begins.
type span struct {
	after   position
	due     time.Time // when the span must be scanned next
	records int       // how many records its last scan found, less those collected since
	holds   []hold    // the span is also due once one of these is released; only the running pass uses them
}

func (s *span) size() int64 { return int64(spanOverhead + s.after.key.Size()) }

// schedule says when each part of a partition may next hold garbage. It exists only in memory. A wrong time wastes or delays a
// scan, but removes nothing.
//
// A new schedule is one span that is due. A scan resets a span's time before it reads the records, and a commit lowers the
// time after its record has become readable. So each record is either seen by the scan, or lowers the time after the reset.
//
// The methods are safe for concurrent use. Only the running pass splits and merges spans, so it may keep their indexes.
type schedule struct {
	buckets  uint64    // digest of the bucket properties, on which the times depend
	lastPass time.Time // guarded by the reaper's passLock

	mu         sync.Mutex
	spans      []*span
	totalBytes *atomic.Int64 // memory of all the reaper's schedules
	// expiries holds the latest past or future expiry of any key in each Merkle leaf. No key's expiry applies to later items.
	expiries [merkle.Leaves]kv.HLC
}

func newSchedule(buckets uint64, totalBytes *atomic.Int64) *schedule {
	return &schedule{buckets: buckets, totalBytes: totalBytes, spans: []*span{{due: immediately()}}}
}

// releaseMemory stops counting the spans of a schedule that is no longer used.
func (s *schedule) releaseMemory() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, x := range s.spans[1:] {
		s.totalBytes.Add(-x.size())
	}
}

// getSpanLimit returns the number of records at which a scan splits a span.
func (s *schedule) getSpanLimit() int {
	return minSpanRecords << min(max(s.totalBytes.Load()/doublingBytes, 0), maxDoublings)
}

// findSpan returns the index of the span that holds a position, which must not precede span "from". s.mu must be held.
func (s *schedule) findSpan(from int, at position) int {
	later := s.spans[from+1:]
	if len(later) == 0 || !later[0].after.isBefore(at) {
		return from
	}
	return from + sort.Search(len(later), func(i int) bool { return !later[i].after.isBefore(at) })
}

// markDue ensures that the record at a position is scanned once the time due has come. A zero time has no effect.
func (s *schedule) markDue(at position, due time.Time) {
	if due.IsZero() {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	x := s.spans[s.findSpan(0, at)]
	x.due = earlierOf(x.due, due)
}

// markItemsDue is like markDue for all items of a key.
func (s *schedule) markItemsDue(own position, due time.Time) {
	if due.IsZero() {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	i := 0
	for kind := range kv.ItemKinds() {
		first := own.beforeItems(kind)
		i = s.findSpan(i, first)
		for _, x := range s.spans[i:] {
			if !(bounds{after: x.after}).mayHoldItems(first) {
				break
			}
			x.due = earlierOf(x.due, due)
		}
	}
}

// noteExpiry records the expiry in a key's own record.
func (s *schedule) noteExpiry(leaf uint8, own *kv.Record) {
	if last := own.Over(math.MaxUint64); last != 0 {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.expiries[leaf] = max(s.expiries[leaf], last)
	}
}

// mayExpire reports whether an item in the leaf that was written at the given time may expire with its key.
func (s *schedule) mayExpire(leaf uint8, written kv.HLC) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return written < s.expiries[leaf]
}

// getSpan returns the bounds and the due time of span i. ok is false past the last span.
func (s *schedule) getSpan(i int) (b bounds, due time.Time, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if i == len(s.spans) {
		return b, due, false
	}
	if b.after = s.spans[i].after; i+1 < len(s.spans) {
		b.last = s.spans[i+1].after
	}
	return b, s.spans[i].due, true
}

// getHolds returns the positions of links for which span i waits.
func (s *schedule) getHolds(i int) []hold {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.spans[i].holds
}

// beginScan resets the time of span i, whose records are about to be read.
func (s *schedule) beginScan(i int, now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.spans[i].due = now.Add(maxScanAge)
}

// splitSpan ends span i at the position last. The rest becomes a new span, which is due.
func (s *schedule) splitSpan(i int, last position) {
	s.mu.Lock()
	defer s.mu.Unlock()
	rest := &span{after: last, due: immediately()}
	s.spans = slices.Insert(s.spans, i+1, rest)
	s.totalBytes.Add(rest.size())
}

// endScan stores what a scan has found in span i.
func (s *schedule) endScan(i, records int, due time.Time, holds []hold) {
	s.mu.Lock()
	defer s.mu.Unlock()
	x := s.spans[i]
	x.due, x.records, x.holds = earlierOf(x.due, due), records, holds
}

// noteRemoval records that a scanned record has been collected.
func (s *schedule) noteRemoval(at position) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.spans[s.findSpan(0, at)].records--
}

// leaveSpan merges span i into its predecessor if both are small. It returns the index of the following span.
func (s *schedule) leaveSpan(i int) int {
	s.mu.Lock()
	defer s.mu.Unlock()
	x := s.spans[i]
	if i == 0 || s.spans[i-1].records+x.records > s.getSpanLimit() {
		return i + 1
	}
	previous := s.spans[i-1]
	previous.due, previous.records = earlierOf(previous.due, x.due), previous.records+x.records
	previous.holds = addHolds(previous.holds, x.holds...)
	s.spans = slices.Delete(s.spans, i, i+1)
	s.totalBytes.Add(-x.size())
	return i
}

// scheduleSet holds the schedules of the partitions that a reaper scans. It is safe for concurrent use.
type scheduleSet struct {
	mu          sync.Mutex
	byPartition map[uint16]*schedule
	bytes       atomic.Int64
}

// get returns a partition's schedule, or nil.
func (set *scheduleSet) get(partition uint16) *schedule {
	set.mu.Lock()
	defer set.mu.Unlock()
	return set.byPartition[partition]
}

// beginPass returns a partition's schedule. It starts a new one if the times of the old one may be too late, because bucket
// properties have changed, or because the clock has stepped back by more than skew.
func (set *scheduleSet) beginPass(partition uint16, buckets uint64, now time.Time, skew time.Duration) *schedule {
	s := set.get(partition)
	if s == nil || s.buckets != buckets || now.Add(skew).Before(s.lastPass) {
		set.drop(partition)
		s = newSchedule(buckets, &set.bytes)
		set.mu.Lock()
		defer set.mu.Unlock()
		set.byPartition[partition] = s
	}
	s.lastPass = now.Round(0) // a monotonic reading would hide a step
	return s
}

// drop forgets a partition's schedule, so that its next pass scans everything.
func (set *scheduleSet) drop(partition uint16) {
	set.mu.Lock()
	defer set.mu.Unlock()
	if s := set.byPartition[partition]; s != nil {
		s.releaseMemory()
		delete(set.byPartition, partition)
	}
}
