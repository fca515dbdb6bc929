// Package virtual provides the deterministic environment in which simulated nodes run: an event scheduler, a
// network that implements the transport between nodes, and disks. All of it must be used inside a
// [testing/synctest] bubble.
//
// The order in which Go runs goroutines must never affect a run. Nodes therefore interact only through the
// [Scheduler], the delay, loss and duplication of a message depend only on the seed and the message, and disk
// accesses take slightly different times so that goroutines do not wake up together.
package virtual

import (
	"cmp"
	"container/heap"
	"fmt"
	"io"
	"slices"
	"sync"
	"testing/synctest"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/chaos/sim/random"
)

// Scheduler decides the order of all events in a run. Nodes post their outgoing messages to it. It waits
// until every goroutine in the synctest bubble is blocked, sorts the posted effects by name instead of by
// arrival, and then runs one event at a time in the order of virtual time. Between two events, a node's
// behavior therefore depends only on the earlier event and on the node's own timers.
//
// Post and Now are safe for concurrent use. All other methods must be called on the goroutine that calls Run.
type Scheduler struct {
	Start time.Time
	wake  chan struct{} // wakes the scheduler when Post may have been called

	mu      sync.Mutex
	effects []effect

	// Only the scheduler's goroutine uses the following fields.
	queue    eventQueue
	seen     map[string]uint64
	trace    *xxhash.Digest
	Released int
	Log      io.Writer // receives a copy of every line of the simulation's trace
}

// effect is an action of another goroutine, such as sending a message, that the scheduler has yet to process.
type effect struct {
	name  string // sort key; effects with equal names must be interchangeable
	admit func(id uint64)
}

// event is a function that is scheduled for a point in virtual time.
type event struct {
	at   time.Duration
	name string
	run  func()
}

// NewScheduler returns a scheduler whose virtual time starts now.
func NewScheduler() *Scheduler {
	return &Scheduler{Start: time.Now(), wake: make(chan struct{}, 1), seen: make(map[string]uint64), trace: xxhash.New(), Log: io.Discard}
}

// Now returns the virtual time since the start of the run.
func (g *Scheduler) Now() time.Duration { return time.Since(g.Start) }

// Post hands an action, such as sending a message, from any goroutine to the scheduler. Once all goroutines
// are blocked, the scheduler calls admit with a deterministic ID, which depends only on name and on how often
// that name was posted before. admit must not block.
func (g *Scheduler) Post(name string, admit func(id uint64)) {
	g.mu.Lock()
	g.effects = append(g.effects, effect{name, admit})
	g.mu.Unlock()
	select {
	case g.wake <- struct{}{}:
	default:
	}
}

// Schedule arranges for run to be called at the virtual time at, or as soon as possible if that time has
// passed. It must be called on the scheduler's goroutine, for example from an event or from the callback of
// Post.
func (g *Scheduler) Schedule(at time.Duration, name string, run func()) {
	heap.Push(&g.queue, event{max(at, g.Now()), name, run})
}

// Run processes posted actions and scheduled events until done returns true. It calls done only while all
// other goroutines are blocked.
func (g *Scheduler) Run(done func() bool) {
	for {
		synctest.Wait()
		g.admitEffects()
		if done() {
			return
		}
		if len(g.queue) > 0 && g.queue[0].at <= g.Now() {
			g.runEvent(heap.Pop(&g.queue).(event)) //nolint:forcetypeassert,errcheck // the heap holds nothing else
			continue
		}
		g.advanceTime()
	}
}

// admitEffects runs the callbacks that were passed to Post, sorted by name so that their order is
// deterministic.
func (g *Scheduler) admitEffects() {
	g.mu.Lock()
	fresh := g.effects
	g.effects = nil
	g.mu.Unlock()
	slices.SortStableFunc(fresh, func(a, b effect) int { return cmp.Compare(a.name, b.name) })
	for _, p := range fresh {
		g.seen[p.name]++
		p.admit(random.Mix(random.HashString(p.name), g.seen[p.name]))
	}
}

func (g *Scheduler) runEvent(e event) {
	g.Released++
	g.Tracef("%d %s", e.at, e.name)
	e.run()
}

// Tracef adds a line to the trace, the log of everything that happens in the simulation.
func (g *Scheduler) Tracef(format string, args ...any) {
	line := fmt.Appendf(nil, format+"\n", args...)
	_, _ = g.trace.Write(line)
	_, _ = g.Log.Write(line)
}

// TraceHash returns a hash of the simulation's trace so far. Two runs with the same seed must have the same
// hash.
func (g *Scheduler) TraceHash() uint64 { return g.trace.Sum64() }

// advanceTime lets virtual time pass until the next event is due, or until a node that was woken by a timer
// calls Post.
func (g *Scheduler) advanceTime() {
	if len(g.queue) == 0 {
		<-g.wake
		return
	}
	timer := time.NewTimer(g.queue[0].at - g.Now())
	defer timer.Stop()
	select { // if several cases are ready, any will do, because Run then processes all pending work
	case <-timer.C:
	case <-g.wake:
	}
}

// eventQueue is a heap of events, earliest first. Events at the same time are ordered by name.
type eventQueue []event

func (q *eventQueue) Len() int { return len(*q) }

func (q *eventQueue) Less(i, j int) bool {
	a, b := (*q)[i], (*q)[j]
	return cmp.Or(cmp.Compare(a.at, b.at), cmp.Compare(a.name, b.name)) < 0
}

func (q *eventQueue) Swap(i, j int) { (*q)[i], (*q)[j] = (*q)[j], (*q)[i] }

func (q *eventQueue) Push(x any) { *q = append(*q, x.(event)) } //nolint:forcetypeassert,errcheck // by container/heap's contract

func (q *eventQueue) Pop() any {
	old := *q
	last := old[len(old)-1]
	*q = old[:len(old)-1]
	return last
}
