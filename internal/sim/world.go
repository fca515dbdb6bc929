package sim

import (
	"fmt"
	"io"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/internal/sim/check"
	"github.com/starling-kv/starling/internal/sim/plan"
	"github.com/starling-kv/starling/internal/sim/virtual"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/admin"
	"github.com/starling-kv/starling/ring"
)

// world is one run: nodes, network, clients, and what they saw.
type world struct {
	dotLog

	plan     plan.Plan
	sched    *virtual.Scheduler
	net      *virtual.Network
	view     ring.View
	machines []*machine
	clients  []*client
	watcher  *watcher
	history  *check.History

	databases []string // the buckets behind the nodes' Redis ports; nil if the nodes have no such port

	violations []check.Violation

	zero          time.Duration  // when the plan begins: once all nodes are in good standing
	activeClients int            // clients that are not done
	requests      sync.WaitGroup // of clients, under way
	closing       sync.WaitGroup // processes that end
	stopped       bool
	reviewing     bool // connections of nodes that are gone end
	heals         []*faultEnd

	convergeTime     time.Duration // what the healed replicas took to be the same
	changeTime       time.Duration // what the last change of the layout took to end
	reaped           uint64        // records that ended processes changed in rounds of reaping
	reapedBeforeHeal uint64        // those that were reaped before all was healed
	restored         int           // values that a person restored from quarantine
	saved            []admin.Late  // what backups have
}

// faultEnd is the end of one fault. It comes once.
type faultEnd struct {
	heal func()
}

func (h *faultEnd) do() {
	if h.heal != nil {
		h.heal()
		h.heal = nil
	}
}

// Run draws the plan of a seed and carries it out in virtual time. One seed is
// one history: the report's trace is the same in every process, whatever the
// machine does meanwhile.
func Run(t *testing.T, seed uint64, cfg plan.Config) Report {
	t.Helper()
	return Execute(t, plan.Draw(seed, cfg))
}

// Execute carries out a plan. It must not be called inside a bubble.
func Execute(t *testing.T, p plan.Plan) Report {
	t.Helper()
	return ExecuteLogged(t, p, io.Discard)
}

// ExecuteLogged is [Execute]. It writes a line for everything that goes into
// the trace to log.
func ExecuteLogged(t *testing.T, p plan.Plan, log io.Writer) Report {
	t.Helper()
	var report Report
	synctest.Test(t, func(*testing.T) {
		w := newWorld(p)
		w.sched.Log = log
		report = w.run()
	})
	return report
}

func newWorld(p plan.Plan) *world {
	g := virtual.NewScheduler()
	w := &world{plan: p, sched: g, net: virtual.NewNetwork(g, p.Seed), history: check.NewHistory(p, g.Now), dotLog: newDotLog()}
	w.view = p.InitialView()
	for i := range p.LastMachine() + 1 {
		w.machines = append(w.machines, newMachine(w, i))
	}
	for _, o := range p.Ops {
		for len(w.clients) <= o.Client {
			w.clients = append(w.clients, &client{w: w, index: len(w.clients), tokens: make(map[int][]clientToken)})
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

func (w *world) key(k int) kv.Key { return w.plan.Key(k) }

// start starts the nodes and, once all are in good standing, the clients.
func (w *world) start() {
	for _, m := range w.members() {
		if err := m.start(); err != nil {
			panic(err) // nothing is wrong yet
		}
	}
	for !w.allInSync() {
		w.wait(10 * time.Millisecond)
	}
	w.zero = w.sched.Now()
	w.activeClients = len(w.clients)
	for _, c := range w.clients {
		c.scheduleNext()
	}
	if w.plan.Watched {
		w.watcher = w.startWatcher()
	}
}

func (w *world) run() Report {
	w.start()
	for _, f := range w.plan.Faults {
		w.scheduleFault(f)
	}
	end := false
	w.sched.Schedule(w.zero+w.plan.Length, "end of the plan", func() { end = true })
	w.sched.Run(func() bool { return end && w.activeClients == 0 })
	w.reapedBeforeHeal = w.reapedSoFar()
	if w.healCluster() {
		w.checkWatcher()
		w.checkFinalState()
		w.restoreSaved()
		w.restoreQuarantine()
		w.restoreForeignBackup()
	}
	w.stop()
	return w.buildReport()
}

// reapedSoFar counts the records that nodes changed in rounds that they drove.
func (w *world) reapedSoFar() uint64 {
	sum := w.reaped
	for _, m := range w.machines {
		if m.process != nil {
			sum += m.process.Reaping().Reaped
		}
	}
	return sum
}

// wait lets virtual time pass.
func (w *world) wait(d time.Duration) {
	end := false
	w.sched.Schedule(w.sched.Now()+d, "waited", func() { end = true })
	w.sched.Run(func() bool { return end })
}

// stop ends all processes, and waits for everything that they began.
func (w *world) stop() {
	w.stopped = true
	for _, m := range w.machines {
		m.crash(loseNothing, true)
		if m.replaced != nil {
			m.replaced.crash(loseNothing, true)
		}
	}
	synctest.Wait()
	w.closing.Wait()
	w.requests.Wait()
}

// failAttempts tells the clients of a process that it has ended.
func (w *world) failAttempts(p *process) {
	orphans := make([]*attempt, 0, len(p.attempts))
	for a := range p.attempts {
		orphans = append(orphans, a)
	}
	slices.SortFunc(orphans, func(a, b *attempt) int { return a.op.ID - b.op.ID })
	for _, a := range orphans {
		delete(p.attempts, a)
		w.sched.Schedule(w.sched.Now(), fmt.Sprintf("#%d loses its node", a.op.ID), func() { a.finish(result{err: errConnectionLost}) })
	}
}

// clientDone is called by each client once it is done.
func (w *world) clientDone() { w.activeClients-- }

// opDone is called after each operation.
func (w *world) opDone(r *check.Operation) {
	w.saveRecord(r)
	if r.Kind == plan.Read && r.Outcome == check.OK && !w.mayBeFromRemovedSide(r) {
		w.violations = append(w.violations, w.history.CheckRead(r)...)
	}
}

func (w *world) violatef(checker, format string, args ...any) {
	w.violations = append(w.violations, check.NewViolation(checker, format, args...))
}

// without takes p out of list.
func without[T any](list []*T, p *T) []*T {
	return slices.DeleteFunc(slices.Clone(list), func(q *T) bool { return q == p })
}
