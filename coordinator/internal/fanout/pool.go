package fanout

import (
	"cmp"
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/base/workerpool"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/diagnostics/whatif"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
	"github.com/starling-kv/starling/vclock"
)

const (
	// MaxRescueDelay is the upper bound of [RescueDelay] among nearby nodes.
	MaxRescueDelay = 400 * time.Millisecond
	// MaxRestarts bounds how often a request restarts because a replica has a different cluster view. Nodes
	// merge each other's views and never go back to an older one, so they agree quickly. More than two
	// restarts happen only if the ring layout changes again meanwhile.
	MaxRestarts = 8
)

// Config holds the dependencies and settings of a coordinator. Repairs, Bucket, Clock, OnResume, RoundTrip
// and CheckClock are optional. Without Repairs, stale replicas stay stale.
type Config struct {
	Self     kv.NodeID
	Cluster  message.Cluster
	Replicas message.Replicas
	Local    message.Local
	Repairs  message.Repairs
	Matcher  message.Matcher // if nil, every read is a full query
	Sessions Sessions        // required only for the requests of sessions
	SmallN   SmallNTracker   // may be nil
	Space    Space           // if nil, only the store refuses writes for lack of space
	Defaults Defaults
	// HeapBytes is the heap limit of the process, of which procedures may use a share. Zero means no limit.
	HeapBytes int
	// KeepsTombstones and KeepsExpired are how long garbage collection spares tombstones and expired data by default.
	KeepsTombstones, KeepsExpired time.Duration
	// Bucket returns the properties of a bucket, and must not block. Its error, a [kv.Error], refuses the request. If
	// Bucket is nil, no bucket has properties.
	Bucket func(name string) (bucket.Entry, error)
	// HomePreference returns which replicas of a partition are tried first as its home, and must not block. It may be nil.
	HomePreference func(ring.Partition) bucket.HomePreference
	// HasPledged reports whether a node has pledged to store none of a bucket's records in a partition. It must not block,
	// and may be nil.
	HasPledged func(id kv.NodeID, bucket string, p ring.Partition) bool
	// LastLossTime returns when this node last detected lost or damaged data. It must not block, and may be nil.
	LastLossTime func() time.Time
	// Clock is the node's hybrid clock, which also decides when values expire. If it is nil, the pool creates one.
	Clock *kv.Clock
	// CheckClock returns an error until Clock is synchronized with the cluster. It must not block.
	CheckClock func() error
	// CheckDefaultN returns an error while other nodes contradict Defaults.N. It must not block, and may be nil.
	CheckDefaultN func() error
	// FenceBucket returns nil once no member accepts writes to a bucket without a home, or holds any as a fallback node. It is
	// called only for a bucket with [bucket.Entry.LeaderlessUntil].
	FenceBucket func(ctx context.Context, name string) error
	// FindLinkMode returns the mode of a bucket's links. It must not block, and may be nil.
	FindLinkMode func(name string) bucket.LinkMode
	// RoundTrip returns the network's round-trip time to a node, and must not block. If it is nil, all nodes are nearby.
	RoundTrip func(kv.NodeID) time.Duration
	// CommitTime returns how long a write that is queued now will probably wait for the local store. It must not block, and may be nil.
	CommitTime func() time.Duration
	// OldestRelease returns the oldest release in the cluster, and must not block. If it is nil, all nodes run this one.
	OldestRelease func() release.Number
	// CountLocalKeys counts up to req.Limit keys in a snapshot of this node's store, and calls onSnapshot once it has taken
	// that. next is the last counted name if more keys follow. It may be nil.
	CountLocalKeys func(ctx context.Context, req message.ListRequest, onSnapshot func() error) (n int, next string, err error)
	// Now returns the wall-clock time, which goes into write ids.
	Now    func() time.Time
	Random func() uint64
	// OnResume lets simulation tests run requests in a reproducible order when several wake up at the same
	// instant. Each request calls it after a wait, with its position in the order of arrival.
	OnResume func(place uint64)
	// MaxHedgeDelay, unless it is zero, makes writes ping and move to another replica after this time at the latest. The simulation
	// sets it, so that these rare steps happen all the time.
	MaxHedgeDelay time.Duration
	Log           *zap.Logger
}

