package admincmd

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/dustin/go-humanize/english"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/diagnostics/doctor"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// StatusCmd implements starling status.
type StatusCmd struct {
	base.ClusterFlags
	base.OutputFlags

	Admin base.NodeURL `placeholder:"URL" help:"Query the node with this admin address, as host:port."`
	Key   *base.KeyArg `xor:"what" placeholder:"BUCKET/KEY" help:"Show the key's replicas and the state of each."`
	N     int          `needs:"key" placeholder:"N" help:"With --key: number of replicas to show, if the key does not have more."`

	Replicas bool `xor:"what" help:"Compare the replicas of all keys, without repairing them."`
}

// Help returns the long description that --help prints for the command.
func (*StatusCmd) Help() string {
	return `Shows the cluster as one node sees it. Each node reports the columns after REPLICA itself.

  STATE          alive, down, or late: it seems to be running, but does not respond in time
  PRIMARY        partitions of which the node is the first replica
  REPLICA        other partitions that the node stores
  SYNC           whether the node has its data, and so counts for reads
  PENDING HINTS  writes that other nodes missed and have yet to receive
  DIVERGED       keys that the node's anti-entropy has found to differ since the node started
  HEALED         those that it has repaired; starling repair-log also has hints and read repairs
  CLEAN SINCE    time since all its partitions were last found equal to their replicas

Below the table are the round trips between zones, and a warning if homes keep changing.

To list quarantined records, use starling quarantine. With -o json, the output also has each
node's disk space, memory and client connections.

With --key, it lists the key's replicas and then its fallback nodes, in order of preference,
with the values and collections that each one stores.
With --replicas, all members must be up, and the command fails if any replicas differ.

Examples:
  starling status
  starling status --key carts/ann
  starling status --replicas -o json`
}

// Run prints the state of the cluster, or of a key.
func (c *StatusCmd) Run(ctx context.Context, env *base.Env) error {
	if c.Admin != "" {
		switch {
		case base.CallerFrom(ctx).Scheme == base.SchemeHTTPS:
			c.Admin = base.ToHTTPS(c.Admin)
		case base.IsHTTPS(c.Admin):
			ctx = base.CallerFrom(ctx).WithTLS(ctx, new(tls.Config), nil)
		}
		c.Endpoint = []base.NodeURL{c.Admin}
	}
	cluster, err := c.FetchCluster(ctx)
	if err != nil {
		return err
	}
	switch {
	case c.Key != nil:
		return c.printKeyPlacement(ctx, env, cluster)
	case c.Replicas:
		return c.printReplicaComparison(ctx, env, cluster)
	}
	state, err := fetchClusterState(ctx, cluster, func(n schema.Node) bool { return n.Alive && n.Member })
	if failed := c.Print(env.Stdout, state, func(p *base.Page) { printNodes(p, state) }); failed != nil {
		return failed
	}
	return base.PartialFailure(err)
}

// fetchClusterState collects the anti-entropy and hinted handoff state of the nodes for which want returns
// true. It fails if none of them is reachable.
func fetchClusterState(ctx context.Context, c schema.Cluster, want func(schema.Node) bool) (doctor.State, error) {
	state := doctor.State{Cluster: c, Repairs: make(map[string]schema.RepairState), Unresponsive: make(map[string]string)}
	members := base.FindAdminEndpoints(ctx, c, want)
	unreachable := base.CheckAnyReachable(members)
	reports := base.CallEachJSON[schema.RepairState](ctx, members, http.MethodGet, "/repairs")
	for at, o := range members {
		if o.Err == nil {
			state.Repairs[o.Name] = reports[at]
		} else {
			state.Unresponsive[o.Name] = o.Err.Error()
		}
		for i := range c.Nodes {
			if n := &c.Nodes[i]; n.Name == o.Name {
				n.AdminAddr, n.Version, n.Store, n.Problems = o.Self.AdminAddr, o.Self.Version, o.Self.Store, o.Self.Problems
				// If no node is reachable, a timeout more likely comes from a firewall in front of this machine.
				n.Late = n.Late || (n.Alive && unreachable == nil && errors.Is(o.Err, base.ErrTimeout))
			}
		}
	}
	slices.SortFunc(c.Nodes, func(a, b schema.Node) int { return base.CompareNames(a.Name, b.Name) })
	return state, unreachable
}

