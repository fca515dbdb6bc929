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

// A handler answers an exchange, or returns why it cannot.
type handler func(s *Server, x *exchange) error

// port says which listener a connection came in by, as a set of one.
type port uint8

const (
	dataPort port = 1 << iota
	adminPort
)

// A route is what is served under a path: that path alone or, if it ends in a
// slash, all beneath it, "/" excepted. Paths are compared with the raw request target, byte
// for byte; nothing is decoded or tidied before a route is chosen.
type route struct {
	path  string
	ports port
	scope scope
	verbs []verb
}

// A scope says which buckets a request on a route concerns.
type scope uint8

const (
	// everything is no bucket alone.
	everything scope = iota
	// oneBucket is named by the path, up to its next slash.
	oneBucket
	// later is found out, judged and counted later: here any token in force will do.
	later
	// proven is everything, and nobody may do it who shows no token, also where the cluster
	// is open.
	proven
)

// A verb is a method of a route, and the role that it needs.
type verb struct {
	method string
	needs  access.Role
	handle handler
}

// get is the verbs of what can only be looked at.
func get(needs access.Role, h handler) []verb {
	return []verb{{fasthttp.MethodGet, needs, h}, {fasthttp.MethodHead, needs, h}}
}

// items is the verbs of what stands under keys.
func items(look, edit, remove handler) []verb {
	return append(get(access.Read, look),
		verb{fasthttp.MethodPost, access.Write, edit}, verb{fasthttp.MethodDelete, access.Write, remove})
}

