package hints

import (
	"cmp"
	"context"
	"errors"
	"hash/maphash"
	"maps"
	"slices"
	"sync"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/notify"
	"github.com/starling-kv/starling/kv"
)

const (
	flushInterval = 50 * time.Millisecond
	flushLen      = 1000    // as many entries are flushed at once, and without waiting
	queueLen      = 1 << 14 // entries in memory
)

// The limits of a [Log] that is given none.
const (
	DefaultTargetBytes = 64 << 20
	DefaultTotalBytes  = 256 << 20
)

// LogConfig says what a [Log] works with. All fields are needed, but for the
// limits.
type LogConfig struct {
	Store Store
	// Mark has a partition compared with the target soon: hints for it were
	// dropped. It must return at once.
	Mark func(target kv.NodeID, partition uint16)
	// TargetBytes and TotalBytes bound the entries for one target and for all,
	// in bytes as stored, and about; 0: the defaults. In memory an entry takes 20
	// to 40 bytes, less than half as much.
	TargetBytes, TotalBytes int64
	Now                     func() time.Time
	Log                     *zap.Logger
}

// Log notes which owners missed which writes. It gathers entries in memory and
// gives them to the store in batches: what a crash takes with it, the last
// moments before it, is left to anti-entropy. It is safe for concurrent use.
//
// At a limit an entry is dropped, counted, and its partition marked: the hint is
// only the quicker of two ways to heal, and no write waits or fails for it.
//
// An entry that the store holds stands for later writes of its key too, and is
// written again only while a replay may remove it, having read it before such a
// write.
type Log struct {
	cfg       LogConfig
	wake      chan struct{} // there is something to flush
	full      chan struct{} // so much that it does not wait for more
	newTarget chan struct{} // a target is owed something that was owed nothing
	loaded    chan struct{} // closed once what the store holds is counted
	seed      maphash.Seed  // of ids

	mu        sync.Mutex
	queued    map[entryID]struct{} // the entries of queue
	queue     []Missed             // in the order of their arrival, each once
	unflushed usageTable           // what queue will add to stored, at most
	stored    usageTable
	since     map[entryID]int64      // of each entry that the store holds, in Unix milliseconds
	replays   map[kv.NodeID]struct{} // the targets whose entries a replay may remove
	dropped   map[kv.NodeID]uint64
	marks     map[mark]struct{}
	storeErr  error // of the store, when it was given entries last
}

// entryID names an entry: a hash of target and key. Two entries with one id, which no
// client can arrange, would be taken for one, and the second left to
// anti-entropy.
type entryID uint64

func (l *Log) idOf(target kv.NodeID, key kv.Key) entryID {
	return entryID(maphash.Comparable(l.seed, entryKey{target, key}))
}

type entryKey struct {
	target kv.NodeID
	key    kv.Key
}

type mark struct {
	target    kv.NodeID
	partition uint16
}

// NewLog returns a log of what the store holds. Run it.
func NewLog(cfg LogConfig) *Log {
	cfg.TargetBytes = cmp.Or(cfg.TargetBytes, DefaultTargetBytes)
	cfg.TotalBytes = cmp.Or(cfg.TotalBytes, DefaultTotalBytes)
	return &Log{
		cfg: cfg, wake: make(chan struct{}, 1), full: make(chan struct{}, 1), newTarget: make(chan struct{}, 1),
		loaded: make(chan struct{}), seed: maphash.MakeSeed(),
		queued: make(map[entryID]struct{}), since: make(map[entryID]int64), replays: make(map[kv.NodeID]struct{}),
		dropped: make(map[kv.NodeID]uint64), marks: make(map[mark]struct{}),
	}
}

// Missed notes that target has not confirmed a write of the key. It returns at
// once.
func (l *Log) Missed(target kv.NodeID, partition uint16, key kv.Key) {
	at := l.idOf(target, key)
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.isCovered(at, target) {
		return
	}
	m := Missed{Target: target, Partition: partition, Key: key, Since: l.cfg.Now().Truncate(time.Millisecond)}
	if len(l.queue) >= queueLen || !l.hasCapacity(m) {
		l.dropEntry(m)
		return
	}
	l.queued[at] = struct{}{}
	l.queue = append(l.queue, m)
	l.unflushed.addEntry(m)
	notify.Set(l.wake)
	if len(l.queue) == flushLen {
		notify.Set(l.full)
	}
}

// isCovered reports whether an entry is there, or will be, that no replay has read.
func (l *Log) isCovered(at entryID, target kv.NodeID) bool {
	if _, queued := l.queued[at]; queued {
		return true
	}
	_, stored := l.since[at]
	_, replayed := l.replays[target]
	return stored && !replayed
}

