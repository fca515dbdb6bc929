package totals

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/base/notify"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/node/storage"
)

// limits bound a tracker's memory, and the work of one step.
type limits struct {
	logBytes       int
	scheduled      int // changes in all schedules, of 40 to 100 bytes each
	cachedSizes    int
	minCachedItems int
	pageKeys       int
	countTime      time.Duration
	sampleKeys     int           // also the number of records after which a first count turns to a sample
	sampleTime     time.Duration // for drawing a sample, and again for reading it
	savedChanges   int           // scheduled changes in one bucket's saved totals, of up to 40 bytes each
	savePause      time.Duration
}

var defaultLimits = limits{
	logBytes: 32 << 20, scheduled: 500_000, cachedSizes: 50_000, minCachedItems: minCachedItems, pageKeys: 256, countTime: stepPause,
	sampleKeys: 8192, sampleTime: 400 * time.Millisecond, savedChanges: 8192, savePause: time.Second,
}

// stepPause is the time between two steps in the background. It lets a step apply many changes together, and limits counts to
// half of a processor.
const stepPause = 50 * time.Millisecond

// An account is the state of one bucket that has a quota. The commit goroutine uses only its atomic fields.
type account struct {
	name     string
	isLWW    atomic.Bool
	hasItems atomic.Bool // a count or a change has met a collection

	complete   *ledger // covers all keys; nil until there is a count, a sample or saved totals
	count      *count  // nil unless the bucket is being counted
	generation uint64  // changes whenever the bucket may have missed a change; no other bucket has the same
	isUnsaved  bool    // complete has changed since it was saved
}

// sumPartitions returns a bucket's usage in the partitions for which assigned is true. The keys that a count has passed are a
// lower bound, so they replace inexact totals that are smaller.
func (b *account) sumPartitions(assigned []bool) (u schema.Usage, sizes schema.PartitionSizes) {
	if b.complete != nil {
		u, sizes = b.complete.sumPartitions(assigned)
	}
	if b.count != nil && !u.Exact {
		if counted, countedSizes := b.count.sumPartitions(assigned); counted.Bytes > u.Bytes {
			counted.Exact = false
			return counted, countedSizes
		}
	}
	return u, sizes
}

func (b *account) replaceKey(own kv.Slot, old, next keyState) {
	if b.complete != nil {
		b.isUnsaved = true
		b.complete.addKey(own.Partition, old, -1)
		b.complete.addKey(own.Partition, next, 1)
	}
	// The count will read a later key with this change in it, so applying the change too would count it twice.
	if b.count.hasPassed(own.Key.Name) {
		b.count.addKey(own.Partition, old, -1)
		b.count.addKey(own.Partition, next, 1)
	}
}

func (b *account) appendLedgers(dst []*ledger) []*ledger {
	if b.complete != nil {
		dst = append(dst, b.complete)
	}
	if b.count != nil {
		dst = append(dst, b.count.ledger)
	}
	return dst
}

func (b *account) markInexact() {
	for _, l := range b.appendLedgers(nil) {
		l.isInexact = true
	}
}

// Tracker keeps the sizes of the buckets that have a quota. It is safe for concurrent use.
type Tracker struct {
	store   *storage.Store
	clock   func() time.Time
	buckets func() bucket.Table
	stop    <-chan struct{}
	limits  limits

	accounts atomic.Pointer[map[string]*account] // the map is never modified
	wake     chan struct{}

	logMu    sync.Mutex
	log      changeLog
	logStart int64 // no later than the time of the step that will apply the log, in Unix seconds

	turn        chan struct{} // a lock for the fields below and the accounts, for which a caller can stop waiting
	now         int64         // in Unix seconds
	table       uint64        // the digest of the bucket table that the accounts reflect
	unreported  uint64        // the last result of [storage.Store.UnreportedChanges]
	bulkLoads   uint64        // the last result of [storage.Store.BulkLoads]
	generations uint64
	spareLog    changeLog
	ledgers     []*ledger
	counting    []*account // the buckets that are being counted, in the order of their turns
	sizes       map[kv.Slot]*sizeEntry
	nextSave    time.Time
	recordsRead int // by counts and by scans of collections
}

// NewTracker returns a tracker for a store. clock must return the time by which keys expire. Closing stop interrupts a step.
func NewTracker(store *storage.Store, clock func() time.Time, buckets func() bucket.Table, stop <-chan struct{}) *Tracker {
	t := &Tracker{
		store: store, clock: clock, buckets: buckets, stop: stop, limits: defaultLimits,
		wake: make(chan struct{}, 1), turn: make(chan struct{}, 1), sizes: make(map[kv.Slot]*sizeEntry),
	}
	t.accounts.Store(new(map[string]*account))
	return t
}

// Run applies changes, continues counts and saves the totals until ctx ends. It sets no timer while there is nothing to do.
func (t *Tracker) Run(ctx context.Context) {
	for t.wakeWorker(); ; {
		select {
		case <-t.wake:
		case <-ctx.Done():
			return
		}
		_ = t.stepAndCall(ctx, t.saveChanges) // the next call of Measure retries, and reports the error
		if deadline.Sleep(ctx, stepPause) != nil {
			return
		}
	}
}

func (t *Tracker) wakeWorker() { notify.Set(t.wake) }

