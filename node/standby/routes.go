package standby

import (
	"cmp"
	"errors"
	"net/http"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
	"github.com/starling-kv/starling/node/api/schema"
)

// Refusal is the message for clients that reach a standby.
const Refusal = "this node is a standby, which serves no clients until it is promoted: use the primary, or see starling standby status"

// The paths of the routes.
const (
	StatusPath  = "/standby"
	PromotePath = "/standby/promote"
)

const (
	typeText = "text/plain; charset=utf-8"
	// headerAllowStandby makes /readyz succeed on a standby that has its data. A rolling update needs that, and a load balancer must
	// not send it. It is not a parameter, because the same probe must work after the promotion.
	headerAllowStandby = "Allow-Standby"
)

// Routes returns the routes of a standby that a promoted node keeps. An ordinary node has none.
func (s *Standby) Routes() []*httpd.Route {
	if s.loader == nil && s.PromotedFrom() == "" {
		return nil
	}
	return []*httpd.Route{
		httpd.NewRoute(StatusPath, httpd.AllPorts, httpd.ScopeCluster).Get(access.Metrics, s.serveStatus),
		// A promotion cannot be undone, so it needs credentials even if authentication is off.
		httpd.NewRoute(PromotePath, httpd.AllPorts, httpd.ScopeAuthenticated).Post(access.Admin, s.servePromotion),
	}
}

// ProbeRoutes returns a standby's own versions of the health checks, the metrics and the console's address.
func (s *Standby) ProbeRoutes(metrics http.Handler) []*httpd.Route {
	route := func(path string, ports httpd.Port, role access.Role, respond func(*httpd.Exchange)) *httpd.Route {
		return httpd.NewRoute(path, ports, httpd.ScopeCluster).WithOptionalPrefix().Get(role, func(x *httpd.Exchange) error {
			respond(x)
			return nil
		})
	}
	return []*httpd.Route{
		route("/livez", httpd.AllPorts, access.None, func(x *httpd.Exchange) { x.RespondBytes(http.StatusOK, typeText, []byte("ok\n")) }),
		route("/readyz", httpd.AllPorts, access.None, s.serveReadiness),
		route("/ok-to-stop", httpd.AllPorts, access.None, func(x *httpd.Exchange) {
			x.RespondJSON(http.StatusOK, schema.StopVerdict{OK: true, Reasons: []schema.StopReason{}})
		}),
		route("/metrics", httpd.AdminPort, access.Metrics, func(x *httpd.Exchange) { x.RespondWithHandler(metrics) }),
		route("/", httpd.AdminPort, access.None, s.servePage),
	}
}

// Pending says what a starting standby is waiting for. It is empty once the node has caught up with the repository.
func (s *Standby) Pending() []string {
	if n := s.LocalStatus(); n.Point == nil || n.State == StateLoading {
		return []string{"standby: " + cmp.Or(n.Problem, n.DescribeProgress())}
	}
	return nil
}

func (s *Standby) serveReadiness(x *httpd.Exchange) {
	if string(x.Header.Peek(headerAllowStandby)) == "true" && len(s.Pending()) == 0 {
		x.RespondBytes(http.StatusOK, typeText, []byte("ready\n"))
		return
	}
	x.RespondBytes(http.StatusServiceUnavailable, typeText, []byte("[-] standby: "+Refusal+"\nnot ready\n"))
}

func (s *Standby) servePage(x *httpd.Exchange) {
	page := []byte("Starling: " + Refusal + "\n\n")
	if x.IsAuthorized(access.Metrics) {
		for _, f := range s.fetchStatus(x).Examine() {
			page = append(page, f.String()+"\n"...)
		}
	}
	x.AddHeader("Refresh", "5")
	x.RespondBytes(http.StatusOK, typeText, page)
}

func (s *Standby) fetchStatus(x *httpd.Exchange) Status {
	ctx, cancel := x.WithTimeout(2 * callTimeout)
	defer cancel()
	return s.Status(ctx)
}

func (s *Standby) serveStatus(x *httpd.Exchange) error {
	if _, err := parse.Query[struct{}](x.Query, nil); err != nil {
		return err
	}
	x.RespondJSON(http.StatusOK, s.fetchStatus(x))
	return nil
}

var promoteParams = []parse.Param[bool]{
	{Name: "force", Set: func(force *bool, v string) (err error) { *force, err = parse.Bool(v); return err }},
}

func (s *Standby) servePromotion(x *httpd.Exchange) error {
	isForced, err := parse.Query(x.Query, promoteParams)
	if err != nil {
		return err
	}
	ctx, cancel := x.WithTimeout(PromoteTimeout)
	defer cancel()
	p, err := s.Promote(ctx, isForced)
	switch {
	case errors.Is(err, ErrUnknown):
		return &kv.Error{Code: kv.CodeQuorumUnreached, Outcome: kv.Unknown, Message: ErrUnknown.Error()}
	case err != nil:
		return &httpd.Error{Status: http.StatusConflict, Code: "refused", Message: err.Error()}
	}
	x.RespondJSON(http.StatusOK, p)
	return nil
}
