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

	"github.com/starling-kv/starling/internal/base/budget"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/base/notify"
	"github.com/starling-kv/starling/internal/diagnostics/repairlog"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/ring"
)

// These constants limit the number of partitions in one exchange while a node catches up on missing data.
// Several such exchanges with the same peer run concurrently.
const (
	emptyBatch    = 2   // batch size for partitions that are empty on this node, and so must be fetched in full
	nonEmptyBatch = 256 // batch size for partitions that this node already has records of, and that probably need little data
)

// An exchange needs three round trips besides its pulls, so batches are combined if the peer is distant, or if each call
// earns a pause. These constants limit the combined size, because progress is recorded only at the end of an exchange.
const (
	combinedPartitions = 64
	combinedRecords    = 1 << 12
	combinedBytes      = 4 << 20
)

// Config configures an [Exchanger]. The interfaces, Self, View, Now, Random and Log are required. For all
// other fields, the zero value selects the default. All interfaces and functions except Random must be safe
// for concurrent use.
type Config struct {
	Self     kv.NodeID
	View     func() ring.View
	Node     Node
	Suspects SuspectLeaves
	Peers    Peers
	Mover    Mover
	// BeginBulkCopy starts a copy of about the given number of records, under the view with the given digest. If MinBulkRecords is
	// zero, or fewer records are missing, the node only merges.
	BeginBulkCopy  func(digest, records uint64) (BulkCopy, error)
	MinBulkRecords uint64
	// Budget paces the exchanges. If it is nil, they never pause.
	Budget *budget.Budget
	// Replaying reports whether hinted handoff from or to this node is running. Anti-entropy then waits,
	// instead of searching for writes that the hints will deliver anyway. It must not block, and may be nil.
	Replaying func() bool
	// Suspended reports whether routine exchanges must not start. Catching up and manual repairs are not affected. It may be nil.
	Suspended func() bool
	// FindCovered reports in which leaves a replica with the given hashes is known to have nothing that this node lacks. The hashes
	// cover the records whose replication factor is at least minN. Only [Exchanger.MergeFromAll] uses it. It may be nil.
	FindCovered func(partition uint16, minN uint8, hashes map[uint8]merkle.Node) [merkle.Leaves]bool
	Now         func() time.Time
	// Random returns 64 random bits. [New] calls it once.
	Random func() uint64
	Log    *zap.Logger
	// RepairLog receives the exchanges. It may be nil.
	RepairLog *repairlog.Log
	// IsRestart says that the node has run before, and so may have missed writes while it was down.
	IsRestart bool

	// Interval is the time between two exchanges with the same peer, with 25% jitter. The default is 30 s.
	Interval time.Duration
	// ShortInterval replaces Interval as the delay before the next exchange when a peer has just reconnected
	// or a difference was just repaired. The default is 1 s.
	ShortInterval time.Duration
	// RecheckDelay is how long a key must differ between two replicas before it is repaired. A difference
	// that disappears sooner was a write in flight. The default is 1 s.
	RecheckDelay time.Duration
	// ScrubPeriod is how long the background scrub takes to verify all local records against the Merkle trees
	// once. The default is 24 h.
	ScrubPeriod time.Duration
	// Timeout limits one call to a nearby peer, and grows with the distance. Calls that transfer records get six
	// times as long. The default is 5 s.
	Timeout time.Duration
	// MaxPeers limits the number of peers with which exchanges run concurrently. The default is 4.
	MaxPeers int
	// Streams limits the concurrent exchanges with one peer while this node catches up on missing data. While
	// one of them waits for the disk to sync, the others keep working. The default is 8.
	Streams int
}

func (c Config) withDefaults() Config {
	c.Interval = cmp.Or(c.Interval, 30*time.Second)
	c.ShortInterval = cmp.Or(c.ShortInterval, time.Second)
	c.RecheckDelay = cmp.Or(c.RecheckDelay, time.Second)
	c.ScrubPeriod = cmp.Or(c.ScrubPeriod, 24*time.Hour)
	c.Timeout = cmp.Or(c.Timeout, 5*time.Second)
	c.MaxPeers = cmp.Or(c.MaxPeers, 4)
	c.Streams = cmp.Or(c.Streams, 8)
	if c.Replaying == nil {
		c.Replaying = func() bool { return false }
	}
	return c
}

