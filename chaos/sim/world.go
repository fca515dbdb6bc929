package sim

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"maps"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/chaos/sim/check"
	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/chaos/sim/virtual"
	"github.com/starling-kv/starling/internal/base/invariant"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/admin"
	"github.com/starling-kv/starling/node/core"
	"github.com/starling-kv/starling/node/transport"
	"github.com/starling-kv/starling/ring"
)

// world is the state of one run: the machines, the network, the clients and their history. Only the
// scheduler's goroutine uses it.
type world struct {
	dotLog

	plan     plan.Plan
	sched    *virtual.Scheduler
	net      *virtual.Network
	view     ring.View
	machines []*machine
	clients  []*client
	watchers []*watcher
	history  *check.History

	databases []string // buckets that store the Redis databases; nil if the nodes do not serve Redis

	// wrapHandler, if set, adds the peer methods that a node serves outside its core.
	wrapHandler func(*core.Core, transport.Handler) transport.Handler
	// configure, if set, changes the settings with which a node starts.
	configure func(*machine, *core.World, *core.Options)

	// lifetime ends when the world stops. It limits the commands that call admin ports.
	lifetime    context.Context //nolint:containedctx // see above
	endLifetime context.CancelFunc

	violations []check.Violation
	invariants *invariant.Recorder

	tracked    []*conditions // of the attempts in progress
	nextPoll   time.Duration // when pollConditions looks at the nodes again
	worstClock time.Duration // the largest error of a node's clock during any attempt so far
	coverage   Coverage

	zero          time.Duration  // virtual time at which the plan began, once all nodes were in sync
	activeClients int            // number of clients that still have operations to run
	requests      sync.WaitGroup // goroutines of the client and operator requests in progress
	closing       sync.WaitGroup // goroutines that shut down crashed processes
	stopped       bool
	reviewing     bool // reviewConnections has been started
	heals         []*faultEnd

	convergeTime     time.Duration        // time that the replicas took to converge after the faults ended
	changeTime       time.Duration        // time that the last layout change took to finish after the faults ended
	reaped           uint64               // records that garbage collection changed, as counted by processes that have since crashed
	reapedBeforeHeal uint64               // records changed by garbage collection before the faults ended
	narrow           uint64               // completed rounds that left out a member, as counted by processes that have ended
	restored         int                  // number of values that the operator restored from quarantine
	saved            []admin.BackupRecord // records that saveRecord has copied, to be restored at the end
}

// faultEnd ends one fault. Only the first call of do has an effect.
type faultEnd struct {
	heal func()
}

func (h *faultEnd) do() {
	if h.heal != nil {
		h.heal()
		h.heal = nil
	}
}

// Run generates the operations and faults for a seed, and executes them in virtual time. The report's trace
// depends only on the seed and the configuration, not on the host or its load.
func Run(t *testing.T, seed uint64, cfg plan.Config) Report {
	t.Helper()
	return Execute(t, plan.Draw(seed, cfg))
}

// Execute runs a plan. It must not be called inside a synctest bubble.
func Execute(t *testing.T, p plan.Plan) Report {
	t.Helper()
	return ExecuteLogged(t, p, io.Discard)
}

// ExecuteLogged is like [Execute], but also writes every line of the trace to log.
func ExecuteLogged(t *testing.T, p plan.Plan, log io.Writer) Report {
	t.Helper()
	var report Report
	synctest.Test(t, func(*testing.T) {
		defer func() {
			if cause := recover(); cause != nil {
				panic(fmt.Sprintf("seed %d: %v", p.Seed, cause)) // a run of many seeds would not say which one to replay
			}
		}()
		w := newWorld(p)
		w.sched.Log = log
		report = w.run()
	})
	return report
}

func newWorld(p plan.Plan) *world { return newWorldOn(virtual.NewScheduler(), p) }

// newWorldOn returns a cluster that may share its scheduler with others.
func newWorldOn(g *virtual.Scheduler, p plan.Plan) *world {
	w := &world{plan: p, sched: g, net: virtual.NewNetwork(g, p.Seed), history: check.NewHistory(p, g.Now), dotLog: newDotLog()}
	w.lifetime, w.endLifetime = context.WithCancel(context.Background())
	w.invariants = invariant.StartRecording()
	w.view, w.net.Distance = p.InitialView(), p.Distance
	for i := range p.LastMachine() + 1 {
		w.machines = append(w.machines, newMachine(w, i))
	}
	for _, o := range p.Ops {
		for len(w.clients) <= o.Client {
			w.addClient()
		}
	}
	byTime := slices.Clone(p.Ops)
	slices.SortStableFunc(byTime, func(a, b plan.Op) int { return int(a.At - b.At) })
	for _, o := range byTime {
		c := w.clients[o.Client]
		c.ops = append(c.ops, o)
	}
	return w
}

func (w *world) addClient() *client {
	c := &client{w: w, index: len(w.clients), tokens: make(map[int][]clientToken)}
	w.clients = append(w.clients, c)
	return c
}

