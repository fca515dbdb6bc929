package hints

import (
	"cmp"
	"context"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/diagnostics/repairlog"
	"github.com/starling-kv/starling/kv"
)

const (
	sweepInterval        = 500 * time.Millisecond // how often to look for replicas with pending hints
	fallbackScanInterval = 5 * time.Second        // how often to look for records held on behalf of other replicas
	rerouteInterval      = 5 * time.Minute        // how often to check whether a down node still owns the keys held for it
	minBackoff           = 250 * time.Millisecond // delay after the first failure; doubles with each further failure
	maxBackoff           = 15 * time.Second
	workers              = 8 // maximum number of replicas that receive hints concurrently
)

// ReplayConfig configures a [Replayer]. All fields except RepairLog are required.
type ReplayConfig struct {
	Self      kv.NodeID
	Hints     *Log // the hint log; its Run method must be running too
	Store     Store
	Fallback  FallbackStore
	Peers     Peers
	Ownership Ownership
	Now       func() time.Time
	Random    func() uint64 // source of retry jitter; called by only one goroutine
	Log       *zap.Logger
	RepairLog *repairlog.Log // receives the deliveries
}

// Replayer performs the handoff. It delivers hints, and records stored on behalf of unreachable replicas, to
// those replicas (the targets). It starts as soon as a target is reachable, and sends as fast as the target
// allows. Targets are served independently, each by one goroutine at a time. All pending entries are in the
// store, so replay resumes after a restart of either node.
type Replayer struct {
	cfg                          ReplayConfig
	replayed, redirected, failed atomic.Uint64
	lastProgress                 atomic.Int64 // when an entry was last delivered or redirected, in Unix nanoseconds

	mu            sync.Mutex
	fallbackUsage map[kv.NodeID]Usage // records held on behalf of each replica, as last counted
}

// NewReplayer returns a Replayer. It delivers nothing until [Replayer.Run] is called.
func NewReplayer(cfg ReplayConfig) *Replayer {
	return &Replayer{cfg: cfg, fallbackUsage: make(map[kv.NodeID]Usage)}
}

// Backlog describes the hints and records that await handoff to one replica.
type Backlog struct {
	Target   kv.NodeID
	Missed   Usage  // hints: one for each key with a write that the replica missed
	Fallback Usage  // records that this node stores as the replica's fallback node, as last counted
	Dropped  uint64 // hints dropped at a size limit since the node started
}

// Stats holds the current handoff backlog of each replica, and totals since the node started.
type Stats struct {
	Backlogs   []Backlog // sorted by target
	Replayed   uint64    // number of hints and records that were handed off
	Redirected uint64    // hints readdressed because their target was no longer a replica
	Failed     uint64    // number of failed attempts to deliver a batch
}

// Stats returns a snapshot of the backlogs and counters.
func (r *Replayer) Stats() Stats {
	missed, dropped := r.cfg.Hints.snapshotUsage()
	r.mu.Lock()
	defer r.mu.Unlock()
	s := Stats{Replayed: r.replayed.Load(), Redirected: r.redirected.Load(), Failed: r.failed.Load()}
	targets := slices.Concat(slices.Collect(maps.Keys(missed)), slices.Collect(maps.Keys(dropped)), slices.Collect(maps.Keys(r.fallbackUsage)))
	slices.Sort(targets)
	for _, id := range slices.Compact(targets) {
		s.Backlogs = append(s.Backlogs, Backlog{Target: id, Missed: missed[id], Fallback: r.fallbackUsage[id], Dropped: dropped[id]})
	}
	return s
}

// LastProgress returns when a hint or record was last delivered, or readdressed to a new replica. It returns
// the Unix epoch if that has not happened since the node started.
func (r *Replayer) LastProgress() time.Time { return time.Unix(0, r.lastProgress.Load()) }

// Run delivers hints and fallback records to their replicas until ctx is canceled. It returns after all
// deliveries in progress have finished.
func (r *Replayer) Run(ctx context.Context) {
	select {
	case <-r.cfg.Hints.loaded:
	case <-ctx.Done():
		return
	}
	s := &schedule{Replayer: r, targets: make(map[kv.NodeID]*target), finished: make(chan *target, workers)}
	defer s.running.Wait()
	timer := time.NewTimer(0)
	defer timer.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case t := <-s.finished:
			s.finishStep(t)
		case <-r.cfg.Hints.newTarget:
			s.sweepSoon(time.Now())
		case <-timer.C:
		}
		now := time.Now()
		s.sweepTargets(now)
		s.startDueSteps(ctx, now)
		timer.Reset(max(0, s.nextWakeup().Sub(now)))
	}
}

