package doctor

import (
	"strings"
	"testing"

	"github.com/starling-kv/starling/node/api/schema"
)

// editReport changes what a node reports about itself.
func editReport(s *State, name string, edit func(*schema.RepairState)) {
	r := s.Repairs[name]
	edit(&r)
	s.Repairs[name] = r
}

func TestCheckStop(t *testing.T) {
	hints := func(holder, target string) func(*State) {
		return func(s *State) {
			editReport(s, holder, func(r *schema.RepairState) { r.Hints = []schema.HintState{{Node: target, Count: 2}} })
		}
	}
	for _, c := range []struct {
		name, target string
		edit         func(*State)
		want         string // the expected reasons not to stop, each as its code and node
	}{
		{"healthy", "n1", func(*State) {}, ""},
		{"healthy, any member", "", func(*State) {}, ""},
		{"no layout", "n1", func(s *State) { s.Layout = nil }, "no_cluster n1"},
		{"two replicas", "n1", func(s *State) { s.Layout.Copies.Wanted = 2 }, "too_few_replicas"},
		{"rebalancing", "n1", func(s *State) { s.Change = &schema.Change{Description: "n4 joins"} }, "rebalancing"},
		{"a replica is down", "n1", func(s *State) { killNode(s, 2) }, "replica_down n3"},
		{"a replica is down, any member", "", func(s *State) { killNode(s, 2) }, "replica_down n3"},
		{"the node itself is down", "n3", func(s *State) { killNode(s, 2) }, ""},
		{"gossip has not noticed", "n1", func(s *State) { delete(s.Repairs, "n3") }, "replica_down n3"},
		{"an empty node responds for a member", "n1", func(s *State) {
			editReport(s, "n3", func(r *schema.RepairState) { r.Sync.Partitions = 0 })
		}, "replica_down n3"},
		{"a disk is full", "n1", func(s *State) { s.Nodes[1].Problems = []string{"storage: full"} }, "replica_not_ready n2"},
		{"a replica is starting", "n1", func(s *State) {
			editReport(s, "n2", func(r *schema.RepairState) { r.Sync.Registered = false })
		}, "replica_not_ready n2"},
		{"a replica is catching up", "n1", func(s *State) {
			editReport(s, "n2", func(r *schema.RepairState) { r.Sync.CatchingUp = 1 })
		}, "replica_catching_up n2"},
		{"a replica is damaged", "n1", func(s *State) {
			editReport(s, "n2", func(r *schema.RepairState) { r.Sync.Suspect = 1 })
		}, "replica_catching_up n2"},
		{"the other replicas do not reach each other", "n1", func(s *State) {
			s.Repairs["n2"].Machine.Unreachable = []schema.UnreachablePeer{{Node: "n3"}}
		}, "replica_unreachable n3"},
		{"hints on the node", "n1", hints("n1", "n2"), "pending_hints n2"},
		{"hints for another replica", "n1", hints("n3", "n2"), "pending_hints n2"},
		{"hints for the node", "n1", hints("n3", "n1"), ""},
		{"not a replica", "n4", func(s *State) { killNode(s, 2); s.Layout.Copies.Wanted = 2 }, ""},
		{"a member that shares no partition is down", "n1", func(s *State) {
			s.Nodes = append(s.Nodes, schema.Node{Name: "n4", Member: true})
		}, ""},
	} {
		s := healthyState()
		s.Layout.Partitions[1023] = []string{"n3", "n1", "n2"}
		c.edit(&s)
		verdict := CheckStop(s, c.target)
		var got []string
		for _, r := range verdict.Reasons {
			got = append(got, strings.TrimSpace(string(r.Code)+" "+r.Node))
		}
		if strings.Join(got, ", ") != c.want || verdict.OK != (c.want == "") {
			t.Errorf("%s: got %+v, want %q", c.name, verdict, c.want)
		}
	}
}
