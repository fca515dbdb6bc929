package sim

import (
	"fmt"
	"io"
	"slices"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api"
	"github.com/starling-kv/starling/ring"
	"github.com/starling-kv/starling/vclock"
)

// Partitions of every simulated cluster: few, so that keys share them.
const Partitions = 8

// world is one run: nodes, network, clients, and what they saw.
type world struct {
	dotLog

	plan     Plan
	sched    *Scheduler
	net      *Network
	view     ring.View
	machines []*machine
	clients  []*client
	watcher  *watcher
	history  *History

	databases []string // the buckets behind the nodes' Redis ports; nil if the nodes have no such port

	violations []Violation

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
	saved            []api.Late    // what backups have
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
func Run(t *testing.T, seed uint64, cfg Config) Report {
	t.Helper()
	return Execute(t, Draw(seed, cfg))
}

// Execute carries out a plan. It must not be called inside a bubble.
func Execute(t *testing.T, p Plan) Report {
	t.Helper()
	return ExecuteLogged(t, p, io.Discard)
}

// ExecuteLogged is [Execute]. It writes a line for everything that goes into
// the trace to log.
func ExecuteLogged(t *testing.T, p Plan, log io.Writer) Report {
	t.Helper()
	var report Report
	synctest.Test(t, func(*testing.T) {
		w := newWorld(p)
		w.sched.Log = log
		report = w.run()
	})
	return report
}

func newWorld(p Plan) *world {
	g := NewScheduler()
	w := &world{plan: p, sched: g, net: NewNetwork(g, p.Seed), history: NewHistory(p, g.Now), dotLog: newDotLog()}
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
	slices.SortStableFunc(byTime, func(a, b Op) int { return int(a.At - b.At) })
	for _, o := range byTime {
		c := w.clients[o.Client]
		c.ops = append(c.ops, o)
	}
	return w
}

// Members describes the first so many machines.
func Members(nodes int) []ring.Member {
	members := make([]ring.Member, nodes)
	for i := range members {
		members[i] = ring.Member{ID: NodeID(i), Name: "n" + strconv.Itoa(i), Address: fmt.Sprintf("n%d:1", i), Weight: 1}
	}
	return members
}

// initialView is the one layout of a cluster.
func initialView(nodes int) ring.View {
	layout, err := ring.Compute(ring.ClusterID{1}, 1, Members(nodes), Partitions, nil)
	if err != nil {
		panic(err) // the members are right
	}
	view, err := ring.View{}.With(layout)
	if err != nil {
		panic(err) // an empty view takes any layout
	}
	return view
}

func (w *world) key(k int) kv.Key { return w.plan.Key(k) }

func (p Plan) Key(k int) kv.Key {
	key := DefaultKey(k)
	if k == p.HomedKey-1 {
		key.Bucket = HomedBucket
	}
	return key
}

func DefaultKey(k int) kv.Key { return kv.Key{Bucket: "b", Name: "k" + strconv.Itoa(k)} }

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

// scheduleFault schedules a fault and its end.
func (w *world) scheduleFault(f Fault) {
	if f.Kind == Rollback {
		m := w.machines[f.Node]
		w.sched.Schedule(w.zero+f.At-f.RollbackAge(), "backup of "+m.name, func() {
			if !m.newDirectory { // otherwise there is nothing yet
				m.snapshot, m.snapshotAt = m.disk.Clone(), w.history.NextSeq()
			}
		})
	}
	w.sched.Schedule(w.zero+f.At, f.String(), func() {
		h := &faultEnd{heal: w.injectFault(f)}
		w.heals = append(w.heals, h)
		w.sched.Schedule(w.zero+f.At+f.For, "end of "+f.String(), h.do)
	})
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
func (w *world) opDone(r *Operation) {
	w.saveRecord(r)
	if r.Kind == Read && r.Outcome == OK && !w.mayBeFromRemovedSide(r) {
		w.violations = append(w.violations, w.history.CheckRead(r)...)
	}
}

func (w *world) violatef(checker, format string, args ...any) {
	w.violations = append(w.violations, NewViolation(checker, format, args...))
}

// dotLog are the dots seen anywhere in a run, with what they stood for.
type dotLog struct {
	byDot    map[keyDot]seenValue
	dotsByOp map[int]map[vclock.Dot]bool // by operation: the dots of its attempts

	falseSiblings   int
	valuesCorrupted bool // some did
}

func (s *dotLog) addDot(r *Operation, d vclock.Dot) {
	if s.dotsByOp[r.ID] == nil {
		s.dotsByOp[r.ID] = make(map[vclock.Dot]bool)
	}
	s.dotsByOp[r.ID][d] = true
}

type keyDot struct {
	key int
	dot vclock.Dot
}

type seenValue struct {
	checksum uint64
	id       kv.WriteID
	kind     kv.Kind
	where    string
}

func newDotLog() dotLog {
	return dotLog{byDot: make(map[keyDot]seenValue), dotsByOp: make(map[int]map[vclock.Dot]bool)}
}

// checkDot checks that one dot is one value, wherever and whenever it is seen.
func (w *world) checkDot(key int, d vclock.Dot, s kv.Sibling, where string) {
	now := seenValue{checksum: s.Checksum, id: s.WriteID, kind: s.Kind, where: where}
	if id, ok := w.writerOf(key, s); ok {
		w.addDot(w.history.Ops[id], d)
	}
	before, known := w.byDot[keyDot{key, d}]
	if !known {
		w.byDot[keyDot{key, d}] = now
		return
	}
	if before.checksum != now.checksum || before.id != now.id || before.kind != now.kind {
		w.violatef("dot uniqueness", "k%d: dot %v stands for one value in %s and for another in %s", key, d, before.where, where)
	}
}
