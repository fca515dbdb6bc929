package admincmd

import (
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/node/api/schema"
)

// checkOnlyNeeded must not allow a leaving node to be stopped until the topology change is complete.
func TestClusterOnly(t *testing.T) {
	s := ClusterSummary{Members: []memberRow{{Node: "n1"}, {Node: "n2"}}, Others: []string{"n3", "n9"}}
	if err := s.checkOnlyNeeded([]string{"n1", "n2"}); err != nil {
		t.Errorf("non-members are reported as needed: %v", err)
	}
	s.Change = &schema.Change{Description: "n3 leaves", Waits: []schema.Wait{{Node: "n3"}, {Node: "n1"}}}
	if err := s.checkOnlyNeeded([]string{"n1", "n2"}); err == nil ||
		!strings.Contains(err.Error(), "(n3 leaves) and may still need n3 and n9") {
		t.Errorf("a node that leaves may be stopped: %v", err)
	}
	if err := s.checkOnlyNeeded([]string{"n1", "n2", "n3", "n9"}); err != nil {
		t.Errorf("no node is to be stopped, but got: %v", err)
	}
	if err := s.checkOnlyNeeded([]string{"n2"}); err == nil ||
		!strings.Contains(err.Error(), "n1 is a member of the cluster: before you stop it") {
		t.Errorf("a member may be stopped: %v", err)
	}
}

func TestRemovalNamesTheWritesAtRisk(t *testing.T) {
	for lost, want := range map[string]string{
		"n2": "w=1", "n2 n3": "quorum writes with n=3 or less", "n2 n3 n4": "quorum writes with n=5 or less",
	} {
		var out strings.Builder
		err := base.PrintPage(&out, func(p *base.Page) { printPlan(p, rebalance.Plan{Lost: strings.Fields(lost)}) })
		if err != nil || !strings.Contains(out.String(), want) {
			t.Errorf("removing %s: %s%v", lost, out.String(), err)
		}
	}
}

func TestOnlyDeadNodesAreOfferedForRemoval(t *testing.T) {
	waiting := &schema.Change{Waits: []schema.Wait{{Node: "n3", Reason: rebalance.ReasonUnreachable.String()}}}
	for name, c := range map[string]struct {
		n3      schema.Node
		n2Down  bool
		change  *schema.Change
		want    string
		removal bool
	}{
		"dead":                    {n3: schema.Node{Member: true}, want: "down", removal: true},
		"dead during a change":    {n3: schema.Node{Member: true}, change: waiting, want: "n3, down", removal: true},
		"late":                    {n3: schema.Node{Member: true, Late: true}, want: "late"},
		"late during a change":    {n3: schema.Node{Member: true, Late: true}, change: waiting, want: "n3, late"},
		"only a poll timed out":   {n3: schema.Node{Member: true, Alive: true}, change: waiting, want: "n3, late"},
		"a joining node is late":  {n3: schema.Node{Late: true}, change: waiting, want: "n3, late"},
		"this node sees no other": {n3: schema.Node{Member: true}, n2Down: true, want: "down"},
	} {
		c.n3.Name = "n3"
		s := summarizeCluster(schema.Cluster{Layout: new(schema.Layout), Change: c.change, Nodes: []schema.Node{
			{Name: "n1", Member: true, Alive: true}, {Name: "n2", Member: true, Alive: !c.n2Down}, c.n3,
		}})
		var out strings.Builder
		err := base.PrintPage(&out, func(p *base.Page) { printSummary(p, s) })
		if err != nil || !strings.Contains(out.String(), c.want) || strings.Contains(out.String(), "cluster remove") != c.removal {
			t.Errorf("%s: %s%v", name, &out, err)
		}
	}
}

func TestChangeShowsRateAndTime(t *testing.T) {
	change := &schema.Change{Left: 1, Replicas: 1, RecordsLeft: 900_000, RecordRate: 20_000, ByteRate: 21e6, SecondsLeft: 45}
	var out strings.Builder
	err := base.PrintPage(&out, func(p *base.Page) { printChange(p, ClusterSummary{Change: change}) })
	if want := "copying 20,000 records/s (21 MB/s); 900,000 records left, about 45"; err != nil || !strings.Contains(out.String(), want) {
		t.Errorf("got %s%v", out.String(), err)
	}
}

func TestSpareIsOfferedAsReplacement(t *testing.T) {
	nodes := []schema.Node{
		{Name: "n1", Member: true, Alive: true},
		{Name: "n2", Member: true, Alive: true},
		{Name: "n3", Member: true, Alive: true},
		{Name: "n4", Member: true, Zone: "east"},
		{Name: "n5", Member: true, Zone: "west"},
	}
	for want, others := range map[string][]schema.Node{
		"remove n4, remove n5":                     {{Name: "n7"}},
		"remove n4, replace n5 n6":                 {{Name: "n6", Alive: true, Zone: "west"}},
		"replace n4 n6, replace n5, replace n5":    {{Name: "n5", Alive: true, Zone: "east"}, {Name: "n6", Alive: true}},
		"replace -- n4 -a, replace n5 n6, join n7": {{Name: "-a", Alive: true}, {Name: "n6", Alive: true}, {Name: "n7", Alive: true}},
	} {
		s := summarizeCluster(schema.Cluster{Layout: new(schema.Layout), Nodes: slices.Concat(nodes, others)})
		var out strings.Builder
		err := base.PrintPage(&out, func(p *base.Page) { printSummary(p, s) })
		var commands []string
		for line := range strings.Lines(out.String()) {
			if _, command, ok := strings.Cut(line, "starling cluster "); ok {
				commands = append(commands, strings.TrimSpace(command))
			}
		}
		if got := strings.Join(commands, ", "); err != nil || got != want {
			t.Errorf("want %s, got\n%s%v", want, &out, err)
		}
	}
}
