package api

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/wholekey"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/auth/audit"
	"github.com/starling-kv/starling/internal/base/budget"
	"github.com/starling-kv/starling/internal/base/fairshare"
	"github.com/starling-kv/starling/internal/diagnostics/hotkeys"
	"github.com/starling-kv/starling/internal/diagnostics/slowlog"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/internal/netio/tlsport"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/admin"
	"github.com/starling-kv/starling/node/api/data"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/links"
	"github.com/starling-kv/starling/node/api/openapi"
	"github.com/starling-kv/starling/node/api/transfer"
	"github.com/starling-kv/starling/vclock"
)

// These types of package httpd appear in the options and results of a [Server].
type (
	// Web configures what browsers may do on behalf of web pages.
	Web = httpd.Web
	// Limits bound the memory, connections and time that clients can use.
	Limits = httpd.Limits
	// Load summarizes the latencies and failures of client requests on keys.
	Load = httpd.Load
	// Latencies is a histogram of request latencies.
	Latencies = httpd.Latencies
)

// Options configure a [Server]. All fields are required, except TLS, Web, Limits, SchedulerLag, LongestRoundTrip and those
// whose comment states a default.
type Options struct {
	KV         data.KV
	Watch      data.Watcher
	Clock      *kv.Clock // converts expiry times to and from the wall clock
	Inspector  admin.Inspector
	Repairs    admin.Repairs
	Rebalancer admin.Rebalancer
	Backups    admin.Backups
	Buckets    admin.Buckets
	Access     admin.Access
	Overview   admin.Overview
	HeapBytes  int // see [transfer.Service.HeapBytes]
	// BulkKV serves exports, which work page by page. By default it is KV.
	BulkKV data.KV
	// Groups serves the reads that arrive together on a shared connection. By default, each goes to KV.
	Groups data.GroupReader
	// Keys writes whole keys for imports, rewinds and deletes by prefix. By default, they cannot be used.
	Keys wholekey.Writer
	// Atomic runs atomic batches. By default it is nil, and they cannot be used.
	Atomic data.AtomicSender
	// Usage estimates the size of buckets. By default it is nil, and requests for estimates are refused.
	Usage admin.Usage
	// Copy copies one key to another bucket, for the route /copy/. By default it is nil, and the route cannot
	// be used.
	Copy admin.Copier
	// Compact serves the route /compact. By default it is nil, and the route cannot be used.
	Compact admin.Compacter
	// LinkSetup administers links. By default it is nil, and its routes do not exist.
	LinkSetup admin.Links
	// Queues reads and writes lists and streams for the routes /export/ and /import/. By default it is nil, and
	// these routes cannot be used on lists and streams.
	Queues transfer.Queues
	// ServeLink serves the route /link/. By default it is nil, and the route cannot be used.
	ServeLink links.Receiver
	// StandbyRoutes are the routes that a promoted standby keeps. By default there are none.
	StandbyRoutes []*httpd.Route
	// DevSocket is the control socket of "starling dev". By default, the routes under /dev respond with 404.
	DevSocket string
	// Gate authorizes requests. Audit logs denied requests and the changes that admins make.
	Gate  *access.Gate
	Audit *audit.Log
	// Defaults are the cluster's settings for buckets that do not override them.
	Defaults coordinator.Defaults
	// Reach opens a connection to the admin API of another node. By default, requests cannot be forwarded.
	Reach func(ctx context.Context, node string) (net.Conn, error)
	// Keyring returns the keys that sign context tokens, or nil while the cluster's id is unknown. Until
	// then, requests on keys fail as not ready.
	Keyring func() *vclock.Keyring
	// Registry receives the server's metrics, and /metrics shows all metrics in it.
	Registry *prometheus.Registry
	Log      *zap.Logger
	// LogLevel is the level that /log-level reads and changes. By default it is nil, and the route cannot be used.
	LogLevel *zap.AtomicLevel
	// Budget receives the latency of requests on keys. By default they are not reported.
	Budget *budget.Budget
	// SlowLog, HotKeys and Tracer are shared with the node's Redis server. By default the server creates its own.
	SlowLog *slowlog.Log
	HotKeys *hotkeys.Tracker
	Tracer  *trace.Tracer
	// TLS serves the clients that start with a TLS handshake, on the same ports as plain HTTP. By default it
	// is nil, and TLS connections are refused.
	TLS    *tlsport.Port
	Web    Web
	Limits Limits
	// Timeout is the default timeout of requests on keys. It includes the time that a request waits because
	// of the concurrency limit.
	Timeout time.Duration
	// SchedulerLag returns how late timers currently fire on average, as a measure of CPU overload. When the
	// lag exceeds one millisecond, the server admits fewer concurrent requests. The function is called often,
	// so it must be cheap.
	SchedulerLag func() time.Duration
	// LongestRoundTrip returns the round-trip time to the most distant member. If it is nil, all members count as nearby.
	LongestRoundTrip func() time.Duration
}