// SmallNTracker knows which buckets hold keys with a smaller n than the bucket's, and informs the other nodes of this node's.
// Its methods must not block.
type SmallNTracker interface {
	// FindSmallestN returns the smallest n of the bucket's keys, or 0 if none is smaller than the bucket's.
	FindSmallestN(bucket string) int
	// BeginWrite starts to inform all nodes of a write with a smaller n, and returns how long ago the first such write did so.
	// If it succeeds, they keep that knowledge at least until EndWrite.
	BeginWrite(bucket string, n int) (age time.Duration, ok bool)
	EndWrite(bucket string)
	// IsAnnounced reports whether all nodes know of the writes that have begun.
	IsAnnounced(bucket string) bool
}

// Pool holds what all requests of one node share: the configuration, goroutines, timers and measurements of peers.
// It is safe for concurrent use.
type Pool struct {
	Config

	Latencies   *Latencies
	HedgeBudget *Budget
	Counters    Counters
	Sampling    Sampling

	classes atomic.Pointer[nodeClasses] // cache of which members are still joining, and which are in another zone
	// LargeSteps is the number of large atomic changes (of many records) that this node is committing as the
	// leader of their keys.
	LargeSteps atomic.Int32

	fullPeers fullPeers

	monitors monitors
	avoided  sync.Map // maps the id of a node that failed as a key's leader to the time of the failure
	workers  *workerpool.Pool
	timers   sync.Pool // stopped timers; most requests end long before their timer fires

	Lifetime context.Context // canceled by Close; parent context of work that outlives its request
	stop     context.CancelFunc
	closing  sync.RWMutex // held for reading around running.Add, and for writing by Close when it sets closed
	closed   bool
	running  sync.WaitGroup
}

// NewPool returns a pool for cfg. The caller must close it.
func NewPool(cfg Config) *Pool {
	base, stop := context.WithCancel(context.Background())
	if cfg.Repairs == nil {
		cfg.Repairs = noRepairs{}
	}
	if cfg.Space == nil {
		cfg.Space = unlimitedSpace{}
	}
	if cfg.Clock == nil {
		cfg.Clock = kv.NewClock(cfg.Now)
	}
	if cfg.OldestRelease == nil {
		cfg.OldestRelease = func() release.Number { return release.Current }
	}
	if cfg.CommitTime == nil {
		cfg.CommitTime = func() time.Duration { return 0 }
	}
	if cfg.RoundTrip == nil {
		cfg.RoundTrip = assumeNearby
	}
	return &Pool{
		Config: cfg, Latencies: newLatencies(cfg.RoundTrip), HedgeBudget: newBudget(), workers: workerpool.New(), Lifetime: base, stop: stop,
	}
}

func assumeNearby(kv.NodeID) time.Duration { return 0 }

// OrderHomes returns the plan's replicas in the order in which all nodes try them as the home, regardless of their health.
// The caller must not modify the slice.
func (p *Pool) OrderHomes(pl quorum.Plan) []kv.NodeID {
	var preferred bucket.HomePreference
	if p.HomePreference != nil {
		preferred = p.HomePreference(pl.Partition)
	}
	return pl.OrderHomes(preferred)
}

// LongestRoundTrip returns the round-trip time to the plan's most distant replica.
func (p *Pool) LongestRoundTrip(pl quorum.Plan) (longest time.Duration) {
	for _, group := range pl.Groups {
		for _, id := range group {
			longest = max(longest, p.RoundTrip(id))
		}
	}
	return longest
}

