package admincmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"time"

	"github.com/dustin/go-humanize/english"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/diagnostics/doctor"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// stopPoll is the interval at which starling cluster ok-to-stop --wait repeats its check.
const stopPoll = time.Second

type clusterOKToStopCmd struct {
	base.ClusterFlags
	base.OutputFlags

	Node string        `arg:"" optional:"" help:"The node to stop, such as n3. Default: any one member."`
	Self bool          `help:"Check the node that responds at the endpoint."`
	Wait time.Duration `placeholder:"DURATION" help:"Keep checking for up to this long, such as 10m."`
}

// Help returns the long description that --help prints for the command.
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
func (c *clusterOKToStopCmd) Run(ctx context.Context, env *base.Env) error {
	if c.Wait < 0 {
		return base.Usagef("--wait cannot be negative: give a duration such as 10m")
	}
	if c.Self && c.Node != "" {
		return base.Usagef("--self already selects a node: give either it or a name")
	}
	verdict, err := c.awaitVerdict(ctx, env)
	if err != nil {
		return err
	}
	subject := cmp.Or(verdict.Node, "any one member")
	err = c.Print(env.Stdout, verdict, func(p *base.Page) {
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

// awaitVerdict repeatedly checks whether the node may be stopped, until the answer is yes, waiting cannot
// change it, or the --wait duration has passed. It returns the last result.
func (c *clusterOKToStopCmd) awaitVerdict(ctx context.Context, env *base.Env) (schema.StopVerdict, error) {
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
			base.Printf(env.Stderr, "waiting: %s\n", reason.Message)
		}
		if deadline.Sleep(ctx, min(stopPoll, time.Until(end))) != nil {
			return verdict, err
		}
	}
}

// isTransient reports whether err comes from a node that is down or still starting.
func isTransient(err error) bool {
	refused, ok := errors.AsType[*kv.Error](err)
	return base.ExitCode(err) == base.ExitNoResponse || ok && refused.Code == kv.CodeNotReady
}

// fetchVerdict collects the state of the nodes and decides locally whether the node may be stopped.
func (c *clusterOKToStopCmd) fetchVerdict(ctx context.Context) (schema.StopVerdict, error) {
	cluster, err := c.FetchCluster(ctx)
	if s, isStandby := detectStandby(ctx, c.ClusterFlags, err); isStandby && (s.Promoted == nil || c.Self) { // no quorum needs it
		return schema.StopVerdict{Node: c.Node, OK: true, Reasons: []schema.StopReason{}}, nil
	}
	if err != nil {
		return schema.StopVerdict{}, err
	}
	name := c.Node
	if c.Self {
		name = cluster.Node
	}
	if _, known := base.FindNode(cluster.Nodes, name); !known && name != "" && cluster.Layout != nil {
		return schema.StopVerdict{}, base.Usagef("there is no node %s: starling cluster lists the nodes", name)
	}
	state, err := fetchClusterState(ctx, cluster, func(n schema.Node) bool { return n.Alive })
	if err != nil {
		return schema.StopVerdict{}, err
	}
	return doctor.CheckStop(state, name), nil
}

// requireConfirmation asks a question on the terminal unless --yes was given, and fails if the answer is no.
func (c confirmFlag) requireConfirmation(env *base.Env, question string) error {
	return base.RequireConfirmation(env, c.Yes, question)
}

type clusterAcknowledgeLossCmd struct {
	base.ClusterFlags
	confirmFlag
}

// Help returns the long description that --help prints for the command.
func (*clusterAcknowledgeLossCmd) Help() string {
	return `When every replica of a partition has lost its disk, starling doctor and the metric
starling_data_lost_partitions report it until you run this command. It brings no data
back: restore a backup for that. A node that is down keeps its report, so run the
command again when that node is back.

Examples:
  starling cluster acknowledge-loss`
}

// Run acknowledges that partitions have lost their data, so that the nodes stop reporting the loss.
func (c *clusterAcknowledgeLossCmd) Run(ctx context.Context, env *base.Env) error {
	cluster, err := c.FetchCluster(ctx)
	if err != nil {
		return err
	}
	state, err := fetchClusterState(ctx, cluster, func(n schema.Node) bool { return n.Alive })
	if err != nil {
		return err
	}
	var failed []error
	for _, n := range state.Nodes {
		if _, reported := state.Repairs[n.Name]; n.Member && !n.Gone && !reported {
			failed = append(failed, fmt.Errorf("%s does not respond and may still report a loss: run this again when it is back", n.Name))
		}
	}
	lost, _ := doctor.FindLost(state)
	if len(lost) == 0 {
		base.Printf(env.Stdout, "no node reports lost data\n")
		return errors.Join(failed...)
	}
	what := english.Plural(len(lost), "partition", "")
	if err := c.requireConfirmation(env, "Stop reporting the loss of data in "+what+"?"); err != nil {
		return err
	}
	isSelected := func(n schema.Node) bool { return n.Alive && state.Repairs[n.Name].Copies != nil }
	nodes := base.FindAdminEndpoints(ctx, cluster, isSelected)
	base.CallEachJSON[schema.RepairState](ctx, nodes, http.MethodPost, "/acknowledge-loss")
	for _, o := range nodes {
		if o.Err != nil {
			failed = append(failed, fmt.Errorf("%s: %w", o.Name, o.Err))
		}
	}
	if len(failed) == 0 {
		base.Printf(env.Stdout, "acknowledged the loss of data in %s\n", what)
	}
	return base.PartialFailure(errors.Join(failed...))
}

// confirmTimeout limits how long confirm-start waits for the node to serve its data. The node first tries to
// reach every member, which takes time.
const confirmTimeout = 30 * time.Second

type clusterConfirmStartCmd struct {
	base.ClusterFlags
	confirmFlag

	Node string `arg:"" help:"The restarted node, such as n2."`
}

// Help returns the long description that --help prints for the command.
func (*clusterConfirmStartCmd) Help() string {
	return `A restarted node serves its data once a majority of the members has confirmed that its
disk was not rolled back. While half of the members are down, for example one of two
zones, you can confirm that instead. The confirmation lasts until the node stops.

Confirm only if the node runs on the disk that it last ran on. If the disk was restored
from a snapshot or a copy, reads may miss acknowledged writes until the other members
return and detect the rollback.

Examples:
  starling cluster confirm-start n2`
}

// Run tells a restarted node that the operator vouches for its disk: the disk was not rolled back. Run then
// waits until the node serves its data.
func (c *clusterConfirmStartCmd) Run(ctx context.Context, env *base.Env) error {
	cluster, err := c.FetchCluster(ctx)
	if err != nil {
		return err
	}
	found := base.FindAdminEndpoints(ctx, cluster, func(n schema.Node) bool { return n.Member && n.Name == c.Node })
	if len(found) == 0 {
		return base.Usagef("there is no member %s: starling cluster lists the members", c.Node)
	}
	node := found[0]
	if node.Err != nil {
		return node.Err
	}
	var state schema.RepairState
	if err := base.GetJSON(ctx, node.URL+"/repairs", &state); err != nil {
		return err
	}
	if state.Sync.Registered {
		base.Printf(env.Stdout, "%s already serves its data\n", c.Node)
		return nil
	}
	if err := c.requireConfirmation(env, "Does "+c.Node+" run on the disk that it last ran on, and not on a snapshot or a copy?"); err != nil {
		return err
	}
	end := time.Now().Add(confirmTimeout)
	err = base.CallJSON(ctx, http.MethodPost, node.URL+"/confirm-start", &state)
	for err == nil && !state.Sync.Registered {
		if time.Now().After(end) || deadline.Sleep(ctx, changePoll) != nil {
			return fmt.Errorf("%s does not serve its data yet: see its log", c.Node)
		}
		err = base.GetJSON(ctx, node.URL+"/repairs", &state)
	}
	if err == nil {
		base.Printf(env.Stdout, "%s serves its data\n", c.Node)
	}
	return err
}
