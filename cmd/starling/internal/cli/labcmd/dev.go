package labcmd

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/admincmd"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/servecmd"
	"github.com/starling-kv/starling/internal/dev/devcluster"
	"github.com/starling-kv/starling/internal/dev/devcontrol"
	"github.com/starling-kv/starling/internal/rebalance"
)

// DevCmd implements starling dev.
type DevCmd struct {
	PortBase int `default:"8700" placeholder:"PORT" help:"Base of the port numbers: node i gets the client port PORT+i."`

	Run         devRunCmd         `cmd:"" default:"withargs" help:"Run a cluster until Ctrl-C (the default)."`
	Status      devStatusCmd      `cmd:"" help:"List the processes and network faults of the running cluster."`
	Restart     devRestartCmd     `cmd:"" help:"Restart nodes, or start nodes that have exited."`
	Kill        devKillCmd        `cmd:"" help:"Kill nodes with SIGKILL."`
	Pause       devPauseCmd       `cmd:"" help:"Suspend nodes: they keep their connections but do not respond."`
	Resume      devResumeCmd      `cmd:"" help:"Resume paused nodes."`
	Partition   devPartitionCmd   `cmd:"" help:"Cut the network between some nodes and the rest."`
	Slow        devSlowCmd        `cmd:"" help:"Delay the network of nodes."`
	Heal        devHealCmd        `cmd:"" help:"End all network partitions and delays."`
	Wipe        devWipeCmd        `cmd:"" help:"Kill nodes, delete their data and start them again."`
	AntiEntropy devAntiEntropyCmd `cmd:"" help:"Turn periodic anti-entropy off or on."`
	Add         devAddCmd         `cmd:"" help:"Start new nodes and add them to the cluster."`
	Remove      devRemoveCmd      `cmd:"" help:"Take nodes out of the cluster and delete their data."`
	Stop        devStopCmd        `cmd:"" help:"Stop the running cluster."`
}

// Help returns the long description that --help prints for the command.
func (*DevCmd) Help() string {
	return `Without a subcommand, this starts a cluster: see starling dev run --help.

Examples:
  starling dev --nodes 5
  starling dev kill n2
  starling dev restart n2
  starling dev partition n1,n2
  starling dev slow n3 200ms
  starling dev heal`
}

type devRunCmd struct {
	base.OutputFlags

	Nodes int               `default:"5" help:"Number of nodes, at most 99."`
	Zones int               `placeholder:"COUNT" help:"Number of zones to spread the nodes over; 0 for none."`
	Dir   string            `type:"path" placeholder:"DIR" help:"Keep the data here instead of deleting it on exit."`
	Set   map[string]string `placeholder:"KEY=VALUE" help:"A setting of starling serve for every node, such as durability=async."`

	Clusters int `default:"1" help:"Number of clusters: 1, or 2 that link the bucket 'carts'."`

	Latency time.Duration `placeholder:"DURATION" help:"Round-trip time to add between zones and clusters, such as 80ms. At most 400ms."`
	Load    bool          `help:"Store sample data in the bucket 'sample', and send about 20 requests per second."`

	Sentinel bool `help:"Give node i the Sentinel port 8850+i."`
}

// Help returns the long description that --help prints for the command.
func (*devRunCmd) Help() string {
	return `Prints a line for each node when the cluster is ready. With -o json, it prints an object for
each node and for every later start, exit or network fault. With --dir, running the same command
again restarts the same cluster with its data.

Node i listens on 127.0.0.1. Its client port is 8700+i, its Redis port 8750+i, its admin port
8800+i, its peer port 8900+i and its gossip port 9000+i. --port-base shifts all of them.

With --latency, the zones behave like distant regions. Requests between nodes of different
zones are delayed, but clients and gossip are not.

--clusters 2 starts the clusters east (n1, n2, ...) and west (n21, n22, ...), with up to 20 nodes
each. The other flags apply to both, and --latency also delays the link between them.

Examples:
  starling dev --nodes 5
  starling dev --load
  starling dev --zones 3 --latency 80ms
  starling dev --clusters 2 --nodes 3 --latency 80ms
  starling dev --nodes 3 --zones 3 --dir ./cluster --set durability=async`
}

