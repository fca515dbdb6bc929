// Package budget paces a node's background work by the latency of its clients' requests, like the admission controller of Dynamo.
//
// Requests report their latency to the node's [Budget]. Four times a second, decideShare turns those reports into a [Share], which
// the jobs obey through [Budget.Run] or [Budget.Pause]. The budget has no goroutine: the first call after a window closes it.
//
// Invariants:
//   - No job waits on a node without clients, except a refill from a node that has some.
//   - Each job gets at least its minimum share, and no pause is longer than maxPause. No job waits for another.
//   - A request affects the share only once its window is closed, so the order of simultaneous requests does not matter.
package budget

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/base/notify"
)

// A Job is a kind of background work.
type Job uint8

// The jobs.
const (
	Refill      Job = iota // copies partitions after a data loss, or for a new layout
	AntiEntropy            // compares and repairs replicas that are in sync
	Repair                 // pulls the keys that another node has named, for example in hinted handoff
	Cleanup                // removes the records that this node no longer owns
	LinkScan               // searches for the changes that a linked cluster lacks
	Backup                 // reads records for a backup
	jobs
)

// minShares is highest for a refill, which never pauses: pauses would only lengthen the time in which a replica is missing, or in
// which requests need two quorums. It is lowest for the jobs that can measure only a small part of the work that they cause.
var minShares = [jobs]Share{Refill: 1, AntiEntropy: 1.0 / 8, Repair: 1.0 / 4, Cleanup: 1.0 / 8, LinkScan: 1.0 / 16, Backup: MinShare}

const (
	// Interval is the time between two decisions.
	Interval = 250 * time.Millisecond
	// clientMemory is how long a node still counts as having clients after their last request.
	clientMemory = 2 * time.Second
	// maxPause limits a pause. It also limits how long a step keeps its turn, because it may be waiting for a peer that hangs.
	maxPause = time.Second
)

// Budget decides how much background work one node does. It is safe for concurrent use. A nil Budget never delays anything.
type Budget struct {
	isOverloaded func() bool
	onResume     func(place uint64)

	created   time.Time
	windowEnd atomic.Int64 // nanoseconds after created; written under mu
	latencies [bins]atomic.Uint32

	mu           sync.Mutex
	control      control
	clientsUntil time.Time
	workUntil    time.Time // until then, background work counts as in progress
	sourceShare  Share     // see LimitRefills
	sourceUntil  time.Time
	lanes        [jobs]lane
}

// lane holds the steps of one job.
type lane struct {
	door     chan struct{} // held by the step that starts next; the others queue for it in order
	ended    chan struct{} // signaled when a step ends
	running  []time.Time   // when each running step began
	resumeAt time.Time     // the end of the job's pauses
}

// New returns a budget. isOverloaded reports whether the machine lacks processor time, and must not block. onResume is called
// before a step is delayed: a simulation sleeps in it for a time that depends on place, to order simultaneous steps. Both may be nil.
func New(isOverloaded func() bool, onResume func(place uint64)) *Budget {
	b := &Budget{isOverloaded: isOverloaded, onResume: onResume, created: time.Now()}
	for i := range b.lanes {
		b.lanes[i] = lane{door: make(chan struct{}, 1), ended: make(chan struct{}, 1)}
	}
	return b
}

// Observe records a client's request that has just ended. It costs one atomic addition, unless it closes a window.
func (b *Budget) Observe(began time.Time, took time.Duration) {
	if b == nil {
		return
	}
	if int64(began.Sub(b.created)+took) >= b.windowEnd.Load() {
		b.lockAndAdvance()
		b.mu.Unlock()
	}
	b.latencies[findBin(took)].Add(1)
}

// lockAndAdvance locks mu, closes the window if it is over, and returns the time.
func (b *Budget) lockAndAdvance() time.Time {
	b.mu.Lock()
	now, end := time.Now(), b.created.Add(time.Duration(b.windowEnd.Load()))
	if now.Before(end) {
		return now
	}
	w := window{hadWork: b.hasWork(end)}
	for bin := range w.latencies {
		w.latencies[bin] = float64(b.latencies[bin].Swap(0))
	}
	if end.After(b.clientsUntil) {
		b.control.share = startShare
	}
	if w.latencies.countRequests() > 0 {
		b.clientsUntil = end.Add(clientMemory)
		w.isOverloaded = b.isOverloaded != nil && b.isOverloaded()
	}
	b.control = decideShare(b.control, &w)
	b.windowEnd.Store(int64(now.Sub(b.created) + Interval))
	return now
}

func (b *Budget) hasWork(at time.Time) bool {
	return at.Before(b.workUntil) || slices.ContainsFunc(b.lanes[:], func(l lane) bool { return len(l.running) > 0 })
}

// ownShare returns the share that this node's clients allow. The caller must hold mu, as for the next two methods.
func (b *Budget) ownShare(now time.Time) Share {
	if now.Before(b.clientsUntil) {
		return b.control.share
	}
	return Unlimited
}