// hasCapacity reports whether there is room for m. Until the store confirms them,
// entries count as new, also where they coalesce with older ones.
func (l *Log) hasCapacity(m Missed) bool {
	n := entrySize(m.Key)
	return l.stored.byTarget[m.Target].Bytes+l.unflushed.byTarget[m.Target].Bytes+n <= l.cfg.TargetBytes &&
		l.stored.total+l.unflushed.total+n <= l.cfg.TotalBytes
}

func (l *Log) dropEntry(m Missed) {
	l.dropped[m.Target]++
	l.marks[mark{m.Target, m.Partition}] = struct{}{}
	notify.Set(l.wake)
}

// Run gives the entries to the store until ctx ends, and then those that are
// left.
func (l *Log) Run(ctx context.Context) {
	l.loadUsage(ctx)
	for ctx.Err() == nil {
		select {
		case <-l.wake:
			l.awaitBatch(ctx)
		case <-ctx.Done():
		}
		l.flush()
		l.reportMarks()
	}
	l.flush()
}

// awaitBatch waits for more entries to flush with the first.
func (l *Log) awaitBatch(ctx context.Context) {
	timer := time.NewTimer(flushInterval)
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-l.full:
	case <-ctx.Done():
	}
}

// loadUsage learns how much the store holds.
func (l *Log) loadUsage(ctx context.Context) {
	defer close(l.loaded)
	var found usageTable
	since := make(map[entryID]int64)
	targets, err := l.cfg.Store.MissedTargets()
	for _, target := range targets {
		err = errors.Join(err, l.cfg.Store.ScanMissed(target, func(m Missed) error {
			found.addEntry(m)
			since[l.idOf(m.Target, m.Key)] = m.Since.UnixMilli()
			return ctx.Err()
		}))
	}
	if err != nil && ctx.Err() == nil {
		l.cfg.Log.Warn("some hints cannot be read; anti-entropy heals what they stood for", zap.Error(err))
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.stored, l.since = found, since
}

// flush gives what is queued to the store, as long as that takes it.
func (l *Log) flush() {
	for more := true; more; {
		var batch []Missed
		if batch, more = l.takeBatch(); len(batch) == 0 {
			return
		}
		if err := l.submitAndWait(batch, nil); err != nil {
			l.requeueBatch(batch, err)
			return
		}
	}
}

// takeBatch takes the first entries out of the queue: who misses another write from
// now on is noted again, for these may be replayed before that is committed. Of
// an entry that is in the store the time stays.
func (l *Log) takeBatch() (batch []Missed, more bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	n := min(len(l.queue), flushLen)
	batch = slices.Clone(l.queue[:n])
	l.queue = slices.Delete(l.queue, 0, n)
	for i, m := range batch {
		at := l.idOf(m.Target, m.Key)
		delete(l.queued, at)
		if since, stored := l.since[at]; stored {
			batch[i].Since = time.UnixMilli(since)
		}
	}
	slices.SortFunc(batch, compareMissed)
	return batch, len(l.queue) > 0
}

func compareMissed(a, b Missed) int {
	return cmp.Or(
		cmp.Compare(a.Target, b.Target), cmp.Compare(a.Partition, b.Partition), a.Key.Compare(b.Key),
	)
}

// requeueBatch queues again what the store did not take. The queue is bounded by
// itself: while the store takes nothing, it fills.
func (l *Log) requeueBatch(batch []Missed, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.storeErr == nil {
		l.cfg.Log.Warn("the store takes no hints; they wait in memory", zap.Error(err))
	}
	l.storeErr = err
	notify.Set(l.wake)
	for _, m := range batch {
		at := l.idOf(m.Target, m.Key)
		if _, again := l.queued[at]; again {
			l.unflushed.removeEntry(m)
			continue
		}
		l.queued[at] = struct{}{}
		l.queue = append(l.queue, m)
	}
}

// submitAndWait has the store add and remove entries, and returns once that is done.
// What is added was counted as growth before.
func (l *Log) submitAndWait(add, remove []Missed) error {
	done := make(chan error, 1)
	err := l.cfg.Store.SubmitMissed(add, remove, func(removed []bool, err error) {
		if err == nil {
			l.recordCommit(add, remove, removed)
		}
		done <- err
	})
	if err != nil {
		return err
	}
	return <-done
}

// recordCommit counts what the store has changed. It is called in the order of the
// changes.
func (l *Log) recordCommit(add, remove []Missed, removed []bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.storeErr = nil
	for _, m := range add {
		l.unflushed.removeEntry(m)
		at := l.idOf(m.Target, m.Key)
		if _, stored := l.since[at]; !stored {
			if l.stored.byTarget[m.Target].Count == 0 {
				notify.Set(l.newTarget)
			}
			l.stored.addEntry(m)
		}
		l.since[at] = m.Since.UnixMilli()
	}
	for i, m := range remove {
		at := l.idOf(m.Target, m.Key)
		if _, stored := l.since[at]; stored && removed[i] {
			l.stored.removeEntry(m)
			delete(l.since, at)
		}
	}
}

// beginReplay marks the target of a replay before its entries are read, and rests takes the mark
// away once the replay removes no more of them. Meanwhile a missed write gets a new entry even
// if the store has one: the replay may remove the old one.
func (l *Log) beginReplay(target kv.NodeID) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.replays[target] = struct{}{}
}