// exitWithStdinFlag makes a child process exit when its standard input closes, which happens when its parent
// exits.
const exitWithStdinFlag = "--exit-with-stdin"

const devStopTimeout = 10 * time.Second

// Run runs the cluster until ctx is done.
func (c *devRunCmd) Run(ctx context.Context, env *base.Env, dev *DevCmd) error {
	return c.runCluster(ctx, env.Stdout, dev.PortBase, make(chan struct{}))
}

// runCluster runs the cluster until ctx is done. It closes ready once it has printed that all nodes are ready.
func (c *devRunCmd) runCluster(ctx context.Context, out io.Writer, portBase int, ready chan struct{}) (err error) {
	plan := c.makePlan(portBase)
	if err := cmp.Or(plan.Validate(), c.checkFlags()); err != nil {
		return base.Usagef("%w", err)
	}
	program, err := os.Executable()
	if err != nil {
		return err
	}
	control, err := devcluster.Listen(ctx, devcluster.SocketPath(plan.PortBase))
	if err != nil {
		return err
	}
	if err := devcluster.CheckPorts(ctx, plan.AllNodes()); err != nil {
		return errors.Join(err, control.Close())
	}
	home, err := devcluster.OpenWorkspace(c.Dir, plan)
	if err != nil {
		return errors.Join(err, control.Close())
	}
	defer func() { err = errors.Join(err, home.Close()) }()
	nodes, err := home.Nodes()
	if err != nil {
		return errors.Join(err, control.Close())
	}
	ctx, release := base.IgnoreServerSignals(ctx, func() {})
	defer release()
	events := devPrinter{
		out: out, json: c.IsJSON(), nodes: len(nodes), portBase: plan.PortBase, keepsData: c.Dir != "", command: commandFor(program),
		hasLoad: c.Load, allReady: ready, workspace: home,
	}
	var prepare func(context.Context) error
	if plan.HasTwoClusters {
		events.linker = newDevLinker(program, home, nodes, c.Load)
		prepare = events.linker.linkBuckets
	}
	if c.Load {
		stop, err := startLoad(ctx, nodes, ready)
		defer stop()
		if err != nil {
			return errors.Join(err, control.Close())
		}
	}
	return devcluster.Run(ctx, devcluster.Config{
		Nodes: nodes, Workspace: home, Prepare: prepare,
		Program: program, Args: func(n devcluster.Node) []string { return c.serveArgs(plan, home, n) }, Env: devEnvironment(os.Environ()),
		Report: events.printEvent, ReadyTimeout: computeReadyTimeout(len(nodes)), StopTimeout: devStopTimeout,
	}, control)
}

// computeReadyTimeout returns how long a cluster may take to start. Every node connects to every other, and
// they all share this machine, so the time grows with the square of their number.
func computeReadyTimeout(nodes int) time.Duration {
	return max(devcontrol.OpTimeout, time.Duration(nodes*nodes)*50*time.Millisecond).Round(time.Minute)
}

func (c *devRunCmd) makePlan(portBase int) devcluster.Plan {
	return devcluster.Plan{Nodes: c.Nodes, Zones: c.Zones, PortBase: portBase, HasTwoClusters: c.Clusters == 2}
}

// maxDevLatency is the longest round trip that docs/zones.md recommends. Far above it, the nodes could not connect.
const maxDevLatency = 400 * time.Millisecond

func (c *devRunCmd) checkFlags() error {
	switch {
	case c.Clusters < 1 || c.Clusters > 2:
		return fmt.Errorf("--clusters %d: use 1 or 2", c.Clusters)
	case c.Latency < 0 || c.Latency > maxDevLatency:
		return fmt.Errorf("--latency %v: use 0 to %v", c.Latency, maxDevLatency)
	case c.Latency > 0 && c.Zones < 2 && c.Clusters < 2:
		return errors.New("--latency needs at least two zones or clusters: add a flag such as --zones 3 or --clusters 2")
	}
	return nil
}

