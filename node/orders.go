package node

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api"
	"github.com/starling-kv/starling/ring"
)

const (
	// pathsAtOnce is how many paths are tried at the same time, pathTime how long each may
	// take, and pathPause the time between two tries.
	pathsAtOnce = 16
	pathTime    = 3 * time.Second
	pathPause   = 200 * time.Millisecond
	// metTime is how long a newcomer may take to be met that has just started, and
	// metPause how often it is looked for.
	metTime  = 3 * time.Second
	metPause = 100 * time.Millisecond
)

// errParting refuses an order by which this very node would be gone: it would end
// before anybody else had heard of it.
var errParting = errors.New("this node would be gone at once, and cannot tell the others: give the order to another node, with --endpoint")

// orders carries out what operators order of the cluster. It implements [api.Orders].
type orders struct{ *Node }

// Plan implements [api.Orders].
func (o orders) Plan(ctx context.Context, order rebalance.Order) (rebalance.Plan, error) {
	known := o.Survey(ctx)
	if comes := newcomers(order); len(comes) > 0 {
		for began := time.Now(); !answerAll(comes, known.All) && time.Since(began) < metTime; known = o.Survey(ctx) {
			if err := deadline.Sleep(ctx, metPause); err != nil {
				return rebalance.Plan{}, err
			}
		}
		o.tryPaths(ctx, order, known)
	}
	return order.Plan(known)
}

// newcomers are the names of those that an order is to make members.
func newcomers(o rebalance.Order) []string {
	switch {
	case o.Kind == rebalance.OrderJoin:
		return o.Nodes
	case o.Kind == rebalance.OrderReplace && len(o.Nodes) > 0:
		return o.Nodes[len(o.Nodes)-1:]
	}
	return nil
}

// answerAll reports whether there is a node of each name that answers.
func answerAll(names []string, all []rebalance.Node) bool {
	return !slices.ContainsFunc(names, func(name string) bool {
		return !slices.ContainsFunc(all, func(n rebalance.Node) bool { return n.Name == name && n.Status != nil })
	})
}

// Obey implements [api.Orders].
func (o orders) Obey(ctx context.Context, order rebalance.Order, basis string) (rebalance.Plan, error) {
	plan, err := o.Plan(ctx, order)
	switch {
	case err != nil:
		return plan, err
	case basis != "" && basis != plan.Basis:
		return plan, api.ErrReplanned
	}
	if err := o.Carry(ctx, plan); err != nil {
		return plan, &rebalance.RefusedError{Reasons: []string{err.Error()}}
	}
	return plan, nil
}

// Carry tells the members of a plan, which is carried out from then on. It fails if too
// few of them hear of it.
func (c *Core) Carry(ctx context.Context, p rebalance.Plan) error {
	if p.Prospect.IsGone(c.id) {
		return errParting
	}
	if err := c.enact(p); err != nil {
		return err
	}
	if err := c.Propose(ctx, p.Prospect, p.Minority); err != nil {
		return err
	}
	view, prospect := layouts{c}.known()
	next := p.Prospect.Proposed
	if next == nil || view.Knows(next.Hash()) || prospect.Proposed != nil && prospect.Proposed.Hash() == next.Hash() {
		return nil
	}
	return errors.New("another order came at the same moment, and is carried out: see starling cluster")
}

// errOutside refuses an order at a node for which no step of a change waits.
var errOutside = errors.New("this node is no member, and may not know how far the change is: give the order to a member, with --endpoint")

// enact changes the view as a plan says. The proposal comes first, see [holder.Learn].
func (c *Core) enact(p rebalance.Plan) error {
	if !p.Views() {
		return nil
	}
	if _, member := c.prospects.Present().Member(c.id); !member {
		return errOutside
	}
	proposed := p.Prospect.Proposed
	if proposed != nil {
		if err := c.prospects.Learn(revocable(p.Prospect)); err != nil {
			return err
		}
	}
	err := c.views.Change(p.Enact)
	if err != nil && proposed != nil {
		return errors.Join(err, c.withdraw(proposed))
	}
	return err
}

// surveyNodes asks nodes how far they are, among which are all members. Then they know the
// same of the layouts.
func (c *Core) surveyNodes(ctx context.Context, all []ring.Member) rebalance.Known {
	said := c.repairs.steward.Ask(ctx, all)
	known := rebalance.Known{All: make([]rebalance.Node, len(all)), N: c.opts.Defaults.N}
	known.View, known.Prospect = layouts{c}.known()
	for i, m := range all {
		n := &known.All[i]
		n.Member = m
		if status, answered := said[m.ID]; answered {
			n.Status = &status
			known.Widest = max(known.Widest, int(status.Widest))
		}
	}
	return known
}

// tryPaths finds out whether the newcomers and the members reach one another.
func (o orders) tryPaths(ctx context.Context, order rebalance.Order, known rebalance.Known) {
	var mu sync.Mutex
	var group errgroup.Group
	group.SetLimit(pathsAtOnce)
	members := known.View.Ahead(known.Prospect)
	for i := range known.All {
		n := &known.All[i]
		if _, member := members.Member(n.ID); member || !order.Names(n.Name) || n.Status == nil {
			continue
		}
		for _, m := range known.All {
			if _, member := members.Member(m.ID); !member || m.Status == nil {
				continue
			}
			for _, path := range [][2]ring.Member{{m.Member, n.Member}, {n.Member, m.Member}} {
				group.Go(func() error {
					if err := o.tryPath(ctx, path[0].ID, path[1].ID); err != nil {
						mu.Lock()
						defer mu.Unlock()
						n.Unreached = append(n.Unreached, fmt.Sprintf("%s does not reach %s: %v", path[0].Name, path[1].Name, err))
					}
					return nil
				})
			}
		}
	}
	_ = group.Wait() // none fails
}

// tryPath has one node ask another whether it lives, until it does or time is up: of a
// newcomer not all nodes have heard at once.
func (o orders) tryPath(ctx context.Context, from, to kv.NodeID) error {
	ctx, cancel := context.WithTimeout(ctx, pathTime)
	defer cancel()
	ask := func() error { return o.askOperators(ctx, from, http.MethodGet, "/node/"+to.String()+"/livez", nil) }
	err := ask()
	for err != nil && deadline.Sleep(ctx, pathPause) == nil {
		if again := ask(); again == nil || ctx.Err() == nil { // else the first says more
			err = again
		}
	}
	return err
}

// Survey asks all known nodes for their rebalancing status. Afterward this node and the nodes that replied know the same layouts.
func (c *Core) Survey(ctx context.Context) rebalance.Known { return c.surveyNodes(ctx, c.everybody()) }
