package node

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/admin"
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
		return plan, admin.ErrReplanned
	}
	if err := o.Carry(ctx, plan); err != nil {
		return plan, &rebalance.RefusedError{Reasons: []string{err.Error()}}
	}
	return plan, nil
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
