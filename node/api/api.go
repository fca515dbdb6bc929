package api

import (
	"context"
	"net"

	"github.com/prometheus/client_golang/prometheus/promhttp"
)

// Server is the HTTP API of one node. It serves clients on the data port and operators on the admin port, and is safe for
// concurrent use.
type Server struct {
	server *HTTPServer
	routes []*Route
}

// New returns a server without listeners. Call [Server.Close] to stop it.
func New(o Options) (*Server, error) {
	if err := o.check(); err != nil {
		return nil, err
	}
	server, err := NewHTTPServer(HTTPConfig{
		Gate: o.Gate, Audit: o.Audit, Registry: o.Registry, Log: o.Log, TLS: o.TLS, Web: o.Web, Limits: o.Limits,
		Timeout: o.Timeout, SchedulerLag: o.Late,
	})
	if err != nil {
		return nil, err
	}
	dataService := &DataService{
		Server: server, KV: o.KV, Watches: o.Watch, Clock: o.Clock, Buckets: o.Buckets.Table, Keyring: o.Keyring, Audit: o.Audit,
	}
	adminService := &AdminService{
		Server: server, Inspector: o.Inspector, Repairs: o.Repairs, Orders: o.Orders, Backups: o.Backups, Buckets: o.Buckets,
		Access: o.Access, Overview: o.Overview, List: o.KV.List, Copy: o.Copy, Reach: o.Reach, DevSocket: o.DevSocket,
		Defaults: o.Defaults, Metrics: promhttp.HandlerFor(o.Registry, promhttp.HandlerOpts{}),
	}
	s := &Server{server: server, routes: append(dataService.Routes(), adminService.Routes()...)}
	server.SetRoutes(s.routes)
	return s, nil
}

// Serve answers clients who connect to ln until the server is closed, and then
// returns nil; or until ln fails, and then returns why. It closes ln.
func (s *Server) Serve(ln net.Listener) error { return s.server.Serve(ln, DataPort, false) }

// ServeAdmin does as [Server.Serve] does, and answers what only the operator
// should reach too.
func (s *Server) ServeAdmin(ln net.Listener) error { return s.server.Serve(ln, AdminPort, false) }

// ServePassed does as [Server.ServeAdmin] does for operators who ask another node about
// this one.
func (s *Server) ServePassed(ln net.Listener) error { return s.server.Serve(ln, AdminPort, true) }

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