func (l *Log) endReplay(target kv.NodeID) {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.replays, target)
}

// replaceEntries removes entries that are no longer owed, and adds those that take the
// place of some. These are under no limit.
func (l *Log) replaceEntries(add, remove []Missed) error {
	l.addUnflushed(add)
	err := l.submitAndWait(add, remove)
	if err != nil {
		l.mu.Lock()
		defer l.mu.Unlock()
		for _, m := range add {
			l.unflushed.removeEntry(m)
		}
	}
	return err
}

func (l *Log) addUnflushed(add []Missed) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, m := range add {
		l.unflushed.addEntry(m)
	}
}

// reportMarks has the partitions compared of which hints were dropped.
func (l *Log) reportMarks() {
	l.mu.Lock()
	marks := slices.SortedFunc(maps.Keys(l.marks), func(a, b mark) int {
		return cmp.Or(cmp.Compare(a.target, b.target), cmp.Compare(a.partition, b.partition))
	})
	clear(l.marks)
	l.mu.Unlock()
	for _, m := range marks {
		l.cfg.Mark(m.target, m.partition)
	}
}

// Owed returns, for each target, how much it has missed, and Dropped how many
// hints for it were dropped since the start.
func (l *Log) snapshotUsage() (usage map[kv.NodeID]Amount, dropped map[kv.NodeID]uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return maps.Clone(l.stored.byTarget), maps.Clone(l.dropped)
}

// setOldest corrects the time of the target's oldest entry, after a pass that began
// at begun and left nothing older than oldest, which is zero if it left nothing.
func (l *Log) setOldest(target kv.NodeID, oldest, begun time.Time) {
	if oldest.IsZero() || begun.Before(oldest) {
		oldest = begun
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.stored.setOldest(target, oldest)
}

// sortedTargets lists whoever is owed something, sorted.
func (l *Log) sortedTargets() []kv.NodeID {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.stored.sortedTargets()
}

// Amount is how much of something a node keeps for a target.
type Amount struct {
	Count  int
	Bytes  int64     // as stored, about
	Oldest time.Time // about, and never too late; zero if there is nothing
}

// entryOverhead is about what the store needs for an entry beside its key.
const entryOverhead = 64

// entrySize is about how many bytes an entry takes in the store.
func entrySize(key kv.Key) int64 { return int64(key.Size() + entryOverhead) }

func (a *Amount) addEntry(bytes int64, since time.Time) {
	a.Count++
	a.Bytes += bytes
	if a.Oldest.IsZero() || since.Before(a.Oldest) {
		a.Oldest = since
	}
}

// usageTable is how much each target is owed. Its zero value is empty.
type usageTable struct {
	byTarget map[kv.NodeID]Amount
	total    int64 // bytes
}

func (a *usageTable) addEntry(m Missed) {
	if a.byTarget == nil {
		a.byTarget = make(map[kv.NodeID]Amount)
	}
	amount := a.byTarget[m.Target]
	amount.addEntry(entrySize(m.Key), m.Since)
	a.byTarget[m.Target] = amount
	a.total += entrySize(m.Key)
}

// removeEntry takes out one of the entries that were added.
func (a *usageTable) removeEntry(m Missed) {
	amount := a.byTarget[m.Target]
	amount.Count--
	amount.Bytes -= entrySize(m.Key)
	a.total -= entrySize(m.Key)
	if amount.Count > 0 {
		a.byTarget[m.Target] = amount
		return
	}
	delete(a.byTarget, m.Target)
}

// setOldest corrects the time of the oldest entry of a target.
func (a *usageTable) setOldest(target kv.NodeID, oldest time.Time) {
	if amount, ok := a.byTarget[target]; ok {
		amount.Oldest = oldest
		a.byTarget[target] = amount
	}
}

// sortedTargets lists whoever is owed something, sorted.
func (a *usageTable) sortedTargets() []kv.NodeID { return slices.Sorted(maps.Keys(a.byTarget)) }
