package fanout

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/kv"
)

// This file detects failed leaders. In a linearizable bucket, each key has a leader replica, called its home,
// that orders the key's writes.
//
// A failover is costly, because the new leader must record its term on disk and catch up with a quorum. Under
// overload it would only add work, so a leader is replaced only if it completes no requests at all. Safety
// does not depend on any of these decisions.

const (
	// WatchDelay is how long a request in a linearizable bucket waits for its key's leader before failure
	// detection starts. If this node is the leader, failure detection watches the local store.
	WatchDelay = 100 * time.Millisecond
	// SilenceLimit is how long a monitored node nearby may show no sign of life.
	SilenceLimit = 200 * time.Millisecond
	// LargeSilenceLimit is how long a monitored node may show no sign of life while it commits an atomic
	// change of many records. The limit is long because Go's garbage collector then delays the node's
	// replies.
	LargeSilenceLimit = 5 * time.Second
	// minStuckLimit is the minimum time that a monitor waits for a node that replies to probes but completes
	// no requests.
	minStuckLimit = time.Second
	// tickInterval is how often a monitor checks its node.
	tickInterval = 25 * time.Millisecond
	// AvoidTime is how long a replica is the last choice for leader after it has failed in that role. Only
	// the keys of linearizable buckets have leaders.
	AvoidTime = 5 * time.Second
)

// TickCredit returns how much time to count against a silent node, given how long one tick of the failure
// detector really took.
//
// A tick that ran late counts for less, because it shows that this node is short of CPU. The silent node
// probably is too, and its reply may even be waiting here unread.
func TickCredit(took time.Duration) time.Duration {
	return min(max(2*tickInterval-took, tickInterval/4), tickInterval)
}

// AwaitTick sleeps for tickInterval, the time between two checks of a monitored node, and returns how long
// the sleep really took. It returns false if stop is closed or this node shuts down.
func (p *Pool) AwaitTick(stop <-chan struct{}) (took time.Duration, ok bool) {
	begun, timer := time.Now(), p.AcquireTimer(tickInterval)
	defer p.ReleaseTimer(timer)
	select {
	case <-timer.C:
		return time.Since(begun), true
	case <-stop:
	case <-p.Lifetime.Done():
	}
	return 0, false
}

// liveness is the failure detector's state for one watched node. Its timers run slow while this node is short
// of CPU, so that overload is not mistaken for a failure: see [TickCredit].
type liveness struct {
	waiting int // number of requests that wait for the node
	// stuckLimit is how long the monitored node may go without completing a request. Each waiting request
	// raises it to at least a third of that request's remaining timeout.
	stuckLimit time.Duration
	probing    bool   // a probe is in flight
	progress   uint64 // the node's count of completed requests, as it last reported it

	roundTrip time.Duration // to the monitored node
	across    time.Duration // the longest round trip that the monitored node may need to complete a request

	silent time.Duration // time since the node's last sign of life
	stuck  time.Duration // time since the monitored node last completed a request
	idle   time.Duration // time since a request last waited for the node
}

// monitorAction is what a monitor does after a tick.
type monitorAction uint8

const (
	keepWatching monitorAction = iota
	sendProbe
	reportFailure
	stopWatching
)

// tick advances the failure detector's timers by the given time, and returns what the detector should do
// next.
//
// The detector keeps running briefly after the last request has stopped waiting for the node. Otherwise,
// requests with very short timeouts would never wait long enough to detect a failure.
func (l *liveness) tick(credit time.Duration) monitorAction {
	l.silent, l.stuck, l.idle = l.silent+credit, l.stuck+credit, l.idle+credit
	if l.waiting > 0 {
		l.idle = 0
	}
	limit := SilenceLimit
	if l.progress&LargeStepFlag != 0 {
		limit = LargeSilenceLimit
	}
	isSilent := l.silent >= deadline.AddDistance(limit, l.roundTrip)
	isStuck := l.stuck >= deadline.AddDistance(max(l.stuckLimit, minStuckLimit), l.across)
	switch {
	case isSilent, l.waiting > 0 && isStuck:
		return reportFailure
	case l.idle > deadline.AddDistance(SilenceLimit, l.roundTrip):
		return stopWatching
	case !l.probing && l.silent >= SilenceLimit/4:
		return sendProbe
	}
	return keepWatching
}

