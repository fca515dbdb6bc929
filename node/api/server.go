package api

import (
	"context"
	"net"
	"net/http"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus/promhttp"
	"go.uber.org/zap"
	"golang.org/x/sync/singleflight"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/auth/audit"
	"github.com/starling-kv/starling/internal/netio/listener"
	"github.com/starling-kv/starling/internal/netio/tlsport"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// Server answers the clients of one node on its data port, and its operator on
// its admin port. It is safe for concurrent use.
type Server struct {
	kv        KV
	watches   Watch
	clock     *kv.Clock
	inspector Inspector
	repairs   Repairs
	orders    Orders
	backups   Backups
	buckets   Buckets
	access    Access
	overview  Overview
	copy      Copier
	devSocket string
	gate      *access.Gate
	audit     *audit.Log
	defaults  coordinator.Defaults
	reach     func(ctx context.Context, node string) (net.Conn, error)
	keyring   func() *vclock.Keyring
	metrics   *metrics
	scrape    http.Handler // answers /metrics
	log       *zap.Logger
	web       Web
	limits    Limits
	timeout   time.Duration // of requests that choose none
	tls       *tlsport.Port // nil: HTTPS is not served

	requests *limiter // requests on keys under way
	held     budget   // bytes of bodies and heads
	shared   sharedValues
	faults   atomic.Uint64

	stopChecks singleflight.Group // see checkStop

	base  context.Context // the parent of all requests
	conns *listener.Conns[*conn]
	ports [AdminPort + 1]listener.Port
}

// New returns a server without listeners. Close it to end what it serves.
func New(o Options) (*Server, error) {
	if err := o.check(); err != nil {
		return nil, err
	}
	limits, err := o.Limits.withDefaults()
	if err != nil {
		return nil, err
	}
	m, err := newMetrics(o.Registry)
	if err != nil {
		return nil, err
	}
	s := &Server{
		kv: o.KV, watches: o.Watch, clock: o.Clock, inspector: o.Inspector, repairs: o.Repairs, orders: o.Orders, backups: o.Backups,
		buckets: o.Buckets, defaults: o.Defaults,
		overview: o.Overview, copy: o.Copy, devSocket: o.DevSocket,
		access: o.Access, gate: o.Gate, audit: o.Audit,
		reach: o.Reach, keyring: o.Keyring, log: o.Log, limits: limits, timeout: o.Timeout, web: o.Web,
		metrics: m, scrape: promhttp.HandlerFor(o.Registry, promhttp.HandlerOpts{}),
		tls:      o.TLS,
		requests: newLimiter(limits.Requests, o.Late),
		held:     budget{limit: int64(limits.HeldBytes)},
		conns:    listener.New[*conn](o.Log),
	}
	s.base = s.conns.Base
	for _, p := range []Port{DataPort, AdminPort} {
		s.ports[p] = listener.Port{Most: limits.Connections, Strangers: o.TLS.Lobby(limits.Connections)}
	}
	return s, m.showLimit(o.Registry, s.requests)
}

// Serve answers clients who connect to ln until the server is closed, and then
// returns nil; or until ln fails, and then returns why. It closes ln.
func (s *Server) Serve(ln net.Listener) error { return s.serve(ln, DataPort, false) }

// ServeAdmin does as [Server.Serve] does, and answers what only the operator
// should reach too.
func (s *Server) ServeAdmin(ln net.Listener) error { return s.serve(ln, AdminPort, false) }

// ServePassed does as [Server.ServeAdmin] does for operators who ask another node about
// this one.
func (s *Server) ServePassed(ln net.Listener) error { return s.serve(ln, AdminPort, true) }

func (s *Server) serve(ln net.Listener, p Port, passed bool) error {
	return s.conns.Serve(ln, func(nc net.Conn) { s.ServeConn(nc, p, passed) })
}

// ServeConn starts to serve a connection, or refuses it if there are too many.
func (s *Server) ServeConn(nc net.Conn, p Port, passed bool) {
	c, crowded := newConn(s, nc, p), s.limits.crowded(nc, p)
	c.passed = passed
	c.guest = s.conns.Enter(c, nc, &s.ports[p], crowded)
	switch {
	case c.guest != nil:
		s.metrics.connections.Inc()
		go c.serve()
	case s.conns.Closing():
		_ = nc.Close()
	case crowded:
		s.metrics.shed("files")
		c.turnAway()
	default:
		s.metrics.shed("connections")
		c.turnAway()
	}
}

// forget is called by a connection when it has ended.
func (s *Server) forget(c *conn) {
	c.guest.Leave()
	s.metrics.connections.Dec()
	s.conns.Leave(c)
}

// Close stops listening, lets the requests that have come in be answered, and
// closes their connections. When ctx ends first, it ends the contexts of the
// requests, cuts their connections, and returns the reason of ctx. It may be
// called again, and then waits likewise.
func (s *Server) Close(ctx context.Context) error {
	_, err := s.conns.Close(ctx)
	return err
}
