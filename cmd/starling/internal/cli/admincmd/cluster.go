package admincmd

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/alecthomas/kong"
	"github.com/dustin/go-humanize"
	"github.com/dustin/go-humanize/english"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/base/shell"
	"github.com/starling-kv/starling/internal/diagnostics/doctor"
	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/node/api/schema"
)

// ClusterCmd implements starling cluster.
type ClusterCmd struct {
	Show    clusterShowCmd    `cmd:"" default:"withargs" help:"Show the members and any change in progress (the default)."`
	Join    clusterJoinCmd    `cmd:"" help:"Add nodes to the cluster."`
	Leave   clusterLeaveCmd   `cmd:"" help:"Move members' data to other nodes, then drop the members."`
	Set     clusterSetCmd     `cmd:"" help:"Change the weight or zone of members."`
	Remove  clusterRemoveCmd  `cmd:"" help:"Drop members whose disks are lost."`
	Replace clusterReplaceCmd `cmd:"" help:"Replace a member with a new node."`
	Cancel  clusterCancelCmd  `cmd:"" help:"Cancel the change in progress."`
	Pause   clusterPauseCmd   `cmd:"" help:"Pause the change in progress."`
	Resume  clusterResumeCmd  `cmd:"" help:"Resume a paused change."`

	OKToStop        clusterOKToStopCmd        `cmd:"" name:"ok-to-stop" help:"Check whether a node can be stopped safely."`
	ConfirmStart    clusterConfirmStartCmd    `cmd:"" help:"Let a restarted node serve while half of the members are down."`
	AcknowledgeLoss clusterAcknowledgeLossCmd `cmd:"" help:"Stop reporting that partitions lost all their replicas."`
}