// routes is all that is served, where, and to whom.
var routes = []route{
	{"/kv/", dataPort | adminPort, oneBucket, []verb{
		{fasthttp.MethodGet, access.Read, (*Server).get},
		{fasthttp.MethodHead, access.Read, (*Server).get},
		{fasthttp.MethodPut, access.Write, (*Server).put},
		{fasthttp.MethodDelete, access.Write, (*Server).remove},
	}},
	// Each request of a batch is judged by itself, and lists leave out what may not be read.
	{"/batch", dataPort | adminPort, later, []verb{{fasthttp.MethodPost, access.Any, (*Server).batch}}},
	{"/buckets", dataPort | adminPort, everything, get(access.Any, (*Server).listBuckets)},
	{"/buckets/", dataPort | adminPort, oneBucket, []verb{
		{fasthttp.MethodGet, access.Read, (*Server).getBucket},
		{fasthttp.MethodHead, access.Read, (*Server).getBucket},
		{fasthttp.MethodPut, access.Admin, (*Server).putBucket},
		{fasthttp.MethodDelete, access.Admin, (*Server).deleteBucket},
	}},
	{"/counter/", dataPort | adminPort, oneBucket, items((*Server).getCounter, (*Server).editCounter, removeKind(0))},
	{"/set/", dataPort | adminPort, oneBucket, items((*Server).getSet, (*Server).editSet, removeKind(kv.ItemSet))},
	{"/hash/", dataPort | adminPort, oneBucket, items((*Server).getHash, (*Server).editHash, removeKind(kv.ItemHash))},
	{"/zset/", dataPort | adminPort, oneBucket, items((*Server).getZSet, (*Server).editZSet, removeKind(kv.ItemZSet))},
	{"/expire/", dataPort | adminPort, oneBucket, append(get(access.Read, (*Server).expiry),
		verb{fasthttp.MethodPost, access.Write, (*Server).expire})},
	{"/copy/", adminPort, oneBucket, []verb{{fasthttp.MethodPost, access.Write, (*Server).copyKeys}}},
	{"/watch/", dataPort | adminPort, oneBucket, []verb{{fasthttp.MethodGet, access.Read, (*Server).watch}}},
	{"/livez", dataPort | adminPort, everything, get(access.None, (*Server).livez)},
	{"/readyz", dataPort | adminPort, everything, get(access.None, (*Server).readyz)},
	{"/ok-to-stop", dataPort | adminPort, everything, get(access.None, (*Server).serveOKToStop)},
	{"/cluster", dataPort | adminPort, everything, get(access.Any, (*Server).cluster)},
	{"/access", dataPort | adminPort, proven, []verb{{fasthttp.MethodPut, access.Admin, (*Server).setAccess}}},
	{"/tokens", dataPort | adminPort, proven, append(get(access.Admin, (*Server).listTokens),
		verb{fasthttp.MethodPost, access.Admin, (*Server).createToken})},
	{"/tokens/", dataPort | adminPort, proven, []verb{{fasthttp.MethodDelete, access.Admin, (*Server).revokeToken}}},
	{"/secrets", adminPort, everything, get(access.Admin, (*Server).secrets)},
	{"/metrics", adminPort, everything, get(access.Metrics, (*Server).metricsPage)},
	{"/replica", adminPort, everything, get(access.Admin, (*Server).partition)},
	{"/replica/", adminPort, oneBucket, get(access.Admin, (*Server).replica)},
	{"/explain/", adminPort, oneBucket, get(access.Read, (*Server).explainKey)},
	{"/quarantine", adminPort, everything, get(access.Admin, (*Server).quarantine)},
	{"/quarantine/restore/", adminPort, oneBucket, []verb{{fasthttp.MethodPost, access.Admin, (*Server).restore}}},
	{"/quarantine/discard/", adminPort, oneBucket, []verb{{fasthttp.MethodPost, access.Admin, (*Server).discard}}},
	{"/repairs", adminPort, everything, get(access.Any, (*Server).repairState)},
	{"/repair", adminPort, everything, []verb{{fasthttp.MethodPost, access.Admin, (*Server).repair}}},
	{"/acknowledge-loss", adminPort, everything, []verb{{fasthttp.MethodPost, access.Admin, (*Server).acknowledgeLoss}}},
	{"/confirm-start", adminPort, everything, []verb{{fasthttp.MethodPost, access.Admin, (*Server).confirmStart}}},
	{"/backup/look", adminPort, everything, get(access.Admin, (*Server).backupLook)},
	{"/backup/release", adminPort, everything, []verb{{fasthttp.MethodPost, access.Admin, (*Server).backupRelease}}},
	{"/backup/records", adminPort, everything, append(get(access.Admin, (*Server).backupRecords),
		verb{fasthttp.MethodPut, access.Admin, (*Server).restoreRecords})},
	{"/backup/made", adminPort, everything, []verb{{fasthttp.MethodPut, access.Admin, (*Server).backupMade}}},
	{"/change", adminPort, everything, []verb{
		{fasthttp.MethodGet, access.Admin, (*Server).planChange},
		{fasthttp.MethodHead, access.Admin, (*Server).planChange},
		{fasthttp.MethodPost, access.Admin, (*Server).obey},
	}},
	// The other node judges what it is asked.
	{"/node/", adminPort, later, []verb{
		{fasthttp.MethodGet, access.Any, (*Server).forward},
		{fasthttp.MethodHead, access.Any, (*Server).forward},
		{fasthttp.MethodPost, access.Any, (*Server).forward},
		{fasthttp.MethodPut, access.Any, (*Server).forward},
	}},
	{"/debug/pprof/", adminPort, everything, get(access.Admin, (*Server).profile)},
	{"/nodes", adminPort, everything, get(access.Any, (*Server).nodes)},
	{"/history", adminPort, everything, get(access.Metrics, (*Server).history)},
	{"/whatif/", adminPort, oneBucket, get(access.Read, (*Server).whatIf)},
	{"/whatif", adminPort, everything, get(access.Metrics, (*Server).whatIfAll)},
	{"/samples", adminPort, everything, get(access.Admin, (*Server).samples)},
	// It leaves out the buckets that may not be read.
	{"/siblings", adminPort, later, get(access.Any, (*Server).several)},
	{"/dev", adminPort, everything, get(access.Admin, (*Server).devStatus)},
	{"/dev/", adminPort, everything, []verb{{fasthttp.MethodPost, access.Admin, (*Server).devOrder}}},
	// The page holds nothing of the cluster: it asks the routes above, with the token of its reader.
	{"/", adminPort, everything, get(access.None, (*Server).console)},
	{console.Path, adminPort, everything, get(access.None, (*Server).console)},
}

