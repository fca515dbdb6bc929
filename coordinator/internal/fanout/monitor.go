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

// This file decides when a home is replaced. A new home must store an epoch and catch up, so replacing a home that is
// only busy adds work, and on overloaded nodes the next home is late too. A home is therefore replaced only if it serves
// nobody. Safety does not depend on any of these decisions.

const (
	// WatchDelay is how long a request waits for a home, or a home for its store, before a [Monitor] takes over.
	WatchDelay = 100 * time.Millisecond
	// SilenceLimit is how long a monitored node may show no sign of life.
	SilenceLimit = 200 * time.Millisecond
	// LargeSilenceLimit replaces it while the node works on a large step, whose garbage collection delays replies.
	LargeSilenceLimit = 5 * time.Second
	// minStuckLimit is the least time for which a home that replies to probes may complete nothing.
	minStuckLimit = time.Second
	// tickInterval is how often a monitor looks at its node.
	tickInterval = 25 * time.Millisecond
	// AvoidTime is how long an owner that has failed as a home comes last.
	AvoidTime = 5 * time.Second
)

// TickCredit returns how much silence is counted for a tick that took the given time. A late tick shows that this node
// lacks processor time. The other node probably does too, and its reply may be waiting here unread.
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

// liveness is what a monitor knows of its node. Its durations are sums of [TickCredit].
type liveness struct {
	waiting    int           // requests
	stuckLimit time.Duration // a third of the longest time that a waiting request had left
	probing    bool          // a probe is in flight
	progress   uint64        // from the last reply to a probe

	silent time.Duration // since the last sign of life
	stuck  time.Duration // since the node last completed something
	idle   time.Duration // since a request last waited
}

// monitorAction is what a monitor does after a tick.
type monitorAction uint8

const (
	keepWatching monitorAction = iota
	sendProbe
	reportFailure
	stopWatching
)

// tick advances the time and returns what to do. A monitor outlasts its requests for a moment, so that requests with
// short timeouts add up to one observation.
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

// noteProbe records the result of a probe. A node of release 0.3 refuses probes, which shows only that it runs.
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

// Monitor watches one node for all requests that have waited for it longer than WatchDelay, so that more requests add
// no probes and no timers. It probes a remote node. For this node, it watches the store.
type Monitor struct {
	node   kv.NodeID
	Failed chan struct{} // closed when the node is given up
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
		p.Spawn(func() { p.runMonitor(m) }) //nolint:contextcheck // it outlives the request, which shutdown ends too
	}
	if deadline, ok := ctx.Deadline(); ok {
		m.state.stuckLimit = max(m.state.stuckLimit, time.Until(deadline)/3)
	}
	m.state.waiting++
	return m
}

// Unwatch ends the wait of a request. served says that the node has carried it out. m may be nil.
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

// Failure returns a channel that is closed when the node is given up. For a nil monitor it is never ready.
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

// advanceMonitor counts a tick, and removes the monitor if that was its last.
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

// probeHome asks the monitored node for its progress, and does not wait for the reply.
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

// IsDiskHung reports whether this node has given up on its store, and the store has not recovered since.
func (p *Pool) IsDiskHung() bool {
	_, avoided := p.avoided.Load(p.Self)
	return avoided && p.StoreStall() >= WatchDelay
}

// StoreStall returns for how long the local store has completed nothing. A large step occupies the store for seconds at
// a time, and replacing its home would only start the step again elsewhere. While one is under way, a stall therefore
// counts only once it is longer than any request may wait.
func (p *Pool) StoreStall() time.Duration {
	stall := p.Local.Stalled()
	if stall < message.MaxTimeout && p.LargeSteps.Load() > 0 {
		return 0
	}
	return stall
}

// HomeDelay returns how long a request waits for its home before a [Monitor] takes over.
func HomeDelay(ctx context.Context) time.Duration {
	return max(min(WatchDelay, OwnerDelay(ctx)/2), time.Millisecond)
}

// LargeStepFlag is set in the result of [home.Sequencer.Progress] while a large step is under way.
const LargeStepFlag = 1 << 62

// HomeDiskTimeout is how far a home's own disk may lag behind a quorum, and how long a new home waits for optional replies.
const HomeDiskTimeout = 250 * time.Millisecond

// OwnerDelay returns how long a program waits for a replica that runs it under a lease, before the next replica is
// tried too. The delay is long because programs queue up, and the next replica would have to wait for the lease anyway.
func OwnerDelay(ctx context.Context) time.Duration {
	deadline, ok := ctx.Deadline()
	if !ok {
		return message.MaxTimeout
	}
	return max(time.Until(deadline)/2, time.Millisecond)
}

// Avoid moves a node that was silent, or whose disk hangs, to the end of the order of homes for [AvoidTime].
func (p *Pool) Avoid(id kv.NodeID) { p.avoided.Store(id, time.Now()) }

// StopAvoiding undoes [Pool.Avoid].
func (p *Pool) StopAvoiding(id kv.NodeID) { p.avoided.Delete(id) }

// Avoids reports whether [Pool.Avoid] is still in effect for a node.
func (p *Pool) Avoids(id kv.NodeID) bool {
	at, ok := p.avoided.Load(id)
	if !ok {
		return false
	}
	since, _ := at.(time.Time) // nothing else is stored
	if time.Since(since) < AvoidTime || id == p.Self && p.IsDiskHung() {
		return true
	}
	p.avoided.Delete(id)
	return false
}

// AvoidsAnyOwner reports whether any replica of the plan is avoided.
func (p *Pool) AvoidsAnyOwner(pl quorum.Plan) bool {
	return slices.ContainsFunc(pl.Owners(pl.N), p.Avoids)
}

// Away reports whether a node is unreachable or avoided, so that other replicas are tried before it.
func (p *Pool) Away(id kv.NodeID) bool { return p.IsUnreachable(id) || p.Avoids(id) }

// IsUnreachable reports whether gossip believes another node to be dead, or there is no connection to it.
func (p *Pool) IsUnreachable(id kv.NodeID) bool {
	return id != p.Self && (!p.Cluster.Alive(id) || !p.Replicas.Connected(id))
}
