package fanout

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

// This file decides when a home, the replica that orders a key's writes, is replaced. A failover is costly,
// because the new home must store a new epoch and catch up with a quorum. Under overload it would only add
// work, so a home is replaced only if it completes no requests at all. Safety does not depend on any of these
// decisions.

const (
	// WatchDelay is how long a request waits for a key's home (leader replica) before a [Monitor] starts to
	// check that node for failure. A home waits equally long for its own store.
	WatchDelay = 100 * time.Millisecond
	// SilenceLimit is how long a monitored node may show no sign of life.
	SilenceLimit = 200 * time.Millisecond
	// LargeSilenceLimit replaces SilenceLimit while the node works on a large step (an atomic change of many
	// records), because Go's garbage collector then delays its replies.
	LargeSilenceLimit = 5 * time.Second
	// minStuckLimit is the minimum time that a monitor waits for a node that replies to probes but completes
	// no requests.
	minStuckLimit = time.Second
	// tickInterval is how often a monitor checks its node.
	tickInterval = 25 * time.Millisecond
	// AvoidTime is how long a replica that has failed as a key's home (leader) is tried only after the other
	// replicas.
	AvoidTime = 5 * time.Second
)

// TickCredit returns how much time to add to a monitored node's silence after a tick that lasted took. A late
// tick adds less than a punctual one, because it shows that this node is short of CPU. The monitored node
// probably is too, and its reply may be waiting here unread.
func TickCredit(took time.Duration) time.Duration {
	return min(max(2*tickInterval-took, tickInterval/4), tickInterval)
}

// AwaitTick waits for one tick and returns how long that took. It returns false if stop is closed or the node shuts down.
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

// liveness is a monitor's knowledge of the node that it watches. Its durations are sums of [TickCredit].
type liveness struct {
	waiting    int           // number of requests that wait for the node
	stuckLimit time.Duration // limit for the field stuck: a third of the longest timeout that a waiting request had left
	probing    bool          // a probe is in flight
	progress   uint64        // progress counter in the node's last reply to a probe

	silent time.Duration // time since the node's last sign of life
	stuck  time.Duration // time since the node last completed a request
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

// tick advances the monitor's timers by credit, and returns its next action. A monitor keeps running briefly
// after its last request has ended, so that it can detect a failure even if each request times out sooner.
func (l *liveness) tick(credit time.Duration) monitorAction {
	l.silent, l.stuck, l.idle = l.silent+credit, l.stuck+credit, l.idle+credit
	if l.waiting > 0 {
		l.idle = 0
	}
	limit := SilenceLimit
	if l.progress&LargeStepFlag != 0 {
		limit = LargeSilenceLimit
	}
	switch {
	case l.silent >= limit, l.waiting > 0 && l.stuck >= max(l.stuckLimit, minStuckLimit):
		return reportFailure
	case l.idle > SilenceLimit:
		return stopWatching
	case !l.probing && l.silent >= SilenceLimit/4:
		return sendProbe
	}
	return keepWatching
}

// noteProgress records that the node has completed something.
func (l *liveness) noteProgress() { l.silent, l.stuck = 0, 0 }

// noteProbe records the result of a probe. A node of release 0.3 refuses probes; its refusal shows that it is
// running, but not that it makes progress.
func (l *liveness) noteProbe(progress uint64, err error) {
	l.probing = false
	switch {
	case err == nil && progress != l.progress:
		l.progress = progress
		l.noteProgress()
	case err == nil, errors.Is(err, message.ErrOutdated):
		l.silent = 0
	}
}

// Monitor detects the failure of one node on behalf of all requests that have waited for that node longer
// than WatchDelay, so that more requests add no probes and no timers. It probes a remote node. For the local
// node, it watches the store.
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

// Unwatch removes a waiting request from the monitor m, which may be nil. served says that the monitored node
// has carried out the request.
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

// advanceMonitor counts a tick, and removes the monitor if the node has failed or no request waits for it any
// more.
func (p *Pool) advanceMonitor(m *Monitor, took time.Duration) monitorAction {
	storeWorks := m.node == p.Self && p.StoreStall() < took
	p.monitors.mu.Lock()
	defer p.monitors.mu.Unlock()
	if storeWorks {
		m.state.noteProgress()
	}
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

// HomeDelay returns how long a request waits for its key's home (leader replica) before a [Monitor] starts to
// check that replica for failure.
func HomeDelay(ctx context.Context) time.Duration {
	return max(min(WatchDelay, OwnerDelay(ctx)/2), time.Millisecond)
}

// LargeStepFlag is set in the result of [home.Sequencer.Progress] while the node works on a large step, an
// atomic change of many records.
const LargeStepFlag = 1 << 62

// HomeDiskTimeout is how long the home (leader replica) of a key waits for its own disk after a quorum of
// other replicas has stored a write. It is also how long a new home waits for optional replies.
const HomeDiskTimeout = 250 * time.Millisecond

// OwnerDelay returns how long a script or command waits for the replica that runs it before the next replica
// is tried too, in a bucket that is not linearizable. The delay is long because scripts on one key queue up,
// and the next replica would have to wait for the key's lease anyway.
func OwnerDelay(ctx context.Context) time.Duration {
	deadline, ok := ctx.Deadline()
	if !ok {
		return message.MaxTimeout
	}
	return max(time.Until(deadline)/2, time.Millisecond)
}

// Avoid makes requests choose the node id last as a key's home (leader replica), for [AvoidTime]. It is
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
	return slices.ContainsFunc(pl.Owners(pl.N), p.IsAvoided)
}

// IsDownOrAvoided reports whether a node is unreachable or has recently failed, so that other replicas are
// tried before it.
func (p *Pool) IsDownOrAvoided(id kv.NodeID) bool { return p.IsUnreachable(id) || p.IsAvoided(id) }

// IsUnreachable reports whether gossip believes another node to be dead, or there is no connection to it.
func (p *Pool) IsUnreachable(id kv.NodeID) bool {
	return id != p.Self && (!p.Cluster.Alive(id) || !p.Replicas.Connected(id))
}
