package cli

import (
	"context"
	"slices"
	"strings"

	"github.com/alecthomas/kong"

	"github.com/starling-kv/starling/internal/rebalance"
)

type ClusterCmd struct {
	Show    clusterShowCmd    `cmd:"" default:"withargs" help:"Say what is in force, and how far a change is (the default)."`
	Join    clusterJoinCmd    `cmd:"" help:"Make nodes members."`
	Leave   clusterLeaveCmd   `cmd:"" help:"Have members hand over what they hold, and leave."`
	Set     clusterSetCmd     `cmd:"" help:"Give members another weight or zone."`
	Remove  clusterRemoveCmd  `cmd:"" help:"Go on without members whose disks are lost."`
	Replace clusterReplaceCmd `cmd:"" help:"Put a new node in the place of a member."`
	Cancel  clusterCancelCmd  `cmd:"" help:"Take back the change under way."`
	Pause   clusterPauseCmd   `cmd:"" help:"Have the change under way wait."`
	Resume  clusterResumeCmd  `cmd:"" help:"Have it go on."`

	OKToStop        clusterOKToStopCmd        `cmd:"" name:"ok-to-stop" help:"Check whether a node can be stopped safely."`
	ConfirmStart    clusterConfirmStartCmd    `cmd:"" help:"Let a restarted node serve while half of the members are down."`
	AcknowledgeLoss clusterAcknowledgeLossCmd `cmd:"" help:"Stop reporting that partitions lost all their replicas."`
}

// Help is the detail below the flags.
func (*ClusterCmd) Help() string {
	return `The cluster serves all the while. Each command shows what it would do, and asks.
Then it goes on by itself, whatever becomes of this command and of the node that
it asked. One change runs at a time; cancel and remove are possible during it.

Examples:
  starling cluster
  starling cluster join n4 n5
  starling cluster leave n1 --wait
  starling cluster remove n5
  starling cluster cancel
  starling cluster ok-to-stop n3 --wait 10m`
}

type clusterJoinCmd struct {
	changeFlags
	confirmFlag

	Nodes []string `arg:"" name:"node" help:"The nodes, such as n4 n5."`
}

// Help is the detail below the flags.
func (*clusterJoinCmd) Help() string {
	return `Start the nodes first, with seeds and the secret of the cluster. They copy their
share before they count, so that no request waits for them.

Examples:
  starling cluster join n4 n5
  starling cluster join n4 --yes --wait`
}

// Run has nodes join.
func (c *clusterJoinCmd) Run(ctx context.Context, env *Env) error {
	return c.submitChange(ctx, env, rebalance.Order{Kind: rebalance.OrderJoin, Nodes: c.Nodes}, c.confirmer())
}

type clusterLeaveCmd struct {
	changeFlags
	confirmFlag

	Nodes []string `arg:"" name:"node" help:"The members, such as n1."`
}

// Help is the detail below the flags.
func (*clusterLeaveCmd) Help() string {
	return `Leave the nodes running until the change is complete: the others copy from them.
A node that has left never returns under its id. Started with an empty directory,
it may join again.`
}

// Run has nodes leave.
func (c *clusterLeaveCmd) Run(ctx context.Context, env *Env) error {
	return c.submitChange(ctx, env, rebalance.Order{Kind: rebalance.OrderLeave, Nodes: c.Nodes}, c.confirmer())
}

type clusterSetCmd struct {
	changeFlags
	confirmFlag

	Nodes  []string `arg:"" name:"node" help:"The members, such as n1."`
	Weight *uint32  `placeholder:"NUMBER" help:"Its load in proportion to that of others; with 0 it owns nothing."`
	Zone   *string  `placeholder:"NAME" help:"What fails together with it; empty for none."`
}

// Run gives nodes another weight or zone.
func (c *clusterSetCmd) Run(ctx context.Context, env *Env) error {
	return c.submitChange(ctx, env, rebalance.Order{Kind: rebalance.OrderSet, Nodes: c.Nodes, Weight: c.Weight, Zone: c.Zone}, c.confirmer())
}