func printNodes(p *base.Page, c doctor.State) {
	p.Linef("%s", clusterLine(c.Cluster))
	p.AddRow("NODE", "STATE", "ZONE", "CLIENTS", "ADMIN", "PRIMARY", "REPLICA",
		"STORE", "SYNC", "PENDING HINTS", "DIVERGED", "HEALED", "CLEAN SINCE")
	first := countPrimaries(c.Layout)
	for _, n := range c.Nodes {
		cells := []any{
			n.Name, nodeState(n), cmp.Or(n.Zone, "-"), cmp.Or(n.ClientAddr, "-"), cmp.Or(n.AdminAddr, "-"),
			first[n.Name], max(0, n.Partitions-first[n.Name]),
		}
		r, ok := c.Repairs[n.Name]
		cells = append(cells, formatStore(n, r))
		if ok {
			cells = append(cells, formatSyncState(r), formatPendingHints(r.Hints), r.Found, r.Healed, formatCleanSince(r.OldestClean))
		} else {
			cells = append(cells, "?", "?", "?", "?", "?")
		}
		p.AddRow(cells...)
	}
	switch c.Access {
	case "local":
		p.Linef("access: local (other machines need an access token)")
	case "open":
		p.Linef("access: open (authentication is off)")
	case "closed":
		p.Linef("access: closed (an access token is required)")
	}
	if len(c.Repairs) > 0 { // if no node responded, print nothing here: the command's error says why
		for _, name := range slices.SortedFunc(maps.Keys(c.Unresponsive), base.CompareNames) {
			p.Linef("%s did not report its state: %s", name, c.Unresponsive[name])
		}
	}
	for _, r := range schema.ListRoundTrips(c.Nodes, c.Repairs) {
		p.Linef("%s", doctor.DescribeRoundTrip(r))
	}
	if text := doctor.DescribeUnstableHomes(c); text != "" {
		p.Linef("%s: see starling doctor", text)
	}
	for _, line := range append(nodeRemarks(c.Nodes), doctor.ListNonLinearizable(c)...) {
		p.Linef("%s", line)
	}
}

// nodeRemarks returns the lines that follow the node table: why nodes are not ready, which clocks are off,
// and which versions run.
func nodeRemarks(nodes []schema.Node) []string {
	var lines []string
	by := make(map[string][]string)
	for _, n := range nodes {
		for _, problem := range n.Problems {
			lines = append(lines, n.Name+" is not ready: "+problem)
		}
		if off := time.Duration(n.ClockOffset * float64(time.Second)).Round(time.Second); off != 0 {
			lines = append(lines, fmt.Sprintf("%s: its clock is off by %v: correct it, and keep it synchronized with NTP", n.Name, off))
		}
		if version := cmp.Or(n.Version, n.Release); version != "" {
			by[version] = append(by[version], n.Name)
		}
	}
	for _, version := range slices.Sorted(maps.Keys(by)) {
		lines = append(lines, "version "+version+": "+strings.Join(by[version], ", "))
	}
	return lines
}

// formatStore describes the state of a node's storage.
func formatStore(n schema.Node, r schema.RepairState) string {
	if r.Sync.Suspect > 0 {
		return fmt.Sprintf("%s, %d ranges damaged", cmp.Or(n.Store, "?"), r.Sync.Suspect)
	}
	return cmp.Or(n.Store, "?")
}

// formatSyncState describes whether a node is in sync (has no lost data to catch up on) and so counts toward
// read quorums. It also gives the number of its quarantined records.
func formatSyncState(r schema.RepairState) string {
	s, text := r.Sync, "in sync"
	switch {
	case !s.Registered:
		text = "starting"
	case s.Rebuild != nil:
		text = "rebuilding, " + s.Rebuild.Describe()
	case s.CatchingUp > 0:
		text = fmt.Sprintf("catching up, %d of %d", s.Partitions-s.CatchingUp, s.Partitions)
	}
	if r.Quarantined > 0 {
		text += fmt.Sprintf(", %s in quarantine", humanize.Comma(int64(r.Quarantined)))
	}
	return text
}

// formatPendingHints returns the number of hints that a node has yet to deliver, and the age of the oldest.
func formatPendingHints(hints []schema.HintState) string {
	var count uint64
	var oldest float64
	for _, h := range hints {
		count += h.Count
		oldest = max(oldest, h.Oldest)
	}
	if count == 0 {
		return "0"
	}
	return fmt.Sprintf("%d, oldest %s", count, formatSeconds(oldest))
}

// formatCleanSince formats the time since anti-entropy last found a partition's replicas identical. age is
// the longest such time, in seconds, among a node's partitions. A nil age means never.
func formatCleanSince(age *float64) string {
	if age == nil {
		return "never"
	}
	return formatSeconds(*age)
}

func formatSeconds(s float64) string {
	return time.Duration(s * float64(time.Second)).Round(100 * time.Millisecond).String()
}

