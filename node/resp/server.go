package resp

import (
	"context"
	"net"
	"slices"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/netio/listener"
	"github.com/starling-kv/starling/internal/workerpool"
)

// Server answers clients of Redis at one node. It is safe for concurrent use.
type Server struct {
	Options

	options  coordinator.Options // of all requests
	table    *table
	env      Env
	held     atomic.Int64 // bytes, see Settings.HeldBytes
	ids      atomic.Int64 // of clients
	commands atomic.Int64 // that were answered
	failures [len(FailureCodes)]atomic.Uint64
	started  time.Time
	making   chan struct{} // holds a token while a bucket is being made
	turns    turns
	strands  strands
	notices  notices
	sender   scriptSender

	base  context.Context //nolint:containedctx // the parent of all commands
	conns *listener.Conns[*client]
	port  listener.Port
	crew  *workerpool.Crew // of the clients
}

// New returns a server without listeners. Close it to end what it serves.
func New(o Options) *Server {
	s := &Server{
		Options: o, table: newTable(families()), started: time.Now(), making: make(chan struct{}, 1),
		options: coordinator.Options{N: o.N, R: o.R, W: o.W, Durability: o.Durability},
		conns:   listener.New[*client](o.Log), port: listener.Port{Most: o.Connections, Strangers: o.TLS.Lobby(o.Connections)}, crew: workerpool.New(),
	}
	s.base = s.conns.Base
	s.env = Env{
		Table: s.table, Clock: o.Clock, Log: o.Log, MaxValue: o.MaxValue,
		ListOptions: coordinator.Options{N: o.N, R: o.R}, EnsureBucket: s.make,
	}
	s.strands = strands{Go: s.crew.Do, Batch: func(requests []*coordinator.Request) { s.KV.Batch(s.base, requests) }}
	s.notices = notices{
		Ctx: s.base, Watcher: o.Watcher, Clock: o.Clock, Databases: len(o.Buckets), Deliver: o.Hub.deliver, HasSubscribers: o.Hub.heeds,
		Bucket: func(db int) string { return s.database(s.Properties.Table(), db) },
	}
	return s
}

// Serve answers clients who connect to ln until the server is closed, and then returns
// nil; or until ln fails, and then returns why. It closes ln.
func (s *Server) Serve(ln net.Listener) error { return s.conns.Serve(ln, s.open) }

// open begins to serve a client, or refuses it if there are too many.
func (s *Server) open(conn net.Conn) {
	c := newClient(s, conn)
	if c.guest = s.conns.Enter(c, conn, &s.port, false); c.guest != nil {
		go c.serve()
		return
	}
	_ = conn.SetDeadline(time.Now().Add(10 * time.Millisecond))
	_, _ = conn.Write([]byte("-ERR max number of clients reached\r\n"))
	_ = conn.Close()
}

// forget is called by a client when it has ended.
func (s *Server) forget(c *client) {
	c.guest.Leave()
	s.conns.Leave(c)
}

// all returns the clients there are, by their ids.
func (s *Server) all() []*client {
	return slices.SortedFunc(slices.Values(s.conns.All()), func(a, b *client) int { return int(a.id - b.id) })
}

// Close stops listening, lets the commands that have come in be answered, and closes the
// connections. When ctx ends first, it cuts them, and returns the reason of ctx.
func (s *Server) Close(ctx context.Context) error {
	ended, err := s.conns.Close(ctx)
	s.notices.Wait()
	if ended { // nobody asks the crew for anything any more
		s.crew.Close()
		s.strands.close()
	}
	return err
}

// reserve makes room for so many bytes more, which release gives back. Clients that are behind
// with their messages make way for others.
func (s *Server) reserve(n int) error {
	err := s.reserveWithin(n, s.HeldBytes)
	for err != nil && s.cutSlowest(n) {
		err = s.reserveWithin(n, s.HeldBytes)
	}
	return err
}

// reserveWithin is reserve for who may use less than all there is.
func (s *Server) reserveWithin(n, most int) error {
	if s.held.Add(int64(n)) > int64(most) {
		s.release(n)
		return errFull
	}
	return nil
}

func (s *Server) release(n int) { s.held.Add(-int64(n)) }

// suits reports whether a bucket exists, and if so, what speaks against it.
func (s *Server) suits(name string) (known bool, err error) {
	e, known := s.Properties.Table().Get(name)
	if known = known && !e.Deleted; known && e.Policy() != bucket.LWW {
		err = failf("bucket %s keeps all values that were written at once: make it one that shows the latest, by starling bucket set %s "+
			"--policy lww, or name another in redis-buckets", name, name)
	}
	return known, err
}

// patience is how long commands wait for room before they are refused. Clients of Redis do
// not come again by themselves, and each connection has one batch of them under way.
const patience = time.Minute

// enter counts a request in once there is room: [Options.Leave] counts it out.
func (s *Server) enter() (err error) {
	for begun := time.Now(); ; {
		if err = s.Enter(); err == nil || time.Since(begun) > patience || s.base.Err() != nil {
			return err
		}
	}
}