// RoundTripAcross returns the round-trip time to the most distant member, for waits that may involve any of them.
func (p *Pool) RoundTripAcross() (longest time.Duration) {
	for _, m := range p.Cluster.View().Members() {
		longest = max(longest, p.RoundTrip(m.ID))
	}
	return longest
}

// Close cancels all calls in flight and waits until they have ended. Later requests are refused.
func (p *Pool) Close() {
	p.closing.Lock()
	p.closed = true
	p.closing.Unlock()
	p.stop()
	p.running.Wait()
	p.workers.Close()
}

// BeginWork registers work that Close must wait for. The caller calls [Pool.EndWork] when the work ends. After Close,
// BeginWork returns false and registers nothing.
func (p *Pool) BeginWork() bool {
	p.closing.RLock()
	defer p.closing.RUnlock()
	if !p.closed {
		p.running.Add(1)
	}
	return !p.closed
}

// EndWork ends work that [Pool.BeginWork] has registered.
func (p *Pool) EndWork() { p.running.Done() }

// Resume runs fn in a goroutine, even during Close. The caller must already have registered fn's work with
// [Pool.BeginWork].
func (p *Pool) Resume(fn func()) { p.workers.Do(fn) }

// Spawn runs fn in a goroutine that Close waits for. After Close, it returns false and does not run fn.
func (p *Pool) Spawn(fn func()) bool {
	if !p.BeginWork() {
		return false
	}
	p.workers.Do(func() {
		defer p.EndWork()
		fn()
	})
	return true
}

// AcquireTimer returns a timer that fires after d. The caller passes it to [Pool.ReleaseTimer].
func (p *Pool) AcquireTimer(d time.Duration) *time.Timer {
	if t, ok := p.timers.Get().(*time.Timer); ok {
		t.Reset(d)
		return t
	}
	return time.NewTimer(d)
}

// ReleaseTimer stops a timer and keeps it for reuse.
func (p *Pool) ReleaseTimer(t *time.Timer) {
	t.Stop() // Stop also empties the timer's channel
	p.timers.Put(t)
}