// serveArgs returns the command line of a node. Every node has all others of its cluster as seeds, so that it can restart
// while any of them are down. The first node bootstraps the cluster if it does not exist yet. A node that was added
// later waits until starling dev add tells it to join.
func (c *devRunCmd) serveArgs(p devcluster.Plan, h devcluster.Workspace, n devcluster.Node) []string {
	nodes := p.ListCluster(n)
	added := len(nodes) - p.Nodes
	args := []string{
		servecmd.CommandName, exitWithStdinFlag, "--rejoin-empty", "--name=" + n.Name, "--dir=" + h.Data(n.Name),
		"--secret-file=" + h.SecretOf(n.Cluster),
		"--listen=" + n.Listen, "--admin=" + n.Admin, "--peer=" + n.Peer, "--gossip=" + n.Gossip,
		"--log-format=console", "--dev-socket=" + devcluster.SocketPath(p.PortBase), "--dev-nodes=" + strconv.Itoa(len(p.AllNodes())+added),
		"--dev-faults=" + h.Faults(),
	}
	if n.Redis != "" {
		args = append(args, "--redis="+n.Redis)
		if c.Sentinel {
			args = append(args, "--redis-sentinel="+n.SentinelAddress())
		}
	}
	if n.Zone != "" {
		args = append(args, "--zone="+n.Zone)
	}
	if c.Latency > 0 {
		args = append(args, "--dev-latency="+c.Latency.String())
	}
	if n.Name == nodes[0].Name && !n.Wiped {
		args = append(args, "--bootstrap", "--expect="+strconv.Itoa(p.Nodes))
	}
	if added > 0 && !n.Wiped {
		args = append(args, "--join=manual")
	}
	for _, other := range nodes {
		if other.Name != n.Name {
			args = append(args, "--seeds="+other.Gossip)
		}
	}
	for _, key := range slices.Sorted(maps.Keys(c.Set)) {
		args = append(args, "--"+key+"="+c.Set[key])
	}
	return args
}

// devEnvironment returns the environment without the STARLING_ variables, which are meant for a node that the
// user starts by hand.
func devEnvironment(all []string) []string {
	return slices.DeleteFunc(slices.Clone(all), func(v string) bool { return strings.HasPrefix(v, base.EnvPrefix) })
}

// runProgram runs a command of starling, and returns all of its output.
func runProgram(ctx context.Context, program string, args []string) ([]byte, error) {
	cmd := exec.CommandContext(ctx, program, args...) //nolint:gosec // our own binary
	cmd.Env = devEnvironment(os.Environ())
	return cmd.CombinedOutput()
}

// devPrinter prints the start and exit events of the nodes.
type devPrinter struct {
	out             io.Writer
	json            bool
	nodes, portBase int
	keepsData       bool   // whether the data is kept after the cluster stops
	command         string // the command name to show in instructions to the user; see commandFor
	ready           int    // number of ready events so far, for all nodes
	hasLoad         bool
	workspace       devcluster.Workspace
	linker          *devLinker // nil with one cluster

	allReady chan<- struct{} // closed after the ready events of all initial nodes have been printed
}

// commandFor returns the command that a user should type to run this program in another terminal. It avoids
// the long temporary path of a binary built by go run.
func commandFor(program string) string {
	if _, err := exec.LookPath("starling"); err == nil {
		return "starling"
	}
	if _, err := os.Stat("cmd/starling"); err == nil && strings.Contains(program, "go-build") {
		return "go run ./cmd/starling"
	}
	return program
}

func (p *devPrinter) printEvent(e devcluster.Event) {
	if e.Kind == devcluster.EventReady {
		if p.ready++; p.ready == p.nodes {
			defer close(p.allReady)
		}
	}
	if p.json {
		if b, err := json.Marshal(e); err == nil {
			base.Printf(p.out, "%s\n", b)
		}
		return
	}
	switch e.Kind {
	case devcluster.EventReady:
		redis := ""
		if e.Redis != "" {
			redis = "  redis " + e.Redis
		}
		base.Printf(p.out, "%-4s pid %-8d %s  admin %s%s  log %s\n", e.Name, e.PID, e.Client, e.Admin, redis, e.Log)
		if p.ready == p.nodes {
			p.printInstructions()
		}
	case devcluster.EventNetwork:
		base.Printf(p.out, "%s\n", networkLabel+e.Network)
	case devcluster.EventExited:
		p.printExit(e)
	}
}

