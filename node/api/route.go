package api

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
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/node/console"
)

// A Handler answers an exchange, or returns why it cannot.
type Handler func(s *Server, x *Exchange) error

// Port says which listener a connection came in by, as a set of one.
type Port uint8

const (
	DataPort Port = 1 << iota
	AdminPort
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

// get is the verbs of what can only be looked at.
func get(needs access.Role, h Handler) []Method {
	return []Method{{fasthttp.MethodGet, needs, h}, {fasthttp.MethodHead, needs, h}}
}

// items is the verbs of what stands under keys.
func items(look, edit, remove Handler) []Method {
	return append(get(access.Read, look),
		Method{fasthttp.MethodPost, access.Write, edit}, Method{fasthttp.MethodDelete, access.Write, remove})
}

// routes is all that is served, where, and to whom.
var routes = []Route{
	{"/kv/", DataPort | AdminPort, ScopeBucket, []Method{
		{fasthttp.MethodGet, access.Read, (*Server).get},
		{fasthttp.MethodHead, access.Read, (*Server).get},
		{fasthttp.MethodPut, access.Write, (*Server).put},
		{fasthttp.MethodDelete, access.Write, (*Server).remove},
	}},
	// Each request of a batch is judged by itself, and lists leave out what may not be read.
	{"/batch", DataPort | AdminPort, ScopeDeferred, []Method{{fasthttp.MethodPost, access.Any, (*Server).batch}}},
	{"/buckets", DataPort | AdminPort, ScopeCluster, get(access.Any, (*Server).listBuckets)},
	{"/buckets/", DataPort | AdminPort, ScopeBucket, []Method{
		{fasthttp.MethodGet, access.Read, (*Server).getBucket},
		{fasthttp.MethodHead, access.Read, (*Server).getBucket},
		{fasthttp.MethodPut, access.Admin, (*Server).putBucket},
		{fasthttp.MethodDelete, access.Admin, (*Server).deleteBucket},
	}},
	{"/counter/", DataPort | AdminPort, ScopeBucket, items((*Server).getCounter, (*Server).editCounter, removeKind(0))},
	{"/set/", DataPort | AdminPort, ScopeBucket, items((*Server).getSet, (*Server).editSet, removeKind(kv.ItemSet))},
	{"/hash/", DataPort | AdminPort, ScopeBucket, items((*Server).getHash, (*Server).editHash, removeKind(kv.ItemHash))},
	{"/zset/", DataPort | AdminPort, ScopeBucket, items((*Server).getZSet, (*Server).editZSet, removeKind(kv.ItemZSet))},
	{"/expire/", DataPort | AdminPort, ScopeBucket, append(get(access.Read, (*Server).expiry),
		Method{fasthttp.MethodPost, access.Write, (*Server).expire})},
	{"/copy/", AdminPort, ScopeBucket, []Method{{fasthttp.MethodPost, access.Write, (*Server).copyKeys}}},
	{"/watch/", DataPort | AdminPort, ScopeBucket, []Method{{fasthttp.MethodGet, access.Read, (*Server).watch}}},
	{"/livez", DataPort | AdminPort, ScopeCluster, get(access.None, (*Server).livez)},
	{"/readyz", DataPort | AdminPort, ScopeCluster, get(access.None, (*Server).readyz)},
	{"/ok-to-stop", DataPort | AdminPort, ScopeCluster, get(access.None, (*Server).serveOKToStop)},
	{"/cluster", DataPort | AdminPort, ScopeCluster, get(access.Any, (*Server).cluster)},
	{"/access", DataPort | AdminPort, ScopeAuthenticated, []Method{{fasthttp.MethodPut, access.Admin, (*Server).setAccess}}},
	{"/tokens", DataPort | AdminPort, ScopeAuthenticated, append(get(access.Admin, (*Server).listTokens),
		Method{fasthttp.MethodPost, access.Admin, (*Server).createToken})},
	{"/tokens/", DataPort | AdminPort, ScopeAuthenticated, []Method{{fasthttp.MethodDelete, access.Admin, (*Server).revokeToken}}},
	{"/secrets", AdminPort, ScopeCluster, get(access.Admin, (*Server).secrets)},
	{"/metrics", AdminPort, ScopeCluster, get(access.Metrics, (*Server).metricsPage)},
	{"/replica", AdminPort, ScopeCluster, get(access.Admin, (*Server).partition)},
	{"/replica/", AdminPort, ScopeBucket, get(access.Admin, (*Server).replica)},
	{"/explain/", AdminPort, ScopeBucket, get(access.Read, (*Server).explainKey)},
	{"/quarantine", AdminPort, ScopeCluster, get(access.Admin, (*Server).quarantine)},
	{"/quarantine/restore/", AdminPort, ScopeBucket, []Method{{fasthttp.MethodPost, access.Admin, (*Server).restore}}},
	{"/quarantine/discard/", AdminPort, ScopeBucket, []Method{{fasthttp.MethodPost, access.Admin, (*Server).discard}}},
	{"/repairs", AdminPort, ScopeCluster, get(access.Any, (*Server).repairState)},
	{"/repair", AdminPort, ScopeCluster, []Method{{fasthttp.MethodPost, access.Admin, (*Server).repair}}},
	{"/acknowledge-loss", AdminPort, ScopeCluster, []Method{{fasthttp.MethodPost, access.Admin, (*Server).acknowledgeLoss}}},
	{"/confirm-start", AdminPort, ScopeCluster, []Method{{fasthttp.MethodPost, access.Admin, (*Server).confirmStart}}},
	{"/backup/look", AdminPort, ScopeCluster, get(access.Admin, (*Server).backupLook)},
	{"/backup/release", AdminPort, ScopeCluster, []Method{{fasthttp.MethodPost, access.Admin, (*Server).backupRelease}}},
	{"/backup/records", AdminPort, ScopeCluster, append(get(access.Admin, (*Server).backupRecords),
		Method{fasthttp.MethodPut, access.Admin, (*Server).restoreRecords})},
	{"/backup/made", AdminPort, ScopeCluster, []Method{{fasthttp.MethodPut, access.Admin, (*Server).backupMade}}},
	{"/change", AdminPort, ScopeCluster, []Method{
		{fasthttp.MethodGet, access.Admin, (*Server).planChange},
		{fasthttp.MethodHead, access.Admin, (*Server).planChange},
		{fasthttp.MethodPost, access.Admin, (*Server).obey},
	}},
	// The other node judges what it is asked.
	{"/node/", AdminPort, ScopeDeferred, []Method{
		{fasthttp.MethodGet, access.Any, (*Server).forward},
		{fasthttp.MethodHead, access.Any, (*Server).forward},
		{fasthttp.MethodPost, access.Any, (*Server).forward},
		{fasthttp.MethodPut, access.Any, (*Server).forward},
	}},
	{"/debug/pprof/", AdminPort, ScopeCluster, get(access.Admin, (*Server).profile)},
	{"/nodes", AdminPort, ScopeCluster, get(access.Any, (*Server).nodes)},
	{"/history", AdminPort, ScopeCluster, get(access.Metrics, (*Server).history)},
	{"/whatif/", AdminPort, ScopeBucket, get(access.Read, (*Server).whatIf)},
	{"/whatif", AdminPort, ScopeCluster, get(access.Metrics, (*Server).whatIfAll)},
	{"/samples", AdminPort, ScopeCluster, get(access.Admin, (*Server).samples)},
	// It leaves out the buckets that may not be read.
	{"/siblings", AdminPort, ScopeDeferred, get(access.Any, (*Server).several)},
	{"/dev", AdminPort, ScopeCluster, get(access.Admin, (*Server).devStatus)},
	{"/dev/", AdminPort, ScopeCluster, []Method{{fasthttp.MethodPost, access.Admin, (*Server).devOrder}}},
	// The page holds nothing of the cluster: it asks the routes above, with the token of its reader.
	{"/", AdminPort, ScopeCluster, get(access.None, (*Server).console)},
	{console.Path, AdminPort, ScopeCluster, get(access.None, (*Server).console)},
}

func (r *Route) matches(path []byte, p Port) bool {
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

// dispatch has the exchange answered.
func (s *Server) dispatch(x *Exchange) {
	label := noRoute
	s.metrics.inFlight.Inc()
	defer func() {
		if p := recover(); p != nil {
			s.fail(x, fmt.Errorf("panic: %v\n%s", p, debug.Stack()))
			x.requestHead.last = true
		}
		if x.requestHead.web {
			s.share(x)
			x.confine(label)
		}
		s.metrics.inFlight.Dec()
		s.metrics.answered(label, knownMethod(x.Method()), x, time.Since(x.Began))
	}()
	r, err := s.route(x)
	if r != nil {
		label = r.Path
	}
	switch {
	case errors.Is(err, errHangup):
		x.gone = true
		x.SetStatus(statusHangup)
	case err != nil:
		s.fail(x, err)
	}
}

// statusHangup is how metrics count requests whose client hung up.
const statusHangup = 499

// NoRouteMessage begins the answer to a path without a route, in previous releases too.
const NoRouteMessage = "nothing is served under this path"

// route finds who answers and lets them.
func (s *Server) route(x *Exchange) (*Route, error) {
	path, query, err := Target(x.Target())
	if err != nil {
		return nil, err
	}
	for i := range routes {
		if r := &routes[i]; r.matches(path, x.conn.port) {
			x.Path, x.Query = path[len(r.Path):], query
			return r, r.serve(s, x)
		}
	}
	return nil, &Error{
		Status: fasthttp.StatusNotFound, Code: schema.CodeNoRoute,
		Message: NoRouteMessage + ": keys are under /kv/{bucket}/{key}, data types under /counter/, /set/, /hash/ and /zset/",
	}
}

func (r *Route) serve(s *Server, x *Exchange) error {
	for _, v := range r.Methods {
		if v.Name != string(x.Method()) {
			continue
		}
		if err := r.begin(s, x, v); err != nil {
			return err
		}
		err := v.handler(s, x)
		if v.role == access.Admin && !x.isSafe() {
			s.note(x, err)
		}
		return err
	}
	if s.isPreflight(x) {
		r.preflight(x)
		return nil
	}
	return &Error{
		Status: fasthttp.StatusMethodNotAllowed, Code: codeMethod, allow: r.allowedMethods(),
		Message: "this path is served with " + r.allowedMethods(),
	}
}

// passesProof reports whether a request asks another node, by way of this one, for what needs
// a token everywhere: that node trusts this one in how the token came.
func passesProof(target []byte) bool {
	path, _, _ := bytes.Cut(target, []byte("?"))
	name, passed := bytes.CutPrefix(path, []byte("/node/"))
	_, path, _ = bytes.Cut(name, []byte("/"))
	path = append([]byte("/"), path...)
	return passed && slices.ContainsFunc(routes, func(r Route) bool { return r.scope == ScopeAuthenticated && r.matches(path, AdminPort) })
}

// begin does what comes before the handler, or says why that has nothing to do.
func (r *Route) begin(s *Server, x *Exchange, v Method) error {
	x.edits = v.Name == fasthttp.MethodPost && r.Ports&DataPort != 0 // what operators order has no body
	if x.requestHead.web {
		if err := s.guard(x); err != nil {
			return err
		}
	}
	if !x.conn.secure() && passesProof(x.Target()) {
		return insecure(x)
	}
	if err := s.admit(x, v.role, r.scope); err != nil {
		return err
	}
	if x.requestHead.length != 0 && v.Name != fasthttp.MethodPut && !x.edits {
		return x.readNothing()
	}
	return nil
}
