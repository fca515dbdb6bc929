package main

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"strings"
	"sync"

	"github.com/starling-kv/starling/internal/devcluster"
	"github.com/starling-kv/starling/internal/rebalance"
)

type devAddCmd struct {
	Count int `arg:"" optional:"" default:"1" help:"How many. Default: 1."`
}

// Run starts new nodes, and returns once they are members.
func (c *devAddCmd) Run(ctx context.Context, w *world, dev *devCmd) error {
	if c.Count < 1 || c.Count > devcluster.MaxNodes {
		return usage("%d nodes: use 1 to %d", c.Count, devcluster.MaxNodes)
	}
	before, err := dev.ask(ctx, devcluster.OpStatus, "")
	if err != nil {
		return err
	}
	names, errs := make([]string, c.Count), make([]error, c.Count)
	var starting sync.WaitGroup
	for i := range names {
		starting.Go(func() {
			var added []devcluster.Status
			if added, errs[i] = dev.ask(ctx, devcluster.OpAdd, ""); errs[i] == nil {
				names[i] = added[0].Name
			}
		})
	}
	starting.Wait()
	if err := errors.Join(errs...); err != nil {
		return err
	}
	slices.SortFunc(names, compareNames)
	if err := dev.change(ctx, w, before, rebalance.Order{Kind: rebalance.OrderJoin, Nodes: names}, nil); err != nil {
		return err
	}
	for _, name := range names {
		sayf(w.stdout, "%s is a member\n", name)
	}
	return nil
}

type devRemoveCmd struct {
	Names []string `arg:"" name:"name" help:"The nodes, such as n2 n3."`
}

// Run has nodes leave, or counts them as lost if they are down, and ends them.
func (c *devRemoveCmd) Run(ctx context.Context, w *world, dev *devCmd) error {
	list, err := dev.ask(ctx, devcluster.OpStatus, "")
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
		return usage("some of %s are no nodes of this cluster: see starling dev status", strings.Join(c.Names, ", "))
	}
	// While nodes are down that are members, others cannot leave.
	for _, o := range []rebalance.Order{{Kind: rebalance.OrderRemove, Nodes: down}, {Kind: rebalance.OrderLeave, Nodes: alive}} {
		if len(o.Nodes) == 0 {
			continue
		}
		err := dev.change(ctx, w, list, o, func() error { return dev.tellEach(ctx, devcluster.OpLeave, o.Nodes) })
		if err != nil {
			return err
		}
	}
	return dev.each(ctx, w, devcluster.OpForget, c.Names, "is removed")
}

// tellEach asks the same for several nodes, one after the other.
func (dev *devCmd) tellEach(ctx context.Context, op devcluster.Op, names []string) error {
	for _, name := range names {
		if _, err := dev.ask(ctx, op, name); err != nil {
			return err
		}
	}
	return nil
}

// change gives an order to the cluster and returns once it is carried out. Accepted, if
// there is one, is called when that begins.
func (*devCmd) change(ctx context.Context, w *world, list []devcluster.Status, o rebalance.Order, accepted func() error) error {
	var r reach
	for _, s := range list {
		if s.State == "ready" && !o.Names(s.Name) {
			r.Endpoint = append(r.Endpoint, nodeURL(s.Client))
		}
	}
	if len(r.Endpoint) == 0 {
		return errors.New("no other node is up: see starling dev status")
	}
	known, err := readSecrets(list[0].Home().Secret(), "")
	if err != nil {
		return err
	}
	// The cluster may be closed.
	ctx = context.WithValue(ctx, callerKey{}, newCaller(known.Admins().Token()))
	cluster, err := r.cluster(ctx)
	if err != nil {
		return err
	}
	if o.Kind != rebalance.OrderJoin && cluster.Change == nil {
		o.Nodes = slices.DeleteFunc(slices.Clone(o.Nodes), func(name string) bool {
			n, _ := named(cluster.Nodes, name)
			return !n.Member
		})
		if len(o.Nodes) == 0 { // they never joined
			return nil
		}
	}
	at := admitted(ctx, cluster)
	if at.err != nil {
		return at.err
	}
	plan, err := planAt(ctx, http.MethodPost, at.url+"/change?"+orderQuery(o).Encode())
	if err == nil && accepted != nil {
		err = accepted()
	}
	if err != nil || plan.Done {
		return err
	}
	return awaitChange(ctx, w, remaining(ctx, cluster, plan), plan.Layout)
}
