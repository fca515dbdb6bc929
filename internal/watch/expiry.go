package watch

import (
	"cmp"
	"container/heap"
	"context"
	"math"
	"slices"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/kv"
)

const (
	// expiryDelay is how long a replica waits after a key has expired before it reports the key as changed.
	// The delay ensures that the node that then reads the key also considers it expired, although their
	// hybrid clocks differ by about the latency between them. Half of the longest round trip is added to it.
	expiryDelay = 250 * time.Millisecond
	// expiryQueueBytes bounds the memory of one bucket's expiry queue. It holds about 40,000 keys with short names.
	expiryQueueBytes = 4 << 20
	expiryBatch      = 128 // number of keys that are listed, or reported as expired, at a time
	// sweepLead is the minimum head start for refilling the expiry queue. A full queue drops the expiries
	// that are furthest in the future. A new scan of the bucket finds them again, and starts this long before
	// the first of them is due.
	sweepLead = 10 * time.Second
	// trackingTime is how long a node keeps tracking a bucket's expiries after the last poll for the bucket's
	// changes. While a bucket is watched, a poll arrives at least every pollWait.
	trackingTime = 3 * pollWait
	never        = math.MaxInt64
)

// trackExpiries starts a goroutine that reports the bucket's keys as changed when they expire, or keeps the
// running one alive.
func (w *Hub) trackExpiries(bucket string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if _, runs := w.requested[bucket]; !runs && w.base.Err() == nil {
		t := newExpiryTracker(w.store, w.reader, bucket, expiryQueueBytes)
		w.logs.buckets.Store(bucket, t.logs)
		w.running.Go(func() { w.runTracker(t) })
	}
	w.requested[bucket] = time.Now()
}

// runTracker runs an expiry tracker until no node has polled for its bucket's changes for trackingTime.
func (w *Hub) runTracker(t *expiryTracker) {
	t.yield = func() { w.yieldToSim("expiry", xxhash.Sum64String(t.bucket)) }
	for w.base.Err() == nil && w.keepTracking(t.bucket) {
		t.yield()
		t.roundTrip = w.nodes.LongestRoundTrip()
		if t.doWork(w.base) != nil {
			_ = deadline.Sleep(w.base, maxBackoff)
		}
	}
}

// keepTracking reports whether the bucket is still watched, and unregisters its expiry tracker if not.
func (w *Hub) keepTracking(bucket string) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	if time.Since(w.requested[bucket]) < trackingTime {
		return true
	}
	delete(w.requested, bucket)
	w.logs.buckets.Delete(bucket)
	return false
}

// expiryTracker makes sure that watchers get an event when a key expires. An expiry writes nothing, so the
// tracker calls Touch, which reports the key's record as changed. Each tracker handles this node's records of
// one bucket.
//
// The tracker first lists the whole bucket to find the existing TTLs. This pass is called a sweep. The first
// sweep also touches keys that have already expired, for the sake of watchers that were disconnected. After
// that, the tracker learns of new TTLs from the writes to this node.
//
// Only the earliest expiries are kept in memory. Another sweep fetches the next ones shortly before they are
// due.
//
// All times are Unix milliseconds by the hybrid logical clock.
type expiryTracker struct {
	store  Store
	reader Reader
	bucket string
	queue  *expiryQueue
	yield  func() // lets the simulation decide which goroutine runs next; called before each step and after each wait

	roundTrip time.Duration // to the most distant member

	// logs tracks the writes in a linearizable bucket that were committed but have not reached their keys
	// yet. Watchers cannot see such a write, so the tracker asks for it to be applied if it stays stuck.
	logs     *bucketLogs
	prompted time.Time

	since kv.Moment // sequence number up to which changes have been processed
	// settled is the time up to which expiries need no further event. If a key is written and its expiry time
	// is no later than settled, the event for the write already shows the key as gone. The key is then not
	// queued to expire.
	//
	// This also prevents an endless loop, because reporting a key's expiry looks like another write to that
	// key.
	settled int64
	// unknownFrom is the time from which the expiry queue may be incomplete, because some writes to the
	// bucket were missed. Setting it triggers a pass over all keys, which finds the missing expiry times.
	unknownFrom int64

	sweep     *sweep        // current pass over the bucket's keys; nil if there is none
	sweepTime time.Duration // how long the last pass over the bucket's keys took
}

