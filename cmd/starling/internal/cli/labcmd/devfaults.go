package labcmd

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"
	"unicode"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/dev/devcluster"
	"github.com/starling-kv/starling/internal/dev/devcontrol"
)

// splitNames returns the distinct node names in args, which may be separated by commas, semicolons or spaces.
func splitNames(args ...string) []string {
	var names []string
	isSeparator := func(r rune) bool { return r == ',' || r == ';' || unicode.IsSpace(r) }
	for name := range strings.FieldsFuncSeq(strings.ToLower(strings.Join(args, ",")), isSeparator) {
		if !slices.Contains(names, name) {
			names = append(names, name)
		}
	}
	return names
}

// nodeArgs holds the arguments of a subcommand that applies to a list of nodes.
type nodeArgs struct {
	Names []string `arg:"" name:"name" help:"The nodes, such as n2 n3 or n2,n3."`
}

// AfterApply is a kong hook that leaves one name in each element of Names.
func (a *nodeArgs) AfterApply() error {
	if a.Names = splitNames(a.Names...); len(a.Names) == 0 {
		return errors.New("missing node: give a name such as n2")
	}
	return nil
}

type devPartitionCmd struct {
	Names []string `arg:"" optional:"" name:"name" sep:"none" help:"The nodes on one side, such as n1,n2."`
}

// Help returns the long description that --help prints for the command.
func (*devPartitionCmd) Help() string {
	return `The named nodes still reach each other, but neither requests nor gossip pass between them and
the rest. Clients reach both sides. Repeat the command to cut off another group. The partition
lasts until starling dev heal, even if nodes restart.

If two clusters are running, give no names to cut them apart.

Examples:
  starling dev partition n1,n2
  starling dev partition
  starling dev heal`
}

// Run cuts the nodes off from the rest.
func (c *devPartitionCmd) Run(ctx context.Context, env *base.Env, dev *DevCmd) error {
	if looksLikeSeveralGroups(c.Names) {
		return base.Usagef("%q looks like several groups: name only one side, such as n1,n2, and repeat the command for a third side",
			strings.Join(c.Names, " "))
	}
	names := dev.expandClusters(ctx, splitNames(c.Names...))
	if len(c.Names) == 0 {
		if names = dev.fetchNames(ctx, devcluster.West); len(names) == 0 {
			return base.Usagef("missing nodes: name one side, such as n1,n2, unless starling dev runs with --clusters 2")
		}
	}
	list, err := dev.sendControl(ctx, devcontrol.OpPartition, strings.Join(names, ","))
	return dev.printIfOK(env, err, formatNetwork(list))
}

// looksLikeSeveralGroups reports whether args separate only some names by commas, as "n1,n2 n3" does. Merging such
// groups would make a different partition than the user meant.
func looksLikeSeveralGroups(args []string) bool {
	parts := strings.Split(strings.Join(args, " "), ",")
	return len(parts) > 1 && slices.ContainsFunc(parts, func(part string) bool { return len(splitNames(part)) > 1 })
}

type devSlowCmd struct {
	Names string        `arg:"" name:"name" help:"The nodes, such as n3 or n2,n3."`
	Delay time.Duration `arg:"" help:"Time to add to each round trip, such as 200ms. At most 500ms; 0 ends the delay."`
}

// Help returns the long description that --help prints for the command.
func (*devSlowCmd) Help() string {
	return `Requests between these nodes and any other are delayed, but clients and gossip are not. The
delay lasts until starling dev heal, even if nodes restart.

Examples:
  starling dev slow n3 200ms`
}

// Run delays the connections of the nodes.
func (c *devSlowCmd) Run(ctx context.Context, env *base.Env, dev *DevCmd) error {
	ctx, cancel := context.WithTimeout(ctx, devcontrol.OpTimeout)
	defer cancel()
	names := dev.expandClusters(ctx, splitNames(c.Names))
	list, err := devcontrol.SendDelay(ctx, devcluster.SocketPath(dev.PortBase), strings.Join(names, ","), c.Delay)
	return dev.printIfOK(env, err, formatNetwork(list))
}

type devHealCmd struct{}

// Help returns the long description that --help prints for the command.
func (*devHealCmd) Help() string {
	return `The nodes then take a few seconds to find each other again. Paused and killed nodes stay as they
are, and so does the --latency between zones and clusters.`
}

// Run ends all partitions and delays.
func (*devHealCmd) Run(ctx context.Context, env *base.Env, dev *DevCmd) error {
	list, err := dev.sendControl(ctx, devcontrol.OpHeal, "")
	return dev.printIfOK(env, err, formatNetwork(list))
}

const networkLabel = "network: "

func formatNetwork(list []devcontrol.Status) string {
	return networkLabel + devcluster.DescribeNetwork(list)
}

type devAntiEntropyCmd struct {
	State string `arg:"" enum:"on,off" help:"on or off."`
}

// Help returns the long description that --help prints for the command.
func (*devAntiEntropyCmd) Help() string {
	return `Anti-entropy repairs a returning replica within seconds. Turn it off to see a stale replica, and
to watch hinted handoff or read repair fix it. starling repair and the catch-up after data loss
still work. starling dev heal does not change this setting.`
}

// Run turns periodic anti-entropy on or off.
func (c *devAntiEntropyCmd) Run(ctx context.Context, env *base.Env, dev *DevCmd) error {
	op := devcontrol.OpAntiEntropyOff
	if c.State == "on" {
		op = devcontrol.OpAntiEntropyOn
	}
	_, err := dev.sendControl(ctx, op, "")
	return dev.printIfOK(env, err, "anti-entropy is "+c.State)
}

type devWipeCmd struct{ nodeArgs }

// Help returns the long description that --help prints for the command.
func (*devWipeCmd) Help() string {
	return `This imitates a lost disk. The node starts empty, takes the place of the member with its name,
and copies its data from the other replicas; starling cluster shows the progress. Writes that
only the wiped nodes stored are lost.`
}

// Run wipes the nodes and waits until they are ready.
func (c *devWipeCmd) Run(ctx context.Context, env *base.Env, dev *DevCmd) error {
	return dev.controlConcurrently(ctx, env, devcontrol.OpWipe, c.Names, "is wiped, and copies its data from the other replicas")
}
