// Package listener keeps the connections that clients open to a server: it accepts them, bounds
// how many there are, and ends them when the server closes.
package listener

import (
	"context"
	"errors"
	"maps"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/internal/netio/preauth"
	"github.com/starling-kv/starling/internal/netio/rawconn"
)

// Conn is a connection as its server serves it.
type Conn interface {
	comparable
	// Finish ends the connection once the requests that have come in are answered.
	Finish()
	// Abort ends the connection at once.
	Abort()
}

// Port bounds the connections of one kind.
type Port struct {
	MaxConns int
	PreAuth  *preauth.Pool // those whose clients have shown nothing yet: they give way

	taken int // guarded by the mu of [Conns]
}

// Conns are the listeners and the connections of a server. They are safe for concurrent use.
type Conns[C Conn] struct {
	// Base is the parent of all requests. It ends when the server has closed, or when the
	// requests get no more time.
	Base context.Context //nolint:containedctx // of the server's life
	stop context.CancelFunc
	log  *zap.Logger

	closing   atomic.Bool // set with mu held
	mu        sync.Mutex
	listeners map[net.Listener]struct{}
	conns     map[C]*Port
	ended     chan struct{} // closed when closing and nothing is left of the above
}

// New returns a server's connections, of which there are none yet.
func New[C Conn](log *zap.Logger) *Conns[C] {
	s := &Conns[C]{log: log, listeners: map[net.Listener]struct{}{}, conns: map[C]*Port{}, ended: make(chan struct{})}
	s.Base, s.stop = context.WithCancel(context.Background()) //nolint:gosec // Close calls it
	return s
}

// Serve calls open with every connection to ln until the server closes, and then returns nil;
// or until ln fails, and then returns why. It closes ln.
func (s *Conns[C]) Serve(ln net.Listener, open func(net.Conn)) error {
	s.mu.Lock()
	closing := s.closing.Load()
	if !closing {
		s.listeners[ln] = struct{}{}
	}
	s.mu.Unlock()
	if closing {
		return ln.Close()
	}
	defer func() {
		_ = ln.Close()
		s.mu.Lock()
		defer s.mu.Unlock()
		delete(s.listeners, ln)
		s.noteEnd()
	}()
	for {
		c, err := s.accept(ln)
		switch {
		case err == nil:
			open(rawconn.Conn(c))
		case s.Closing():
			return nil
		default:
			return err
		}
	}
}

// accept waits for a connection. A lack of file descriptors or memory passes, so accept tries
// again after it.
func (s *Conns[C]) accept(ln net.Listener) (net.Conn, error) {
	for pause := 5 * time.Millisecond; ; pause = min(2*pause, time.Second) {
		c, err := ln.Accept()
		var passing interface{ Temporary() bool }
		if err == nil || !errors.As(err, &passing) || !passing.Temporary() {
			return c, err
		}
		s.log.Warn("accept failed", zap.Error(err), zap.Duration("again_in", pause))
		if deadline.Sleep(s.Base, pause) != nil {
			return nil, err
		}
	}
}

// Add registers a connection until [Conns.Remove], and returns its place among the strangers
// of the port. If the port is full, or the process has too many files open, a stranger gives
// way. If there is none, or the server closes, Enter returns nil.
func (s *Conns[C]) Add(c C, nc net.Conn, p *Port, crowded bool) *preauth.Entry {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closing.Load() || (crowded || p.taken >= p.MaxConns) && !p.PreAuth.MakeRoom() {
		return nil
	}
	s.conns[c] = p
	p.taken++
	return p.PreAuth.Add(nc)
}

// Remove is called when a connection that has entered has ended.
func (s *Conns[C]) Remove(c C) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.conns[c].taken--
	delete(s.conns, c)
	s.noteEnd()
}

// noteEnd is called with mu held after something has ended.
func (s *Conns[C]) noteEnd() {
	if s.closing.Load() && len(s.listeners) == 0 && len(s.conns) == 0 {
		close(s.ended)
	}
}

// Closing reports whether the server closes.
func (s *Conns[C]) Closing() bool { return s.closing.Load() }

// All returns the connections that there are.
func (s *Conns[C]) All() []C {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Collect(maps.Keys(s.conns))
}

// lastWord is how long requests have to return once their contexts are ended.
const lastWord = 2 * time.Second

// Close stops listening, lets the requests that have come in be answered, and closes their
// connections. When ctx ends first, it ends the contexts of the requests, cuts their
// connections, and returns the reason of ctx. ended is false if requests still run after
// that. Close may be called again, and then waits likewise.
func (s *Conns[C]) Close(ctx context.Context) (ended bool, err error) {
	defer s.stop()
	s.mu.Lock()
	first := s.closing.CompareAndSwap(false, true)
	for ln := range s.listeners {
		_ = ln.Close()
	}
	if first {
		s.noteEnd()
	}
	s.mu.Unlock()
	for _, c := range s.All() {
		c.Finish()
	}
	select {
	case <-s.ended:
		return true, nil
	case <-ctx.Done():
	}
	s.stop()
	for _, c := range s.All() {
		c.Abort()
	}
	select {
	case <-s.ended:
		return true, context.Cause(ctx)
	case <-time.After(lastWord):
		return false, context.Cause(ctx)
	}
}
