package antientropy

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/internal/notify"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// How many partitions this node takes from a source in one exchange to become whole.
// Several exchanges with it are under way at once.
const (
	emptyBatch    = 2   // where it has nothing yet
	nonEmptyBatch = 256 // where little may differ
)

// Config is what an [Exchanger] is made of. The ports, Self, View, Now, Random
// and Log are required; a zero elsewhere stands for the default. Ports and
// functions other than Random are safe for concurrent use.
type Config struct {
	Self   kv.NodeID
	View   func() ring.View
	Node   Node
	Doubts SuspectLeaves
	Peers  Peers
	Mover  Mover
	// Pressure reports whether clients keep this node's store so busy that
	// repairs should give way; at once. Nil: never.
	Pressure func() bool
	// Replaying reports whether hints are on their way from or to this node, which
	// need not be found by comparing; at once. Nil: never.
	Replaying func() bool
	// Late returns, at once, how late timers of this node are, 0 while it has no
	// clients. Nil: it never has.
	Late func() time.Duration
	Now  func() time.Time
	// Random returns 64 random bits. It is called by [New] only, once.
	Random func() uint64
	Log    *zap.Logger

	// Every is the time between two exchanges with one peer, give or take a
	// quarter. Default 30 s.
	Every time.Duration
	// ShortInterval is how long after a peer came back, or after something was healed,
	// they exchange again. Default 1 s.
	ShortInterval time.Duration
	// SecondLook is how long a difference has to last to be more than a write
	// under way. Default 1 s.
	SecondLook time.Duration
	// Scrub is how long one walk over all leaves of this node takes. Default 24 h.
	Scrub time.Duration
	// Timeout is the deadline of one call; one that moves records has six times
	// as long. Default 5 s.
	Timeout time.Duration
	// MaxPeers bounds the peers with which exchanges are under way. Default 4.
	MaxPeers int
	// Streams bounds the exchanges with one peer while this node takes from it
	// what it needs to be in good standing: the syncs of the one cover for the work
	// of the others. Default 8.
	Streams int
}

func (c Config) withDefaults() Config {
	c.Every = cmp.Or(c.Every, 30*time.Second)
	c.ShortInterval = cmp.Or(c.ShortInterval, time.Second)
	c.SecondLook = cmp.Or(c.SecondLook, time.Second)
	c.Scrub = cmp.Or(c.Scrub, 24*time.Hour)
	c.Timeout = cmp.Or(c.Timeout, 5*time.Second)
	c.MaxPeers = cmp.Or(c.MaxPeers, 4)
	c.Streams = cmp.Or(c.Streams, 8)
	never := func() bool { return false }
	if c.Pressure == nil {
		c.Pressure = never
	}
	if c.Replaying == nil {
		c.Replaying = never
	}
	if c.Late == nil {
		c.Late = func() time.Duration { return 0 }
	}
	return c
}

// Exchanger keeps what this node holds identical with what the other owners
// hold. Its methods are safe for concurrent use.
type Exchanger struct {
	Config

	ownerships ownershipCache
	rounds     mergeRounds
	throttle   *throttle
	seed       uint64
	collector  statsCollector
	scrubber   scrubber

	repairLock chan struct{} // one slot: holds a token while a repair runs
	wake       chan struct{} // holds a token while there is something in the inbox

	mu    sync.Mutex
	inbox inbox
}

// inbox is what waits for the goroutine that schedules.
type inbox struct {
	marks    map[kv.NodeID][]uint16 // rising
	outcomes []outcome
	suspects []leafID
}

// New returns an exchanger. It does nothing by itself until [Exchanger.Run] is
// called.
func New(c Config) *Exchanger {
	c = c.withDefaults()
	x := &Exchanger{Config: c, seed: c.Random(), wake: make(chan struct{}, 1), repairLock: make(chan struct{}, 1), throttle: newThrottle()}
	x.ownerships.self = c.Self
	x.scrubber.wake = make(chan struct{}, 1)
	return x
}

// Mark asks for an exchange of a partition with a node as soon as that can be
// reached: the node is known to have missed something. Marks of what the two do
// not share are dropped.
func (x *Exchanger) Mark(target kv.NodeID, partition uint16) {
	x.postToInbox(func(in *inbox) {
		if in.marks == nil {
			in.marks = make(map[kv.NodeID][]uint16)
		}
		in.marks[target] = insertSorted(in.marks[target], partition)
	})
}

func (x *Exchanger) postToInbox(add func(*inbox)) {
	x.mu.Lock()
	add(&x.inbox)
	x.mu.Unlock()
	notify.Set(x.wake)
}