func (o Options) validate() error {
	for _, needed := range []struct {
		missing bool
		name    string
	}{
		{o.KV == nil, "KV"},
		{o.Watch == nil, "Watch"},
		{o.Clock == nil, "Clock"},
		{o.Inspector == nil, "Inspector"},
		{o.Repairs == nil, "Repairs"},
		{o.Rebalancer == nil, "Orders"},
		{o.Backups == nil, "Backups"},
		{o.Buckets == nil, "Buckets"},
		{o.Overview == nil, "Overview"},
		{o.Access == nil || o.Gate == nil || o.Audit == nil, "Access, Gate or Audit"},
		{o.Keyring == nil, "Keyring"},
		{o.Registry == nil, "Registry"},
		{o.Log == nil, "Log"},
		{o.Timeout <= 0, "Timeout"},
	} {
		if needed.missing {
			return fmt.Errorf("api: Options.%s is not set", needed.name)
		}
	}
	return nil
}

// Server is the HTTP API of one node. It serves clients on the data port and operators on the admin port, and is safe for
// concurrent use.
type Server struct {
	server *httpd.Server
	routes []*httpd.Route
}

// New returns a server without listeners. Call [Server.Close] to stop it.
func New(o Options) (*Server, error) {
	if err := o.validate(); err != nil {
		return nil, err
	}
	o.SlowLog, o.HotKeys = cmp.Or(o.SlowLog, new(slowlog.Log)), cmp.Or(o.HotKeys, new(hotkeys.Tracker))
	o.Keys.Clock = cmp.Or(o.Keys.Clock, o.Clock)
	o.Tracer = cmp.Or(o.Tracer, new(trace.Tracer))
	server, err := httpd.New(httpd.Config{
		Gate: o.Gate, Audit: o.Audit, Registry: o.Registry, Log: o.Log, TLS: o.TLS, Web: o.Web, Limits: o.Limits, Clock: o.Clock,
		Timeout: o.Timeout, SchedulerLag: o.SchedulerLag, LongestRoundTrip: o.LongestRoundTrip, SlowLog: o.SlowLog, Tracer: o.Tracer,
		Budget: o.Budget,
	})
	if err != nil {
		return nil, err
	}
	dataService := &data.Service{
		Defaults: o.Defaults, Groups: o.Groups, Keys: o.Keys,
		Server: server, KV: o.KV, Watcher: o.Watch, Clock: o.Clock, Buckets: o.Buckets.Table, Keyring: o.Keyring, Audit: o.Audit,
		HotKeys: o.HotKeys, Atomic: o.Atomic, Timeout: o.Timeout, Tracer: o.Tracer,
	}
	adminService := &admin.Service{
		Server: server, Inspector: o.Inspector, Repairs: o.Repairs, Rebalancer: o.Rebalancer, Backups: o.Backups, Buckets: o.Buckets,
		Access: o.Access, Overview: o.Overview, List: o.KV.List, Copy: o.Copy, Reach: o.Reach, DevSocket: o.DevSocket,
		Compact: o.Compact, Keys: o.Keys, Links: o.LinkSetup, Audit: o.Audit,
		Usage: o.Usage, Defaults: o.Defaults, Metrics: promhttp.HandlerFor(o.Registry, promhttp.HandlerOpts{}),
		SlowLog: o.SlowLog, HotKeys: o.HotKeys, LogLevel: o.LogLevel,
	}
	transferService := &transfer.Service{
		Server: server, KV: cmp.Or(o.BulkKV, o.KV), Queues: o.Queues, Clock: o.Clock, Buckets: o.Buckets.Table, Keys: o.Keys,
		HeapBytes: o.HeapBytes,
	}
	routes := slices.Concat(dataService.Routes(), transferService.Routes(), adminService.Routes(), o.ServeLink.Routes(), openapi.Routes())
	s := &Server{server: server, routes: append(routes, o.StandbyRoutes...)}
	server.SetRoutes(s.routes)
	return s, nil
}

// Serve serves the data port on ln. It returns nil when the server is closed, or the listener's error, and
// closes ln in either case.
func (s *Server) Serve(ln net.Listener) error { return s.server.Serve(ln, httpd.DataPort, false) }

// ServeAdmin is like [Server.Serve] for the admin port, which also serves the routes for operators.
func (s *Server) ServeAdmin(ln net.Listener) error { return s.server.Serve(ln, httpd.AdminPort, false) }

// ServeForwarded is like [Server.ServeAdmin] for connections on which other nodes forward the requests of
// operators.
func (s *Server) ServeForwarded(ln net.Listener) error {
	return s.server.Serve(ln, httpd.AdminPort, true)
}

// Close stops listening and waits for the requests in flight. If ctx ends first, it cancels them, closes their connections
// and returns the cause of ctx. It may be called more than once.
func (s *Server) Close(ctx context.Context) error { return s.server.Close(ctx) }

// Enter admits a request that arrived by another protocol, such as Redis, under the same concurrency limit as HTTP
// requests. It may wait. If it returns nil, the caller must call [Server.Leave] when the request is done.
func (s *Server) Enter(user fairshare.User) error {
	_, err := s.server.Enter(user, 0)
	return err
}

// Leave ends a request that [Server.Enter] has admitted.
func (s *Server) Leave(user fairshare.User) { s.server.Leave(user) }

// ClientConnections returns the number of open connections on the data port.
func (s *Server) ClientConnections() int { return s.server.CountConnections(httpd.DataPort) }

// Load returns the latencies and failures of all HTTP requests on keys since the node started.
func (s *Server) Load() Load { return s.server.Load() }
