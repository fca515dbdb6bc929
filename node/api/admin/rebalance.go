package admin

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
)

// Rebalancer plans and starts the topology changes that operators request, such as adding a node.
type Rebalancer interface {
	// Plan returns what a requested topology change would do, without changing anything. The error may be a
	// [*rebalance.RefusedError].
	Plan(ctx context.Context, o rebalance.ChangeRequest) (rebalance.Plan, error)
	// Apply starts a topology change. The argument basis, if not empty, is the fingerprint of the plan that
	// the operator has reviewed. If the current plan has another, Apply fails with [ErrPlanChanged]. It
	// returns once the members know of the change, which then proceeds in the background.
	Apply(ctx context.Context, o rebalance.ChangeRequest, basis string) (rebalance.Plan, error)
}

// ErrPlanChanged means that the cluster has changed since the operator saw the plan, so the new plan must be
// reviewed first.
var ErrPlanChanged = errors.New("the cluster has changed since the plan was made: review the new plan")

// changeTimeout limits the time for a request to change the cluster's topology, which contacts all members
// and may retry.
const changeTimeout = 30 * time.Second

// changeParams are the query parameters of /change.
type changeParams struct {
	rebalance.ChangeRequest

	basis string
}

var knownChangeParams = []parse.Param[changeParams]{
	{Name: "order", Set: func(p *changeParams, v string) error { p.Kind = rebalance.Kind(v); return nil }},
	{Name: paramNodes, Set: func(p *changeParams, v string) error { p.Nodes = strings.Split(v, ","); return nil }},
	{Name: "weight", Set: func(p *changeParams, v string) error {
		weight, err := strconv.ParseUint(v, 10, 32)
		if err != nil {
			return fmt.Errorf("%q: use a whole number, 0 or greater", v)
		}
		w := uint32(weight)
		p.Weight = &w
		return nil
	}},
	{Name: "zone", Set: func(p *changeParams, v string) error { p.Zone = &v; return nil }},
	{Name: "minority", Set: func(p *changeParams, v string) (err error) { p.Minority, err = parse.Bool(v); return err }},
	{Name: "basis", Set: func(p *changeParams, v string) error { p.basis = v; return nil }},
}

// planChange responds with the plan for a topology change, such as adding a node, without starting it.
func (s *Service) planChange(x *httpd.Exchange) error {
	return s.handleChange(x, func(ctx context.Context, p changeParams) (rebalance.Plan, error) {
		return s.Rebalancer.Plan(ctx, p.ChangeRequest)
	})
}

// applyChange starts a topology change, such as adding a node, and responds with its plan.
func (s *Service) applyChange(x *httpd.Exchange) error {
	return s.handleChange(x, func(ctx context.Context, p changeParams) (rebalance.Plan, error) {
		return s.Rebalancer.Apply(ctx, p.ChangeRequest, p.basis)
	})
}

func (s *Service) handleChange(x *httpd.Exchange, do func(context.Context, changeParams) (rebalance.Plan, error)) error {
	p, err := parse.Query(x.Query, knownChangeParams)
	if err != nil {
		return err
	}
	ctx, cancel := x.WithTimeout(changeTimeout)
	defer cancel()
	plan, err := do(ctx, p)
	if err != nil {
		return changeError(err)
	}
	x.RespondJSON(fasthttp.StatusOK, plan)
	return nil
}

// changeError converts an error from planning or starting a topology change to the error that the client
// receives.
func changeError(err error) error {
	refused, ok := errors.AsType[*rebalance.RefusedError](err)
	switch {
	case ok && refused.Invalid:
		return httpd.BadRequest(err.Error())
	case ok:
		return refusedError(err.Error())
	case errors.Is(err, ErrPlanChanged):
		return &httpd.Error{Status: fasthttp.StatusConflict, Code: codeReplanned, Message: err.Error()}
	}
	return err
}