// Run exchanges until the context ends, and returns when all that it began has
// ended. It is called once.
func (x *Exchanger) Run(ctx context.Context) {
	var running sync.WaitGroup
	defer running.Wait()
	running.Go(func() { x.runScrub(ctx) })

	s := &schedule{interval: x.Every, shortInterval: x.ShortInterval, parallel: x.MaxPeers, seed: x.seed}
	for ctx.Err() == nil {
		for _, t := range x.planTasks(s) {
			running.Go(func() {
				o := x.runTask(ctx, t)
				x.postToInbox(func(in *inbox) { in.outcomes = append(in.outcomes, o) })
			})
		}
		pause := x.ShortInterval / 2
		switch {
		case x.rounds.blocksRetirement():
			pause = x.ShortInterval / 8
		case s.isIdle() && x.Node.Registered():
			pause = x.ShortInterval
		}
		waitFor(ctx, x.wake, pause)
		_ = deadline.Sleep(ctx, coalesceDelay)
	}
}

// coalesceDelay is for how long news are gathered: of exchanges that end together,
// with one commit, all have ended when it is decided what comes next.
const coalesceDelay = time.Millisecond

// waitFor returns when there is something new, after d, or when the context
// ends: what is to be done follows from the state then, not from the reason.
func waitFor(ctx context.Context, wake <-chan struct{}, d time.Duration) {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-wake:
	case <-timer.C:
	case <-ctx.Done():
	}
}

// planTasks brings the schedule up to date and returns the tasks to begin.
func (x *Exchanger) planTasks(s *schedule) []task {
	now, view := x.Now(), x.View()
	ownership := x.ownerships.forView(view)
	if s.updateOwnership(now, ownership) {
		x.collector.updateOwnership(now, ownership)
	}
	x.rounds.updateView(now, view, ownership)
	x.mu.Lock()
	in := x.inbox
	x.inbox = inbox{}
	x.mu.Unlock()

	slices.SortStableFunc(in.outcomes, func(a, b outcome) int {
		return cmp.Or(cmp.Compare(a.peer, b.peer), cmp.Compare(a.sortOrder(), b.sortOrder()))
	})
	for _, o := range in.outcomes {
		s.finishTask(now, o)
	}
	for _, target := range slices.Sorted(maps.Keys(in.marks)) {
		s.markDivergent(target, in.marks[target])
	}
	for _, d := range in.suspects {
		s.addSuspect(x.Self, d.partition, d.leaf)
	}
	for _, d := range s.takeRepairedSuspects() {
		x.Doubts.Trust(d.partition, d.leaf)
	}
	if !x.Node.Registered() {
		return nil
	}
	behind := 0
	tasks := s.nextTasks(now, x.Peers.Connected, func(h ownedPartition) []kv.NodeID {
		unmerged, _ := x.Node.Sources(h.partition, h.owners)
		sources := appendMissing(unmerged, x.rounds.pendingSources(h.partition))
		if len(sources) > 0 {
			behind++
		}
		return sources
	})
	x.collector.setCatchUpProgress(len(s.ownership.owned), behind)
	return tasks
}

// runTask runs one task. An eager one finds out first which partitions differ.
func (x *Exchanger) runTask(ctx context.Context, t task) outcome {
	o := newOutcome(t)
	o.err = x.runStripe(ctx, o, compareBatch, 0, 1)
	if t.catchUp && o.err == nil {
		var nonEmpty, empty []uint16 // what is here of it
		for _, p := range o.partitionsWith(resultUnfinished) {
			s := o.shares[o.shareIndex(p)]
			if _, count := x.Node.Summary(p, s.minN); count > 0 {
				nonEmpty = append(nonEmpty, p)
			} else {
				empty = append(empty, p)
			}
		}
		size := min(max(len(nonEmpty)/x.throttle.streamLimit(x.Streams), emptyBatch), nonEmptyBatch)
		o.err = errors.Join(x.runStreams(ctx, o, nonEmpty, size), x.runStreams(ctx, o, empty, emptyBatch))
	}
	x.logOutcome(o)
	return o
}

// runStreams deals exchanges of an eager task, each of size partitions, to streams. Each
// goes on until it fails: none depends on how far another is, so that a run replays.
func (x *Exchanger) runStreams(ctx context.Context, o outcome, partitions []uint16, size int) error {
	t := o.task
	t.shares, t.knownToDiffer = pickShares(o.shares, partitions), true
	part := newOutcome(t)
	errs := make([]error, x.Streams)
	var running sync.WaitGroup
	for i := range errs {
		running.Go(func() { errs[i] = x.runStripe(ctx, part, size, i, len(errs)) })
	}
	running.Wait()
	for i, s := range part.shares {
		o.results[o.shareIndex(s.partition)] = part.results[i]
	}
	return errors.Join(errs...)
}