// target is the handoff state of a node for which this node stores hints or records.
type target struct {
	id            kv.NodeID
	due           time.Time // when the next batch may be sent to this node
	busy          bool      // a batch is being delivered
	down          bool      // the target is unreachable
	pass          *pass     // the running iteration over the data that awaits handoff to this target; nil if none
	pendingPasses []bool    // iterations still to run, as returned by [schedule.passesFor]
	stuck         bool      // the last iteration left undelivered hints or records in the store
	undelivered   bool      // some fallback records that are stored for this target could not be handed off
	backoff       time.Duration
	result        stepResult
	// random supplies retry jitter. Each target has its own generator, so that the jitter does not depend on
	// the order in which concurrent deliveries finish.
	random *rand.Rand

	// While the target is down, the replayer checks from time to time whether the target's keys have moved to
	// other replicas. routed is the value of Ownership.Digest at the last check, and routedAt is the time of
	// that check.
	routed   uint64
	routedAt time.Time
}

// schedule is the state of a running [Replayer]. Only the goroutine in Run uses it.
type schedule struct {
	*Replayer

	targets         map[kv.NodeID]*target
	fallbackTargets []kv.NodeID // replicas for which this node stores data as a fallback node, as of the last scan
	sweepAt         time.Time
	sweepScheduled  bool // sweepSoon has already scheduled the next search for new hints
	fallbackScanAt  time.Time
	active          int // number of batches being delivered
	finished        chan *target
	running         sync.WaitGroup
}

// withJitter returns a duration between 50% and 150% of d.
func withJitter(d time.Duration, random uint64) time.Duration {
	return d/2 + time.Duration(random%uint64(d))
}

// delayBy schedules the next delivery to the target about d from now.
func (t *target) delayBy(now time.Time, d time.Duration) {
	t.due = now.Add(withJitter(d, t.random.Uint64()))
}

// backOff delays the next delivery to the target. The delay doubles with each call, up to limit.
func (t *target) backOff(now time.Time, limit time.Duration) {
	t.backoff = min(max(2*t.backoff, minBackoff), limit)
	t.delayBy(now, t.backoff)
}

// sweepTargets adds to s.targets every replica for which this node holds hints or fallback records. It does
// nothing before the time s.sweepAt.
func (s *schedule) sweepTargets(now time.Time) {
	if now.Before(s.sweepAt) {
		return
	}
	s.sweepScheduled = false
	if !now.Before(s.fallbackScanAt) {
		s.fallbackScanAt = now.Add(fallbackScanInterval)
		if ids, err := s.cfg.Fallback.HintTargets(); err == nil {
			s.fallbackTargets = ids
		}
	}
	for _, id := range slices.Concat(s.cfg.Hints.sortedTargets(), s.fallbackTargets) {
		if s.targets[id] == nil {
			t := &target{id: id, random: rand.New(rand.NewPCG(s.cfg.Random(), uint64(id)))}
			t.delayBy(now, sweepInterval)
			s.targets[id] = t
		}
	}
	s.sweepAt = s.fallbackScanAt // if no replica awaits a handoff, there is nothing to do until the store is scanned again
	if len(s.targets) > 0 {
		s.sweepSoon(now)
	}
}

// sweepSoon schedules a search for replicas with pending hints, about sweepInterval from now. If one is
// already scheduled, it returns without drawing a random number, so that a run with a fixed seed stays
// reproducible.
func (s *schedule) sweepSoon(now time.Time) {
	if s.sweepScheduled {
		return
	}
	s.sweepScheduled = true
	if at := now.Add(withJitter(sweepInterval, s.cfg.Random())); at.Before(s.sweepAt) {
		s.sweepAt = at
	}
}

// targetsByDue returns the targets sorted by due time, earliest first.
func (s *schedule) targetsByDue() []*target {
	return slices.SortedFunc(maps.Values(s.targets), func(a, b *target) int {
		return cmp.Or(a.due.Compare(b.due), cmp.Compare(a.id, b.id))
	})
}

// startDueSteps starts delivering one batch to each replica whose next delivery is due, up to the worker
// limit.
func (s *schedule) startDueSteps(ctx context.Context, now time.Time) {
	for _, t := range s.targetsByDue() {
		if t.busy || t.due.After(now) || s.active == workers || !s.prepareStep(t, now) {
			continue
		}
		t.busy = true
		s.active++
		s.running.Go(func() {
			t.result = t.pass.runStep(ctx)
			s.finished <- t
		})
	}
}

