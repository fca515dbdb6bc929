package cli

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/dustin/go-humanize/english"

	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/internal/doctor"
	"github.com/starling-kv/starling/node/api/schema"
)

// requireConfirmation asks a question on the terminal unless --yes was given, and fails if the answer is no.
func (c confirmFlag) requireConfirmation(env *Env, question string) error {
	switch {
	case c.Yes:
		return nil
	case !env.IsTerminal:
		return Usagef("there is no terminal to ask for confirmation: add --yes")
	case !Confirm(env, question):
		return errors.New("cancelled: nothing was changed")
	}
	return nil
}

type clusterAcknowledgeLossCmd struct {
	ClusterFlags
	confirmFlag
}

// Help is the detail below the flags.
func (*clusterAcknowledgeLossCmd) Help() string {
	return `When every replica of a partition has lost its disk, starling doctor and the metric
starling_data_lost_partitions report it until you run this command. It brings no data
back: restore a backup for that. A node that is down keeps its report, so run the
command again when that node is back.

Examples:
  starling cluster acknowledge-loss`
}

// Run clears the report of lost partitions on every node that has one.
func (c *clusterAcknowledgeLossCmd) Run(ctx context.Context, env *Env) error {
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
		Printf(env.Stdout, "no node reports lost data\n")
		return errors.Join(failed...)
	}
	what := english.Plural(len(lost), "partition", "")
	if err := c.requireConfirmation(env, "Stop reporting the loss of data in "+what+"?"); err != nil {
		return err
	}
	for _, o := range FindAdminEndpoints(ctx, cluster, func(n schema.Node) bool { return n.Alive && state.Repairs[n.Name].Copies != nil }) {
		if o.Err == nil {
			o.Err = CallJSON(ctx, http.MethodPost, o.URL+"/acknowledge-loss", new(schema.RepairState))
		}
		if o.Err != nil {
			failed = append(failed, fmt.Errorf("%s: %w", o.Name, o.Err))
		}
	}
	if len(failed) == 0 {
		Printf(env.Stdout, "acknowledged the loss of data in %s\n", what)
	}
	return PartialFailure(errors.Join(failed...))
}

// confirmTimeout bounds the wait for a confirmed node, which first tries to reach every member.
const confirmTimeout = 30 * time.Second

type clusterConfirmStartCmd struct {
	ClusterFlags
	confirmFlag

	Node string `arg:"" help:"The restarted node, such as n2."`
}

// Help is the detail below the flags.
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

// Run confirms the node's start, and waits until the node serves its data.
func (c *clusterConfirmStartCmd) Run(ctx context.Context, env *Env) error {
	cluster, err := c.FetchCluster(ctx)
	if err != nil {
		return err
	}
	found := FindAdminEndpoints(ctx, cluster, func(n schema.Node) bool { return n.Member && n.Name == c.Node })
	if len(found) == 0 {
		return Usagef("there is no member %s: starling cluster lists the members", c.Node)
	}
	node := found[0]
	if node.Err != nil {
		return node.Err
	}
	var state schema.RepairState
	if err := GetJSON(ctx, node.URL+"/repairs", &state); err != nil {
		return err
	}
	switch {
	case state.Standing.Registered:
		Printf(env.Stdout, "%s already serves its data\n", c.Node)
		return nil
	case state.Copies == nil:
		return fmt.Errorf("%s runs a release without this command: upgrade it first", c.Node)
	}
	if err := c.requireConfirmation(env, "Does "+c.Node+" run on the disk that it last ran on, and not on a snapshot or a copy?"); err != nil {
		return err
	}
	end := time.Now().Add(confirmTimeout)
	err = CallJSON(ctx, http.MethodPost, node.URL+"/confirm-start", &state)
	for err == nil && !state.Standing.Registered {
		if time.Now().After(end) || deadline.Sleep(ctx, changePoll) != nil {
			return fmt.Errorf("%s does not serve its data yet: see its log", c.Node)
		}
		err = GetJSON(ctx, node.URL+"/repairs", &state)
	}
	if err == nil {
		Printf(env.Stdout, "%s serves its data\n", c.Node)
	}
	return err
}
