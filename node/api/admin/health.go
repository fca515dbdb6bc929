package admin

import (
	"context"
	"fmt"
	"net/http"
	"net/http/pprof"
	runtimepprof "runtime/pprof"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
	"github.com/starling-kv/starling/node/api/schema"
)

const typeText = "text/plain; charset=utf-8"

// serveLivez handles the liveness probe. It succeeds as long as the process can respond.
func (s *Service) serveLivez(x *httpd.Exchange) error {
	if _, err := parse.Query(x.Query, []parse.Param[struct{}](nil)); err != nil {
		return err
	}
	x.RespondBytes(fasthttp.StatusOK, typeText, []byte("ok\n"))
	return nil
}

type readyParams struct{ verbose, synced bool }

var knownReadyParams = []parse.Param[readyParams]{
	{Name: "verbose", Set: func(p *readyParams, v string) (err error) { p.verbose, err = parseSwitch(v); return err }},
	{Name: schema.CheckSynced, Set: func(p *readyParams, v string) (err error) { p.synced, err = parseSwitch(v); return err }},
}

// parseSwitch parses a boolean query parameter. A parameter without a value, as in ?synced, means true.
func parseSwitch(v string) (bool, error) {
	if v == "" {
		return true, nil
	}
	return parse.Bool(v)
}

// preferAllowFull is the Prefer header of a probe that a node with a full disk should pass. Earlier releases refuse unknown
// parameters, so with a parameter, a pod that was rolled back would never become ready.
const preferAllowFull = "allow-full"

// serveReadyz responds with 200 if the node should be sent requests, and otherwise with 503. It lists the
// failed checks if the client is authorized to see them. With ?synced, a 200 also requires the node to be up
// to date in the partitions that it replicates.
func (s *Service) serveReadyz(x *httpd.Exchange) error {
	params, err := parse.Query(x.Query, knownReadyParams)
	if err != nil {
		return err
	}
	var lines []byte
	ready, showDetails := true, x.IsAuthorized(access.Any)
	for _, c := range s.Inspector.Checks() {
		if params.synced && c.Name == schema.CheckSynced && c.Warning {
			c.OK = false
		}
		if c.OnlyFull && string(x.Header.Peek("Prefer")) == preferAllowFull {
			c.OK, c.Warning = true, true
		}
		ready = ready && c.OK
		if showDetails && (params.verbose || !c.OK || c.Warning) {
			lines = appendCheck(lines, c)
		}
	}
	status, verdict := fasthttp.StatusOK, "ready\n"
	if !ready {
		status, verdict = fasthttp.StatusServiceUnavailable, "not ready\n"
	}
	x.RespondBytes(status, typeText, append(lines, verdict...))
	return nil
}

func appendCheck(dst []byte, c schema.Check) []byte {
	mark := '+'
	switch {
	case !c.OK:
		mark = '-'
	case c.Warning:
		mark = '!'
	}
	dst = fmt.Appendf(dst, "[%c] %s", mark, c.Name)
	if c.Detail != "" {
		dst = fmt.Appendf(dst, ": %s", c.Detail)
	}
	return append(dst, '\n')
}

// preferMinimal is the Prefer header (RFC 7240) of clients that need only the list of nodes.
const preferMinimal = "return=minimal"

// getCluster responds with this node's view of the cluster. Clients can ask to omit the layout, which is by
// far the largest part.
func (s *Service) getCluster(x *httpd.Exchange) error {
	if _, err := parse.Query(x.Query, []parse.Param[struct{}](nil)); err != nil {
		return err
	}
	c := s.Inspector.Cluster()
	if string(x.Header.Peek("Prefer")) == preferMinimal {
		c.Layout = nil
		x.AddHeader("Preference-Applied", preferMinimal)
	}
	x.RespondJSON(fasthttp.StatusOK, c)
	return nil
}

// serveOKToStop responds with 200 if this node may be stopped now, and with 503 otherwise. As
// with /readyz, a caller that needs a token and has none gets the status but not the reasons.
func (s *Service) serveOKToStop(x *httpd.Exchange) error {
	if _, err := parse.Query(x.Query, []parse.Param[struct{}](nil)); err != nil {
		return err
	}
	verdict := s.checkStop()
	if !x.IsAuthorized(access.Any) {
		verdict = schema.StopVerdict{OK: verdict.OK, Reasons: []schema.StopReason{}}
	}
	status := fasthttp.StatusOK
	if !verdict.OK {
		status = fasthttp.StatusServiceUnavailable
	}
	x.RespondJSON(status, verdict)
	return nil
}

// checkStop requests the state of all nodes, and decides whether this node may be stopped. Anyone can call
// /ok-to-stop without a token, so concurrent callers share one check instead of multiplying the traffic.
func (s *Service) checkStop() schema.StopVerdict {
	shared, _, _ := s.stopChecks.Do("", func() (any, error) {
		ctx, cancel := context.WithTimeout(s.Server.BaseContext(), inspectTimeout)
		defer cancel()
		known := s.Inspector.Cluster()
		if known.Layout == nil {
			return schema.StopVerdict{Node: known.Node, Reasons: []schema.StopReason{schema.ExplainNoCluster(known.Node)}}, nil
		}
		return s.Overview.CheckStop(splitStates(known, s.gatherStates(ctx, known))), nil
	})
	verdict, _ := shared.(schema.StopVerdict)
	return verdict
}

func (s *Service) getSecrets(x *httpd.Exchange) error {
	if _, err := parse.Query(x.Query, []parse.Param[struct{}](nil)); err != nil {
		return err
	}
	x.RespondJSON(fasthttp.StatusOK, s.Inspector.Secrets())
	return nil
}

// profiles maps the pages under /debug/pprof/ that have their own handler. All other pages are named runtime
// profiles.
var profiles = map[string]http.HandlerFunc{
	"":        pprof.Index,
	"cmdline": pprof.Cmdline,
	"profile": pprof.Profile,
	"symbol":  pprof.Symbol,
	"trace":   pprof.Trace,
}

// serveProfile serves the Go runtime's profiles under /debug/pprof/.
func (s *Service) serveProfile(x *httpd.Exchange) error {
	name := string(x.Path)
	if show := profiles[name]; show != nil {
		x.RespondWithHandler(show)
		return nil
	}
	if runtimepprof.Lookup(name) == nil {
		return &httpd.Error{Status: fasthttp.StatusNotFound, Code: schema.CodeNoRoute, Message: "no such profile: see /debug/pprof/ for the list"}
	}
	x.RespondWithHandler(pprof.Handler(name))
	return nil
}

// serveMetrics responds with the node's metrics in the Prometheus format.
func (s *Service) serveMetrics(x *httpd.Exchange) error {
	x.RespondWithHandler(s.Metrics)
	return nil
}
