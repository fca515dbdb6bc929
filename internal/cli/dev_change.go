package cli

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"strings"
	"sync"

	"github.com/starling-kv/starling/internal/devcluster"
	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/node/api/schema"
)

type devAddCmd struct {
	Count int `arg:"" optional:"" default:"1" help:"How many. Default: 1."`
}

// Run starts new nodes, and returns once they are members.
func (c *devAddCmd) Run(ctx context.Context, env *Env, dev *DevCmd) error {
	if c.Count < 1 || c.Count > devcluster.MaxNodes {
		return Usagef("%d nodes: use 1 to %d", c.Count, devcluster.MaxNodes)
	}
	before, err := dev.sendControl(ctx, devcluster.OpStatus, "")
	if err != nil {
		return err
	}
	names, errs := make([]string, c.Count), make([]error, c.Count)
	var starting sync.WaitGroup
	for i := range names {
		starting.Go(func() {
			var added []devcluster.Status
			if added, errs[i] = dev.sendControl(ctx, devcluster.OpAdd, ""); errs[i] == nil {
				names[i] = added[0].Name
			}
		})
	}
	starting.Wait()
	if err := errors.Join(errs...); err != nil {
		return err
	}
	slices.SortFunc(names, CompareNames)
	if err := dev.changeTopology(ctx, env, before, rebalance.Order{Kind: rebalance.OrderJoin, Nodes: names}, nil); err != nil {
		return err
	}
	for _, name := range names {
		Printf(env.Stdout, "%s is a member\n", name)
	}
	return nil
}

type devRemoveCmd struct {
	Names []string `arg:"" name:"name" help:"The nodes, such as n2 n3."`
}

// Run has nodes leave, or counts them as lost if they are down, and ends them.
func (c *devRemoveCmd) Run(ctx context.Context, env *Env, dev *DevCmd) error {
	list, err := dev.sendControl(ctx, devcluster.OpStatus, "")
	if err != nil {
		return err
	}
	var alive, down []string
	for _, s := range list {
		switch {
		case !slices.Contains(c.Names, s.Name):
		case s.State == "down":
			down = append(down, s.Name)
		default:
			alive = append(alive, s.Name)
		}
	}
	if len(alive)+len(down) < len(c.Names) {
		return Usagef("some of %s are no nodes of this cluster: see starling dev status", strings.Join(c.Names, ", "))
	}
	// While nodes are down that are members, others cannot leave.
	for _, o := range []rebalance.Order{{Kind: rebalance.OrderRemove, Nodes: down}, {Kind: rebalance.OrderLeave, Nodes: alive}} {
		if len(o.Nodes) == 0 {
			continue
		}
		err := dev.changeTopology(ctx, env, list, o, func() error { return dev.controlInOrder(ctx, devcluster.OpLeave, o.Nodes) })
		if err != nil {
			return err
		}
	}
	return dev.controlConcurrently(ctx, env, devcluster.OpForget, c.Names, "is removed")
}

// controlInOrder asks the same for several nodes, one after the other.
func (dev *DevCmd) controlInOrder(ctx context.Context, op devcluster.Op, names []string) error {
	for _, name := range names {
		if _, err := dev.sendControl(ctx, op, name); err != nil {
			return err
		}
	}
	return nil
}

// changeTopology gives an order to the cluster and returns once it is carried out. Accepted, if
// there is one, is called when that begins.
func (*DevCmd) changeTopology(ctx context.Context, env *Env, list []devcluster.Status, o rebalance.Order, accepted func() error) error {
	var r ClusterFlags
	for _, s := range list {
		if s.State == "ready" && !o.Names(s.Name) {
			r.Endpoint = append(r.Endpoint, NodeURL(s.Client))
		}
	}
	if len(r.Endpoint) == 0 {
		return errors.New("no other node is up: see starling dev status")
	}
	known, err := ReadSecrets(list[0].Home().Secret(), "")
	if err != nil {
		return err
	}
	// The cluster may be closed.
	ctx = WithCaller(ctx, NewCaller(known.Admins().Token()))
	cluster, err := r.FetchCluster(ctx)
	if err != nil {
		return err
	}
	if o.Kind != rebalance.OrderJoin && cluster.Change == nil {
		o.Nodes = slices.DeleteFunc(slices.Clone(o.Nodes), func(name string) bool {
			n, _ := FindNode(cluster.Nodes, name)
			return !n.Member
		})
		if len(o.Nodes) == 0 { // they never joined
			return nil
		}
	}
	return ApplyChange(ctx, env, cluster, o, accepted)
}

// ApplyChange submits a topology change without asking for confirmation, and waits until it is complete.
// If accepted is not nil, it is called as soon as the cluster has accepted the change.
func ApplyChange(ctx context.Context, env *Env, cluster schema.Cluster, o rebalance.Order, accepted func() error) error {
	at := FindAnyAdminEndpoint(ctx, cluster)
	if at.Err != nil {
		return at.Err
	}
	plan, err := requestPlan(ctx, http.MethodPost, at.URL+"/change?"+changeQuery(o).Encode())
	if err == nil && accepted != nil {
		err = accepted()
	}
	if err != nil || plan.Done {
		return err
	}
	return awaitChange(ctx, env, remainingMemberURLs(ctx, cluster, plan), plan.Layout)
}