// Exchanger schedules and runs the anti-entropy exchanges of one node, which keep its partitions identical to
// the other replicas. It also scrubs the local disk. Its methods are safe for concurrent use.
type Exchanger struct {
	Config

	ownerships ownershipCache
	rounds     mergeRounds
	seed       uint64
	collector  statsCollector
	contact    contactTracker
	scrubber   scrubber
	progress   rebuildMeter

	// Only Run uses these: the digest of a view, and how many more bulk copies may be considered under it.
	rebuildView, rebuildsLeft uint64

	repairLock chan struct{} // a semaphore of size 1, held while Repair runs
	wake       chan struct{} // signals Run that the inbox is not empty

	mu    sync.Mutex
	inbox inbox
}

// inbox holds the events that the scheduling goroutine has not processed yet.
type inbox struct {
	marks    map[kv.NodeID][]uint16 // for each peer, the partitions in which it has missed a write, in ascending order
	outcomes []outcome
	suspects []leafID
}

// New returns an Exchanger. It does no background work until [Exchanger.Run] is called.
func New(c Config) *Exchanger {
	c = c.withDefaults()
	x := &Exchanger{Config: c, seed: c.Random(), wake: make(chan struct{}, 1), repairLock: make(chan struct{}, 1)}
	x.ownerships.self, x.contact.isRestarted = c.Self, c.IsRestart
	x.scrubber.wake = make(chan struct{}, 1)
	return x
}