func (p *devPrinter) printInstructions() {
	end := "stops the cluster and deletes its data, which --dir would keep"
	if p.keepsData {
		end = "stops the cluster; the same command starts it again with its data"
	}
	if p.linker != nil {
		p.printLinkInstructions()
	} else {
		base.Printf(p.out, "ready: Ctrl-C %s\nin another terminal: %s put notes/first hello%s\n", end, p.command, p.endpointFlag())
		base.Printf(p.out, "for commands that need the cluster secret: export STARLING_SECRET_FILE=%s\n", p.quoteSecretPath(""))
		first := devcluster.Plan{PortBase: p.portBase}.Node(1)
		base.Printf(p.out, "in a browser: the console is at http://%s/, and at every other admin address\n", first.Admin)
	}
	if p.hasLoad {
		base.Printf(p.out, "load: about %d requests per second go to the bucket %q\n", loadRate, loadBucket)
	}
}

func (p *devPrinter) quoteSecretPath(cluster string) string {
	return base.ShellQuote(p.workspace.SecretOf(cluster))
}

func (p *devPrinter) printExit(e devcluster.Event) {
	base.Printf(p.out, "%-4s pid %-8d exited: %s", e.Name, e.PID, e.ExitStatus)
	if e.Expected {
		base.Printf(p.out, "\n")
		return
	}
	base.Printf(p.out, "; to restart it: starling dev restart %s%s\n", e.Name, p.portFlag())
	if strings.HasPrefix(e.ExitStatus, "exit status") {
		for _, line := range e.Output {
			base.Printf(p.out, "     | %s\n", line)
		}
	}
}

// endpointFlag returns the --endpoint flag that a client needs to find this cluster, or "" if the cluster
// uses the default ports.
func (p *devPrinter) endpointFlag() string {
	if p.portBase == devcluster.DefaultPortBase {
		return ""
	}
	return fmt.Sprintf(" --endpoint http://127.0.0.1:%d", p.portBase+1)
}

func (p *devPrinter) portFlag() string {
	if p.portBase == devcluster.DefaultPortBase {
		return ""
	}
	return fmt.Sprintf(" --port-base %d", p.portBase)
}

type devStatusCmd struct{ base.OutputFlags }

// Run lists the processes.
func (c *devStatusCmd) Run(ctx context.Context, env *base.Env, dev *DevCmd) error {
	list, err := dev.sendControl(ctx, devcontrol.OpStatus, "")
	if err != nil {
		return err
	}
	return c.Print(env.Stdout, list, func(p *base.Page) {
		p.AddRow("NODE", "STATE", "PID", "CLIENTS", "ADMIN", "REDIS", "LOG")
		for _, s := range list {
			pid := "-"
			if s.PID != 0 {
				pid = strconv.Itoa(s.PID)
			}
			p.AddRow(s.Name, s.State, pid, s.Client, s.Admin, cmp.Or(s.Redis, "-"), s.Log)
		}
		if west := listNames(list, devcluster.West); len(west) > 0 {
			p.Linef("clusters: east is %s; west is %s", strings.Join(listNames(list, devcluster.East), ","), strings.Join(west, ","))
		}
		p.Linef("%s", formatNetwork(list))
		if len(list) > 0 && list[0].AntiEntropyOff {
			p.Linef("anti-entropy is off")
		}
	})
}

type devRestartCmd struct{ nodeArgs }

// Run restarts the nodes and waits until they are ready. It restarts them concurrently, because one node may
// need the others to become ready.
func (c *devRestartCmd) Run(ctx context.Context, env *base.Env, dev *DevCmd) error {
	return dev.controlConcurrently(ctx, env, devcontrol.OpRestart, c.Names, "is ready")
}

