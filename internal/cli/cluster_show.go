package cli

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/dustin/go-humanize/english"

	"github.com/starling-kv/starling/internal/doctor"
	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/node/api/schema"
)

type clusterShowCmd struct {
	ClusterFlags
	OutputFlags

	Only []string `placeholder:"NODE" help:"Fail if nodes beside these have data of the cluster: for scripts that stop all others."`
}

// Help is the detail below the flags.
func (*clusterShowCmd) Help() string {
	return `It says which layout is in force, what changes, since when, and for whom that waits.

Examples:
  starling cluster
  starling cluster --only=n1,n2,n3 && stop n4`
}

// ClusterSummary is what starling cluster tells.
type ClusterSummary struct {
	Layout  uint64      `json:"layout"` // in force
	Members []memberRow `json:"members"`
	// Others are nodes that are alive, and no members.
	Others []string       `json:"others"`
	Change *schema.Change `json:"change"`
}

type memberRow struct {
	Node     string `json:"node"`
	Zone     string `json:"zone,omitempty"`
	Weight   uint32 `json:"weight"`
	Replicas int    `json:"replicas"`
	Alive    bool   `json:"alive"`
}

// Run prints what is in force, and what changes.
func (c *clusterShowCmd) Run(ctx context.Context, env *Env) error {
	cluster, err := c.FetchCluster(ctx)
	if err != nil {
		return err
	}
	if cluster.Layout == nil {
		return fmt.Errorf("%s is in no cluster yet: start one node with --bootstrap", cluster.Node)
	}
	s := summarizeCluster(cluster)
	if err := c.Print(env.Stdout, s, func(p *Page) { printSummary(p, s) }); err != nil || len(c.Only) == 0 {
		return err
	}
	return s.checkOnlyNeeded(c.Only)
}

// checkOnlyNeeded returns an error if stopping all nodes but those named would take owners away.
func (s ClusterSummary) checkOnlyNeeded(names []string) error {
	var members, leaving []string
	for _, m := range s.Members {
		if !slices.Contains(names, m.Node) {
			members = append(members, m.Node)
		}
	}
	if len(members) > 0 {
		return fmt.Errorf("%s %s of the cluster: before you stop %s for good:  starling cluster leave %s --wait",
			english.WordSeries(members, "and"), english.PluralWord(len(members), "is a member", "are members"),
			english.PluralWord(len(members), "it", "them"), strings.Join(members, " "))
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
		return fmt.Errorf("a change is under way (%s), for which %s may be needed: wait until starling cluster shows none",
			s.Change.What, english.WordSeries(leaving, "and"))
	}
	return nil
}

func summarizeCluster(c schema.Cluster) ClusterSummary {
	s := ClusterSummary{Layout: c.Layout.Version, Change: c.Change, Members: []memberRow{}, Others: []string{}}
	if c.Change != nil {
		s.Layout = c.Change.From
	}
	slices.SortFunc(c.Nodes, func(a, b schema.Node) int { return CompareNames(a.Name, b.Name) })
	for _, n := range c.Nodes {
		switch {
		case n.Member:
			s.Members = append(s.Members, memberRow{n.Name, n.Zone, n.Weight, n.Partitions, n.Alive})
		case n.Alive:
			s.Others = append(s.Others, n.Name)
		}
	}
	return s
}

func printSummary(p *Page, s ClusterSummary) {
	if s.Change != nil {
		printChange(p, s)
		return
	}
	p.Linef("layout %d in force", s.Layout)
	p.AddRow("NODE", "ZONE", "WEIGHT", "REPLICAS", "STATE")
	for _, m := range s.Members {
		state := "alive"
		if !m.Alive {
			state = "down: start it; or, if its disk is lost: starling cluster remove " + m.Node
		}
		p.AddRow(m.Node, cmp.Or(m.Zone, "-"), m.Weight, m.Replicas, state)
	}
	var others []string
	for _, name := range s.Others {
		if !slices.ContainsFunc(s.Members, func(m memberRow) bool { return m.Node == name }) {
			others = append(others, name)
			continue
		}
		p.Linef("alive, and no member: a new %s; to have it take the place of the other one: starling cluster replace %s", name, name)
	}
	if len(others) > 0 {
		p.Linef("alive, and no %s: %s; to have %s join: starling cluster join %s",
			english.PluralWord(len(others), "member", ""), english.WordSeries(others, "and"),
			english.PluralWord(len(others), "it", "them"), strings.Join(others, " "))
	}
}

// printChange says how far a change is, for whom it waits, and what helps.
func printChange(p *Page, s ClusterSummary) {
	c := s.Change
	p.Linef("layout %d in force; layout %d since %s: %s", s.Layout, c.Layout, formatDuration(c.Seconds), c.What)
	if len(c.InForce) > 1 {
		numbers := make([]string, len(c.InForce))
		for i, version := range c.InForce {
			numbers[i] = strconv.FormatUint(version, 10)
		}
		p.Linef("until then layouts %s are in force together: requests need their quorums in each", english.WordSeries(numbers, "and"))
	}
	if c.Left > 0 && c.Phase != schema.PhasePaused {
		p.Linef("%s of %s replicas left, %s to fetch", humanize.Comma(int64(c.Left)), humanize.Comma(int64(c.Replicas)), humanize.Bytes(c.Bytes))
	}
	printWaits(p, s)
	if c.Still > stallSeconds {
		p.Linef("no progress for %s", formatDuration(c.Still))
	}
	if c.Phase == schema.PhasePaused {
		p.AddRow("  paused; to go on:", "starling cluster resume")
	}
	if c.Back {
		p.AddRow("  to take it back:", "starling cluster cancel")
	}
}

// stallSeconds is for how many seconds a change may come no nearer to its end before that
// is worth a line.
const stallSeconds = 60

// waitReasons say what members have yet to do for whom a change waits.
var waitReasons = []struct {
	why  rebalance.Reason
	told string
}{
	{rebalance.Differs, " to hear of it"},
	{rebalance.Unsettled, " to finish starting"},
	{rebalance.Copying, " to catch up"},
	{rebalance.Owing, " to hand over what it keeps for others and has in quarantine: see starling quarantine"},
}

// printWaits says for whom a change waits. Who is down is told by itself, with what
// helps.
func printWaits(p *Page, s ClusterSummary) {
	waits := make(map[string][]string)
	for _, w := range s.Change.Waits {
		if w.Why != rebalance.Silent.String() {
			waits[w.Why] = append(waits[w.Why], w.Node)
			continue
		}
		what := "it may hold writes that nobody else has"
		isNode := func(m memberRow) bool { return m.Node == w.Node }
		if s.Change.Phase != schema.PhaseCatchUp && !slices.ContainsFunc(s.Members, isNode) {
			what = "it was to copy its share"
		}
		p.Linef("waits for %s, down for %s: %s", w.Node, formatDuration(w.Seconds), what)
		p.AddRow(fmt.Sprintf("  start %s; or, if its disk is lost:", w.Node), "starling cluster remove "+w.Node)
	}
	for _, r := range waitReasons {
		if names := waits[r.why.String()]; len(names) > 0 {
			slices.SortFunc(names, CompareNames)
			p.Linef("waits for %s%s", english.WordSeries(names, "and"), r.told)
		}
	}
}

// formatDuration says for how long something goes on.
func formatDuration(seconds float64) string {
	return doctor.Lasting(time.Duration(seconds * float64(time.Second)))
}