// MarkDivergent records that the node target has missed a write to the partition. Anti-entropy repairs the
// partition as soon as that node is reachable. The call has no effect unless both nodes are replicas of the
// partition.
func (x *Exchanger) MarkDivergent(target kv.NodeID, partition uint16) {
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

// Run schedules exchanges and scrubs the disk until ctx is canceled. It returns after all of its goroutines
// have finished. It must be called only once.
func (x *Exchanger) Run(ctx context.Context) {
	var running sync.WaitGroup
	defer running.Wait()
	running.Go(func() { x.runScrub(ctx) })

	s := &schedule{interval: x.Interval, shortInterval: x.ShortInterval, parallel: x.MaxPeers, seed: x.seed}
	for ctx.Err() == nil {
		tasks := x.planTasks(s)
		if slices.ContainsFunc(tasks, task.isCatchUp) {
			x.rebuildOnce(ctx, s)
		}
		for _, t := range tasks {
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

// coalesceDelay is how long the scheduling loop waits after it is woken. Several exchanges often finish
// together, after the same disk commit, and the delay lets the loop handle them all at once.
const coalesceDelay = time.Millisecond

// waitFor blocks until wake is signaled, d has passed, or ctx is canceled. It does not report which happened,
// because callers decide what to do from their current state.
func waitFor(ctx context.Context, wake <-chan struct{}, d time.Duration) {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-wake:
	case <-timer.C:
	case <-ctx.Done():
	}
}

// planTasks updates the schedule with the current ring layouts and the queued events, and returns the tasks
// to start.
func (x *Exchanger) planTasks(s *schedule) []task {
	now, view := x.Now(), x.View()
	ownership := x.ownerships.forView(view)
	if s.updateOwnership(now, ownership) {
		x.collector.updateOwnership(now, ownership)
		x.contact.updateOwnership(ownership)
	}
	if x.contact.noteRun(now, pauseFactor*x.ShortInterval, ownership, x.Peers.Connected) {
		for _, p := range s.peers {
			p.connected = false // so that the next exchanges are scheduled as after a reconnection
		}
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
		x.Suspects.ClearSuspect(d.partition, d.leaf)
	}
	if !x.Node.Registered() {
		return nil
	}
	s.updateDistances(x.Peers.RoundTrip)
	s.suspended = x.Suspended != nil && x.Suspended()
	behind := 0
	tasks := s.nextTasks(now, x.Peers.Connected, func(h ownedPartition) []kv.NodeID {
		sources := x.listSources(h, s.distances)
		if len(sources) > 0 {
			behind++
		}
		return sources
	})
	x.collector.setCatchUpProgress(len(s.ownership.owned), behind)
	return tasks
}

// listSources returns the replicas from which this node must still merge a partition, in the order in which it does so.
func (x *Exchanger) listSources(h ownedPartition, d distances) []kv.NodeID {
	unmerged, _ := x.Node.PendingSources(h.partition, h.owners)
	sources := appendMissing(d.selectNearer(unmerged), unmerged)
	sources = appendMissing(sources, x.rounds.promoteNearer(h.partition, d))
	return appendMissing(sources, x.rounds.pendingSources(h.partition))
}

// runTask runs the exchanges of one task with a peer and returns their results. A task that catches up on
// missing data first compares all Merkle roots, and then pulls the differing partitions concurrently.
func (x *Exchanger) runTask(ctx context.Context, t task) outcome {
	o := newOutcome(t)
	o.err = x.runStripe(ctx, o, compareBatch, 0, 1)
	if t.isCatchUp() && o.err == nil && slices.Contains(o.results, resultUnfinished) {
		defer x.followSource(ctx, t.peer)()
		var nonEmpty, empty []uint16 // partitions with and without local records
		for _, p := range o.partitionsWith(resultUnfinished) {
			s := o.shares[o.shareIndex(p)]
			if _, count := x.Node.Summary(p, s.minN); count > 0 {
				nonEmpty = append(nonEmpty, p)
			} else {
				empty = append(empty, p)
			}
		}
		size := min(max(len(nonEmpty)/x.Streams, emptyBatch), nonEmptyBatch)
		o.err = errors.Join(x.runStreams(ctx, o, nonEmpty, size), x.runStreams(ctx, o, empty, emptyBatch))
	}
	x.logOutcome(o)
	return o
}

// runStreams copies the given partitions from a peer concurrently. It splits them into batches of the given
// size, and deals the batches out to several goroutines in advance. Each goroutine stops only at its own
// first error. The goroutines do not affect one another, which keeps simulations deterministic.
func (x *Exchanger) runStreams(ctx context.Context, o outcome, partitions []uint16, size int) error {
	t := o.task
	t.shares, t.purpose = pickShares(o.shares, partitions), forRefill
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

// runStripe compares and repairs one goroutine's share of a task's partitions. The partitions are divided
// into numbered batches of the given size. For example, with first = 1 and stride = 4, runStripe handles the
// batches 1, 5, 9 and so on. It stops at the first error.
func (x *Exchanger) runStripe(ctx context.Context, o outcome, size, first, stride int) error {
	var left []sharedPartition
	for i := first * size; i < len(o.shares); i += stride * size {
		left = append(left, o.shares[i:min(i+size, len(o.shares))]...)
	}
	for next := size; len(left) > 0; {
		e := &exchange{
			Exchanger: x, peer: o.peer, ownership: o.ownership, shares: left[:min(next, len(left))],
			purpose: o.purpose, window: o.window, afterLoss: len(o.suspects) > 0,
		}
		err := x.runExchange(ctx, e)
		for i, s := range e.shares {
			o.results[o.shareIndex(s.partition)] = e.results[i]
		}
		if err != nil {
			return err
		}
		left, next = left[len(e.shares):], size
		if x.isDistant(o.peer) {
			next = max(size, combineBatches(len(e.shares), e.stats))
		}
	}
	return nil
}

// combineBatches returns how many partitions the next exchange should cover, given how many the last one
// covered and what it transferred.
func combineBatches(partitions int, last exchangeStats) int {
	n := uint64(partitions)
	return int(min(combinedPartitions, n*combinedRecords/max(last.records+last.differ, 1), n*combinedBytes/max(last.bytes, 1)))
}

// followSource keeps the copying within the share that source offers, until stop is called. It returns after the first offer,
// so that a copy from a busy source does not begin at full speed.
func (x *Exchanger) followSource(ctx context.Context, source kv.NodeID) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	fetch := func(ctx context.Context) error {
		offer, err := x.Peers.FetchShare(ctx, source)
		if err == nil {
			x.Budget.LimitRefills(offer)
		}
		return err
	}
	_ = withTimeout(ctx, x.callTimeout(source), fetch) // if the source has failed, the copy reports it
	var polling sync.WaitGroup
	polling.Go(func() {
		for deadline.Sleep(ctx, budget.Interval) == nil {
			_ = withTimeout(ctx, x.callTimeout(source), fetch)
		}
	})
	return func() {
		cancel()
		polling.Wait()
	}
}

// runExchange compares and repairs partitions with one peer, and updates the statistics. If this node is
// catching up on missing data, runExchange also records which partitions it has now copied completely.
func (x *Exchanger) runExchange(ctx context.Context, e *exchange) error {
	began, pending := x.Now(), x.pendingMerges(e)
	e.afterLoss = e.afterLoss || len(pending) > 0
	err := e.run(ctx)
	x.contact.addExchange(e, began)
	if !e.lacksOnlyRecent() { // a continuous backup would fill the log, and report writes in flight as repairs
		x.collector.addExchange(e, began)
		e.addToRepairLog(x.Now().Sub(began))
	}
	if copyErr := x.copyHomeEpochs(ctx, e); copyErr != nil {
		return errors.Join(err, copyErr)
	}
	for _, o := range pending {
		if e.purpose == forSurvey {
			// Only the Merkle roots were compared. Declaring the partition recovered takes a disk write, and
			// doing that here for one partition after another would be slow. Mark it as unfinished, so that
			// runTask passes it to concurrent exchanges, which make those writes in parallel.
			e.results[e.shareIndex(o.partition)] = resultUnfinished
		} else if e.results[e.shareIndex(o.partition)] <= resultRepaired {
			err = errors.Join(err, x.Node.RecordMerge(o.partition, e.peer, e.peerStarts, o.epoch))
		}
	}
	for i, s := range e.shares {
		if e.isCatchUp() && e.results[i] <= resultRepaired {
			if took, roundDone := x.rounds.recordMerge(x.Now(), e.ownership.digest, s.partition, e.peer); roundDone {
				x.Log.Debug("finished a merge round for the layout change", zap.Duration("took", took))
			}
		}
	}
	return err
}

// copyHomeEpochs protects linearizable buckets on a node that has just copied partitions from a peer. In such
// a bucket, one replica orders each key's writes, and its successor takes a higher epoch number.
// copyHomeEpochs fetches the peer's epoch numbers, so that this node rejects writes from a replica that has
// lost that role.
func (x *Exchanger) copyHomeEpochs(ctx context.Context, e *exchange) error {
	var merged []uint16
	for i, s := range e.shares {
		if e.isCatchUp() && e.results[i] <= resultRepaired {
			merged = append(merged, s.partition)
		}
	}
	if len(merged) == 0 {
		return nil
	}
	return withTimeout(ctx, x.callTimeout(e.peer), func(ctx context.Context) error { return x.Node.CopyHomeEpochs(ctx, e.peer, merged) })
}

// pendingMerge is a partition that this node must copy from a peer to recover from a data loss. The field
// epoch identifies the loss, because the node may lose data again during the copy.
type pendingMerge struct {
	partition uint16
	epoch     uint64
}

// pendingMerges returns the partitions in e that this node must still copy from e's peer because of a local
// data loss. It is called before the exchange starts.
func (x *Exchanger) pendingMerges(e *exchange) []pendingMerge {
	if !e.isCatchUp() {
		return nil
	}
	var out []pendingMerge
	for _, s := range e.shares {
		sources, epoch := x.Node.PendingSources(s.partition, e.ownership.ownersOf(s.partition))
		if slices.Contains(sources, e.peer) {
			out = append(out, pendingMerge{s.partition, epoch})
		}
	}
	return out
}

func (x *Exchanger) logOutcome(o outcome) {
	fields := []zap.Field{
		zap.Stringer("peer", o.peer), zap.Int("partitions", len(o.shares)), zap.Bool("catch_up", o.isCatchUp()),
		zap.Int("healed", len(o.partitionsWith(resultRepaired))), zap.Int("unfinished", len(o.partitionsWith(resultUnfinished))),
	}
	if o.err != nil {
		x.Log.Debug("postponed an exchange with a peer", append(fields, zap.Error(o.err))...)
		return
	}
	x.Log.Debug("exchanged with a peer", fields...)
}