// Measure returns the current usage of every bucket that has a quota, in the partitions for which assigned is true. It also
// returns the sizes of those partitions that are not empty.
func (t *Tracker) Measure(ctx context.Context, assigned []bool) (map[string]schema.Usage, map[string]schema.PartitionSizes, error) {
	buckets, partitions := make(map[string]schema.Usage), make(map[string]schema.PartitionSizes)
	err := t.stepAndCall(ctx, func() {
		if len(assigned) == 0 {
			return
		}
		for name, b := range *t.accounts.Load() {
			u, sizes := b.sumPartitions(assigned)
			if buckets[name] = u; len(sizes) > 0 {
				partitions[name] = sizes
			}
		}
	})
	return buckets, partitions, err
}

// stepAndCall runs one step, and then calls fn under the same lock.
func (t *Tracker) stepAndCall(ctx context.Context, fn func()) error {
	select {
	case t.turn <- struct{}{}:
		defer func() { <-t.turn }()
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	err := t.step()
	if err == nil {
		fn()
	}
	return err
}

// step brings the totals up to date, and continues the counts.
func (t *Tracker) step() error {
	t.now = max(t.now, t.clock().Unix())
	t.updateAccounts()
	t.advanceLedgers()
	return t.catchUp()
}

// updateAccounts follows the changes of quotas and conflict policies.
func (t *Tracker) updateAccounts() {
	table := t.buckets()
	if table.Digest() == t.table {
		return
	}
	t.table = table.Digest()
	previous, accounts := *t.accounts.Load(), make(map[string]*account)
	for name, e := range table.All() {
		if e.Quota == 0 {
			continue
		}
		b, lww := cmp.Or(previous[name], &account{name: name}), e.Policy() == bucket.LWW
		if accounts[name] = b; b.isLWW.Swap(lww) != lww || previous[name] == nil {
			t.invalidateAccount(b)
		}
	}
	t.accounts.Store(&accounts)
	for name, b := range previous {
		if accounts[name] == nil {
			b.complete, b.count = nil, nil
			t.submitEntry(savedPrefix+name, nil)
		}
	}
	t.dropEndedCounts()
	maps.DeleteFunc(t.sizes, func(own kv.Slot, _ *sizeEntry) bool { return accounts[own.Key.Bucket] == nil })
}

func (t *Tracker) dropEndedCounts() {
	t.counting = slices.DeleteFunc(t.counting, func(b *account) bool { return b.count == nil })
}

// noteMissedChanges stops trusting what is known of a bucket, so that it is counted again.
func (t *Tracker) noteMissedChanges(b *account) {
	for _, l := range b.appendLedgers(nil) {
		l.isInexact, l.renewAt = true, t.now
	}
	t.generations++
	b.generation = t.generations
}

// invalidateAccount counts a bucket from its beginning, even if a count is running.
func (t *Tracker) invalidateAccount(b *account) {
	t.noteMissedChanges(b)
	t.beginCount(b)
}

func (t *Tracker) invalidateAll() {
	for _, b := range *t.accounts.Load() {
		t.invalidateAccount(b)
	}
}

func (t *Tracker) beginCount(b *account) {
	if b.count == nil {
		t.counting = append(t.counting, b)
	}
	b.count = &count{ledger: newLedger(t.now)}
}

// advanceLedgers applies the expiries that are due, and keeps the schedules within their limit.
func (t *Tracker) advanceLedgers() {
	for _, b := range *t.accounts.Load() {
		if b.count == nil && t.now >= b.complete.renewAt {
			t.beginCount(b)
		}
		t.ledgers = b.appendLedgers(t.ledgers)
	}
	scheduled := 0
	for _, l := range t.ledgers {
		l.advanceTo(t.now)
		scheduled += l.scheduled
	}
	for scheduled > t.limits.scheduled {
		largest := slices.MaxFunc(t.ledgers, func(a, b *ledger) int { return cmp.Compare(a.scheduled, b.scheduled) })
		scheduled -= largest.scheduled
		largest.shortenSchedule()
		scheduled += largest.scheduled
	}
	t.ledgers = slices.Delete(t.ledgers, 0, len(t.ledgers))
}

// catchUp applies the log and continues the counts. It does not use the store if there is nothing to do.
func (t *Tracker) catchUp() error {
	if n := t.store.BulkLoads(); n != t.bulkLoads { // the old totals are outdated, so the count must begin with a sample
		t.bulkLoads = n
		t.invalidateAll()
		for _, b := range *t.accounts.Load() {
			b.complete = nil
		}
	}
	if n := t.store.UnreportedChanges(); n != t.unreported {
		t.unreported = n
		t.invalidateAll()
	}
	t.logMu.Lock()
	isIdle := t.log.isEmpty() && len(t.counting) == 0
	t.logStart = t.now
	t.logMu.Unlock()
	if isIdle {
		return nil
	}
	defer t.spareLog.reset()
	snapshot, err := t.store.SnapshotWith(func() {
		t.logMu.Lock()
		defer t.logMu.Unlock()
		t.log, t.spareLog = t.spareLog, t.log
	})
	if err == nil {
		defer snapshot.Release()
		if err = t.applyLog(snapshot, &t.spareLog); err == nil {
			return t.advanceCounts(snapshot)
		}
	}
	if !t.spareLog.isEmpty() {
		t.invalidateAll()
	}
	return err
}

var errStopped = errors.New("the node is stopping")

func (t *Tracker) checkStopped() error {
	select {
	case <-t.stop:
		return errStopped
	default:
		return nil
	}
}