type devKillCmd struct{ nodeArgs }

// Run kills the nodes and waits until they have exited.
func (c *devKillCmd) Run(ctx context.Context, env *base.Env, dev *DevCmd) error {
	return dev.controlConcurrently(ctx, env, devcontrol.OpKill, c.Names, "is killed")
}

type devPauseCmd struct{ nodeArgs }

// Help returns the long description that --help prints for the command.
func (*devPauseCmd) Help() string {
	return `To the other nodes, a paused node looks hung rather than down: its connections stay open, and
they notice only when their requests time out.`
}

// Run suspends the nodes.
func (c *devPauseCmd) Run(ctx context.Context, env *base.Env, dev *DevCmd) error {
	return dev.controlConcurrently(ctx, env, devcontrol.OpPause, c.Names, "is paused")
}

type devResumeCmd struct{ nodeArgs }

// Run resumes the paused nodes.
func (c *devResumeCmd) Run(ctx context.Context, env *base.Env, dev *DevCmd) error {
	return dev.controlConcurrently(ctx, env, devcontrol.OpResume, c.Names, "is resumed")
}

// controlConcurrently applies op to the named nodes concurrently. For each success it prints the node's name
// followed by the text in done.
func (dev *DevCmd) controlConcurrently(ctx context.Context, env *base.Env, op devcontrol.Op, names []string, done string) error {
	names = dev.expandClusters(ctx, names)
	errs := make([]error, len(names))
	var asked sync.WaitGroup
	for i, name := range names {
		asked.Go(func() { _, errs[i] = dev.sendControl(ctx, op, name) })
	}
	asked.Wait()
	if (op == devcontrol.OpRestart || op == devcontrol.OpWipe || op == devcontrol.OpResume) && slices.Contains(errs, nil) {
		if list, err := dev.sendControl(ctx, devcontrol.OpStatus, ""); err == nil {
			awaitGossip(ctx, list)
		}
	}
	for i, name := range names {
		if errs[i] == nil {
			base.Printf(env.Stdout, "%s %s\n", name, done)
		}
	}
	return errors.Join(errs...)
}

type devStopCmd struct{}

// Run stops the cluster and waits until it is down.
func (*devStopCmd) Run(ctx context.Context, env *base.Env, dev *DevCmd) error {
	_, err := dev.sendControl(ctx, devcontrol.OpStop, "")
	return dev.printIfOK(env, err, "the cluster is down")
}

func (dev *DevCmd) sendControl(ctx context.Context, op devcontrol.Op, name string) ([]devcontrol.Status, error) {
	ctx, cancel := context.WithTimeout(ctx, devcontrol.OpTimeout)
	defer cancel()
	return devcontrol.Send(ctx, devcluster.SocketPath(dev.PortBase), op, name)
}

func (*DevCmd) printIfOK(env *base.Env, err error, text string) error {
	if err == nil {
		base.Printf(env.Stdout, "%s\n", text)
	}
	return err
}

type devAddCmd struct {
	Count   int    `arg:"" optional:"" default:"1" help:"Number of nodes to add."`
	Cluster string `placeholder:"NAME" help:"With two clusters, the one to grow: east (the default) or west."`
}

