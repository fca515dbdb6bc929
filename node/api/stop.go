package api

import (
	"context"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/node/api/schema"
)

// serveOKToStop responds with 200 if this node may be stopped now, and with 503 otherwise. As
// with /readyz, a caller that needs a token and has none gets the status but not the reasons.
func (s *AdminService) serveOKToStop(x *Exchange) error {
	if _, err := Query(x.Query, []Param[struct{}](nil)); err != nil {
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

// checkStop asks all nodes for their state, and decides whether this one may be stopped. The route
// needs no token, so concurrent callers share one check instead of multiplying the traffic.
func (s *AdminService) checkStop() schema.StopVerdict {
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