func clusterLine(c schema.Cluster) string {
	if c.Layout == nil {
		return fmt.Sprintf("%s is waiting to join a cluster", c.Node)
	}
	return fmt.Sprintf("cluster %s, layout %d (%s), %d partitions, as seen by %s",
		c.ID, c.Layout.Version, c.Layout.Hash, len(c.Layout.Partitions), c.Node)
}

func nodeState(n schema.Node) string {
	switch {
	case n.Late:
		return "late"
	case n.Alive && n.Member:
		return "alive"
	case n.Alive:
		return "alive, not a member"
	}
	return "down"
}

// printKeyPlacement fetches a key's preference list and the state of each replica from a node's admin port,
// and prints them.
func (c *StatusCmd) printKeyPlacement(ctx context.Context, env *base.Env, cluster schema.Cluster) error {
	admin := string(c.Admin)
	if n, ok := base.FindNode(cluster.Nodes, cluster.Node); admin == "" && ok && n.AdminAddr != "" {
		admin = base.URLFor(ctx, n.AdminAddr)
	}
	if admin == "" {
		return errors.New("the node does not report its admin address: give it with --admin")
	}
	key := kv.Key(*c.Key)
	target := admin + "/v1/explain/" + key.Bucket + "/" + client.Escape(key.Name)
	if c.N != 0 {
		target += "?" + url.Values{"n": {strconv.Itoa(c.N)}}.Encode()
	}
	var e schema.Explanation
	if err := base.GetJSON(ctx, target, &e); err != nil {
		return fmt.Errorf("explain %s: %w", key, err)
	}
	return c.Print(env.Stdout, e, func(p *base.Page) { printExplanation(p, e) })
}

func printExplanation(p *base.Page, e schema.Explanation) {
	p.Linef("%s/%s, hash %s, partition %d, n=%d, as seen by %s", e.Bucket, e.Key, e.KeyHash, e.Partition, e.N, e.Node)
	p.AddRow("#", "NODE", "ROLE", "STATE", "HOLDS", "SIZE", "CHECKSUM", "DOT")
	for i, h := range e.Preference {
		role := "fallback"
		if h.Owner {
			role = "replica"
		}
		state := formatReplicaState(h, len(e.CollectionsDiffer) > 0)
		if len(h.Siblings)+len(h.Collections) == 0 {
			p.AddRow(i+1, h.Node, role, state, formatEmpty(h), "-", "-", "-")
		}
		for _, s := range h.Siblings {
			p.AddRow(i+1, h.Node, role, state, s.Kind, humanize.IBytes(s.Length), s.Checksum, s.Dot)
		}
		for _, c := range h.Collections {
			p.AddRow(i+1, h.Node, role, state, c.Kind, formatCollectionSize(c), c.Digest, "-")
		}
	}
	for _, kind := range e.CollectionsDiffer {
		p.Linef("the replicas of the %s differ: unless it is being written, wait for anti-entropy, or run starling repair", kind)
	}
	for _, h := range e.Preference {
		if h.Error != "" {
			p.Linef("%s: %s", h.Node, h.Error)
		}
	}
}

// formatCollectionSize returns the table cell for the size of a collection. The records of a list or stream
// are chunks, so their number is not its length.
func formatCollectionSize(c schema.CollectionSummary) string {
	unit := "item"
	if kind, err := kv.ParseItemKind(c.Kind); err == nil && kv.IsChunked(kind) {
		unit = "record"
	}
	text := english.Plural(int(c.Records), unit, "")
	if c.Expired {
		text += " (expired)"
	}
	if c.Removed > 0 {
		text += ", " + humanize.Comma(int64(c.Removed)) + " removed"
	}
	return text
}

// formatReplicaState returns the table cell for a node's state. If the collections differ, their digests do
// not tell which replica is behind, so none is called up to date.
func formatReplicaState(h schema.ReplicaState, collectionsDiffer bool) string {
	switch {
	case h.Error != "":
		return "no response"
	case !h.Alive:
		return "believed down"
	case !h.Owner:
		return "-"
	case !h.Standing:
		return "catching up"
	case h.Behind:
		return "behind"
	case collectionsDiffer:
		return "differs"
	}
	return "up to date"
}

// formatEmpty returns the table cell for a replica that reported no siblings.
func formatEmpty(h schema.ReplicaState) string {
	if h.Error != "" {
		return "?"
	}
	return "nothing"
}

// countPrimaries returns, for each node, the number of partitions of which it is the first owner.
func countPrimaries(l *schema.Layout) map[string]int {
	n := map[string]int{}
	if l != nil {
		for _, owners := range l.Partitions {
			if len(owners) > 0 {
				n[owners[0]]++
			}
		}
	}
	return n
}
