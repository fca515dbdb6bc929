package resp

import (
	"context"
	"iter"
	"sync"

	"github.com/starling-kv/starling/coordinator"
)

// Work that is done at once runs in coroutines. Each stops at its first look or edit, the cluster gets all of these as one
// batch, and each goes on with its answer. A coroutine that has more to wait for goes on in a goroutine. With a goroutine
// for each from the beginning, a pipelined GET costs 1.7 times as much.

// Cluster is the KV of connections.
type Cluster interface {
	KV
	Batch(ctx context.Context, all []*coordinator.Request)
}

// strand is such a coroutine. It serves one piece of work after the other: its stack has grown by then.
type strand struct {
	state   strandState
	request coordinator.Request
	work    func(on *strand, i int)
	number  int // of the work

	yield  func(struct{}) bool
	resume func() (struct{}, bool)
	stop   func()
}

type strandState uint8

const (
	strandIdle     strandState = iota
	strandBegun                // its first request may join the batch
	strandAsks                 // it has stopped with that request
	strandAnswered             // it goes on with the answer
	strandAlone                // it has a goroutine, or has stopped for one
)

func newStrand() *strand {
	s := new(strand)
	s.resume, s.stop = iter.Pull(func(yield func(struct{}) bool) {
		for s.yield = yield; ; {
			s.work(s, s.number)
			s.state, s.work, s.request = strandIdle, nil, coordinator.Request{}
			if !yield(struct{}{}) {
				return
			}
		}
	})
	return s
}

// joins reports whether the next request may join the batch. A nil strand is a goroutine.
func (s *strand) joins() bool { return s != nil && s.state == strandBegun }

// Query adds a read to the batch and suspends the coroutine until the batch is complete.
// [strand.joins] must have returned true.
func (s *strand) Query(query *coordinator.Look) (coordinator.Looked, error) {
	s.request.Look = *query
	s.awaitBatch()
	return s.request.Looked, s.request.Err
}

// Mutate adds a write to the batch and suspends the coroutine until the batch is complete.
// [strand.joins] must have returned true.
func (s *strand) Mutate(mutation *coordinator.Edit) (coordinator.Edited, error) {
	s.request.Changes, s.request.Edit = true, *mutation
	s.awaitBatch()
	return s.request.Edited, s.request.Err
}

func (s *strand) awaitBatch() {
	s.state = strandAsks
	s.yield(struct{}{})
}

// leave is called before anything else that waits: the other strands would wait, too.
func (s *strand) leave() {
	if s != nil && s.state != strandAlone {
		s.state = strandAlone
		s.yield(struct{}{})
	}
}

// maxIdleStrands bounds the strands that are kept: each has a stack of some KiB.
const maxIdleStrands = 2048

// strands are those without work. The zero strands is ready, and safe for concurrent use.
type strands struct {
	// Batch sends the requests to the cluster and fills in their results.
	Batch func(requests []*coordinator.Request)
	// Go calls a function on another goroutine.
	Go func(func())

	mu   sync.Mutex
	idle []*strand
}

func (p *strands) take() *strand {
	p.mu.Lock()
	defer p.mu.Unlock()
	last := len(p.idle) - 1
	if last < 0 {
		return newStrand()
	}
	s := p.idle[last]
	p.idle = p.idle[:last]
	return s
}

func (p *strands) keep(s *strand) {
	p.mu.Lock()
	room := len(p.idle) < maxIdleStrands
	if room {
		p.idle = append(p.idle, s)
	}
	p.mu.Unlock()
	if !room {
		s.stop()
	}
}

// close ends the strands. None may be at work.
func (p *strands) close() {
	p.mu.Lock()
	idle := p.idle
	p.idle = nil
	p.mu.Unlock()
	for _, s := range idle {
		s.stop()
	}
}

// atOnce calls work with the numbers up to n, each on a strand of its own, and waits for all.
func (p *strands) atOnce(n int, work func(on *strand, i int)) {
	var alone sync.WaitGroup
	asking, requests := make([]*strand, 0, n), make([]*coordinator.Request, 0, n)
	run := func(on *strand) {
		switch on.resume(); on.state {
		case strandAsks:
			asking, requests = append(asking, on), append(requests, &on.request)
		case strandAlone:
			alone.Add(1)
			p.Go(func() {
				defer alone.Done()
				on.resume()
				p.keep(on)
			})
		default:
			p.keep(on)
		}
	}
	for i := range n {
		on := p.take()
		on.state, on.work, on.number = strandBegun, work, i
		run(on)
	}
	if len(requests) > 0 {
		p.Batch(requests)
	}
	for _, on := range asking {
		on.state = strandAnswered
		run(on)
	}
	alone.Wait()
}
