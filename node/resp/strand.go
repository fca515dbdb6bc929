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

// ask stops until the request is answered.
func (s *strand) ask() *coordinator.Request {
	s.state = strandAsks
	s.yield(struct{}{})
	return &s.request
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
func (s *Server) atOnce(n int, work func(on *strand, i int)) {
	var alone sync.WaitGroup
	asking, requests := make([]*strand, 0, n), make([]*coordinator.Request, 0, n)
	run := func(on *strand) {
		switch on.resume(); on.state {
		case strandAsks:
			asking, requests = append(asking, on), append(requests, &on.request)
		case strandAlone:
			alone.Add(1)
			s.crew.Do(func() {
				defer alone.Done()
				on.resume()
				s.strands.keep(on)
			})
		default:
			s.strands.keep(on)
		}
	}
	for i := range n {
		on := s.strands.take()
		on.state, on.work, on.number = strandBegun, work, i
		run(on)
	}
	if len(requests) > 0 {
		s.KV.Batch(s.base, requests)
	}
	for _, on := range asking {
		on.state = strandAnswered
		run(on)
	}
	alone.Wait()
}

// data returns the KV for a request that joins no batch.
func (c *call) data() KV {
	c.strand.leave()
	return c.kv
}

// askLook is [KV.Look], in the batch if it can be.
func (c *call) askLook(l *coordinator.Look) (coordinator.Looked, error) {
	if !c.strand.joins() {
		return c.data().Look(c.ctx, *l)
	}
	c.strand.request.Look = *l
	r := c.strand.ask()
	return r.Looked, r.Err
}

// askEdit is [KV.Edit], in the batch if it can be.
func (c *call) askEdit(e *coordinator.Edit) (coordinator.Edited, error) {
	if !c.strand.joins() {
		return c.data().Edit(c.ctx, *e)
	}
	c.strand.request.Changes, c.strand.request.Edit = true, *e
	r := c.strand.ask()
	return r.Edited, r.Err
}
