package httpd

import (
	"bytes"
	"errors"
	"fmt"
	"runtime/debug"
	"slices"
	"strings"
	"time"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/node/api/parse"
	"github.com/starling-kv/starling/node/api/schema"
)

// A Handler answers an exchange, or returns why it cannot.
type Handler func(x *Exchange) error

// Port says which listener a connection came in by, as a set of one.
type Port uint8

const (
	DataPort Port = 1 << iota
	AdminPort

	AllPorts = DataPort | AdminPort
)

// A Route is what is served under a path: that path alone or, if it ends in a
// slash, all beneath it, "/" excepted. Paths are compared with the raw request target, byte
// for byte; nothing is decoded or tidied before a route is chosen.
type Route struct {
	Path    string
	Ports   Port
	scope   Scope
	Methods []Method
}

// A Scope says which buckets a request on a route concerns.
type Scope uint8

const (
	// ScopeCluster is no bucket alone.
	ScopeCluster Scope = iota
	// ScopeBucket is named by the path, up to its next slash.
	ScopeBucket
	// ScopeDeferred is found out, judged and counted later: here any token in force will do.
	ScopeDeferred
	// ScopeAuthenticated is everything, and nobody may do it who shows no token, also where the cluster
	// is open.
	ScopeAuthenticated
)

// A Method is a method of a route, and the role that it needs.
type Method struct {
	Name    string
	role    access.Role
	handler Handler
}

// The paths of two routes that the server itself must recognize.
const (
	// WatchPath serves event streams, which report temporary failures with status 200.
	WatchPath = "/watch/"
	// ForwardPath forwards requests to another node, which relies on this node to insist on HTTPS.
	ForwardPath = "/node/"
)

// NewRoute returns a route without methods.
func NewRoute(path string, ports Port, scope Scope) *Route {
	return &Route{Path: path, Ports: ports, scope: scope}
}

// Handle adds an HTTP method, with the role that a client needs for it, and returns r.
func (r *Route) Handle(method string, role access.Role, h Handler) *Route {
	r.Methods = append(r.Methods, Method{method, role, h})
	return r
}

// Get adds the methods GET and HEAD, and returns r.
func (r *Route) Get(role access.Role, h Handler) *Route {
	return r.Handle(fasthttp.MethodGet, role, h).Handle(fasthttp.MethodHead, role, h)
}

// Put adds the method PUT, and returns r.
func (r *Route) Put(role access.Role, h Handler) *Route { return r.Handle(fasthttp.MethodPut, role, h) }

// Post adds the method POST, and returns r.
func (r *Route) Post(role access.Role, h Handler) *Route {
	return r.Handle(fasthttp.MethodPost, role, h)
}

// Delete adds the method DELETE, and returns r.
func (r *Route) Delete(role access.Role, h Handler) *Route {
	return r.Handle(fasthttp.MethodDelete, role, h)
}

func (r *Route) matchesPath(path []byte, p Port) bool {
	if r.Ports&p == 0 {
		return false
	}
	if strings.HasSuffix(r.Path, "/") && r.Path != "/" {
		return bytes.HasPrefix(path, []byte(r.Path))
	}
	return string(path) == r.Path
}

// allowedMethods lists the methods of the route as Allow does.
func (r *Route) allowedMethods() string {
	names := make([]string, len(r.Methods))
	for i, v := range r.Methods {
		names[i] = v.Name
	}
	return strings.Join(names, ", ")
}

// noRoute stands for the route of requests that have none.
const noRoute = "none"

// dispatchRequest has the exchange answered.
func (s *Server) dispatchRequest(x *Exchange) {
	label := noRoute
	s.metrics.inFlight.Inc()
	defer func() {
		if p := recover(); p != nil {
			s.respondError(x, fmt.Errorf("panic: %v\n%s", p, debug.Stack()))
			x.requestHead.closeAfter = true
		}
		if x.requestHead.maybeBrowser {
			s.addCORSHeaders(x)
			x.addSandboxHeaders(label)
		}
		s.metrics.inFlight.Dec()
		s.metrics.observeResponse(label, methodLabel(x.Method()), x, time.Since(x.Began))
	}()
	r, err := s.routeRequest(x)
	if r != nil {
		label = r.Path
	}
	switch {
	case errors.Is(err, errHangup):
		x.hungUp = true
		x.SetStatus(statusHangup)
	case err != nil:
		s.respondError(x, err)
	}
}

// statusHangup is how metrics count requests whose client hung up.
const statusHangup = 499

// NoRouteMessage begins the answer to a path without a route, in previous releases too.
const NoRouteMessage = "nothing is served under this path"

// routeRequest finds who answers and lets them.
func (s *Server) routeRequest(x *Exchange) (*Route, error) {
	path, query, err := parse.Target(x.Target())
	if err != nil {
		return nil, err
	}
	for _, r := range s.routes {
		if r.matchesPath(path, x.conn.port) {
			x.Path, x.Query = path[len(r.Path):], query
			return r, r.serveMethod(s, x)
		}
	}
	return nil, &Error{
		Status: fasthttp.StatusNotFound, Code: schema.CodeNoRoute,
		Message: NoRouteMessage + ": keys are under /kv/{bucket}/{key}, data types under /counter/, /set/, /hash/ and /zset/",
	}
}

func (r *Route) serveMethod(s *Server, x *Exchange) error {
	for _, v := range r.Methods {
		if v.Name != string(x.Method()) {
			continue
		}
		if err := r.checkRequest(s, x, v); err != nil {
			return err
		}
		err := v.handler(x)
		if v.role == access.Admin && !x.isSafe() {
			s.auditChange(x, err)
		}
		return err
	}
	if s.isPreflight(x) {
		r.respondPreflight(x)
		return nil
	}
	return &Error{
		Status: fasthttp.StatusMethodNotAllowed, Code: codeMethod, allow: r.allowedMethods(),
		Message: "this path is served with " + r.allowedMethods(),
	}
}

// forwardsAuthenticatedRoute reports whether a request asks another node, by way of this one, for what needs
// a token everywhere: that node trusts this one in how the token came.
func (s *Server) forwardsAuthenticatedRoute(target []byte) bool {
	path, _, _ := bytes.Cut(target, []byte("?"))
	name, forwarded := bytes.CutPrefix(path, []byte(ForwardPath))
	_, path, _ = bytes.Cut(name, []byte("/"))
	path = append([]byte("/"), path...)
	return forwarded && slices.ContainsFunc(s.routes, func(r *Route) bool { return r.scope == ScopeAuthenticated && r.matchesPath(path, AdminPort) })
}

// checkRequest does what comes before the handler, or says why that has nothing to do.
func (r *Route) checkRequest(s *Server, x *Exchange, v Method) error {
	x.isPostWrite = v.Name == fasthttp.MethodPost && r.Ports&DataPort != 0 // what operators order has no body
	if x.requestHead.maybeBrowser {
		if err := s.checkBrowserRequest(x); err != nil {
			return err
		}
	}
	if !x.conn.isSecure() && s.forwardsAuthenticatedRoute(x.Target()) {
		return httpsRequiredError(x)
	}
	if err := s.authorizeRequest(x, v.role, r.scope); err != nil {
		return err
	}
	if x.requestHead.length != 0 && v.Name != fasthttp.MethodPut && !x.isPostWrite {
		return x.readEmptyBody()
	}
	return nil
}
