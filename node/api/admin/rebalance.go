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

// Orders changes the layout as operators order it.
type Orders interface {
	// Plan says what an order would do. It changes nothing. An error may be a
	// [*change.RefusedError].
	Plan(ctx context.Context, o rebalance.Order) (rebalance.Plan, error)
	// Obey carries an order out, unless its plan has another basis than the one that is
	// given; empty: any. It returns once the members know of it: what follows goes on
	// by itself.
	Obey(ctx context.Context, o rebalance.Order, basis string) (rebalance.Plan, error)
}

// ErrReplanned is matched by the error of an order that is to be shown again before it
// is carried out.
var ErrReplanned = errors.New("the cluster is another one than the plan was made for: look at the new plan")

// changeTimeout bounds an order: all members are asked, some of them again.
const changeTimeout = 30 * time.Second

// changeParams are those of /change.
type changeParams struct {
	rebalance.Order

	basis string
}

var knownChangeParams = []parse.Param[changeParams]{
	{Name: "order", Set: func(p *changeParams, v string) error { p.Kind = rebalance.Kind(v); return nil }},
	{Name: "nodes", Set: func(p *changeParams, v string) error { p.Nodes = strings.Split(v, ","); return nil }},
	{Name: "weight", Set: func(p *changeParams, v string) error {
		weight, err := strconv.ParseUint(v, 10, 32)
		if err != nil {
			return fmt.Errorf("%q: use a number from 0 on", v)
		}
		w := uint32(weight)
		p.Weight = &w
		return nil
	}},
	{Name: "zone", Set: func(p *changeParams, v string) error { p.Zone = &v; return nil }},
	{Name: "minority", Set: func(p *changeParams, v string) (err error) { p.Minority, err = parse.Bool(v); return err }},
	{Name: "basis", Set: func(p *changeParams, v string) error { p.basis = v; return nil }},
}

// planChange answers with what an order would do.
func (s *Service) planChange(x *httpd.Exchange) error {
	return s.handleChange(x, func(ctx context.Context, p changeParams) (rebalance.Plan, error) {
		return s.Rebalancer.Plan(ctx, p.Order)
	})
}

// applyChange carries an order out, and answers with its plan.
func (s *Service) applyChange(x *httpd.Exchange) error {
	return s.handleChange(x, func(ctx context.Context, p changeParams) (rebalance.Plan, error) {
		return s.Rebalancer.Obey(ctx, p.Order, p.basis)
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

// changeError says in HTTP why an order was not carried out.
func changeError(err error) error {
	refused, ok := errors.AsType[*rebalance.RefusedError](err)
	switch {
	case ok && refused.Mistaken:
		return httpd.BadRequest(err.Error())
	case ok:
		return refusedError(err.Error())
	case errors.Is(err, ErrReplanned):
		return &httpd.Error{Status: fasthttp.StatusConflict, Code: codeReplanned, Message: err.Error()}
	}
	return err
}