// noteProgress resets the failure timers, because the monitored node has completed a request or a write.
func (l *liveness) noteProgress() { l.silent, l.stuck = 0, 0 }

// noteProbe records the reply to a health check, in which a node reports how many requests it has completed.
func (l *liveness) noteProbe(progress uint64, err error) {
	l.probing = false
	switch {
	case err == nil && progress != l.progress:
		l.progress = progress
		l.noteProgress()
	case err == nil:
		l.silent = 0
	}
}

// Monitor detects the failure of one node. Requests start to use it once they have waited for that node
// longer than WatchDelay. They all share one Monitor, so the number of probes and timers does not grow with
// the load. A Monitor probes a remote node. For the local node, it watches the store.
type Monitor struct {
	node   kv.NodeID
	Failed chan struct{} // closed when the monitor declares the node failed
	state  liveness      // guarded by monitors.mu
}

// monitors holds the running monitors. The zero value is ready, and safe for concurrent use.
type monitors struct {
	mu     sync.Mutex
	byNode map[kv.NodeID]*Monitor
}

// Watch registers a waiting request with the monitor of a node, and starts the monitor if necessary.
// The caller must pass the result to [Pool.Unwatch].
func (p *Pool) Watch(ctx context.Context, id kv.NodeID) *Monitor {
	p.monitors.mu.Lock()
	defer p.monitors.mu.Unlock()
	m := p.monitors.byNode[id]
	if m == nil {
		m = &Monitor{node: id, Failed: make(chan struct{})}
		if p.monitors.byNode == nil {
			p.monitors.byNode = make(map[kv.NodeID]*Monitor)
		}
		p.monitors.byNode[id] = m
		p.Spawn(func() { p.runMonitor(m) }) //nolint:contextcheck // the monitor outlives the request, and ends on Close
	}
	if deadline, ok := ctx.Deadline(); ok {
		m.state.stuckLimit = max(m.state.stuckLimit, time.Until(deadline)/3)
	}
	m.state.waiting++
	return m
}

// Unwatch undoes [Pool.Watch] when a request stops waiting for a node. Pass served=true if the node carried
// out the request, which proves that it is working. m may be nil.
func (p *Pool) Unwatch(m *Monitor, served bool) {
	if m == nil {
		return
	}
	p.monitors.mu.Lock()
	defer p.monitors.mu.Unlock()
	if m.state.waiting--; served {
		m.state.noteProgress()
	}
}

// Failure returns a channel that is closed when the monitor declares its node failed. For a nil monitor the
// channel is never ready.
func (m *Monitor) Failure() <-chan struct{} {
	if m == nil {
		return nil
	}
	return m.Failed
}

// runMonitor watches a node until it fails or nobody waits for it.
func (p *Pool) runMonitor(m *Monitor) {
	for action := sendProbe; action == sendProbe || action == keepWatching; {
		if action == sendProbe && m.node != p.Self {
			p.probeHome(m)
		}
		took, ok := p.AwaitTick(nil)
		if !ok {
			return
		}
		action = p.advanceMonitor(m, took)
	}
}

// advanceMonitor updates m after one tick, and returns its next action. It unregisters m if the monitored
// node has failed, or if requests have stopped waiting for that node.
func (p *Pool) advanceMonitor(m *Monitor, took time.Duration) monitorAction {
	storeWorks := m.node == p.Self && p.StoreStall() < took
	roundTrip, across := p.RoundTrip(m.node), p.RoundTripAcross()
	p.monitors.mu.Lock()
	defer p.monitors.mu.Unlock()
	if storeWorks {
		m.state.noteProgress()
	}
	m.state.roundTrip, m.state.across = roundTrip, across
	action := m.state.tick(TickCredit(took))
	if action == reportFailure {
		p.Avoid(m.node)
		close(m.Failed)
	}
	if action == reportFailure || action == stopWatching {
		delete(p.monitors.byNode, m.node)
	}
	return action
}