// Help returns the long description that --help prints for the command.
func (*ClusterCmd) Help() string {
	return `The cluster keeps serving during a topology change. Each command shows its plan and asks for
confirmation. The cluster then completes the change by itself, even if this command or the
node that it contacted stops. Only one change runs at a time, but you can use cancel and
remove while it does.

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

// Help returns the long description that --help prints for the command.
func (*clusterJoinCmd) Help() string {
	return `Start the new nodes first, with --seeds and the cluster's secret. They copy their share of
the data before they count in quorums, so no request waits for them.

Examples:
  starling cluster join n4 n5
  starling cluster join n4 --yes --wait`
}

// Run adds nodes to the cluster.
func (c *clusterJoinCmd) Run(ctx context.Context, env *base.Env) error {
	return c.submitChange(ctx, env, rebalance.ChangeRequest{Kind: rebalance.KindJoin, Nodes: c.Nodes}, c.confirmer())
}

type clusterLeaveCmd struct {
	changeFlags
	confirmFlag

	Nodes []string `arg:"" name:"node" help:"The members, such as n1."`
}

// Help returns the long description that --help prints for the command.
func (*clusterLeaveCmd) Help() string {
	return `Keep the nodes running until the change is complete, because the others copy data from them.
A node that has left can never return with the same ID. To add it as a new node, restart it
and run starling cluster join.`
}

// Run makes members hand over their data and leave the cluster.
func (c *clusterLeaveCmd) Run(ctx context.Context, env *base.Env) error {
	return c.submitChange(ctx, env, rebalance.ChangeRequest{Kind: rebalance.KindLeave, Nodes: c.Nodes}, c.confirmer())
}

type clusterSetCmd struct {
	changeFlags
	confirmFlag

	Nodes  []string `arg:"" name:"node" help:"The members, such as n1."`
	Weight *uint32  `placeholder:"NUMBER" help:"Share of the data, relative to other nodes. With 0, it stores none."`
	Zone   *string  `placeholder:"NAME" help:"Failure domain, such as a data center. Empty for none."`
}

// Run changes the weight or zone of members.
func (c *clusterSetCmd) Run(ctx context.Context, env *base.Env) error {
	return c.submitChange(ctx, env, rebalance.ChangeRequest{Kind: rebalance.KindSet, Nodes: c.Nodes, Weight: c.Weight, Zone: c.Zone},
		c.confirmer())
}

type clusterRemoveCmd struct {
	changeFlags

	Nodes []string            `arg:"" name:"node" help:"The members, such as n5."`
	Yes   removalConfirmation `repeatable:"" help:"Skip confirmation. Put it after the nodes. --yes=n5 also checks their names."`
}

// removalConfirmation is the --yes flag of cluster remove, whose value is optional.
type removalConfirmation struct {
	given bool
	nodes []string
}

// IsBool tells the parser that the flag needs no value.
func (*removalConfirmation) IsBool() bool { return true }

// Decode consumes the word after --yes as the node names being confirmed, unless that word is a flag. If it
// did not, the mistyped confirmation in "remove n5 --yes n6" would be parsed as a second node to remove.
func (c *removalConfirmation) Decode(ctx *kong.DecodeContext) error {
	c.given = true
	if !ctx.Scan.Peek().IsValue() {
		return nil
	}
	c.nodes = append(c.nodes, strings.Split(ctx.Scan.Pop().String(), ",")...)
	return nil
}

// Help returns the long description that --help prints for the command.
func (*clusterRemoveCmd) Help() string {
	return `Use this for nodes that will not come back. The cluster stops waiting for them, and rebuilds
their replicas from the other nodes. Writes that only the removed nodes stored are lost. If
that could include acknowledged quorum writes, the command needs --minority. A removed node
can never return with the same ID, so stop its process if it is running. For a healthy node,
use starling cluster leave instead.

Examples:
  starling cluster remove n5
  starling cluster remove n5 --yes=n5 --wait`
}

// Run removes permanently failed members from the cluster.
func (c *clusterRemoveCmd) Run(ctx context.Context, env *base.Env) error {
	if len(c.Yes.nodes) > 0 && !slices.Equal(slices.Sorted(slices.Values(c.Yes.nodes)), slices.Sorted(slices.Values(c.Nodes))) {
		return base.Usagef("--yes names other nodes than the arguments do: the two lists must match")
	}
	confirm := confirmByTypingNames
	if c.Yes.given {
		confirm = nil
	}
	return c.submitChange(ctx, env, rebalance.ChangeRequest{Kind: rebalance.KindRemove, Nodes: c.Nodes}, confirm)
}

type clusterReplaceCmd struct {
	changeFlags
	confirmFlag

	Old string `arg:"" help:"The member to replace."`
	New string `arg:"" optional:"" help:"The new node. Default: a new node with the same name."`
}

// Help returns the long description that --help prints for the command.
func (*clusterReplaceCmd) Help() string {
	return `The new node takes over exactly the old node's partitions, and no other data moves. If the
old node does not respond, it is treated as lost: see starling cluster remove --help.

Examples:
  starling cluster replace n2 n6`
}

// Run replaces a node.
func (c *clusterReplaceCmd) Run(ctx context.Context, env *base.Env) error {
	nodes := []string{c.Old}
	if c.New != "" {
		nodes = append(nodes, c.New)
	}
	return c.submitChange(ctx, env, rebalance.ChangeRequest{Kind: rebalance.KindReplace, Nodes: nodes}, c.confirmer())
}

type clusterCancelCmd struct {
	changeFlags
	confirmFlag
}

// Help returns the long description that --help prints for the command.
func (*clusterCancelCmd) Help() string {
	return `Returns the cluster to the members and the partition assignment that it had before the
change. Nodes that were joining do not become members, and can never return with the same IDs.`
}

// Run cancels the topology change in progress.
func (c *clusterCancelCmd) Run(ctx context.Context, env *base.Env) error {
	return c.submitChange(ctx, env, rebalance.ChangeRequest{Kind: rebalance.KindCancel}, c.confirmer())
}

type clusterPauseCmd struct {
	changeFlags
	confirmFlag
}

// Run pauses the topology change in progress.
func (c *clusterPauseCmd) Run(ctx context.Context, env *base.Env) error {
	return c.submitChange(ctx, env, rebalance.ChangeRequest{Kind: rebalance.KindPause}, c.confirmer())
}

type clusterResumeCmd struct {
	changeFlags
	confirmFlag
}

// Run resumes a paused topology change.
func (c *clusterResumeCmd) Run(ctx context.Context, env *base.Env) error {
	return c.submitChange(ctx, env, rebalance.ChangeRequest{Kind: rebalance.KindResume}, c.confirmer())
}

type clusterShowCmd struct {
	base.ClusterFlags
	base.OutputFlags

	Only []string `placeholder:"NODE" help:"Fail if the cluster still needs any other node. For scripts that scale down."`
}

// Help returns the long description that --help prints for the command.
func (*clusterShowCmd) Help() string {
	return `Shows the current layout, which assigns partitions to members. During a topology change, it
shows what is changing, for how long, how fast data is being copied, how long that will take,
and which nodes the change is waiting for.

Examples:
  starling cluster
  starling cluster --only=n1,n2,n3 && stop n4`
}

// ClusterSummary is the JSON output of cluster show.
type ClusterSummary struct {
	Layout  uint64      `json:"layout"` // version of the ring layout in effect
	Members []memberRow `json:"members"`
	// Others are the names of live nodes that are not members.
	Others []string       `json:"others"`
	Change *schema.Change `json:"change"`

	running map[string]bool   // by name, whether a node is alive or late
	spares  map[string]string // the result of [doctor.AssignSpares]
}

type memberRow struct {
	Node     string `json:"node"`
	Zone     string `json:"zone,omitempty"`
	Weight   uint32 `json:"weight"`
	Replicas int    `json:"replicas"`
	Alive    bool   `json:"alive"`
	Late     bool   `json:"late,omitempty"`
	Gone     bool   `json:"gone,omitempty"`
	// Rebuild is set for a member that has lost its disk and kept its ID, while it copies its records in bulk.
	Rebuild *schema.Rebuild `json:"rebuild,omitempty"`
}

// Run prints the members and the topology change in progress, if there is one.
func (c *clusterShowCmd) Run(ctx context.Context, env *base.Env) error {
	cluster, err := c.FetchCluster(ctx)
	if err != nil {
		return err
	}
	if cluster.Layout == nil {
		return fmt.Errorf("%s has not joined a cluster yet: start one node with --bootstrap", cluster.Node)
	}
	s := summarizeCluster(cluster)
	if s.Change == nil {
		s.addRebuilds(ctx, cluster)
	}
	if err := c.Print(env.Stdout, s, func(p *base.Page) { printSummary(p, s) }); err != nil || len(c.Only) == 0 {
		return err
	}
	return s.checkOnlyNeeded(c.Only)
}

// addRebuilds asks the live members for their rebuilds. It waits only briefly, because the layout is worth showing without them.
func (s ClusterSummary) addRebuilds(ctx context.Context, cluster schema.Cluster) {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	var asking sync.WaitGroup
	for i := range s.Members {
		m, own := &s.Members[i], cluster
		own.Nodes = slices.Clone(cluster.Nodes)
		asking.Go(func() { // separately, so that a member that hangs does not use up the time of the others
			state, _ := fetchClusterState(ctx, own, func(n schema.Node) bool { return n.Member && n.Alive && n.Name == m.Node })
			m.Rebuild = state.Repairs[m.Node].Sync.Rebuild
		})
	}
	asking.Wait()
}

// checkOnlyNeeded returns nil if the cluster needs only the named nodes, so that all other nodes can be
// stopped permanently. It returns an error if another node is still a member, or takes part in an unfinished
// topology change.
func (s ClusterSummary) checkOnlyNeeded(names []string) error {
	var members, leaving []string
	for _, m := range s.Members {
		if !slices.Contains(names, m.Node) {
			members = append(members, m.Node)
		}
	}
	if len(members) > 0 {
		return fmt.Errorf("%s %s of the cluster: before you stop %s permanently, run: %s",
			english.WordSeries(members, "and"), english.PluralWord(len(members), "is a member", "are members"),
			english.PluralWord(len(members), "it", "them"), shell.Command("starling cluster leave %s --wait", members...))
	}
	if s.Change == nil {
		return nil
	}
	for _, w := range s.Change.Waits {
		if !slices.Contains(names, w.Node) {
			leaving = append(leaving, w.Node)
		}
	}
	for _, name := range s.Others {
		if !slices.Contains(names, name) && !slices.Contains(leaving, name) {
			leaving = append(leaving, name)
		}
	}
	if len(leaving) > 0 {
		return fmt.Errorf("a change is in progress (%s) and may still need %s: wait until starling cluster shows no change",
			s.Change.Description, english.WordSeries(leaving, "and"))
	}
	return nil
}

func summarizeCluster(c schema.Cluster) ClusterSummary {
	s := ClusterSummary{Layout: c.Layout.Version, Change: c.Change, Members: []memberRow{}, Others: []string{}, running: map[string]bool{}}
	if c.Change != nil {
		s.Layout = c.Change.From
	}
	slices.SortFunc(c.Nodes, func(a, b schema.Node) int { return base.CompareNames(a.Name, b.Name) })
	s.spares = doctor.AssignSpares(c.Nodes)
	for _, n := range c.Nodes {
		if _, shared := s.running[n.Name]; !shared || n.Member { // a new node of the same name must not hide a dead member
			s.running[n.Name] = n.MayBeRunning()
		}
		switch {
		case n.Member:
			s.Members = append(s.Members, memberRow{n.Name, n.Zone, n.Weight, n.Partitions, n.Alive, n.Late, n.Gone, nil})
		case n.Alive:
			s.Others = append(s.Others, n.Name)
		}
	}
	return s
}

// describeMember returns a member's state, with advice unless it is alive.
func (s ClusterSummary) describeMember(m memberRow) string {
	switch {
	case m.Gone && s.Change != nil:
		return "removed"
	case m.Gone:
		return "removed: its remaining replicas are rebuilt once all members are up"
	case m.Late:
		return "late: " + lateAdvice
	case m.Rebuild != nil:
		return "rebuilding, " + m.Rebuild.Describe()
	case m.Alive:
		return "alive"
	case !s.seesMajority():
		return "down: start it; or, if it is running, see starling doctor"
	}
	return "down: start it, with --rejoin-empty if its disk is lost; or, if it will not return: " +
		doctor.SuggestForLostMember(m.Node, s.spares[m.Node])
}

const lateAdvice = "it seems to be running, so " + doctor.LateRemedy

// seesMajority reports whether the queried node considers most members alive. Otherwise that node may itself be overloaded or
// cut off, so its view does not justify removing another node.
func (s ClusterSummary) seesMajority() bool {
	alive := 0
	for _, m := range s.Members {
		if m.Alive {
			alive++
		}
	}
	return 2*alive > len(s.Members)
}

func printSummary(p *base.Page, s ClusterSummary) {
	if s.Change != nil {
		printChange(p, s)
		return
	}
	p.Linef("layout %d is active", s.Layout)
	p.AddRow("NODE", "ZONE", "WEIGHT", "REPLICAS", "STATE")
	for _, m := range s.Members {
		p.AddRow(m.Node, cmp.Or(m.Zone, "-"), m.Weight, m.Replicas, s.describeMember(m))
	}
	var others []string
	for _, name := range s.Others {
		switch {
		case slices.ContainsFunc(s.Members, func(m memberRow) bool { return m.Node == name }):
			p.Linef("a new node named %s is running; to replace the member of that name, run: %s", name, doctor.SuggestForLostMember(name, name))
		case s.seesMajority() && slices.Contains(slices.Collect(maps.Values(s.spares)), name):
			p.Linef("%s is running, but not a member: it can replace the member that is down, as shown above", name)
		default:
			others = append(others, name)
		}
	}
	if len(others) > 0 {
		p.Linef("running, but not %s: %s; to add %s, run: %s",
			english.PluralWord(len(others), "a member", "members"), english.WordSeries(others, "and"),
			english.PluralWord(len(others), "it", "them"), shell.Command("starling cluster join %s", others...))
	}
}

// printChange prints the progress of a topology change, the nodes that it waits for, and the commands that
// can help.
func printChange(p *base.Page, s ClusterSummary) {
	c := s.Change
	p.Linef("layout %d is active; changing to layout %d for %s: %s", s.Layout, c.Layout, formatDuration(c.Seconds), c.Description)
	if len(c.InForce) > 1 {
		numbers := make([]string, len(c.InForce))
		for i, version := range c.InForce {
			numbers[i] = strconv.FormatUint(version, 10)
		}
		p.Linef("layouts %s are active together until the change ends: requests need a quorum in each", english.WordSeries(numbers, "and"))
	}
	if c.Left > 0 && c.Phase != schema.PhasePaused {
		p.Linef("%s of %s replicas left, %s to fetch", humanize.Comma(int64(c.Left)), humanize.Comma(int64(c.Replicas)), humanize.Bytes(c.Bytes))
		printRate(p, c)
	}
	printWaits(p, s)
	if c.StalledSeconds > stallSeconds {
		p.Linef("no progress for %s", formatDuration(c.StalledSeconds))
	}
	if c.Phase == schema.PhasePaused {
		p.AddRow("  paused; to resume:", "starling cluster resume")
	}
	if c.Cancelable {
		p.AddRow("  to cancel the change:", "starling cluster cancel")
	}
}

// printRate prints the measured speed of the copying and the time that it leaves, if the nodes have reported them.
func printRate(p *base.Page, c *schema.Change) {
	if c.RecordRate == 0 || c.RecordsLeft == 0 {
		return
	}
	line := fmt.Sprintf("copying %s records/s", humanize.Comma(int64(c.RecordRate)))
	if c.ByteRate > 0 {
		line += fmt.Sprintf(" (%s/s)", humanize.Bytes(c.ByteRate))
	}
	line += fmt.Sprintf("; %s records left", humanize.Comma(int64(c.RecordsLeft)))
	if c.SecondsLeft > 0 {
		line += ", about " + formatDuration(c.SecondsLeft)
	}
	p.Linef("%s", line)
}

// stallSeconds is how long a topology change may make no progress before the output mentions it.
const stallSeconds = 60

// waitReasons maps each reason why a topology change waits for a member to the text that follows the member's
// name.
var waitReasons = []struct {
	why  rebalance.Reason
	told string
}{
	{rebalance.ReasonOtherView, " to receive the new layout"},
	{rebalance.ReasonUnregistered, " to finish starting"},
	{rebalance.ReasonCopying, " to catch up"},
	{rebalance.ReasonHandoff, " to deliver its hints and empty its quarantine: start any member that is down, and see starling quarantine"},
}

// printWaits prints the nodes that a topology change waits for. A node that is late or down gets its own line and a
// remedy.
func printWaits(p *base.Page, s ClusterSummary) {
	waits := make(map[string][]string)
	for _, w := range s.Change.Waits {
		if w.Reason != rebalance.ReasonUnreachable.String() {
			waits[w.Reason] = append(waits[w.Reason], w.Node)
			continue
		}
		if s.running[w.Node] {
			p.Linef("waiting for %s, late for %s: %s", w.Node, formatDuration(w.Seconds), lateAdvice)
			continue
		}
		what := "it may have writes that no other node has"
		isNode := func(m memberRow) bool { return m.Node == w.Node }
		if s.Change.Phase != schema.PhaseCatchUp && !slices.ContainsFunc(s.Members, isNode) {
			what = "it has yet to copy its share of the data"
		}
		p.Linef("waiting for %s, down for %s: %s", w.Node, formatDuration(w.Seconds), what)
		p.Linef("  start %s, with --rejoin-empty if its disk is lost", w.Node)
		if s.seesMajority() {
			p.AddRow("  or, if it will not return:", doctor.SuggestForLostMember(w.Node, ""))
		}
	}
	for _, r := range waitReasons {
		if names := waits[r.why.String()]; len(names) > 0 {
			slices.SortFunc(names, base.CompareNames)
			p.Linef("waiting for %s%s", english.WordSeries(names, "and"), r.told)
		}
	}
}

// formatDuration formats a number of seconds as a rounded duration.
func formatDuration(seconds float64) string {
	return doctor.FormatDuration(time.Duration(seconds * float64(time.Second)))
}
