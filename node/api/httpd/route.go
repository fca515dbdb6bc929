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

// A Handler sets the response of an exchange, or returns an error, which the server sends as the response
// instead.
type Handler func(x *Exchange) error

// Port is a bit set of the server's ports. A connection belongs to exactly one, and a route to one or both.
type Port uint8

// The ports of a server.
const (
	DataPort Port = 1 << iota
	AdminPort

	AllPorts = DataPort | AdminPort
)

// A Route serves one path or, if the path ends in a slash and is not "/", all paths with that prefix. Paths
// are compared byte for byte with the raw request target, after the prefix [parse.V1]. Nothing is decoded or
// normalized before a route is chosen.
type Route struct {
	Path    string
	Ports   Port
	scope   Scope
	Methods []Method

	hasKeyHeaders     bool // see [Route.WithKeyHeaders]
	hasOptionalPrefix bool // see [Route.WithOptionalPrefix]
	isMultiplexed     bool // see [Route.WithMultiplexing]
	groupHandler      GroupHandler
}

// A Scope says for which buckets a client must have the role that a route requires.
type Scope uint8

const (
	// ScopeCluster requires the role for the whole cluster.
	ScopeCluster Scope = iota
	// ScopeBucket requires the role for one bucket. The bucket is the path segment that follows the route's
	// path, such as "carts" in /kv/carts/ann.
	ScopeBucket
	// ScopeDeferred leaves the access check to the handler, and requires only a valid token. The handler
	// checks the role and the rate limit once it knows which buckets the request uses.
	ScopeDeferred
	// ScopeAuthenticated is like ScopeCluster, but requires a token and a secure connection even if
	// authentication is off.
	ScopeAuthenticated
	// ScopeKeys is like ScopeBucket, but also accepts derived tokens. The handler must use only the key in the path or,
	// if the path has only a bucket, the keys that the parameter "prefix" selects.
	ScopeKeys
	// ScopeDeferredKeys is like ScopeDeferred, but also accepts derived tokens.
	ScopeDeferredKeys
)

// A Method is one HTTP method of a route, with its handler and the role that it requires.
type Method struct {
	Name    string
	role    access.Role
	handler Handler
}

// The paths of two routes that the server itself must recognize.
const (
	// WatchPath is the route for server-sent events. On this route, the server reports temporary failures
	// with status 200, because a browser's EventSource never reconnects after an error status.
	WatchPath = "/watch/"
	// ForwardPath is the route that forwards a request to another node. The target node cannot tell whether
	// the client used HTTPS. So if the target route requires HTTPS, the forwarding node must enforce that.
	ForwardPath = "/node/"
)

// NewRoute returns a route without methods.
func NewRoute(path string, ports Port, scope Scope) *Route {
	return &Route{Path: path, Ports: ports, scope: scope}
}

// WithOptionalPrefix also serves the route without [parse.V1], and returns r. It is for health checks, metrics, profiles and the
// console, which other tools expect at their usual paths.
func (r *Route) WithOptionalPrefix() *Route {
	r.hasOptionalPrefix = true
	return r
}

