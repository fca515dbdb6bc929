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

	"github.com/starling-kv/starling/internal/sim/random"
)

// Scheduler is the only thing in a run that lets anything happen. Nodes hand it what
// they send; it waits until every goroutine of the bubble is blocked, puts what
// came in the order of its identity, not of its coming, and releases one event
// at a time, in the order of virtual time. What a node does between two events
// follows from the first of them and from its own timers.
type Scheduler struct {
	Start time.Time
	wake  chan struct{} // holds a token when there may be something new

	mu      sync.Mutex
	effects []effect

	// The rest is touched by the gate's goroutine alone.
	queue    eventQueue
	seen     map[string]uint64
	trace    *xxhash.Digest
	Released int
	Log      io.Writer // gets what goes into the trace
}

// effect is something that a node did and that is to be noticed elsewhere.
type effect struct {
	name  string // what it is: equal names are interchangeable
	admit func(id uint64)
}

// event is something that happens at a moment.
type event struct {
	at   time.Duration
	name string
	run  func()
}

func NewScheduler() *Scheduler {
	return &Scheduler{Start: time.Now(), wake: make(chan struct{}, 1), seen: make(map[string]uint64), trace: xxhash.New(), Log: io.Discard}
}

// Now is the virtual time since the start of the run.
func (g *Scheduler) Now() time.Duration { return time.Since(g.Start) }

// Post hands over what a goroutine of a node did. admit is called by the gate,
// once all is quiet, with a number that only depends on name and on how many of
// that name came before; it must return at once.
func (g *Scheduler) Post(name string, admit func(id uint64)) {
	g.mu.Lock()
	g.effects = append(g.effects, effect{name, admit})
	g.mu.Unlock()
	select {
	case g.wake <- struct{}{}:
	default:
	}
}

// Schedule has run called at the moment at, or at once if that is past. It is
// for the gate's goroutine, which means: for what admit and run call.
func (g *Scheduler) Schedule(at time.Duration, name string, run func()) {
	heap.Push(&g.queue, event{max(at, g.Now()), name, run})
}

// Run releases events until done reports true while all is quiet.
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

// Tracef adds a line to the trace.
func (g *Scheduler) Tracef(format string, args ...any) {
	line := fmt.Appendf(nil, format+"\n", args...)
	_, _ = g.trace.Write(line)
	_, _ = g.Log.Write(line)
}

// TraceHash returns the hash of all lines of the trace so far.
func (g *Scheduler) TraceHash() uint64 { return g.trace.Sum64() }

// advanceTime lets virtual time pass until the next event, or until a node's timer
// made it do something.
func (g *Scheduler) advanceTime() {
	if len(g.queue) == 0 {
		<-g.wake
		return
	}
	timer := time.NewTimer(g.queue[0].at - g.Now())
	defer timer.Stop()
	select { // whichever it is, all that is ready is looked at next
	case <-timer.C:
	case <-g.wake:
	}
}

// eventQueue is a heap, the earliest first; names order what happens at one moment.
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