func newExpiryTracker(store Store, reader Reader, bucket string, queueBytes int) *expiryTracker {
	logs := &bucketLogs{since: make(map[string]time.Time)}
	return &expiryTracker{store: store, reader: reader, bucket: bucket, queue: newExpiryQueue(queueBytes), logs: logs}
}

// sweep holds the progress of one pass over all keys of a bucket, which collects their expiry times.
type sweep struct {
	from  int64  // this pass skips expiries before this time, because the tracker already knows them
	after string // the last key that was listed
	began time.Time
}

// doWork runs one step of the expiry tracker: it processes new changes, and then reports a batch of expired
// keys or lists a batch of the bucket's keys. If there is nothing to do, it waits up to a second for a change
// or the next expiry.
func (t *expiryTracker) doWork(ctx context.Context) error {
	t.promptHomes(ctx)
	now := t.store.Now()
	due := t.dueBy(now)
	t.startSweep(now)
	wait := time.Duration(min(max(t.queue.earliestTime()-due, 0), memberCheckInterval.Milliseconds())) * time.Millisecond
	if t.sweep != nil {
		wait = 0
	}
	if err := t.followChanges(ctx, wait); err != nil {
		return err
	}
	t.settled = due
	// Report expired keys before listing more, so that overdue keys cannot overflow the queue.
	if t.queue.earliestTime() <= due {
		return t.touchExpired(ctx, due)
	}
	return t.continueSweep()
}

// dueBy returns the latest expiry time that may be reported now.
func (t *expiryTracker) dueBy(now time.Time) int64 {
	return now.Add(-expiryDelay - t.roundTrip/2).UnixMilli()
}

// followChanges updates the expiry queue from the records that have changed. A key whose TTL was extended or
// removed therefore causes no event at its old expiry time.
func (t *expiryTracker) followChanges(ctx context.Context, wait time.Duration) error {
	reply, err := t.store.Changes(ctx, ChangesRequest{Bucket: t.bucket, Since: t.since, Wait: wait})
	t.yield()
	if err != nil {
		return err
	}
	if t.since = reply.Until; !reply.Complete {
		t.unknownFrom = min(t.unknownFrom, t.settled)
	}
	for _, n := range reply.Changes {
		if n.Key.Kind != 0 {
			continue
		}
		// Update the key's queued expiry. An unreadable record is skipped, because the other replicas also
		// notify watchers of its expiry.
		if r, err := t.store.Record(n.Key); err == nil {
			t.queue.remove(n.Key.Name)
			t.queue.add(n.Key.Name, nextExpiry(r, t.settled+1))
		}
	}
	return nil
}

// touchExpired reports to watchers the next batch of keys whose expiry time is at or before due. If that
// fails, the keys return to the expiry queue.
func (t *expiryTracker) touchExpired(ctx context.Context, due int64) error {
	var keys []kv.Key
	first := t.queue.earliestTime()
	for len(keys) < expiryBatch && t.queue.earliestTime() <= due {
		keys = append(keys, kv.Key{Bucket: t.bucket, Name: t.queue.removeEarliest()})
	}
	err := t.store.Touch(ctx, keys)
	if err != nil {
		for _, key := range keys {
			t.queue.add(key.Name, first)
		}
	}
	return err
}

// startSweep starts a new pass over the bucket's keys to refill the expiry queue. It does so if changes were
// missed, or if expiries that did not fit into the queue will soon be due.
func (t *expiryTracker) startSweep(now time.Time) {
	horizon := t.queue.horizon
	soon := horizon <= now.Add(max(sweepLead, 2*t.sweepTime)).UnixMilli()
	refill := soon && t.queue.bytes <= t.queue.limit/2 || horizon <= t.dueBy(now)
	if t.sweep == nil && (refill || t.unknownFrom != never) {
		t.sweep = &sweep{from: min(horizon, t.unknownFrom), began: now}
		t.queue.horizon, t.unknownFrom = never, never
	}
}

