package quorum

import (
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/coordinator/internal/coordtest"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// zonedPlan returns a plan with one ring layout for each string. The i-th letter of a string is the zone of
// the i-th replica, and a dot means no zone. The k-th occurrence of a letter is the same node in every
// layout.
func zonedPlan(tb testing.TB, layouts ...string) Plan {
	tb.Helper()
	p := Plan{N: len(layouts[0])}
	var prev *ring.Layout
	list := make([]*ring.Layout, 0, len(layouts))
	for version, letters := range layouts {
		var group []kv.NodeID
		var members []ring.Member
		for i, letter := range letters {
			id := kv.NodeID(strings.Count(letters[:i], string(letter))+1) + kv.NodeID(letter)*100
			m := coordtest.Member(i)
			m.ID, m.Name, m.Zone = id, string(letter)+string(rune('0'+id%100)), strings.Trim(string(letter), ".")
			if m.Zone == "" {
				m.Name = "x" + m.Name[1:]
			}
			members, group = append(members, m), append(group, id)
		}
		prev = coordtest.Layout(tb, uint64(version)+1, prev, members...)
		list, p.Groups = append(list, prev), append([][]kv.NodeID{group}, p.Groups...)
	}
	p.View = coordtest.View(tb, list...)
	return p
}

// nodeByName returns the id of the member with the given name, or 0.
func (p Plan) nodeByName(name string) kv.NodeID {
	for _, m := range p.View.Members() {
		if m.Name == name {
			return m.ID
		}
	}
	return 0
}

func localQuorum(zone string) Count { return Count{kind: countLocalQuorum, zone: zone} }

func TestZoneQuorums(t *testing.T) {
	for _, tt := range []struct {
		layouts string
		count   Count
		yes     string // the names of the nodes that succeed
		need    int
		state   string // the expected description of missing replies; empty if the quorum is reached
	}{
		{"aaabbb", EachQuorum, "a1 a2 b1 b2", 4, ""},
		{"aaabbb", EachQuorum, "a1 a2 a3 b1", 4, "in zone b 1 of 2 needed"}, // a majority of all replicas is not enough
		{"aaabbb", EachQuorum, "a1", 4, "in zone a 1 of 2 needed; in zone b 0 of 2 needed"},
		{"aab", EachQuorum, "a1 a2", 3, "in zone b 0 of 1 needed"},
		{"abc", EachQuorum, "a1 b1 c1", 3, ""},
		{"aaa", EachQuorum, "a2 a3", 2, ""},
		{"...", EachQuorum, "x2 x3", 2, ""},
		{"aa.", EachQuorum, "a1 a2", 3, "among nodes without a zone 0 of 1 needed"},
		{"aaabbb", localQuorum("a"), "a1 a3", 2, ""},
		{"aaabbb", localQuorum("a"), "a1 b1 b2 b3", 2, "in zone a 1 of 2 needed"},
		{"aab", localQuorum("b"), "b1", 1, ""},
		// With two active ring layouts, local_quorum and each_quorum must be reached in both.
		{"aab aaab", localQuorum("a"), "a1 a3", 2, "in zone a 1 of 2 needed"},
		{"aab aaab", localQuorum("a"), "a1 a2", 2, ""},
		{"aaa aaabbb", EachQuorum, "a1 a2 b1", 4, "in zone b 1 of 2 needed"},
		{"aaa aaabbb", EachQuorum, "a1 a2 b1 b2", 4, ""},
		// The old ring layout ("aaa") has no replica in zone b. A local quorum for b therefore also needs a
		// majority of the old layout's replicas, here a1 and a3.
		{"aaa aaabbb", localQuorum("b"), "b1 b2", 2, "of all replicas 0 of 2 needed"},
		{"aaa aaabbb", localQuorum("b"), "b1 b2 a1 a3", 2, ""},
	} {
		p := zonedPlan(t, strings.Fields(tt.layouts)...)
		tally := p.NewTally(tt.count)
		for name := range strings.FieldsSeq(tt.yes) {
			if tally.Progress() == Reached {
				t.Errorf("%s of %s: reached without %s", tt.count, tt.layouts, name)
			}
			tally.Yes(p.nodeByName(name))
		}
		if state := p.DescribeTally(tally); state != tt.state || (tally.Progress() == Reached) != (tt.state == "") || tally.Need() != tt.need {
			t.Errorf("%s of %s by %s: needs %d, %q", tt.count, tt.layouts, tt.yes, tally.Need(), state)
		}
	}
}

// In any ring layout, an each_quorum must share a replica with any each_quorum, quorum or local_quorum. Two
// local quorums must share one if they are in the same zone.
func TestZoneQuorumsOverlap(t *testing.T) {
	rapid.Check(t, func(rt *rapid.T) {
		layouts := rapid.SliceOfN(rapid.StringMatching("[abc.]{1,7}"), 1, 2).Draw(rt, "layouts")
		p := zonedPlan(t, layouts...)
		collect := func(c Count, label string) map[kv.NodeID]bool {
			tally, counted := p.NewTally(c), map[kv.NodeID]bool{}
			for _, id := range rapid.Permutation(p.NewTally(c).Owners()).Draw(rt, label) {
				if tally.Progress() != Reached {
					tally.Yes(id)
					counted[id] = true
				}
			}
			return counted
		}
		zone := rapid.SampledFrom([]string{"a", "b", "c"}).Draw(rt, "zone")
		local := localQuorum(zone)
		pairs := [][2]Count{{EachQuorum, EachQuorum}, {EachQuorum, Quorum}, {EachQuorum, local}, {local, local}}
		pair := rapid.SampledFrom(pairs).Draw(rt, "counts")
		wrote, read := collect(pair[0], "wrote"), collect(pair[1], "read")
		for i, g := range p.Groups {
			if !slices.ContainsFunc(g, func(id kv.NodeID) bool { return wrote[id] && read[id] }) {
				rt.Fatalf("%v and %v do not overlap in layout %d: %v, %v", pair[0], pair[1], i, wrote, read)
			}
		}
	})
}
