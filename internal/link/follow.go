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
	// maxPasses limits the concurrent passes, and maxQueuedKeys the changes that wait for one.
	maxPasses, maxQueuedKeys = 8, 64 << 10
	// startGap separates the starts of concurrent deliveries, which gives them a repeatable order in a simulation.
	startGap = 137 * time.Microsecond
)

// logPage holds the changes from one read of the change log.
type logPage struct {
	until         position
	first, others []kv.Key     // the keys that no pass has taken yet, by whether this node is their first sender
	unfinished    atomic.Int32 // passes that have taken keys from the page
}

// follower sends the changes in the store's in-memory log.
type follower struct {
	*sender

	since   kv.Moment
	pages   []*logPage // oldest first
	queued  int
	passes  atomic.Int32
	running sync.WaitGroup
}

func (l *sender) followLog(ctx context.Context) {
	f := &follower{sender: l, since: l.opened}
	defer f.running.Wait()
	for deadline.Sleep(ctx, passInterval) == nil {
		if l.checkHeartbeat() != nil {
			continue
		}
		if f.queued < maxQueuedKeys { // otherwise the log overflows, and scans take over
			f.readPage(ctx)
		}
		for f.passes.Load() < maxPasses && f.startPass(ctx) {
			_ = deadline.Sleep(ctx, startGap)
		}
		f.advancePosition()
	}
}

// readPage queues every change, including those from repairs and links. The node that made a write may be down or lost, and a
// cluster in the middle of a chain must pass records on.
func (f *follower) readPage(ctx context.Context) {
	now, view := time.Now(), f.cfg.View()
	changes, until, complete := f.cfg.Store.ReadLog(ctx, f.bucket, f.since)
	page := &logPage{until: position{until, now}}
	for i := range changes { // rule relay
		switch key := changes[i].Key; {
		case !crossesLinks(key):
		case f.isFirstSender(view, view.Partition(key.Hash())):
			page.first = append(page.first, key)
		default:
			page.others = append(page.others, key) // rule every-node
		}
	}
	f.since, f.pages, f.queued = until, append(f.pages, page), f.queued+len(page.first)+len(page.others)
	if !complete {
		f.mu.Lock()
		defer f.mu.Unlock()
		for p := range f.positions.partitions {
			f.positions.markBehind(p)
		}
	}
}

// startPass starts to deliver keys that are due, and reports whether there were any. Keys wait here until the peer's clock has
// passed their timestamps, because a wait at the peer would occupy a pass.
func (f *follower) startPass(ctx context.Context) bool {
	ahead, headStart := f.readDelays()
	var keys []kv.Key
	var sources []*logPage
	takeKeys := func(page *logPage, from *[]kv.Key, delay time.Duration) {
		if n := min(len(*from), MaxRecords-len(keys)); n > 0 && time.Since(page.until.at) >= delay {
			keys, *from, sources = append(keys, (*from)[:n]...), (*from)[n:], append(sources, page)
			page.unfinished.Add(1)
		}
	}
	for _, page := range f.pages {
		takeKeys(page, &page.first, ahead-passInterval)
		takeKeys(page, &page.others, ahead+headStart)
	}
	if len(keys) == 0 {
		return false
	}
	f.queued -= len(keys)
	f.passes.Add(1)
	f.running.Go(func() {
		f.runPass(ctx, keys)
		for _, page := range sources {
			page.unfinished.Add(-1)
		}
		f.passes.Add(-1)
	})
	return true
}

func (f *follower) runPass(ctx context.Context, keys []kv.Key) {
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
	for key := range f.deliverRecords(ctx, offers) {
		missed = append(missed, key)
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, key := range missed {
		f.positions.markBehind(int(view.Partition(key.Hash())))
	}
	if len(missed) == 0 {
		f.deliveryTime = updateAverage(f.deliveryTime, time.Since(began))
	}
}

// advancePosition passes the finished pages in order. It also joins neighbors that have finished behind a slow page, which
// bounds their number.
func (f *follower) advancePosition() {
	isFinished := func(p *logPage) bool { return len(p.first)+len(p.others) == 0 && p.unfinished.Load() == 0 }
	f.mu.Lock()
	defer f.mu.Unlock()
	var left []*logPage
	for _, page := range f.pages {
		switch last := len(left) - 1; {
		case !isFinished(page), last >= 0 && !isFinished(left[last]):
			left = append(left, page)
		case last >= 0:
			left[last] = page
		default:
			f.positions.log = page.until // rule position-first
		}
	}
	f.pages = left
}
