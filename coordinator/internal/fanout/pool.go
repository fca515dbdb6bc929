package fanout

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/bucket"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/crew"
	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
	"github.com/starling-kv/starling/whatif"
)

const (
	// MaxRescueDelay is when a request stops waiting for one node alone and brings
	// in another, hedging budget or not; see late.
	MaxRescueDelay = 400 * time.Millisecond
	// MaxRestarts bounds how often a request starts again because views differ.
	// Views only grow, so that two are enough between edits of the layout.
	MaxRestarts = 8
)

// Config says what a [coordinator.Coordinator] works with. All fields are needed, but for Bucket,
// Typed, Rows, Large, Runner, Clock, without which it has one of its own, and Repairs, without which replicas
// that are behind stay so.
type Config struct {
	Self     kv.NodeID
	Cluster  message.Cluster
	Replicas message.Replicas
	Local    message.Local
	Repairs  message.Repairs
	Defaults Defaults
	// Bucket returns what is known of a bucket, at once. Its error, a [kv.Error], refuses
	// a request. Without, no bucket has properties.
	Bucket func(name string) (bucket.Entry, error)
	// Clock is the node's hybrid clock: by it values end.
	Clock *kv.Clock
	// Typed returns nil if all members can store items, else what is to be done
	// first. Nil: they can.
	Typed func(context.Context) error
	// Rows does so for lists and streams.
	Rows func(context.Context) error
	// Large does so for what needs release 0.4 on all members: long names, steps of more than [kv.MaxPendingWritesOld]
	// records, and replies after one round.
	Large func(context.Context) error
	// Now returns the time of day, by which write ids are issued.
	Now    func() time.Time
	Random func() uint64
	// Turn, if set, is called by each request whose turn at its home has come, with its place among
	// all. Simulations have it wait, since several turns may come at one moment.
	Turn func(place uint64)
	Log  *zap.Logger
}

// Pool holds what all requests of one node share: the configuration, goroutines, timers and measurements of peers.
// It is safe for concurrent use.
type Pool struct {
	Config

	Latencies   *Latencies
	HedgeBudget *Budget
	Counters    Counters
	Sampling    Sampling

	zones    atomic.Pointer[zones] // computed for the view of the latest request
	monitors monitors
	avoided  sync.Map // maps the id of a node that failed as a home to the time of the failure
	crew     *crew.Crew
	timers   sync.Pool // stopped timers; most requests end long before their timer fires

	Lifetime context.Context // is canceled by Close; work that outlives its request derives its context from it
	stop     context.CancelFunc
	closing  sync.RWMutex // held for reading while running grows
	closed   bool
	running  sync.WaitGroup
}

// NewPool returns a pool for cfg. The caller must close it.
func NewPool(cfg Config) *Pool {
	base, stop := context.WithCancel(context.Background())
	if cfg.Repairs == nil {
		cfg.Repairs = noRepairs{}
	}
	if cfg.Clock == nil {
		cfg.Clock = kv.NewClock(cfg.Now)
	}
	return &Pool{Config: cfg, Latencies: newLatencies(), HedgeBudget: newBudget(), crew: crew.New(), Lifetime: base, stop: stop}
}

// Close cancels all calls under way and waits until they have ended. Requests
// that come later are refused.
func (c *Pool) Close() {
	c.closing.Lock()
	c.closed = true
	c.closing.Unlock()
	c.stop()
	c.running.Wait()
	c.crew.Close()
}

// BeginWork registers work that Close must wait for. The work calls c.running.Done when it ends.
// After Close, begin returns false and registers nothing.
func (c *Pool) BeginWork() bool {
	c.closing.RLock()
	defer c.closing.RUnlock()
	if !c.closed {
		c.running.Add(1)
	}
	return !c.closed
}

// EndWork ends the work that begin has registered.
func (c *Pool) EndWork() { c.running.Done() }

// Resume runs fn in a goroutine, even during Close. The work must already be registered.
func (c *Pool) Resume(fn func()) { c.crew.Do(fn) }

// Spawn runs fn in a goroutine that Close waits for, unless that has begun.
func (c *Pool) Spawn(fn func()) bool {
	if !c.BeginWork() {
		return false
	}
	c.crew.Do(func() {
		defer c.EndWork()
		fn()
	})
	return true
}

// AcquireTimer returns a timer that fires after d. It goes back with recycle.
func (c *Pool) AcquireTimer(d time.Duration) *time.Timer {
	if t, ok := c.timers.Get().(*time.Timer); ok {
		t.Reset(d)
		return t
	}
	return time.NewTimer(d)
}

func (c *Pool) ReleaseTimer(t *time.Timer) {
	t.Stop() // nothing is left in its channel then
	c.timers.Put(t)
}

