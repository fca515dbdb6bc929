package doctor

import (
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/node/api/schema"
)

// TestExamineRecovery checks the advice while nodes are replaced, restarted or lost.
func TestExamineRecovery(t *testing.T) {
	setUptime := func(s *State, uptime float64) {
		for _, r := range s.Repairs {
			r.Machine.Uptime = uptime
		}
	}
	// addSuccessor stops n3 and starts a new node with the same name. Every running node reports the old one
	// as unreachable.
	addSuccessor := func(s *State) {
		s.Nodes[2].Alive = false
		s.Nodes = append(s.Nodes, schema.Node{Name: "n3", Alive: true, Store: "ok"})
		for _, r := range s.Repairs {
			r.Machine.Unreachable = []schema.UnreachablePeer{{Node: "n3", Reason: schema.UnreachableSilent}}
		}
	}
	replacing := &schema.Change{Description: "n3 is replaced by a new node of its name"}
	for _, c := range []struct {
		name string
		edit func(*State)
		want []string // the expected beginning of each finding, except for the final summary
	}{
		{"a new node waits", addSuccessor, []string{"WARN  n3 is down, and a new node of the same name is waiting to replace it"}},
		{"gossip has not noticed that the member is down", func(s *State) {
			addSuccessor(s)
			s.Nodes[2].Alive = true
		}, []string{"WARN  n3 is down, and a new node"}},
		{"a new node copies", func(s *State) {
			addSuccessor(s)
			s.Change = replacing
		}, []string{"WARN  n3 is being replaced by a new node of the same name: keep the other nodes running"}},
		{"the layout already names the new node", func(s *State) {
			s.Change = replacing
		}, []string{"WARN  a replacement has not finished (n3 is replaced by a new node of its name): keep the other nodes running"}},
		{"a member was removed", func(s *State) {
			killNode(s, 2)
			s.Nodes[2].Gone = true
		}, []string{"WARN  n3 was removed"}},
		{"the queried node has just started", func(s *State) {
			killNode(s, 1)
			killNode(s, 2)
			s.Layout.Copies.BelowQuorum = 1024
			setUptime(s, 1)
		}, []string{"WARN  n1 has just started, and has not heard from n2 and n3 yet"}},
		{"a node is starting", func(s *State) {
			s.Nodes[2].Problems = []string{"standing: waits"}
			setUptime(s, 1)
		}, []string{"WARN  n3 is starting"}},
		{"a restart while the others are down", func(s *State) {
			killNode(s, 1)
			killNode(s, 2)
			setUptime(s, 60)
			editReport(s, "n1", func(r *schema.RepairState) { r.Sync.Registered = false })
		}, []string{
			"FAIL  n1 was restarted and does not serve its data, because too few members are up to confirm that its disk was not " +
				"rolled back: start n2, n3; or, if its disk was not restored from a snapshot or copy: starling cluster confirm-start n1",
			"FAIL  n2 is down", "FAIL  n3 is down",
		}},
		{"one zone serves", func(s *State) {
			killNode(s, 2)
			s.Nodes[0].Zone, s.Nodes[1].Zone, s.Nodes[2].Zone, s.Layout.Copies.BelowQuorum = "east", "east", "west", 7
		}, []string{
			"FAIL  requests are refused in 7 of 1,024 partitions: half or more of their replicas are down (local_quorum can still be used in east)",
			"FAIL  n3 is down",
		}},
		{"a short outage blocks old deletes", func(s *State) {
			killNode(s, 2)
			editReport(s, "n1", func(r *schema.RepairState) {
				r.Reap = schema.ReapState{Waiting: 2 * 86400, Blocked: 30, Missing: []string{"n3"}}
			})
		}, []string{"FAIL  n3 is down and has blocked tombstone garbage collection for 30 s"}},
		{"the member is back after a short outage", func(s *State) {
			editReport(s, "n1", func(r *schema.RepairState) {
				r.Reap = schema.ReapState{Waiting: 2 * 86400, Blocked: 30, Missing: []string{"n3"}}
			})
		}, nil},
		{"data was lost", func(s *State) {
			editReport(s, "n1", func(r *schema.RepairState) { r.Copies = &schema.CopyState{Lost: []int{1, 2}, LostSince: now} })
			editReport(s, "n2", func(r *schema.RepairState) {
				r.Copies = &schema.CopyState{Lost: []int{2, 3}, LostSince: now.Add(time.Hour)}
			})
		}, []string{
			"FAIL  data was lost in 3 of 1,024 partitions, because all their replicas lost their disks (detected 2026-12-20T12:00:00Z)",
		}},
	} {
		s := healthyState()
		c.edit(&s)
		found := Examine(s, now)
		ok := len(found) == len(c.want)+1
		for i := 0; ok && i < len(c.want); i++ {
			ok = strings.HasPrefix(found[i].String(), c.want[i])
		}
		if !ok || found[0].Level > OK && found[0].Row != NoStart && strings.Contains(found[len(found)-1].Text, "3 of 3 copies") {
			t.Errorf("%s: got %v, want %q", c.name, found, c.want)
		}
	}
}
