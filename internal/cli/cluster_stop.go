package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/internal/doctor"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// stopPoll is the pause between two checks of ok-to-stop --wait.
const stopPoll = time.Second

type clusterOKToStopCmd struct {
	ClusterFlags
	OutputFlags

	Node string        `arg:"" optional:"" help:"The node to stop, such as n3. Default: any one member."`
	Self bool          `help:"Check the node that responds at the endpoint."`
	Wait time.Duration `placeholder:"DURATION" help:"Keep checking for up to this long, such as 10m."`
}

// Help is the detail below the flags.
func (*clusterOKToStopCmd) Help() string {
	return `A node may be stopped if every other replica of its partitions is up and has all its
data, no hints for them are pending, and the cluster is not rebalancing. With fewer
than three replicas the answer is always no, because a quorum needs all of them.

The command stops nothing and reserves nothing: stop one node, and ask again before
the next. The exit code is 0 if the node may be stopped, 1 if not, and 6 if no node
responds.

Examples:
  starling cluster ok-to-stop n3
  starling cluster ok-to-stop --self --wait 10m && systemctl restart starling`
}

// Run prints whether the node may be stopped, and fails if it may not.
func (c *clusterOKToStopCmd) Run(ctx context.Context, env *Env) error {
	if c.Wait < 0 {
		return Usagef("--wait cannot be negative: give a duration such as 10m")
	}
	if c.Self && c.Node != "" {
		return Usagef("--self already selects a node: give either it or a name")
	}
	verdict, err := c.awaitVerdict(ctx, env)
	if err != nil {
		return err
	}
	subject := cmp.Or(verdict.Node, "any one member")
	err = c.Print(env.Stdout, verdict, func(p *Page) {
		if verdict.OK {
			p.Linef("%s may be stopped", subject)
		}
		for _, r := range verdict.Reasons {
			p.Linef("%s", r.Message)
		}
	})
	if err != nil || verdict.OK {
		return err
	}
	return fmt.Errorf("it is not safe to stop %s now", cmp.Or(verdict.Node, "a member"))
}

// awaitVerdict repeats the check until waiting cannot improve the result or --wait has passed. It
// returns the last result.
func (c *clusterOKToStopCmd) awaitVerdict(ctx context.Context, env *Env) (schema.StopVerdict, error) {
	end := time.Now().Add(c.Wait)
	var reported schema.StopReason
	for {
		verdict, err := c.fetchVerdict(ctx)
		i := slices.IndexFunc(verdict.Reasons, func(r schema.StopReason) bool { return r.Code != schema.StopTooFewReplicas })
		if i < 0 && !isTransient(err) || !time.Now().Before(end) {
			return verdict, err
		}
		reason := schema.StopReason{Code: schema.StopReplicaDown, Message: fmt.Sprint(err)}
		if i >= 0 {
			reason = verdict.Reasons[i]
		}
		if reason.Code != reported.Code || reason.Node != reported.Node {
			reported = reason
			Printf(env.Stderr, "waiting: %s\n", reason.Message)
		}
		if deadline.Sleep(ctx, min(stopPoll, time.Until(end))) != nil {
			return verdict, err
		}
	}
}

// isTransient reports whether err comes from a node that is down or still starting.
func isTransient(err error) bool {
	refused, ok := errors.AsType[*kv.Error](err)
	return ExitCode(err) == ExitNoResponse || ok && refused.Code == kv.CodeNotReady
}

// fetchVerdict collects the state of the nodes and decides here, rather than calling /ok-to-stop,
// so that the command also works when the nodes run a release without that route.
func (c *clusterOKToStopCmd) fetchVerdict(ctx context.Context) (schema.StopVerdict, error) {
	cluster, err := c.FetchCluster(ctx)
	if err != nil {
		return schema.StopVerdict{}, err
	}
	name := c.Node
	if c.Self {
		name = cluster.Node
	}
	if _, known := FindNode(cluster.Nodes, name); !known && name != "" && cluster.Layout != nil {
		return schema.StopVerdict{}, Usagef("there is no node %s: starling cluster lists the nodes", name)
	}
	state, err := fetchClusterState(ctx, cluster, func(n schema.Node) bool { return n.Alive })
	if err != nil {
		return schema.StopVerdict{}, err
	}
	return doctor.CheckStop(state, name), nil
}