type clusterRemoveCmd struct {
	changeFlags

	Nodes []string            `arg:"" name:"node" help:"The members, such as n5."`
	Yes   removalConfirmation `help:"Do not ask. Put it after the nodes. As --yes=n5, it also checks their names."`
}

// removalConfirmation is the flag --yes of cluster remove, whose value is optional.
type removalConfirmation struct {
	given bool
	nodes []string
}

// IsBool tells the parser that the flag needs no value.
func (*removalConfirmation) IsBool() bool { return true }

// Decode takes the next word as the names unless it is a flag. If "remove n5 --yes n6" took n6 for
// another node instead, a mistyped confirmation would remove both.
func (c *removalConfirmation) Decode(ctx *kong.DecodeContext) error { //nolint:unparam // implements kong.MapperValue
	c.given = true
	if !ctx.Scan.Peek().IsValue() {
		return nil
	}
	c.nodes = append(c.nodes, strings.Split(ctx.Scan.Pop().String(), ",")...)
	return nil
}

// Help is the detail below the flags.
func (*clusterRemoveCmd) Help() string {
	return `For nodes that do not come back: nobody waits for them any more, and the others
make up for what they held. Writes that only the removed nodes stored are lost. If
you remove two or more nodes, that can include acknowledged quorum writes. A removed
node never returns under its id, so stop its process if it runs. A node that is
alive should leave instead.

Examples:
  starling cluster remove n5
  starling cluster remove n5 --yes=n5 --wait`
}

// Run removes nodes.
func (c *clusterRemoveCmd) Run(ctx context.Context, env *Env) error {
	if len(c.Yes.nodes) > 0 && !slices.Equal(slices.Sorted(slices.Values(c.Yes.nodes)), slices.Sorted(slices.Values(c.Nodes))) {
		return Usagef("--yes names other nodes than are to be removed: name the same")
	}
	confirm := confirmByTypingNames
	if c.Yes.given {
		confirm = nil
	}
	return c.submitChange(ctx, env, rebalance.Order{Kind: rebalance.OrderRemove, Nodes: c.Nodes}, confirm)
}

type clusterReplaceCmd struct {
	changeFlags
	confirmFlag

	Old string `arg:"" help:"The member."`
	New string `arg:"" optional:"" help:"The node that takes its place. Default: a new one of the same name."`
}

// Help is the detail below the flags.
func (*clusterReplaceCmd) Help() string {
	return `The new node owns what the old one did, and nothing else moves. If the old one does
not answer, it counts as lost: see starling cluster remove --help.

Examples:
  starling cluster replace n2 n6`
}

// Run replaces a node.
func (c *clusterReplaceCmd) Run(ctx context.Context, env *Env) error {
	nodes := []string{c.Old}
	if c.New != "" {
		nodes = append(nodes, c.New)
	}
	return c.submitChange(ctx, env, rebalance.Order{Kind: rebalance.OrderReplace, Nodes: nodes}, c.confirmer())
}

type clusterCancelCmd struct {
	changeFlags
	confirmFlag
}

// Help is the detail below the flags.
func (*clusterCancelCmd) Help() string {
	return `The members become those that there were before the change, with the places that
they had. Nodes that were to join are none of them, and never return under their
ids.`
}

// Run takes a change back.
func (c *clusterCancelCmd) Run(ctx context.Context, env *Env) error {
	return c.submitChange(ctx, env, rebalance.Order{Kind: rebalance.OrderCancel}, c.confirmer())
}

type clusterPauseCmd struct {
	changeFlags
	confirmFlag
}

// Run pauses a change.
func (c *clusterPauseCmd) Run(ctx context.Context, env *Env) error {
	return c.submitChange(ctx, env, rebalance.Order{Kind: rebalance.OrderPause}, c.confirmer())
}

type clusterResumeCmd struct {
	changeFlags
	confirmFlag
}

// Run has a change go on.
func (c *clusterResumeCmd) Run(ctx context.Context, env *Env) error {
	return c.submitChange(ctx, env, rebalance.Order{Kind: rebalance.OrderResume}, c.confirmer())
}