// Sleep waits for d. Its error is that of ctx, if that ends before.
func (c *Pool) Sleep(ctx context.Context, d time.Duration) error {
	timer := c.AcquireTimer(d)
	defer c.ReleaseTimer(timer)
	select {
	case <-timer.C:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// WithTimeout bounds a request by its timeout and by the life of the coordinator.
//
// The context makes its timer when Done is first called. So a request waits for answers and
// for its own timer first, and calls Done only when that timer has fired: by then nearly all
// requests have ended.
func (c *Pool) WithTimeout(ctx context.Context, timeout time.Duration) (context.Context, context.CancelFunc) {
	at := time.Now().Add(timeout)
	if sooner, ok := ctx.Deadline(); ok && sooner.Before(at) {
		at = sooner
	}
	within := &deadline.Context{Parent: ctx, Also: c.Lifetime, At: at}
	return within, within.End
}

var ErrClosed = errors.New("the node is shutting down")

// Counters of a coordinator since its start.
type Counters struct {
	Hedges, Probes, Rescues, Forwards, restarts, Behind, unreached, ManySiblings, Homes atomic.Uint64
}

// Stats counts since the start of the coordinator.
type Stats struct {
	Hedges    uint64 // replicas asked because another was late, within the budget
	Probes    uint64 // nodes asked to see whether they are still slow, within the budget
	Rescues   uint64 // nodes asked because another did not answer for long
	Forwards  uint64 // writes handed to an owner to coordinate
	Restarts  uint64 // requests begun again because views differed
	Behind    uint64 // replicas seen to lack what others hold
	Unreached uint64 // requests that did not reach their count
	Siblings  uint64 // writes that left SiblingsWarn siblings or more
	Homes     uint64 // times that this node became the home of a partition
}

// Stats returns the counts so far.
func (c *Pool) Stats() Stats {
	return Stats{
		Hedges:    c.Counters.Hedges.Load(),
		Probes:    c.Counters.Probes.Load(),
		Rescues:   c.Counters.Rescues.Load(),
		Forwards:  c.Counters.Forwards.Load(),
		Restarts:  c.Counters.restarts.Load(),
		Behind:    c.Counters.Behind.Load(),
		Unreached: c.Counters.unreached.Load(),
		Siblings:  c.Counters.ManySiblings.Load(),
		Homes:     c.Counters.Homes.Load(),
	}
}

// RescueDelay is when a request stops waiting for one node alone. Deadlines are told
// by the clock of the runtime, not by Config.Now, which may be set or be wrong.
func RescueDelay(ctx context.Context) time.Duration {
	if deadline, ok := ctx.Deadline(); ok {
		return min(MaxRescueDelay, max(time.Until(deadline)/4, time.Millisecond))
	}
	return MaxRescueDelay
}

// ReplicaDelay is late for what is done on behalf of a write that was routed here: it is
// over before the routing loses patience with this node.
func ReplicaDelay(ctx context.Context) time.Duration { return RescueDelay(ctx) / 8 * 7 }

// RunWithPlan runs try under the view of the moment, again while replicas turn
// out to know more.
func (c *Pool) RunWithPlan(ctx context.Context, key kv.Key, n int, try func(quorum.Plan) error) error {
	for range MaxRestarts {
		if c.Lifetime.Err() != nil {
			return ErrShuttingDown
		}
		p, err := quorum.NewPlan(c.Cluster.View(), key, n)
		if err != nil {
			return err
		}
		err = try(p)
		stale, ok := errors.AsType[*message.StaleViewError](err)
		if !ok {
			return err
		}
		if err := c.LearnView(stale); err != nil {
			return err
		}
		if ctx.Err() != nil {
			break
		}
	}
	return &kv.Error{
		Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
		Message: "the nodes do not yet agree on the cluster's layouts: try again in a moment",
	}
}

var ErrShuttingDown = &kv.Error{
	Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
	Message: "this node is shutting down: ask another",
}

// LearnView merges the view of a replica that refused because it knows more.
func (c *Pool) LearnView(stale *message.StaleViewError) error {
	c.Counters.restarts.Add(1)
	if err := c.Cluster.Learn(stale.View); err != nil {
		return &kv.Error{Code: kv.CodeInternal, Outcome: kv.NotApplied, Message: "learn a peer's layouts: " + err.Error()}
	}
	return nil
}

// CountFailure counts a request that did not reach its count, and returns its error.
func (c *Pool) CountFailure(err error) error {
	if e, ok := errors.AsType[*kv.Error](err); ok && (e.Code == kv.CodeQuorumUnreached || e.Code == kv.CodeTimeout) {
		c.Counters.unreached.Add(1)
	}
	return err
}

func (c *Pool) NewActor() vclock.Actor {
	for {
		if a := vclock.Actor(c.Random()); a != 0 {
			return a
		}
	}
}

// StampAfter returns a time later than all that is in the records.
func (c *Pool) StampAfter(records []kv.Record) kv.HLC {
	for _, r := range records {
		c.Clock.Hear(r.LatestStamp())
	}
	return c.Clock.Stamp()
}

// Sampling samples requests, to tell what they would have got with another n, r or w.
type Sampling struct {
	Reads, Writes whatif.Sampler
	Ledger        whatif.Ledger
}

// WhatIf returns the counts of this node's samples, by bucket.
func (c *Pool) WhatIf(p whatif.Period) whatif.Buckets { return c.Sampling.Ledger.Buckets(p, c.Now()) }

// noRepairs is where nothing is repaired.
type noRepairs struct{}

func (noRepairs) Missed(kv.NodeID, uint16, kv.Key) {}

func (noRepairs) Behind(kv.Key, int) {}

var (
	ErrQueueFull = &kv.Error{
		Code: kv.CodeOverloaded, Outcome: kv.NotApplied, RetryAfter: time.Second,
		Message: "too many requests wait for their turn at the key: spread the load over several keys",
	}
	ErrQueueTimeout = &kv.Error{
		Code: kv.CodeTimeout, Outcome: kv.NotApplied, Message: "the turn of the request did not come in time: nothing was written",
	}
)

// MaxQueue bounds the requests that wait for one key.
const MaxQueue = 1000
