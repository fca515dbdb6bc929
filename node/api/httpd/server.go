package httpd

import (
	"cmp"
	"context"
	"net"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/auth/audit"
	"github.com/starling-kv/starling/internal/base/budget"
	"github.com/starling-kv/starling/internal/base/fairshare"
	"github.com/starling-kv/starling/internal/diagnostics/slowlog"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/internal/netio/listener"
	"github.com/starling-kv/starling/internal/netio/tlsport"
	"github.com/starling-kv/starling/kv"
)

// Config configures a [Server]. Tracer, TLS, Web, Limits, SchedulerLag and LongestRoundTrip are optional.
type Config struct {
	// Gate authorizes requests. Audit logs denied requests and the changes that admins make.
	Gate  *access.Gate
	Audit *audit.Log
	// Registry receives the server's metrics.
	Registry prometheus.Registerer
	Log      *zap.Logger
	SlowLog  *slowlog.Log
	Tracer   *trace.Tracer
	// Budget receives the latency of requests on keys. It may be nil.
	Budget *budget.Budget
	// TLS serves the clients that start with a TLS handshake, on the same ports as plain HTTP. If nil, they are refused.
	TLS    *tlsport.Port
	Web    Web
	Limits Limits
	// Timeout is the default timeout of requests on keys. It includes the wait in [Server.Enter].
	Timeout time.Duration
	// SchedulerLag returns how late timers currently fire on average, as a measure of CPU load. Above one
	// millisecond, the server lowers its concurrency limit. The function is called often.
	SchedulerLag func() time.Duration
	// LongestRoundTrip returns the round-trip time to the most distant member. If it is nil, all members count as nearby.
	LongestRoundTrip func() time.Duration
	// Clock supplies the time in the Date header. If it is nil, the system clock does.
	Clock *kv.Clock
}

// Server serves HTTP/1.1 on a node's data port and admin port. It is safe for concurrent use.
type Server struct {
	routes  []*Route
	refusal string // see [Server.RefuseOtherPaths]
	gate    *access.Gate
	audit   *audit.Log
	metrics *metrics
	log     *zap.Logger
	slowLog *slowlog.Log
	budget  *budget.Budget
	tracer  *trace.Tracer
	clock   *kv.Clock
	web     Web
	limits  Limits
	timeout time.Duration // default timeout of requests on keys
	tls     *tlsport.Port // nil if the node serves no HTTPS

	limiter        *limiter       // limits the concurrent requests on keys
	memory         fairshare.Pool // memory budget for bodies and request headers
	shared         sharedValues
	openCalls      atomic.Int64  // on all shared connections; limited like the connections, because each needs as much memory
	internalErrors atomic.Uint64 // counts internal errors, to give each a serial number in the log

	base  context.Context // parent of the contexts of all requests
	conns *listener.Conns[*conn]
	ports [AdminPort + 1]listener.Port
}

// New returns a server without routes or listeners.
func New(cfg Config) (*Server, error) {
	if err := cfg.Web.Validate(); err != nil {
		return nil, err
	}
	limits, err := cfg.Limits.withDefaults()
	if err != nil {
		return nil, err
	}
	m, err := newMetrics(cfg.Registry)
	if err != nil {
		return nil, err
	}
	s := &Server{
		gate: cfg.Gate, audit: cfg.Audit, metrics: m, log: cfg.Log, web: cfg.Web, limits: limits, timeout: cfg.Timeout, tls: cfg.TLS,
		slowLog: cfg.SlowLog, tracer: cmp.Or(cfg.Tracer, new(trace.Tracer)), clock: cfg.Clock, budget: cfg.Budget,
		limiter: newLimiter(limits.Requests, cfg.SchedulerLag),
		memory:  fairshare.Pool{Protected: max(limits.ValueBytes, limits.HeldBytes/8)},
		conns:   listener.New[*conn](cfg.Log),
	}
	s.limiter.roundTrip = cfg.LongestRoundTrip
	s.base = s.conns.Base
	for _, p := range []Port{DataPort, AdminPort} {
		s.ports[p] = listener.Port{MaxConns: limits.Connections, PreAuth: cfg.TLS.NewPool(limits.Connections)}
	}
	return s, m.registerLimit(cfg.Registry, s.limiter)
}

// SetRoutes sets the route table, which is searched in order. It must be called before the first connection is served.
func (s *Server) SetRoutes(routes []*Route) { s.routes = routes }

// RefuseOtherPaths makes the server respond to paths without a route as not ready. It must precede the first connection too.
func (s *Server) RefuseOtherPaths(message string) { s.refusal = message }

// Serve accepts connections on ln for port p. It returns nil when the server is closed, or the listener's error, and
// closes ln in either case. If forwarded is true, the connections come from other nodes and count as encrypted.
func (s *Server) Serve(ln net.Listener, p Port, forwarded bool) error {
	return s.conns.Serve(ln, func(nc net.Conn) { s.ServeConn(nc, p, forwarded) })
}

// ServeConn starts serving one connection on a new goroutine, or refuses it if a limit is reached. The
// arguments p and forwarded are as for [Server.Serve].
func (s *Server) ServeConn(nc net.Conn, p Port, forwarded bool) {
	c, shortOfFiles := newConn(s, nc, p), s.limits.isShortOfFiles(nc, p)
	c.forwarded, c.address = forwarded, fairshare.IdentifyAddress(nc.RemoteAddr())
	c.isLocal = s.gate.IsLocal(nc.RemoteAddr(), nc.LocalAddr())
	c.preauth = s.conns.Add(c, nc, &s.ports[p], shortOfFiles)
	switch {
	case c.preauth != nil:
		s.metrics.connections.Inc()
		c.joinPools()
		go c.serve()
	case s.conns.Closing():
		_ = nc.Close()
	case shortOfFiles:
		s.metrics.countRefusal(limitFiles)
		c.rejectOverloaded()
	default:
		s.metrics.countRefusal(limitConnections)
		c.rejectOverloaded()
	}
}

// removeConn removes a closed connection from the server's accounting.
func (s *Server) removeConn(c *conn) {
	c.leavePools()
	c.preauth.Leave()
	s.metrics.connections.Dec()
	s.conns.Remove(c)
}

// Close stops listening, waits for the responses to requests in flight, and closes all connections. If ctx
// ends first, it cancels the requests, closes their connections, and returns the cause of ctx. It may be
// called again, and then waits in the same way.
func (s *Server) Close(ctx context.Context) error {
	_, err := s.conns.Close(ctx)
	return err
}

// Limits returns the server's limits, with the defaults filled in.
func (s *Server) Limits() Limits { return s.limits }

// BaseContext returns the context in which requests run. It is canceled when [Server.Close] stops waiting for them.
func (s *Server) BaseContext() context.Context { return s.base }

// Usage is the amount of limited resources that a server has in use.
type Usage struct {
	Connections int   // open connections on all ports
	Requests    int   // data requests in progress, not counting queued ones
	HeldBytes   int64 // memory that counts against [Limits.HeldBytes]
}

// Usage returns the resources that are in use. All figures return to zero when the last connection has closed.
func (s *Server) Usage() Usage {
	return Usage{Connections: len(s.conns.All()), Requests: s.limiter.inFlight(), HeldBytes: int64(s.memory.Used())}
}

// CountConnections returns the number of open connections on a port.
func (s *Server) CountConnections(p Port) (count int) {
	for _, c := range s.conns.All() {
		if c.port == p {
			count++
		}
	}
	return count
}
