package coroutine

import (
	"iter"
	"sync"

	"github.com/starling-kv/starling/coordinator"
)

// Coroutine is such a coroutine. It serves one piece of work after the other: its stack has grown by then.
type Coroutine struct {
	state   coroutineState
	request coordinator.Request
	work    func(on *Coroutine, i int)
	index   int // of the work

	yield  func(struct{}) bool
	resume func() (struct{}, bool)
	stop   func()
}

type coroutineState uint8

const (
	stateIdle          coroutineState = iota
	stateStarted                      // its first request may join the batch
	stateAwaitingBatch                // it has stopped with that request
	stateResumed                      // it goes on with the answer
	stateDetached                     // it has a goroutine, or has stopped for one
)

func newCoroutine() *Coroutine {
	s := new(Coroutine)
	s.resume, s.stop = iter.Pull(func(yield func(struct{}) bool) {
		for s.yield = yield; ; {
			s.work(s, s.index)
			s.state, s.work, s.request = stateIdle, nil, coordinator.Request{}
			if !yield(struct{}{}) {
				return
			}
		}
	})
	return s
}

// CanBatch reports whether the next request may join the batch. A nil strand is a goroutine.
func (s *Coroutine) CanBatch() bool { return s != nil && s.state == stateStarted }

// Query adds a read to the batch and suspends the coroutine until the batch is complete.
// [strand.CanBatch] must have returned true.
func (s *Coroutine) Query(query *coordinator.Look) (coordinator.Looked, error) {
	s.request.Look = *query
	s.awaitBatch()
	return s.request.Looked, s.request.Err
}

// Mutate adds a write to the batch and suspends the coroutine until the batch is complete.
// [strand.CanBatch] must have returned true.
func (s *Coroutine) Mutate(mutation *coordinator.Edit) (coordinator.Edited, error) {
	s.request.Changes, s.request.Edit = true, *mutation
	s.awaitBatch()
	return s.request.Edited, s.request.Err
}

func (s *Coroutine) awaitBatch() {
	s.state = stateAwaitingBatch
	s.yield(struct{}{})
}

// Detach is called before anything else that waits: the other strands would wait, too.
func (s *Coroutine) Detach() {
	if s != nil && s.state != stateDetached {
		s.state = stateDetached
		s.yield(struct{}{})
	}
}

// maxIdle bounds the strands that are kept: each has a stack of some KiB.
const maxIdle = 2048

// Pool are those without work. The zero strands is ready, and safe for concurrent use.
type Pool struct {
	// Batch sends the requests to the cluster and fills in their results.
	Batch func(requests []*coordinator.Request)
	// Go calls a function on another goroutine.
	Go func(func())

	mu   sync.Mutex
	idle []*Coroutine
}

func (p *Pool) acquire() *Coroutine {
	p.mu.Lock()
	defer p.mu.Unlock()
	last := len(p.idle) - 1
	if last < 0 {
		return newCoroutine()
	}
	s := p.idle[last]
	p.idle = p.idle[:last]
	return s
}

func (p *Pool) release(s *Coroutine) {
	p.mu.Lock()
	room := len(p.idle) < maxIdle
	if room {
		p.idle = append(p.idle, s)
	}
	p.mu.Unlock()
	if !room {
		s.stop()
	}
}

// Close ends the strands. None may be at work.
func (p *Pool) Close() {
	p.mu.Lock()
	idle := p.idle
	p.idle = nil
	p.mu.Unlock()
	for _, s := range idle {
		s.stop()
	}
}

// Run calls work with the numbers up to n, each on a strand of its own, and waits for all.
func (p *Pool) Run(n int, work func(on *Coroutine, i int)) {
	var alone sync.WaitGroup
	asking, requests := make([]*Coroutine, 0, n), make([]*coordinator.Request, 0, n)
	run := func(on *Coroutine) {
		switch on.resume(); on.state {
		case stateAwaitingBatch:
			asking, requests = append(asking, on), append(requests, &on.request)
		case stateDetached:
			alone.Add(1)
			p.Go(func() {
				defer alone.Done()
				on.resume()
				p.release(on)
			})
		default:
			p.release(on)
		}
	}
	for i := range n {
		on := p.acquire()
		on.state, on.work, on.index = stateStarted, work, i
		run(on)
	}
	if len(requests) > 0 {
		p.Batch(requests)
	}
	for _, on := range asking {
		on.state = stateResumed
		run(on)
	}
	alone.Wait()
}
