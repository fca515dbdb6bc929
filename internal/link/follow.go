package link

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/kv"
)

const (
	// passInterval is the time for which changes are collected. The number of calls and syncs depends on it, and not on the load.
	passInterval = 100 * time.Millisecond
	// maxPasses limits the concurrent passes of a lane, and maxQueuedKeys the changes that wait for one.
	maxPasses, maxQueuedKeys = 8, 64 << 10
	// maxSlowPasses applies on a slow line, where more calls would only take longer and carry more headers.
	maxSlowPasses = 2
	// startGap separates the starts of concurrent deliveries, which gives them a repeatable order in a simulation.
	startGap = 137 * time.Microsecond
)

// logPage holds one lane's changes from one read of the change log.
type logPage struct {
	until      position
	keys       []kv.Key     // those that no pass has taken yet
	unfinished atomic.Int32 // passes that have taken keys from the page
}

// lane queues the changes of which this node is the first sender, or all others. The two are separate, because other nodes
// wait for the first while the second waits for them.
type lane struct {
	isFirst   bool
	pages     []*logPage // oldest first
	queued    int
	passes    atomic.Int32
	finished  position
	startedAt time.Time // of the latest pass
}

// follower sends the changes in the store's in-memory log.
type follower struct {
	*sender

	since           kv.Moment
	first, deferred lane
	running         sync.WaitGroup
}

func (l *sender) followLog(ctx context.Context) {
	f := &follower{sender: l, since: l.opened, first: lane{isFirst: true}}
	defer f.running.Wait()
	for deadline.Sleep(ctx, passInterval) == nil {
		if l.checkHeartbeat() != nil {
			f.skipChanges(ctx)
			continue
		}
		if f.first.queued < maxQueuedKeys { // otherwise the log overflows, and scans take over
			f.readPage(ctx)
		}
		ahead, headStart := f.readDelays()
		pace, limit := f.readPace(), int32(maxPasses)
		if pace.isSlow() {
			limit = maxSlowPasses
		}
		if !pace.wasLineFull() || time.Since(f.first.startedAt) >= slowPassInterval || f.first.queued >= MaxRecords {
			// Keys wait here until the peer's clock has passed their timestamps, because a wait at the peer would occupy a pass.
			f.startPasses(ctx, &f.first, limit, ahead-passInterval)
		}
		f.startPasses(ctx, &f.deferred, maxPasses, ahead+headStart)
		f.advancePositions()
	}
}

// skipChanges leaves the changes during an outage to the scans. Otherwise a pass and a scan would both send them afterward.
func (f *follower) skipChanges(ctx context.Context) {
	view := f.cfg.View()
	changes, until, complete := f.cfg.Store.ReadLog(ctx, f.bucket, f.since)
	f.mu.Lock()
	defer f.mu.Unlock()
	for i := range changes {
		f.positions.markBehind(int(view.Partition(changes[i].Key.Hash())))
	}
	f.finishRead(until, complete)
}

// finishRead moves past the changes that were read. The caller must hold mu.
func (f *follower) finishRead(until kv.Moment, complete bool) {
	if f.since = until; !complete {
		for p := range f.positions.partitions {
			f.positions.markBehind(p)
		}
	}
}

// readPage queues every change, including those from repairs and links. The node that made a write may be down or lost, and a
// cluster in the middle of a chain must pass records on.
func (f *follower) readPage(ctx context.Context) {
	now, view := time.Now(), f.cfg.View()
	changes, until, complete := f.cfg.Store.ReadLog(ctx, f.bucket, f.since)
	first, deferred := &logPage{until: position{until, now}}, &logPage{until: position{until, now}}
	for i := range changes { // rule relay
		switch key := changes[i].Key; {
		case !crossesLinks(key):
		case f.isFirstSender(view, view.Partition(key.Hash())):
			first.keys = append(first.keys, key)
		default:
			deferred.keys = append(deferred.keys, key) // rule every-node
		}
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	isFull := f.deferred.queued >= maxQueuedKeys
	for _, key := range deferred.keys {
		p := int(view.Partition(key.Hash()))
		if f.positions.partitions[p].deferred = until; isFull {
			f.positions.markBehind(p)
		}
	}
	if isFull {
		deferred.keys = nil
	}
	f.first.addPage(first)
	f.deferred.addPage(deferred)
	f.finishRead(until, complete)
}

func (q *lane) addPage(page *logPage) {
	q.pages, q.queued = append(q.pages, page), q.queued+len(page.keys)
}

// takeKeys removes up to MaxRecords keys that have waited for the delay, and returns them with their pages.
func (q *lane) takeKeys(delay time.Duration) (keys []kv.Key, sources []*logPage) {
	for _, page := range q.pages {
		if n := min(len(page.keys), MaxRecords-len(keys)); n > 0 && time.Since(page.until.at) >= delay {
			keys, page.keys, sources = append(keys, page.keys[:n]...), page.keys[n:], append(sources, page)
			page.unfinished.Add(1)
		}
	}
	q.queued -= len(keys)
	return keys, sources
}

// startPasses starts to deliver the keys that have waited for the delay, until the lane has limit passes.
func (f *follower) startPasses(ctx context.Context, q *lane, limit int32, delay time.Duration) {
	for q.passes.Load() < limit {
		keys, sources := q.takeKeys(delay)
		if len(keys) == 0 {
			return
		}
		q.startedAt = time.Now()
		q.passes.Add(1)
		f.running.Go(func() {
			f.runPass(ctx, keys, q.isFirst)
			for _, page := range sources {
				page.unfinished.Add(-1)
			}
			q.passes.Add(-1)
		})
		_ = deadline.Sleep(ctx, startGap)
	}
}

func (f *follower) runPass(ctx context.Context, keys []kv.Key, isFirst bool) {
	began, view := time.Now(), f.cfg.View()
	offers := make([]Offer, 0, len(keys))
	var missed []kv.Key
	slices.SortFunc(keys, kv.Key.Compare)
	for _, key := range slices.Compact(keys) {
		if r, err := f.cfg.Store.Get(findSlot(view, key)); err != nil {
			missed = append(missed, key)
		} else if !r.Absent() {
			offers = append(offers, Offer{key, DigestRecord(key, r)})
		}
	}
	for key := range f.deliverBatch(ctx, offers, isFirst) {
		missed = append(missed, key)
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, key := range missed {
		f.positions.markBehind(int(view.Partition(key.Hash())))
	}
	if len(missed) == 0 && isFirst {
		f.deliveryTime = updateAverage(f.deliveryTime, time.Since(began))
	}
}

func (f *follower) advancePositions() {
	f.first.dropFinished()
	f.deferred.dropFinished()
	f.mu.Lock()
	defer f.mu.Unlock()
	f.positions.firstLog = f.first.finished
	f.positions.log = chooseEarlier(f.first.finished, f.deferred.finished) // rule position-first
}

// dropFinished passes the finished pages in order. It also joins neighbors that have finished behind a slow page, which
// bounds their number.
func (q *lane) dropFinished() {
	isFinished := func(p *logPage) bool { return len(p.keys) == 0 && p.unfinished.Load() == 0 }
	var left []*logPage
	for _, page := range q.pages {
		switch last := len(left) - 1; {
		case !isFinished(page), last >= 0 && !isFinished(left[last]):
			left = append(left, page)
		case last >= 0:
			left[last] = page
		default:
			q.finished = page.until
		}
	}
	q.pages = left
}