// probeHome asks the monitored node how many requests it has completed, and does not wait for the reply.
func (p *Pool) probeHome(m *Monitor) {
	p.monitors.mu.Lock()
	m.state.probing = true
	p.monitors.mu.Unlock()
	ctx, cancel := p.WithTimeout(p.Lifetime, p.Defaults.Timeout)
	p.Replicas.Progress(ctx, m.node, func(progress uint64, err error) {
		cancel()
		p.monitors.mu.Lock()
		defer p.monitors.mu.Unlock()
		m.state.noteProbe(progress, err)
	})
}

// IsDiskHung reports whether this node has declared its own store failed, and the store has not recovered
// since.
func (p *Pool) IsDiskHung() bool {
	_, avoided := p.avoided.Load(p.Self)
	return avoided && p.StoreStall() >= WatchDelay
}

// StoreStall returns for how long the local store has completed nothing. During a large step (an atomic
// change of many records), it ignores stalls shorter than the longest request timeout. Such a step occupies
// the store for seconds at a time, and a failover would only restart it on another node.
func (p *Pool) StoreStall() time.Duration {
	stall := p.Local.Stalled()
	if stall < message.MaxTimeout && p.LargeSteps.Load() > 0 {
		return 0
	}
	return stall
}

// HomeDelay returns how long a request in a linearizable bucket waits for its key's leader before failure
// detection starts.
func HomeDelay(ctx context.Context) time.Duration {
	if deadline, ok := ctx.Deadline(); ok {
		return max(min(WatchDelay, time.Until(deadline)/4), time.Millisecond)
	}
	return WatchDelay
}

// LargeStepFlag is a bit that a node sets in its replies to health checks while it commits an atomic change
// of many records. Other nodes then wait longer before they declare it failed. The other bits of the reply
// count completed requests: see [home.Sequencer.Progress].
const LargeStepFlag = 1 << 62

// HomeDiskTimeout is how long a key's leader in a linearizable bucket waits for its own disk, after a quorum
// of other replicas has stored a write.
//
// It also limits the time that a new leader spends comparing Merkle trees with other replicas. That
// comparison is only an optimization.
const HomeDiskTimeout = 250 * time.Millisecond

// Avoid makes a node the last choice for leader in linearizable buckets, for the next [AvoidTime]. It is
// called for a node that was silent or whose disk hangs.
func (p *Pool) Avoid(id kv.NodeID) { p.avoided.Store(id, time.Now()) }

// StopAvoiding undoes [Pool.Avoid].
func (p *Pool) StopAvoiding(id kv.NodeID) { p.avoided.Delete(id) }

// IsAvoided reports whether [Pool.Avoid] is still in effect for a node.
func (p *Pool) IsAvoided(id kv.NodeID) bool {
	at, ok := p.avoided.Load(id)
	if !ok {
		return false
	}
	since, _ := at.(time.Time) // the map holds no other type
	if time.Since(since) < AvoidTime || id == p.Self && p.IsDiskHung() {
		return true
	}
	p.avoided.Delete(id)
	return false
}

// AvoidsAnyOwner reports whether [Pool.Avoid] is in effect for any replica of the plan.
func (p *Pool) AvoidsAnyOwner(pl quorum.Plan) bool {
	return slices.ContainsFunc(pl.View.Owners(pl.Partition, pl.N), p.IsAvoided)
}

// IsDownOrAvoided reports whether a node is unreachable or has recently failed, so that other replicas are
// tried before it.
func (p *Pool) IsDownOrAvoided(id kv.NodeID) bool { return p.IsUnreachable(id) || p.IsAvoided(id) }

// IsUnreachable reports whether gossip believes another node to be dead, or there is no connection to it.
func (p *Pool) IsUnreachable(id kv.NodeID) bool {
	return id != p.Self && (!p.Cluster.Alive(id) || !p.Replicas.Connected(id))
}
