package api

import (
	"context"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/internal/auth/access"
)

// StopVerdict says whether a node may be stopped now, and if not, why.
type StopVerdict struct {
	Node    string       `json:"node,omitempty"` // empty for any one member
	OK      bool         `json:"ok"`
	Reasons []StopReason `json:"reasons"`
}

// StopReason is one reason against stopping a node.
type StopReason struct {
	Code    StopCode `json:"code"`
	Node    string   `json:"node,omitempty"` // the node that the reason is about
	Message string   `json:"message"`
}

// StopCode identifies a kind of [StopReason] for programs.
type StopCode string

// The reasons against stopping a node. All but StopTooFewReplicas can pass by themselves.
const (
	StopNoCluster          StopCode = "no_cluster"
	StopTooFewReplicas     StopCode = "too_few_replicas"
	StopRebalancing        StopCode = "rebalancing"
	StopReplicaDown        StopCode = "replica_down"
	StopReplicaNotReady    StopCode = "replica_not_ready"
	StopReplicaCatchingUp  StopCode = "replica_catching_up"
	StopReplicaUnreachable StopCode = "replica_unreachable"
	StopPendingHints       StopCode = "pending_hints"
)

// ExplainNoCluster returns the reason for a check that was sent to a node without a layout.
func ExplainNoCluster(node string) StopReason {
	return StopReason{StopNoCluster, node, node + " has not joined a cluster yet, so it knows nothing about the other replicas"}
}

// serveOKToStop responds with 200 if this node may be stopped now, and with 503 otherwise. As
// with /readyz, a caller that needs a token and has none gets the status but not the reasons.
func (s *Server) serveOKToStop(x *exchange) error {
	if _, err := parseQuery(x.query, []param[struct{}](nil)); err != nil {
		return err
	}
	verdict := s.checkStop()
	if s.judge(x, access.Any, everything) != nil {
		verdict = StopVerdict{OK: verdict.OK, Reasons: []StopReason{}}
	}
	status := fasthttp.StatusOK
	if !verdict.OK {
		status = fasthttp.StatusServiceUnavailable
	}
	x.answerJSON(status, verdict)
	return nil
}

// checkStop asks all nodes for their state, and decides whether this one may be stopped. The route
// needs no token, so concurrent callers share one check instead of multiplying the traffic.
func (s *Server) checkStop() StopVerdict {
	shared, _, _ := s.stopChecks.Do("", func() (any, error) {
		ctx, cancel := context.WithTimeout(s.base, inspectTimeout)
		defer cancel()
		known := s.inspector.Cluster()
		if known.Layout == nil {
			return StopVerdict{Node: known.Node, Reasons: []StopReason{ExplainNoCluster(known.Node)}}, nil
		}
		return s.overview.CheckStop(splitStates(known, s.gatherStates(ctx, known))), nil
	})
	verdict, _ := shared.(StopVerdict)
	return verdict
}