// runStripe runs every so many of the exchanges of a task, each of size partitions.
func (x *Exchanger) runStripe(ctx context.Context, o outcome, size, first, stride int) error {
	for i := first * size; i < len(o.shares); i += stride * size {
		end := min(i+size, len(o.shares))
		e := &exchange{
			Exchanger: x, peer: o.peer, ownership: o.ownership, shares: o.shares[i:end], catchUp: o.catchUp, rootsOnly: o.catchUp && !o.knownToDiffer, window: o.window,
		}
		if o.knownToDiffer && first == 0 { // for all streams: two equal questions at one moment, and a run would not replay
			x.sampleLag(ctx, o.peer)
		}
		err := x.runExchange(ctx, e)
		copy(o.results[i:end], e.results)
		if err != nil {
			return err
		}
	}
	return nil
}

// sampleLag has the pace follow what the clients of this node and of a source feel. A source
// that does not say, as of an older release, is left out.
func (x *Exchanger) sampleLag(ctx context.Context, source kv.NodeID) {
	_ = withTimeout(ctx, x.Timeout, func(ctx context.Context) error {
		lag, err := x.Peers.Late(ctx, source)
		if err == nil {
			x.throttle.observeLag(time.Now(), max(lag, x.Late()))
		}
		return err
	})
}

// runExchange runs one exchange and keeps what came of it.
func (x *Exchanger) runExchange(ctx context.Context, e *exchange) error {
	began, pending := x.Now(), x.pendingMerges(e)
	err := e.run(ctx)
	x.collector.addExchange(e, began)
	if copyErr := x.copyHomeEpochs(ctx, e); copyErr != nil {
		return errors.Join(err, copyErr)
	}
	for _, o := range pending {
		if e.rootsOnly {
			e.results[e.shareIndex(o.partition)] = resultUnfinished // it takes a fact each, which the streams store at once
		} else if e.results[e.shareIndex(o.partition)] <= resultRepaired {
			err = errors.Join(err, x.Node.Merged(o.partition, e.peer, e.peerStarts, o.epoch))
		}
	}
	for i, s := range e.shares {
		if e.catchUp && e.results[i] <= resultRepaired {
			if took, roundDone := x.rounds.recordMerge(x.Now(), e.ownership.digest, s.partition, e.peer); roundDone {
				x.Log.Debug("merged all partitions from their other owners while the layout changes", zap.Duration("took", took))
			}
		}
	}
	return err
}

// copyHomeEpochs has this node heed the homes that the source heeds, in all partitions that count as merged
// from it now.
func (x *Exchanger) copyHomeEpochs(ctx context.Context, e *exchange) error {
	var merged []uint16
	for i, s := range e.shares {
		if e.catchUp && e.results[i] <= resultRepaired {
			merged = append(merged, s.partition)
		}
	}
	if len(merged) == 0 {
		return nil
	}
	return withTimeout(ctx, x.Timeout, func(ctx context.Context) error { return x.Node.Heed(ctx, e.peer, merged) })
}

// pendingMerge is a partition that an exchange merges from a source.
type pendingMerge struct {
	partition uint16
	epoch     uint64
}

// pendingMerges returns of which partitions an exchange that is to begin is the merge
// that is missing.
func (x *Exchanger) pendingMerges(e *exchange) []pendingMerge {
	if !e.catchUp {
		return nil
	}
	var out []pendingMerge
	for _, s := range e.shares {
		sources, epoch := x.Node.Sources(s.partition, e.ownership.ownersOf(s.partition))
		if slices.Contains(sources, e.peer) {
			out = append(out, pendingMerge{s.partition, epoch})
		}
	}
	return out
}

func (x *Exchanger) logOutcome(o outcome) {
	fields := []zap.Field{
		zap.Stringer("peer", o.peer), zap.Int("partitions", len(o.shares)), zap.Bool("catch_up", o.catchUp),
		zap.Int("healed", len(o.partitionsWith(resultRepaired))), zap.Int("unfinished", len(o.partitionsWith(resultUnfinished))),
	}
	if o.err != nil {
		x.Log.Debug("an exchange with a peer was put off", append(fields, zap.Error(o.err))...)
		return
	}
	x.Log.Debug("exchanged with a peer", fields...)
}