// continueSweep lists the next batch of the bucket's keys and queues their expiry times, if such a pass is in
// progress.
func (t *expiryTracker) continueSweep() error {
	s := t.sweep
	if s == nil {
		return nil
	}
	more, err := t.store.ListRecords(t.bucket, s.after, expiryBatch, func(name string, r kv.Record) {
		s.after = name
		t.queue.add(name, nextExpiry(r, s.from))
		if len(r.Pending()) > 0 {
			t.logs.noteRecord(name, r)
		}
	})
	if err == nil && !more {
		t.sweep, t.sweepTime = nil, t.store.Now().Sub(s.began)
	}
	return err
}

// nextExpiry returns the earliest time >= from at which a key or one of its values expires. The record must
// be the key's main record, not that of a collection item.
func nextExpiry(r kv.Record, from int64) int64 {
	next := int64(never)
	consider := func(at int64) {
		if at != 0 && at >= from {
			next = min(next, at)
		}
	}
	consider(r.ExplicitEnd())
	consider(r.SecondEnd())
	for i := range r.Live { // each sibling has a TTL of its own
		if s := &r.Live[i].Value; s.Kind == kv.KindValue {
			consider(s.Expires)
		}
	}
	return next
}

// expiryQueue holds the earliest expiries of a bucket, at most one for each key, in bounded memory.
type expiryQueue struct {
	entries      expiryHeap
	byName       map[string]*expiry
	bytes, limit int
	horizon      int64 // the queue has overflowed, and may lack keys that expire at or after this time
}

type expiry struct {
	name  string
	at    int64
	index int // position in the heap
}

// expiryOverhead is roughly the memory that a queued key takes in addition to its name.
const expiryOverhead = 96

func newExpiryQueue(limit int) *expiryQueue {
	return &expiryQueue{byName: make(map[string]*expiry), limit: limit, horizon: never}
}

// earliestTime returns the earliest expiry time in the queue. For an empty queue it returns never
// (math.MaxInt64).
func (q *expiryQueue) earliestTime() int64 {
	if len(q.entries) == 0 {
		return never
	}
	return q.entries[0].at
}

// add queues a key to expire at the given time, unless the key is already queued to expire sooner. If the
// queue then exceeds its memory limit, the keys that expire last are dropped. After such an overflow, add
// also ignores keys that expire at or after q.horizon.
func (q *expiryQueue) add(name string, at int64) {
	if e := q.byName[name]; at >= q.horizon || e != nil && e.at <= at {
		return
	}
	q.remove(name)
	e := &expiry{name: name, at: at}
	q.byName[name] = e
	heap.Push(&q.entries, e)
	if q.bytes += expiryOverhead + len(name); q.bytes > q.limit {
		q.dropLatest()
	}
}

// dropLatest drops the latest expiry times until a quarter of the queue's memory is free. It lowers q.horizon
// to the earliest time that it drops.
func (q *expiryQueue) dropLatest() {
	for _, e := range slices.SortedFunc(slices.Values(q.entries), func(a, b *expiry) int { return cmp.Compare(b.at, a.at) }) {
		if q.bytes <= q.limit/4*3 {
			return
		}
		q.horizon = min(q.horizon, e.at)
		q.remove(e.name)
	}
}

func (q *expiryQueue) remove(name string) {
	if e := q.byName[name]; e != nil {
		heap.Remove(&q.entries, e.index)
		delete(q.byName, name)
		q.bytes -= expiryOverhead + len(name)
	}
}

// removeEarliest removes the first expiry and returns the name of its key.
func (q *expiryQueue) removeEarliest() string {
	name := q.entries[0].name
	q.remove(name)
	return name
}

// expiryHeap implements [heap.Interface], with the earliest expiry first.
type expiryHeap []*expiry

func (h *expiryHeap) Len() int           { return len(*h) }
func (h *expiryHeap) Less(i, j int) bool { return (*h)[i].at < (*h)[j].at }

func (h *expiryHeap) Swap(i, j int) {
	s := *h
	s[i], s[j] = s[j], s[i]
	s[i].index, s[j].index = i, j
}

func (h *expiryHeap) Push(x any) {
	e, _ := x.(*expiry)
	e.index = len(*h)
	*h = append(*h, e)
}

func (h *expiryHeap) Pop() any {
	last := len(*h) - 1
	e := (*h)[last]
	(*h)[last] = nil
	*h = (*h)[:last]
	return e
}