func (w *world) key(k int) kv.Key { return w.plan.Key(k) }

// start starts the nodes, waits until all are in sync, and then starts the clients.
func (w *world) start() {
	for _, m := range w.members() {
		if err := m.start(); err != nil {
			panic(err) // a start cannot fail before any fault has been injected
		}
	}
	for !w.allInSync() {
		w.wait(10 * time.Millisecond)
	}
	if w.plan.ReplicasOnly {
		w.sched.Schedule(w.sched.Now()+w.plan.ReplicasOnlyAt, "set replicas_only", w.enableReplicasOnly)
		if w.plan.ReplicasOnlyAt == 0 {
			w.wait(pledgeTime)
		}
	}
	if w.plan.Mix != nil {
		w.createBucket()
	}
	w.zero = w.sched.Now()
	w.activeClients = len(w.clients)
	for _, c := range w.clients {
		c.scheduleNext()
	}
	if w.plan.Watched {
		w.startWatcher(plan.Watcher{MaxConnection: 3 * time.Second})
	}
	if w.plan.Mix != nil {
		for _, schedule := range w.plan.Mix.Watchers {
			w.startWatcher(schedule)
		}
	}
}

// run executes the plan, heals the cluster, runs the final checks, and stops all nodes.
func (w *world) run() Report {
	w.start()
	for _, f := range w.plan.Faults {
		w.scheduleFault(f)
	}
	end := false
	w.sched.Schedule(w.zero+w.plan.Length, "end of the plan", func() { end = true })
	w.sched.Run(func() bool {
		w.history.TimeLeapt = w.history.TimeLeapt || slices.ContainsFunc(w.machines, (*machine).isDaysAhead)
		w.pollConditions()
		return end && w.activeClients == 0
	})
	w.reapedBeforeHeal = w.reapedSoFar()
	w.checkProgress()
	switch {
	case !w.healCluster():
	case w.plan.Mix != nil:
		w.checkWatchers("watch", w.listWatchedKeys())
		w.checkMixedState()
	default:
		w.checkWatchers("watch", w.listWatchedKeys())
		w.checkFinalState()
		w.restoreSaved()
		w.restoreQuarantine()
		w.restoreForeignBackup()
	}
	w.reportInvariants()
	w.stop()
	return w.buildReport()
}

// reapedSoFar returns the number of records that tombstone garbage collection has changed in the whole
// cluster. Only the node that leads a collection counts its records, so replicas are not counted twice.
func (w *world) reapedSoFar() uint64 {
	sum := w.reaped
	for _, m := range w.machines {
		if m.process != nil {
			sum += m.process.ReapStats().Reaped
		}
	}
	return sum
}

// wait runs the cluster for the duration d of virtual time.
func (w *world) wait(d time.Duration) {
	end := false
	w.sched.Schedule(w.sched.Now()+d, "waited", func() { end = true })
	w.sched.Run(func() bool { return end })
}

// stop crashes all processes, and waits for their goroutines and for all requests to finish.
func (w *world) stop() {
	w.stopped = true
	// A test's own reads of a store take virtual time, in which a node may have posted a call. A crash ends only admitted calls.
	w.sched.Run(func() bool { return true })
	for _, m := range w.machines {
		m.crash(loseNothing, true)
		if m.replaced != nil {
			m.replaced.crash(loseNothing, true)
		}
	}
	w.endLifetime()
	synctest.Wait()
	w.closing.Wait()
	w.requests.Wait()
	w.stopInvariants()
}

// failAttempts ends all client requests in progress at a crashed process, giving each a connection-lost
// error.
func (w *world) failAttempts(p *process) {
	pending := slices.SortedFunc(maps.Keys(p.attempts), func(a, b *attempt) int { return cmp.Or(a.op.ID-b.op.ID, a.tries-b.tries) })
	for _, a := range pending {
		delete(p.attempts, a)
		w.sched.Schedule(w.sched.Now(), fmt.Sprintf("#%d loses its node", a.op.ID), func() { a.finish(result{err: errConnectionLost}) })
	}
}

// clientDone is called by each client after its last operation.
func (w *world) clientDone() { w.activeClients-- }

// opDone is called after each operation has ended. It checks the result of a read, and may copy the key's
// record for a later restore.
func (w *world) opDone(r *check.Operation) {
	w.saveRecord(r)
	if r.Kind == plan.Read && r.Outcome == check.OK && !w.mayBeFromRemovedSide(r) {
		w.recordLossesOfRemovedNodes()
		w.violations = append(w.violations, w.history.CheckRead(r)...)
	}
}

func (w *world) violatef(checker, format string, args ...any) {
	w.violations = append(w.violations, check.NewViolation(checker, format, args...))
}

// without returns a copy of list that does not contain p.
func without[T any](list []*T, p *T) []*T {
	return slices.DeleteFunc(slices.Clone(list), func(q *T) bool { return q == p })
}