// Run starts new nodes, and returns once they are members.
func (c *devAddCmd) Run(ctx context.Context, env *base.Env, dev *DevCmd) error {
	if c.Count < 1 || c.Count > devcluster.MaxNodes {
		return base.Usagef("%d nodes: use 1 to %d", c.Count, devcluster.MaxNodes)
	}
	if !slices.Contains([]string{"", devcluster.East, devcluster.West}, c.Cluster) {
		return base.Usagef("--cluster %s: use east or west", c.Cluster)
	}
	before, err := dev.sendControl(ctx, devcontrol.OpStatus, "")
	if err != nil {
		return err
	}
	before = selectCluster(before, func(s devcontrol.Status) bool { return c.Cluster == "" || s.Cluster == c.Cluster })
	names, errs := make([]string, c.Count), make([]error, c.Count)
	var starting sync.WaitGroup
	for i := range names {
		starting.Go(func() {
			var added []devcontrol.Status
			if added, errs[i] = dev.sendControl(ctx, devcontrol.OpAdd, c.Cluster); errs[i] == nil {
				names[i] = added[0].Name
			}
		})
	}
	starting.Wait()
	if err := errors.Join(errs...); err != nil {
		return err
	}
	slices.SortFunc(names, base.CompareNames)
	if err := dev.changeTopology(ctx, env, before, rebalance.ChangeRequest{Kind: rebalance.KindJoin, Nodes: names}, nil); err != nil {
		return err
	}
	for _, name := range names {
		base.Printf(env.Stdout, "%s is a member\n", name)
	}
	return nil
}

type devRemoveCmd struct {
	nodeArgs

	Minority bool `help:"Remove nodes that are down even if acknowledged writes may be lost."`
}

// Run takes nodes out of the cluster and stops them. A running node hands over its data first. A node that is
// down is removed without a handover.
func (c *devRemoveCmd) Run(ctx context.Context, env *base.Env, dev *DevCmd) error {
	list, err := dev.sendControl(ctx, devcontrol.OpStatus, "")
	if err != nil {
		return err
	}
	list = selectCluster(list, func(s devcontrol.Status) bool { return s.Name == c.Names[0] })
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
		return base.Usagef("at least one of %s is unknown or in another cluster: see starling dev status", strings.Join(c.Names, ", "))
	}
	// Remove the members that are down first, because a running member cannot leave while another is down.
	removal := rebalance.ChangeRequest{Kind: rebalance.KindRemove, Nodes: down, Minority: c.Minority}
	for _, o := range []rebalance.ChangeRequest{removal, {Kind: rebalance.KindLeave, Nodes: alive}} {
		if len(o.Nodes) == 0 {
			continue
		}
		err := dev.changeTopology(ctx, env, list, o, func() error { return dev.controlInOrder(ctx, devcontrol.OpLeave, o.Nodes) })
		if err != nil {
			return err
		}
	}
	return dev.controlConcurrently(ctx, env, devcontrol.OpForget, c.Names, "is removed")
}

// controlInOrder applies op to the named nodes, one after the other.
func (dev *DevCmd) controlInOrder(ctx context.Context, op devcontrol.Op, names []string) error {
	for _, name := range names {
		if _, err := dev.sendControl(ctx, op, name); err != nil {
			return err
		}
	}
	return nil
}

// changeTopology submits a topology change to the development cluster and waits until it is complete. If
// accepted is not nil, it is called as soon as the cluster has accepted the change.
func (*DevCmd) changeTopology(
	ctx context.Context, env *base.Env, list []devcontrol.Status, o rebalance.ChangeRequest, accepted func() error,
) error {
	var r base.ClusterFlags
	for _, s := range list {
		if s.State == "ready" && !o.Includes(s.Name) {
			r.Endpoint = append(r.Endpoint, base.NodeURL(s.Client))
		}
	}
	if len(r.Endpoint) == 0 {
		return errors.New("no other node is up: see starling dev status")
	}
	known, err := base.ReadSecrets(devcluster.FindWorkspace(list[0]).SecretOf(list[0].Cluster), "")
	if err != nil {
		return err
	}
	// Use an admin token, because authentication may be on.
	ctx = base.WithCaller(ctx, base.NewCaller(known.Admins().Token()))
	cluster, err := r.FetchCluster(ctx)
	if err != nil {
		return err
	}
	if o.Kind != rebalance.KindJoin && cluster.Change == nil {
		o.Nodes = slices.DeleteFunc(slices.Clone(o.Nodes), func(name string) bool {
			n, _ := base.FindNode(cluster.Nodes, name)
			return !n.Member
		})
		if len(o.Nodes) == 0 { // the nodes never joined the cluster
			return nil
		}
	}
	return admincmd.ApplyChange(ctx, env, cluster, o, accepted)
}