func (r *route) matches(path []byte, p port) bool {
	if r.ports&p == 0 {
		return false
	}
	if strings.HasSuffix(r.path, "/") && r.path != "/" {
		return bytes.HasPrefix(path, []byte(r.path))
	}
	return string(path) == r.path
}

// methods lists the methods of the route as Allow does.
func (r *route) methods() string {
	names := make([]string, len(r.verbs))
	for i, v := range r.verbs {
		names[i] = v.method
	}
	return strings.Join(names, ", ")
}

// noRoute stands for the route of requests that have none.
const noRoute = "none"

// dispatch has the exchange answered.
func (s *Server) dispatch(x *exchange) {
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
		s.metrics.answered(label, knownMethod(x.method()), x, time.Since(x.began))
	}()
	r, err := s.route(x)
	if r != nil {
		label = r.path
	}
	switch {
	case errors.Is(err, errHangup):
		x.gone = true
		x.setStatus(statusHangup)
	case err != nil:
		s.fail(x, err)
	}
}

// statusHangup is how metrics count requests whose client hung up.
const statusHangup = 499

// noRouteMessage begins the answer to a path without a route, in previous releases too.
const noRouteMessage = "nothing is served under this path"

// route finds who answers and lets them.
func (s *Server) route(x *exchange) (*route, error) {
	path, query, err := splitTarget(x.target())
	if err != nil {
		return nil, err
	}
	for i := range routes {
		if r := &routes[i]; r.matches(path, x.conn.port) {
			x.path, x.query = path[len(r.path):], query
			return r, r.serve(s, x)
		}
	}
	return nil, &httpError{
		status: fasthttp.StatusNotFound, code: schema.CodeNoRoute,
		message: noRouteMessage + ": keys are under /kv/{bucket}/{key}, data types under /counter/, /set/, /hash/ and /zset/",
	}
}

func (r *route) serve(s *Server, x *exchange) error {
	for _, v := range r.verbs {
		if v.method != string(x.method()) {
			continue
		}
		if err := r.begin(s, x, v); err != nil {
			return err
		}
		err := v.handle(s, x)
		if v.needs == access.Admin && !x.isSafe() {
			s.note(x, err)
		}
		return err
	}
	if s.isPreflight(x) {
		r.preflight(x)
		return nil
	}
	return &httpError{
		status: fasthttp.StatusMethodNotAllowed, code: codeMethod, allow: r.methods(),
		message: "this path is served with " + r.methods(),
	}
}

// passesProof reports whether a request asks another node, by way of this one, for what needs
// a token everywhere: that node trusts this one in how the token came.
func passesProof(target []byte) bool {
	path, _, _ := bytes.Cut(target, []byte("?"))
	name, passed := bytes.CutPrefix(path, []byte("/node/"))
	_, path, _ = bytes.Cut(name, []byte("/"))
	path = append([]byte("/"), path...)
	return passed && slices.ContainsFunc(routes, func(r route) bool { return r.scope == proven && r.matches(path, adminPort) })
}

// begin does what comes before the handler, or says why that has nothing to do.
func (r *route) begin(s *Server, x *exchange, v verb) error {
	x.edits = v.method == fasthttp.MethodPost && r.ports&dataPort != 0 // what operators order has no body
	if x.requestHead.web {
		if err := s.guard(x); err != nil {
			return err
		}
	}
	if !x.conn.secure() && passesProof(x.target()) {
		return insecure(x)
	}
	if err := s.admit(x, v.needs, r.scope); err != nil {
		return err
	}
	if x.requestHead.length != 0 && v.method != fasthttp.MethodPut && !x.edits {
		return x.readNothing()
	}
	return nil
}
