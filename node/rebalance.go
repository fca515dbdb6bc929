package node

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/admin"
	"github.com/starling-kv/starling/ring"
)

const (
	// At most maxConcurrentProbes pairs of nodes are tested for connectivity at the same time. Each pair is
	// retried every probeRetryDelay until probeTimeout.
	maxConcurrentProbes = 16
	probeTimeout        = 3 * time.Second
	probeRetryDelay     = 200 * time.Millisecond
	// A request to add a node waits up to discoveryTimeout for that node to appear, since it may only just
	// have started. It looks for the node every discoveryRetryDelay.
	discoveryTimeout    = 3 * time.Second
	discoveryRetryDelay = 100 * time.Millisecond
)

// changeService plans and executes an operator's requests to change the cluster, such as join and remove. It
// implements [admin.Rebalancer].
type changeService struct{ *Node }

// Plan computes the rebalancing that a requested topology change would cause, without starting it. For new
// nodes it also tests connectivity with the members.
func (o changeService) Plan(ctx context.Context, request rebalance.ChangeRequest) (rebalance.Plan, error) {
	known := o.Survey(ctx)
	if joining := joiningNames(request); len(joining) > 0 {
		for began := time.Now(); !allRespond(joining, known.All) && time.Since(began) < discoveryTimeout; known = o.Survey(ctx) {
			if err := deadline.Sleep(ctx, discoveryRetryDelay); err != nil {
				return rebalance.Plan{}, err
			}
		}
		o.probeConnectivity(ctx, request, known)
	}
	return request.Plan(known)
}

// joiningNames returns the names of the nodes that a requested topology change would add to the cluster.
func joiningNames(o rebalance.ChangeRequest) []string {
	switch {
	case o.Kind == rebalance.KindJoin:
		return o.Nodes
	case o.Kind == rebalance.KindReplace && len(o.Nodes) > 0:
		return o.Nodes[len(o.Nodes)-1:]
	}
	return nil
}

// allRespond reports whether, for each name, some node with that name has replied to the request for its
// status.
func allRespond(names []string, all []rebalance.Node) bool {
	return !slices.ContainsFunc(names, func(name string) bool {
		return !slices.ContainsFunc(all, func(n rebalance.Node) bool { return n.Name == name && n.Status != nil })
	})
}

// Apply plans a requested topology change and starts the rebalancing. If the argument basis is not empty, it
// is the fingerprint of the plan that the operator has reviewed, and the new plan must match it.
func (o changeService) Apply(ctx context.Context, request rebalance.ChangeRequest, basis string) (rebalance.Plan, error) {
	plan, err := o.Plan(ctx, request)
	switch {
	case err != nil:
		return plan, err
	case basis != "" && basis != plan.Basis:
		return plan, admin.ErrPlanChanged
	}
	if err := o.ApplyPlan(ctx, plan); err != nil {
		return plan, &rebalance.RefusedError{Reasons: []string{err.Error()}}
	}
	return plan, nil
}

// probeConnectivity tests whether each joining node and each member can reach one another, and records the
// failures in the given cluster state.
func (o changeService) probeConnectivity(ctx context.Context, request rebalance.ChangeRequest, known rebalance.ClusterState) {
	var mu sync.Mutex
	var group errgroup.Group
	group.SetLimit(maxConcurrentProbes)
	members := known.View.Ahead(known.Prospect)
	for i := range known.All {
		n := &known.All[i]
		if _, member := members.Member(n.ID); member || !request.Includes(n.Name) || n.Status == nil {
			continue
		}
		for _, m := range known.All {
			if _, member := members.Member(m.ID); !member || m.Status == nil {
				continue
			}
			for _, path := range [][2]ring.Member{{m.Member, n.Member}, {n.Member, m.Member}} {
				group.Go(func() error {
					if err := o.probePath(ctx, path[0].ID, path[1].ID); err != nil {
						mu.Lock()
						defer mu.Unlock()
						n.Unreachable = append(n.Unreachable, fmt.Sprintf("%s does not reach %s: %v", path[0].Name, path[1].Name, err))
					}
					return nil
				})
			}
		}
	}
	_ = group.Wait() // the goroutines always return nil
}

// probePath makes one node request /livez from another. It retries until probeTimeout, because not all nodes
// discover a new node at the same time.
func (o changeService) probePath(ctx context.Context, from, to kv.NodeID) error {
	// The two nodes are at most as far apart as they are by way of this node.
	between := o.RoundTrip(from) + o.RoundTrip(to)
	ctx, cancel := o.WithTimeoutFor(ctx, from, deadline.AddDistance(probeTimeout, between))
	defer cancel()
	probe := func() error { return o.callAdminAPI(ctx, from, http.MethodGet, "/node/"+to.String()+"/livez", nil) }
	err := probe()
	for err != nil && deadline.Sleep(ctx, probeRetryDelay) == nil {
		// keep the earlier, more informative error if this attempt was only cut off by the timeout
		if again := probe(); again == nil || ctx.Err() == nil {
			err = again
		}
	}
	return err
}