func (b *Budget) jobShare(job Job, now time.Time) Share {
	share := b.ownShare(now)
	if job == Refill && now.Before(b.sourceUntil) {
		share = min(share, b.sourceShare)
	}
	return max(share, minShares[job])
}

// chargeWork adds the pause that some work has earned to the job's other pauses, and returns the time until all are over.
func (b *Budget) chargeWork(job Job, now time.Time, worked time.Duration) time.Duration {
	b.workUntil = now.Add(maxPause + Interval)
	l, share := &b.lanes[job], b.jobShare(job, now)
	if share >= 1 {
		return 0
	}
	earned := time.Duration(float64(max(worked, 0)) * float64(1/share-1))
	pause := min(max(l.resumeAt.Sub(now), 0)+earned, maxPause)
	l.resumeAt = now.Add(pause)
	return pause
}

// ShareOf returns the current share of a job.
func (b *Budget) ShareOf(job Job) Share {
	if b == nil {
		return Unlimited
	}
	now := b.lockAndAdvance()
	defer b.mu.Unlock()
	return b.jobShare(job, now)
}

// IsYielding reports whether background work is in progress, and pauses for this node's clients.
func (b *Budget) IsYielding() bool {
	if b == nil {
		return false
	}
	now := b.lockAndAdvance()
	defer b.mu.Unlock()
	return b.hasWork(now) && b.ownShare(now) < 1
}

// OfferShare returns the share for another node that is copying from this one. The copy counts as background work here too, so
// that node must ask again after each [Interval].
func (b *Budget) OfferShare() Share {
	if b == nil {
		return Unlimited
	}
	now := b.lockAndAdvance()
	defer b.mu.Unlock()
	b.workUntil = now.Add(maxPause + Interval)
	return b.ownShare(now)
}

// LimitRefills applies the share that a source has offered. The lowest recent offer of all sources counts.
func (b *Budget) LimitRefills(offer Share) {
	if b == nil {
		return
	}
	now := b.lockAndAdvance()
	defer b.mu.Unlock()
	if offer <= b.sourceShare || !now.Before(b.sourceUntil) {
		b.sourceShare, b.sourceUntil = offer, now.Add(maxPause)
	}
}

// Run waits for a turn, and then calls step. It suits a job with many concurrent steps, because a request waits behind all
// runnable goroutines, so that their number matters more than their work. place distinguishes the job's concurrent callers.
func (b *Budget) Run(ctx context.Context, job Job, place uint64, step func() error) error {
	if b == nil {
		return step()
	}
	l := &b.lanes[job]
	if b.onResume != nil && b.ShareOf(job) != Unlimited {
		b.onResume(place)
	}
	began, err := b.awaitTurn(ctx, job)
	if err != nil {
		return err
	}
	defer func() {
		now := b.lockAndAdvance()
		defer b.mu.Unlock()
		i := slices.Index(l.running, began)
		l.running = slices.Delete(l.running, i, i+1)
		b.chargeWork(job, now, now.Sub(began))
		notify.Set(l.ended)
	}()
	return step()
}

// awaitTurn waits until the job's share allows another step, adds that step to the running ones, and returns the time.
func (b *Budget) awaitTurn(ctx context.Context, job Job) (time.Time, error) {
	l := &b.lanes[job]
	select {
	case l.door <- struct{}{}:
		defer func() { <-l.door }()
	case <-ctx.Done():
	}
	for ctx.Err() == nil {
		now := b.lockAndAdvance()
		wait := l.findWait(now, b.jobShare(job, now))
		if wait <= 0 {
			l.running = append(l.running, now)
			b.mu.Unlock()
			return now, nil
		}
		b.mu.Unlock()
		select {
		case <-time.After(min(wait, Interval)):
		case <-l.ended:
		case <-ctx.Done():
		}
	}
	return time.Time{}, ctx.Err()
}

// findWait returns how long the next step must wait, unless a running step ends or the share changes.
func (l *lane) findWait(now time.Time, share Share) (wait time.Duration) {
	if turns := max(int(share), 1); len(l.running) >= turns {
		wait = l.running[len(l.running)-turns].Add(maxPause).Sub(now)
	}
	if share < 1 {
		wait = max(wait, l.resumeAt.Sub(now))
	}
	return wait
}

// Pause sleeps in proportion to the work that the caller has just done. It suits steps that cannot take turns, because they also
// wait for a distant node or a slow reader. The pauses of concurrent callers end one after another. place is as in [Budget.Run].
func (b *Budget) Pause(ctx context.Context, job Job, place uint64, worked time.Duration) error {
	if b == nil {
		return ctx.Err()
	}
	if b.onResume != nil && b.ShareOf(job) < 1 {
		b.onResume(place + uint64(worked)<<32)
	}
	pause := b.chargeWork(job, b.lockAndAdvance(), worked)
	b.mu.Unlock()
	return deadline.Sleep(ctx, pause)
}
