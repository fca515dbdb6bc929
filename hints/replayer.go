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

	"github.com/starling-kv/starling/kv"
)

const (
	sweepInterval        = 500 * time.Millisecond // between looks for who is owed something
	fallbackScanInterval = 5 * time.Second        // between looks for whom records are kept
	rerouteInterval      = 5 * time.Minute        // between looks for what a target away owns no longer
	minBackoff           = 250 * time.Millisecond // after the first failure; doubles
	maxBackoff           = 15 * time.Second
	workers              = 8 // targets served at a time
)

// ReplayConfig says what a [Replayer] works with. All fields are needed.
type ReplayConfig struct {
	Self   kv.NodeID
	Hints  *Log // of what was missed; it must run, too
	Store  Store
	Kept   KeptRecords
	Peers  Peers
	Places Ownership
	Now    func() time.Time
	Random func() uint64 // called by one goroutine
	Log    *zap.Logger
}

// Replayer gives owners what they missed and what was kept in their place, each
// as soon as it can be reached, as fast as it grants. Targets are served
// independently, each by one goroutine at a time. What is owed is in the store,
// so that a restart of either side changes nothing.
type Replayer struct {
	cfg                          ReplayConfig
	replayed, redirected, failed atomic.Uint64
	lastProgress                 atomic.Int64 // when a turn made progress, in nanoseconds of Unix time

	mu            sync.Mutex
	fallbackUsage map[kv.NodeID]Amount // as of the last look
}

// NewReplayer returns a replayer. Run it.
func NewReplayer(cfg ReplayConfig) *Replayer {
	return &Replayer{cfg: cfg, fallbackUsage: make(map[kv.NodeID]Amount)}
}

// Owed is what this node keeps for another.
type Owed struct {
	Target  kv.NodeID
	Missed  Amount // keys of which the target missed a write
	Kept    Amount // records kept in its place, as of the last look
	Dropped uint64 // hints for it that were dropped at a limit, since the start
}

// Stats are what is owed, by target, and counts since the start.
type Stats struct {
	Owed       []Owed // sorted by target
	Replayed   uint64 // hints and kept records delivered to their targets
	Redirected uint64 // those that went to the present owners instead
	Failed     uint64 // turns that failed
}

// Stats returns what is owed at the moment.
func (r *Replayer) Stats() Stats {
	missed, dropped := r.cfg.Hints.snapshotUsage()
	r.mu.Lock()
	defer r.mu.Unlock()
	s := Stats{Replayed: r.replayed.Load(), Redirected: r.redirected.Load(), Failed: r.failed.Load()}
	targets := slices.Concat(slices.Collect(maps.Keys(missed)), slices.Collect(maps.Keys(dropped)), slices.Collect(maps.Keys(r.fallbackUsage)))
	slices.Sort(targets)
	for _, id := range slices.Compact(targets) {
		s.Owed = append(s.Owed, Owed{Target: id, Missed: missed[id], Kept: r.fallbackUsage[id], Dropped: dropped[id]})
	}
	return s
}

// Progress returns when a target last took something that it is owed; zero Unix
// time if none has since the start.
func (r *Replayer) Progress() time.Time { return time.Unix(0, r.lastProgress.Load()) }

// Run serves the targets until ctx ends, and what it began has ended.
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

// target is whoever is owed something.
type target struct {
	id            kv.NodeID
	due           time.Time // of the next turn
	busy          bool      // a turn is under way
	down          bool      // cannot be reached
	pass          *pass     // nil between two
	pendingPasses []bool    // passes that are still to be made; true: over kept records
	stuck         bool      // something stayed
	undelivered   bool      // of that, something that another node owns
	backoff       time.Duration
	result        stepResult
	random        *rand.Rand // its own, so that the order of turns that end at once does not matter

	routed   uint64 // the digest of the places that the last pass without it went by
	routedAt time.Time
}

// schedule is the state of a running [Replayer], all of its one goroutine.
type schedule struct {
	*Replayer

	targets         map[kv.NodeID]*target
	fallbackTargets []kv.NodeID // as of the last look
	sweepAt         time.Time
	sweepScheduled  bool // sweepAt was set for somebody who is owed something
	fallbackScanAt  time.Time
	active          int // turns under way
	finished        chan *target
	running         sync.WaitGroup
}

// withJitter returns a time between half of d and one and a half.
func withJitter(d time.Duration, random uint64) time.Duration {
	return d/2 + time.Duration(random%uint64(d))
}

// delayBy leaves the target alone for about d.
func (t *target) delayBy(now time.Time, d time.Duration) {
	t.due = now.Add(withJitter(d, t.random.Uint64()))
}

// backOff leaves the target alone for a while, and longer each time.
func (t *target) backOff(now time.Time, limit time.Duration) {
	t.backoff = min(max(2*t.backoff, minBackoff), limit)
	t.delayBy(now, t.backoff)
}

// sweepTargets looks for new targets, when it is time.
func (s *schedule) sweepTargets(now time.Time) {
	if now.Before(s.sweepAt) {
		return
	}
	s.sweepScheduled = false
	if !now.Before(s.fallbackScanAt) {
		s.fallbackScanAt = now.Add(fallbackScanInterval)
		if ids, err := s.cfg.Kept.HintTargets(); err == nil {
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
	s.sweepAt = s.fallbackScanAt // while nobody is owed anything
	if len(s.targets) > 0 {
		s.sweepSoon(now)
	}
}

// sweepSoon has targets looked for in about sweepInterval, once for all that is owed
// until then: what is drawn must not depend on how many wake-ups that took.
func (s *schedule) sweepSoon(now time.Time) {
	if s.sweepScheduled {
		return
	}
	s.sweepScheduled = true
	if at := now.Add(withJitter(sweepInterval, s.cfg.Random())); at.Before(s.sweepAt) {
		s.sweepAt = at
	}
}

// targetsByDue lists the targets, those that waited longest first.
func (s *schedule) targetsByDue() []*target {
	return slices.SortedFunc(maps.Values(s.targets), func(a, b *target) int {
		return cmp.Or(a.due.Compare(b.due), cmp.Compare(a.id, b.id))
	})
}

// startDueSteps begins the turns that are due.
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

// prepareStep reports whether there is something to do for t, which is then set up.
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

// planPasses chooses the passes to be made for t, if it is time for any.
func (s *schedule) planPasses(t *target, now time.Time) bool {
	digest := s.cfg.Places.Digest()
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

// passesFor are the passes to be made for a target: kept records are data and go
// first.
func (s *schedule) passesFor(id kv.NodeID) (stages []bool) {
	if slices.Contains(s.fallbackTargets, id) {
		stages = append(stages, true)
	}
	if slices.Contains(s.cfg.Hints.sortedTargets(), id) {
		stages = append(stages, false)
	}
	return stages
}

// finishStep takes the outcome of a turn.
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
		s.cfg.Log.Debug("a node did not take what it is owed", zap.Stringer("node", t.id), zap.Error(r.err))
		t.backOff(now, maxBackoff)
	case !r.passDone:
		t.due = now.Add(r.wait)
	default:
		s.finishPass(t, now)
	}
}

// finishPass ends a pass.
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
	case t.down && t.undelivered: // a change of the layout may wait for it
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

// nextWakeup is when there is something to do that no turn announces.
func (s *schedule) nextWakeup() time.Time {
	next := s.sweepAt
	for _, t := range s.targetsByDue() {
		if !t.busy && s.active < workers && t.due.Before(next) {
			next = t.due
		}
	}
	return next
}