// WithMultiplexing lets shared connections carry the route's requests on one key, and returns r. A write whose response could be
// too large must call [Exchange.Decline]. If h is not nil, it serves the reads that arrive together.
func (r *Route) WithMultiplexing(h GroupHandler) *Route {
	r.isMultiplexed, r.groupHandler = true, h
	return r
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

// allowedMethods returns the route's methods in the format of the Allow header.
func (r *Route) allowedMethods() string {
	names := make([]string, len(r.Methods))
	for i, v := range r.Methods {
		names[i] = v.Name
	}
	return strings.Join(names, ", ")
}

// noRoute is the metric label for requests that match no route.
const noRoute = "none"

// dispatchRequest sets the response for a request whose headers have been parsed, and records its metrics.
func (s *Server) dispatchRequest(x *Exchange) {
	err := s.beginRequest(x)
	if err == nil {
		err = x.runStep(runHandler)
	}
	s.endRequest(x, err)
}

// beginRequest finds the request's handler, and runs the checks that precede it. It does not block. The caller must call
// [Server.endRequest], even after an error.
func (s *Server) beginRequest(x *Exchange) error {
	s.metrics.inFlight.Inc()
	x.recording = x.conn.recording
	x.recording.recorder.Reset(x.Began)
	return x.runStep(routeRequest)
}

// runStep runs h. After a panic, it returns an internal error, and has the connection closed after the response.
func (x *Exchange) runStep(h Handler) (err error) {
	hasReturned := false
	defer func() { x.requestHead.closeAfter = x.requestHead.closeAfter || !hasReturned }()
	defer recoverAsError(&err)
	err = h(x)
	hasReturned = true
	return err
}

// recoverAsError must be deferred. It turns a panic into an internal error.
func recoverAsError(err *error) {
	if p := recover(); p != nil {
		*err = fmt.Errorf("panic: %v\n%s", p, debug.Stack())
	}
}

func runHandler(x *Exchange) error {
	err := x.method.handler(x)
	if x.method.role == access.Admin && !x.isSafe() {
		x.server.auditChange(x, err)
	}
	return err
}

// endRequest completes the response of a request whose handler has returned err, and records its metrics.
func (s *Server) endRequest(x *Exchange, err error) {
	label := noRoute
	if x.route != nil {
		label = x.route.Path
	}
	switch {
	case errors.Is(err, errHangup):
		x.hungUp = true
		x.SetStatus(statusHangup)
	case err != nil:
		s.respondError(x, err)
	}
	if x.SessionToken != nil {
		x.AddHeader(schema.HeaderSession, x.SessionToken())
	}
	if x.requestHead.maybeBrowser {
		s.addCORSHeaders(x)
		x.addSandboxHeaders(label)
	}
	x.finishTrace()
	if s.metrics.inFlight.Dec(); x.isDeclined {
		return
	}
	took := time.Since(x.Began)
	s.metrics.observeResponse(label, methodLabel(x.Method()), x, took)
	if x.route != nil && x.route.hasKeyHeaders {
		s.budget.Observe(x.Began, took)
	}
	if took >= s.slowLog.Threshold() {
		s.logSlow(label, x, took)
	}
}

// statusHangup is the status under which the metrics count a request whose client closed the connection.
const statusHangup = 499

// NoRouteMessage starts the error message for a path without a route.
const NoRouteMessage = "nothing is served under this path"

// errNoPrefix is the error for an API route without [parse.V1]. Its status must not be 404, which a client of an earlier release
// takes for a missing key. Serving the request is no option either: that client expects other responses, and would misread them.
var errNoPrefix = BadRequest("the path must start with /v1: add that prefix, or upgrade the client library or the starling command")

// routeRequest sets the route and the method of the request, and checks that the client may use them.
func routeRequest(x *Exchange) error {
	s := x.server
	path, query, err := parse.Target(x.Target())
	if err != nil {
		return err
	}
	path, hasPrefix := parse.CutVersion(path)
	if !hasPrefix {
		if r := s.findRoute(path, AllPorts); r != nil && r.needsPrefix(s, x) {
			x.route, x.isPostWrite = r, x.Header.IsPost() && r.Ports&DataPort != 0
			return errNoPrefix
		}
	}
	if r := s.findRoute(path, x.conn.port); r != nil {
		x.route, x.Route, x.Path, x.Query = r, r.Path, path[len(r.Path):], query
		return r.chooseMethod(s, x)
	}
	if s.refusal != "" {
		x.isPostWrite = string(x.Method()) == fasthttp.MethodPost
		return NotReady(s.refusal)
	}
	return &Error{Status: fasthttp.StatusNotFound, Code: schema.CodeNoRoute, Message: NoRouteMessage + ": " + s.suggestRoute(path)}
}

// findRoute returns the first route that serves the path on one of the ports, or nil.
func (s *Server) findRoute(path []byte, ports Port) *Route {
	for _, r := range s.routes {
		if r.matchesPath(path, ports) {
			return r
		}
	}
	return nil
}

// needsPrefix reports whether the route refuses a request whose path lacks [parse.V1].
func (r *Route) needsPrefix(s *Server, x *Exchange) bool {
	// A node of release 0.8 omits the prefix when it calls a peer, or forwards a command such as "starling cluster ok-to-stop" from
	// its own machine. Only the routes for keys had other responses without the prefix, so the rest are safe to serve.
	isFromPeer := x.conn.forwarded && !r.hasKeyHeaders
	// A preflight request must succeed, or the browser hides the refusal from the page.
	return !r.hasOptionalPrefix && !isFromPeer && !s.isPreflight(x)
}

// suggestRoute tells a client whose path has no route on this port where to find what it probably wants.
func (s *Server) suggestRoute(path []byte) string {
	const keys = "keys are under /v1/kv/{bucket}/{key}, data types under /v1/counter/, /v1/set/, /v1/hash/ and /v1/zset/"
	switch strings.TrimSuffix(string(path), "/") {
	case "":
		return keys + "; the console is on the admin port"
	case "/health", "/healthz", "/healthcheck", "/ping", "/ready", "/live":
		return "use /readyz to check whether the node can serve requests, and /livez to check whether it is running"
	}
	if s.findRoute(path, AdminPort) != nil {
		return "this is the client port: send the request to the node's admin port (the setting admin, by default 127.0.0.1:8801)"
	}
	return keys
}

// chooseMethod sets x.method, and runs the checks that precede its handler.
func (r *Route) chooseMethod(s *Server, x *Exchange) error {
	if x.conn.mux != nil && (!r.isMultiplexed || bytes.IndexByte(x.Path, '/') < 0) {
		return x.Decline()
	}
	for _, v := range r.Methods {
		if v.Name != string(x.Method()) {
			continue
		}
		if err := r.checkRequest(s, x, v); err != nil {
			return err
		}
		x.method = v
		return s.startTrace(x)
	}
	if s.isPreflight(x) {
		x.method.handler = func(x *Exchange) error {
			r.respondPreflight(x)
			return nil
		}
		return nil
	}
	return &Error{
		Status: fasthttp.StatusMethodNotAllowed, Code: codeMethod, allow: r.allowedMethods(),
		Message: "this path does not support the method: use one of " + r.allowedMethods(),
	}
}

// forwardsAuthenticatedRoute reports whether the path has the form /node/{name}/{route}, where the route has
// [ScopeAuthenticated]. Such a route requires a secure connection. The forwarding node must check that,
// because the named node treats all forwarded requests as secure.
func (s *Server) forwardsAuthenticatedRoute(x *Exchange) bool {
	if x.Route != ForwardPath {
		return false
	}
	_, path := x.SplitForwardPath()
	return slices.ContainsFunc(s.routes, func(r *Route) bool {
		return r.scope == ScopeAuthenticated && r.matchesPath(path, AdminPort)
	})
}

// SplitForwardPath returns the node that a request under [ForwardPath] names, and the path to request there, without
// [parse.V1]. Both are empty if the path is missing.
func (x *Exchange) SplitForwardPath() (node, path []byte) {
	i := bytes.IndexByte(x.Path, '/')
	if i < 0 {
		return nil, nil
	}
	path, _ = parse.CutVersion(x.Path[i:])
	return x.Path[:i], path
}

// checkRequest runs the checks that precede the handler: browser protection, authorization, and the absence
// of headers and of a body that the handler would ignore.
func (r *Route) checkRequest(s *Server, x *Exchange, v Method) error {
	// Only a POST on a data port route writes keys. A POST on an admin-only route is an operator's command.
	x.isPostWrite = v.Name == fasthttp.MethodPost && r.Ports&DataPort != 0
	if x.requestHead.maybeBrowser {
		if err := s.checkBrowserRequest(x); err != nil {
			return err
		}
	}
	if !x.conn.isSecure() && s.forwardsAuthenticatedRoute(x) {
		return httpsRequiredError(x)
	}
	if err := s.authorizeRequest(x, v.role, r.scope); err != nil {
		return err
	}
	if !r.hasKeyHeaders {
		if err := x.RefuseKeyHeaders(); err != nil {
			return err
		}
	}
	if x.requestHead.length != 0 && v.Name != fasthttp.MethodPut && v.Name != fasthttp.MethodPatch && !x.isPostWrite {
		return x.readEmptyBody()
	}
	return nil
}