// prepareStep gets ready to deliver the next batch to the replica t. If no iteration over t's hints or
// records is running, it starts one. It returns false if there is nothing to hand off now.
func (s *schedule) prepareStep(t *target, now time.Time) bool {
	down := !s.cfg.Peers.Connected(t.id)
	if t.down != down {
		if t.pass != nil {
			t.pass.releasePage()
		}
		t.down, t.pass, t.pendingPasses, t.backoff = down, nil, nil, 0
	}
	if t.pass == nil && len(t.pendingPasses) == 0 && !s.planPasses(t, now) {
		return false
	}
	if t.pass == nil {
		t.pass, t.pendingPasses = s.newPass(t.id, t.pendingPasses[0], down), t.pendingPasses[1:]
	}
	return true
}

// planPasses plans the delivery of everything that this node holds for the replica t, and reports whether
// there is any work.
//
// Nothing can be delivered to a replica that is down, but its keys may have moved to other replicas.
// planPasses therefore plans work for such a replica only if the ring has changed, or if rerouteInterval has
// elapsed since the last check.
func (s *schedule) planPasses(t *target, now time.Time) bool {
	digest := s.cfg.Ownership.Digest()
	if t.down && t.routed == digest && now.Sub(t.routedAt) < rerouteInterval {
		t.delayBy(now, sweepInterval)
		return false
	}
	if t.down {
		t.routed, t.routedAt = digest, now
	}
	t.pendingPasses, t.stuck, t.undelivered = s.passesFor(t.id), false, false
	if len(t.pendingPasses) == 0 {
		delete(s.targets, t.id)
	}
	return len(t.pendingPasses) > 0
}

// passesFor lists the passes that are needed to hand off everything to a node, in order. The value true
// stands for a pass over the node's fallback records, and false for a pass over its hints. Fallback records
// go first, because they may be the only copies of acknowledged writes.
func (s *schedule) passesFor(id kv.NodeID) (stages []bool) {
	if slices.Contains(s.fallbackTargets, id) {
		stages = append(stages, true)
	}
	if slices.Contains(s.cfg.Hints.sortedTargets(), id) {
		stages = append(stages, false)
	}
	return stages
}

// finishStep processes the result of delivering one batch to t, and schedules the next batch.
func (s *schedule) finishStep(t *target) {
	t.busy = false
	s.active--
	now := time.Now()
	if t.result.progress {
		t.backoff = 0
		s.lastProgress.Store(now.UnixNano())
	}
	switch r := t.result; {
	case r.err != nil:
		s.failed.Add(1)
		s.cfg.Log.Debug("hinted handoff to a node failed", zap.Stringer("node", t.id), zap.Error(r.err))
		t.backOff(now, maxBackoff)
	case !r.passDone:
		t.due = now.Add(r.wait)
	default:
		s.finishPass(t, now)
	}
}

// finishPass is called after an iteration over all hints, or all records, that this node holds for the
// replica t. It schedules the next iteration, or forgets the replica if nothing is left to hand off.
func (s *schedule) finishPass(t *target, now time.Time) {
	left := t.pass.remaining.Count > 0 || t.pass.damaged
	if t.pass.fallback && !left {
		s.fallbackTargets = slices.DeleteFunc(s.fallbackTargets, func(id kv.NodeID) bool { return id == t.id })
	}
	t.undelivered = t.undelivered || t.pass.undelivered
	t.pass, t.stuck = nil, t.stuck || left
	switch {
	case len(t.pendingPasses) > 0:
		t.due = now
	case t.down && t.undelivered: // rebalancing may be waiting for these records to be handed off, so retry sooner
		t.routedAt = time.Time{}
		t.backOff(now, rerouteInterval)
	case t.down && t.stuck:
		t.delayBy(now, sweepInterval)
	case t.stuck:
		t.backOff(now, maxBackoff)
	default:
		delete(s.targets, t.id)
	}
}

// nextWakeup returns when the next delivery or search for new hints is due. It ignores deliveries in
// progress, because they wake Run when they finish.
func (s *schedule) nextWakeup() time.Time {
	next := s.sweepAt
	for _, t := range s.targetsByDue() {
		if !t.busy && s.active < workers && t.due.Before(next) {
			next = t.due
		}
	}
	return next
}
