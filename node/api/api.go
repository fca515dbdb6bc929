package api

import (
	"context"
	"fmt"
	"net"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/auth/audit"
	"github.com/starling-kv/starling/internal/netio/tlsport"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/admin"
	"github.com/starling-kv/starling/node/api/data"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/vclock"
)

// These types of package httpd appear in the options and results of a [Server].
type (
	// Web configures what browsers may do on behalf of web pages.
	Web = httpd.Web
	// Limits bound the memory, connections and time that clients can use.
	Limits = httpd.Limits
	// Load summarizes the requests on keys.
	Load = httpd.Load
	// Latencies is a histogram of request latencies.
	Latencies = httpd.Latencies
)

// Options say what a [Server] works with. All fields but TLS, Web, Limits and Late are
// needed.
type Options struct {
	KV        data.KV
	Watch     data.Watcher
	Clock     *kv.Clock // translates the ends of keys
	Inspector admin.Inspector
	Repairs   admin.Repairs
	Orders    admin.Orders
	Backups   admin.Backups
	Buckets   admin.Buckets
	Access    admin.Access
	Overview  admin.Overview
	// Copy copies keys for operators. Default: none can.
	Copy admin.Copier
	// DevSocket takes orders about the processes of the nodes. Default: starling dev does not run them.
	DevSocket string
	// Gate judges who comes. Refusals, and what operators do, go to Audit.
	Gate  *access.Gate
	Audit *audit.Log
	// Defaults are those of the cluster, which apply where a bucket chooses nothing.
	Defaults coordinator.Defaults
	// Reach opens a connection on which another node answers operators. Default:
	// there is no other node.
	Reach func(ctx context.Context, node string) (net.Conn, error)
	// Keyring returns the keyring of the cluster, or nil while its id is not yet
	// known: requests on keys are then refused as not ready.
	Keyring func() *vclock.Keyring
	// Registry takes the metrics of this package and is what /metrics shows.
	Registry *prometheus.Registry
	Log      *zap.Logger
	// TLS is for clients who begin with a handshake, on the same ports as all others.
	// Default: they are refused.
	TLS    *tlsport.Port
	Web    Web
	Limits Limits
	// Timeout applies to requests that choose none. What they wait for room is part
	// of it.
	Timeout time.Duration
	// Late, if set, returns how late timers fire at the moment, on average: from
	// one millisecond on, fewer requests are let in at once. It is called often.
	Late func() time.Duration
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
		{o.Orders == nil, "Orders"},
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
	server, err := httpd.New(httpd.Config{
		Gate: o.Gate, Audit: o.Audit, Registry: o.Registry, Log: o.Log, TLS: o.TLS, Web: o.Web, Limits: o.Limits,
		Timeout: o.Timeout, SchedulerLag: o.Late,
	})
	if err != nil {
		return nil, err
	}
	dataService := &data.Service{
		Server: server, KV: o.KV, Watcher: o.Watch, Clock: o.Clock, Buckets: o.Buckets.Table, Keyring: o.Keyring, Audit: o.Audit,
	}
	adminService := &admin.Service{
		Server: server, Inspector: o.Inspector, Repairs: o.Repairs, Rebalancer: o.Orders, Backups: o.Backups, Buckets: o.Buckets,
		Access: o.Access, Overview: o.Overview, List: o.KV.List, Copy: o.Copy, Reach: o.Reach, DevSocket: o.DevSocket,
		Defaults: o.Defaults, Metrics: promhttp.HandlerFor(o.Registry, promhttp.HandlerOpts{}),
	}
	s := &Server{server: server, routes: append(dataService.Routes(), adminService.Routes()...)}
	server.SetRoutes(s.routes)
	return s, nil
}

// Serve answers clients who connect to ln until the server is closed, and then
// returns nil; or until ln fails, and then returns why. It closes ln.
func (s *Server) Serve(ln net.Listener) error { return s.server.Serve(ln, httpd.DataPort, false) }

// ServeAdmin does as [Server.Serve] does, and answers what only the operator
// should reach too.
func (s *Server) ServeAdmin(ln net.Listener) error { return s.server.Serve(ln, httpd.AdminPort, false) }

// ServePassed does as [Server.ServeAdmin] does for operators who ask another node about
// this one.
func (s *Server) ServePassed(ln net.Listener) error { return s.server.Serve(ln, httpd.AdminPort, true) }

// Close stops listening and waits for the requests in flight. If ctx ends first, it cancels them, closes their connections
// and returns the cause of ctx. It may be called more than once.
func (s *Server) Close(ctx context.Context) error { return s.server.Close(ctx) }

// Enter admits a request that arrived by another protocol, such as Redis, under the same concurrency limit as HTTP
// requests. It may wait. If it returns nil, the caller must call [Server.Leave] when the request is done.
func (s *Server) Enter() error {
	_, err := s.server.Enter(0)
	return err
}

// Leave ends a request that [Server.Enter] has admitted.
func (s *Server) Leave() { s.server.Leave() }

// Load returns the latencies and failures of all HTTP requests on keys since the node started.
func (s *Server) Load() Load {
	return s.server.Load([]string{"/kv/", "/batch", "/counter/", "/set/", "/hash/", "/zset/", "/expire/"})
}