// Sleep waits for d. If ctx ends first, it returns the error of ctx.
func (p *Pool) Sleep(ctx context.Context, d time.Duration) error {
	timer := p.AcquireTimer(d)
	defer p.ReleaseTimer(timer)
	select {
	case <-timer.C:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// WithTimeout returns a context that ends with ctx, after the timeout, or on Close.
//
// The context creates its timer only when Done is first called. Most requests finish quickly, and save that
// allocation by not calling Done until they have waited for a while.
func (p *Pool) WithTimeout(ctx context.Context, timeout time.Duration) (context.Context, context.CancelFunc) {
	at := time.Now().Add(timeout)
	if sooner, ok := ctx.Deadline(); ok && sooner.Before(at) {
		at = sooner
	}
	limited := &deadline.Context{Parent: ctx, Also: p.Lifetime, At: at}
	return limited, limited.Cancel
}

// ErrClosed is the error of a call that was not started because the pool is closed.
var ErrClosed = errors.New("the node is shutting down")

// Counters holds the live values of [Stats].
type Counters struct {
	Hedges, Probes, Pings, Rescues, Forwards, restarts, StaleReplies, quorumFailures, ManySiblings, Homes atomic.Uint64

	SessionReplicaReads, SessionQuorumReads atomic.Uint64
}

// Stats counts events since the coordinator was started.
type Stats struct {
	Hedges         uint64 // extra reads and pings sent, and writes moved, because a replica was a little late
	Probes         uint64 // extra reads that tested whether a slow node has recovered; they share the rate limit of hedged reads
	Pings          uint64 // calls that checked whether a replica is responsive, before a write was forwarded to it
	Rescues        uint64 // extra calls made because a node stayed silent for a long time; these are not rate-limited
	Forwards       uint64 // writes forwarded to a replica that coordinates them
	Restarts       uint64 // requests restarted because a peer knew newer ring layouts
	StaleReplies   uint64 // read replies in which a replica lacked data that other replicas hold
	QuorumFailures uint64 // requests that timed out or did not reach r or w replicas
	Siblings       uint64 // writes after which their key had at least SiblingsWarn siblings
	Homes          uint64 // times that this node became a partition's leader, for linearizable buckets

	SessionReplicaReads, SessionQuorumReads uint64 // successful reads of sessions that needed no quorum, and the others
}

// Stats returns the counts so far.
func (p *Pool) Stats() Stats {
	return Stats{
		Hedges:         p.Counters.Hedges.Load(),
		Probes:         p.Counters.Probes.Load(),
		Pings:          p.Counters.Pings.Load(),
		Rescues:        p.Counters.Rescues.Load(),
		Forwards:       p.Counters.Forwards.Load(),
		Restarts:       p.Counters.restarts.Load(),
		StaleReplies:   p.Counters.StaleReplies.Load(),
		QuorumFailures: p.Counters.quorumFailures.Load(),
		Siblings:       p.Counters.ManySiblings.Load(),
		Homes:          p.Counters.Homes.Load(),

		SessionReplicaReads: p.Counters.SessionReplicaReads.Load(),
		SessionQuorumReads:  p.Counters.SessionQuorumReads.Load(),
	}
}

// RescueDelay returns how long a request waits for a silent node before it also tries another, even if the
// budget for hedged reads is empty. The delay is a quarter of the time until ctx's deadline, and at most
// MaxRescueDelay. It does not use Config.Now, which may jump or be wrong.
// It allows for two round trips, because the node may have to call another.
func RescueDelay(ctx context.Context, roundTrip time.Duration) time.Duration {
	delay := MaxRescueDelay + 2*roundTrip
	if deadline, ok := ctx.Deadline(); ok {
		return min(delay, max(time.Until(deadline)/4, time.Millisecond))
	}
	return delay
}

// ReplicaDelay returns how long a coordinator waits for a silent replica. It is slightly shorter than
// [RescueDelay], which is how long a node that has forwarded a write waits for the coordinator. So a
// coordinator is not abandoned just because one of its replicas is silent.
func ReplicaDelay(ctx context.Context, roundTrip time.Duration) time.Duration {
	return RescueDelay(ctx, roundTrip) / 8 * 7
}

// RunWithPlan calls try with the key's plan: its replicas under the current cluster view. If try fails
// because a replica has a newer view, RunWithPlan learns that view and calls try again. o must have its defaults filled in.
func (p *Pool) RunWithPlan(ctx context.Context, key kv.Key, o message.Options, try func(quorum.Plan) error) error {
	for tries := 1; ; tries++ {
		pl, err := p.ChooseReplicas(key, o)
		if err != nil {
			return err
		}
		if err = try(pl); err == nil {
			return nil
		}
		if err = p.PrepareRestart(ctx, err, tries); err != nil {
			return err
		}
	}
}

// ChooseReplicas returns the key's plan under the current cluster view: its partition, and that partition's first n replicas.
func (p *Pool) ChooseReplicas(key kv.Key, o message.Options) (quorum.Plan, error) {
	if p.Lifetime.Err() != nil {
		return quorum.Plan{}, ErrShuttingDown
	}
	return o.BuildPlan(p.Cluster.View(), key)
}

// PlanForwarded returns the replicas of a forwarded write, provided that its sender has the same cluster view as this node.
func (p *Pool) PlanForwarded(req *message.ForwardRequest) (quorum.Plan, error) {
	if p.Lifetime.Err() != nil {
		return quorum.Plan{}, ErrShuttingDown
	}
	v := p.Cluster.View()
	if v.Digest() != req.Fence.Digest {
		return quorum.Plan{}, &message.StaleViewError{View: v}
	}
	pl, err := req.Put.BuildPlan(v, req.Put.Key)
	if err != nil {
		return pl, err
	}
	if !pl.MayCoordinate(cmp.Or(req.FallbackFor, p.Self)) {
		return pl, message.ErrNotOwner
	}
	return pl, pl.CheckCount("w", req.Put.W)
}

// PrepareRestart returns nil if a request that has failed with err should start again, because a replica has sent a newer cluster view.
// Otherwise it returns the request's final error.
func (p *Pool) PrepareRestart(ctx context.Context, err error, tries int) error {
	stale, ok := errors.AsType[*message.StaleViewError](err)
	if !ok {
		return err
	}
	if err := p.LearnView(stale); err != nil || (ctx.Err() == nil && tries < MaxRestarts) {
		return err
	}
	return &kv.Error{
		Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
		Message: "the nodes do not agree on the cluster layout yet: try again in a moment",
	}
}

// ErrShuttingDown is the error for a request that arrives after Close.
var ErrShuttingDown = &kv.Error{
	Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
	Message: "this node is shutting down: send the request to another node",
}

// LearnView updates this node's cluster view from the error of a replica that knows newer ring layouts.
func (p *Pool) LearnView(stale *message.StaleViewError) error {
	p.Counters.restarts.Add(1)
	if err := p.Cluster.Learn(stale.View); err != nil {
		return &kv.Error{Code: kv.CodeInternal, Outcome: kv.NotApplied, Message: "cannot store a peer's cluster layout: " + err.Error()}
	}
	return nil
}

// CountFailure counts err if it is a missed quorum or a timeout, and returns it.
func (p *Pool) CountFailure(err error) error {
	if e, ok := errors.AsType[*kv.Error](err); ok && (e.Code == kv.CodeQuorumUnreached || e.Code == kv.CodeTimeout) {
		p.Counters.quorumFailures.Add(1)
	}
	return err
}

// NewActor returns a random actor (a writer's id in a version vector), which is never zero.
func (p *Pool) NewActor() vclock.Actor {
	for {
		if a := vclock.Actor(p.Random()); a != 0 {
			return a
		}
	}
}

// StampAfter returns a hybrid logical time that is later than every timestamp in the records.
func (p *Pool) StampAfter(records []kv.Record) kv.HLC {
	var latest kv.HLC
	for _, r := range records {
		written := r.LatestStamp()
		p.Clock.Hear(written)
		latest = max(latest, written)
	}
	if stamp := p.Clock.Stamp(); stamp != latest { // a put in the same millisecond has not advanced the clock
		return stamp
	}
	return p.Clock.Stamp()
}

// Sampling holds the samples from which the node estimates how stale and how fast requests would be with
// another n, r or w.
type Sampling struct {
	Reads, Writes whatif.Sampler
	Ledger        whatif.Ledger
}

// WhatIf returns the measurements that this node has taken of a sample of its reads and writes, by bucket.
// "starling whatif" uses them to estimate the effect of another n, r or w.
func (p *Pool) WhatIf(period whatif.Period) whatif.Buckets {
	return p.Sampling.Ledger.Buckets(period, p.Now())
}

// noRepairs ignores all reports of stale replicas.
type noRepairs struct{}

func (noRepairs) ReportMissed(kv.NodeID, uint16, kv.Key) {}

func (noRepairs) ReportStale(context.Context, kv.Key, int) {}

// The errors of a request that waits in the queue for its key's lock.
var (
	ErrQueueFull = &kv.Error{
		Code: kv.CodeOverloaded, Outcome: kv.NotApplied, RetryAfter: time.Second,
		Message: "too many requests are queued for this key: spread the load over several keys",
	}
	ErrQueueTimeout = &kv.Error{
		Code: kv.CodeTimeout, Outcome: kv.NotApplied, Message: "the request timed out in the queue for its key: nothing was written",
	}
)

// MaxQueue bounds the requests that wait for one key.
const MaxQueue = 1000

// HasLostDataSince reports whether this node has detected lost or damaged data at or after the given time.
func (p *Pool) HasLostDataSince(t time.Time) bool {
	return p.LastLossTime != nil && !p.LastLossTime().Before(t)
}
