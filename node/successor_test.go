package node

import (
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// lostCluster is a cluster of nodes n1 to n5, whose ids are 1 to 5. Nodes in lost do not
// answer; new nodes of the names in heirs do, with ids from 11 on.
func lostCluster(t *testing.T, members int, lost, heirs string) rebalance.Known {
	t.Helper()
	var k rebalance.Known
	first := make([]ring.Member, 0, members)
	for i := range members {
		name := "n" + string(rune('1'+i))
		m := ring.Member{ID: kv.NodeID(i + 1), Name: name, Address: name + ":1", Weight: 1}
		first = append(first, m)
		n := rebalance.Node{Member: m}
		if !strings.Contains(lost, name) {
			n.Status = &rebalance.Status{}
		}
		k.All = append(k.All, n)
		if strings.Contains(heirs, name) {
			m.ID += 10
			k.All = append(k.All, rebalance.Node{Member: m, Status: &rebalance.Status{Wants: true}})
		}
	}
	l, err := ring.Compute(ring.ClusterID{1}, 1, first, 16, nil)
	if err != nil {
		t.Fatal(err)
	}
	if k.View, err = k.View.With(l); err != nil {
		t.Fatal(err)
	}
	return k
}

// A new n3, whose id is 13, comes to the place of the lost n3.
func TestSucceeds(t *testing.T) {
	for _, c := range []struct {
		name        string
		members     int
		lost, heirs string
		down        time.Duration
		change      func(k *rebalance.Known)
		want        succession
		why         string
	}{
		{name: "it alone is down", members: 3, lost: "n3", heirs: "n3", want: succeedAnew},
		{name: "it is not down", members: 3, heirs: "n3", want: succeedLater},
		{name: "another one is down, too", members: 5, lost: "n3 n4", heirs: "n3", want: succeedLater},
		{name: "and stays down", members: 5, lost: "n3 n4", heirs: "n3", down: time.Minute, want: succeedAs, why: "n4 is down"},
		{name: "another new node comes, too", members: 5, lost: "n3 n4", heirs: "n3 n4", want: succeedAnew},
		{name: "another new node comes first", members: 5, lost: "n2 n3", heirs: "n2 n3", want: succeedLater},
		{name: "half of them were lost", members: 4, lost: "n3 n4", heirs: "n3 n4", want: succeedAs, why: "2 of 4 members answer"},
		{
			name: "during a change", members: 3, lost: "n3", heirs: "n3", want: succeedAs, why: "under way",
			change: func(k *rebalance.Known) {
				next, err := k.View.Succeed(k.View.Newest().Members()[:2])
				if err != nil {
					t.Fatal(err)
				}
				k.Prospect.Proposed = next
			},
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			k := lostCluster(t, c.members, c.lost, c.heirs)
			if c.change != nil {
				c.change(&k)
			}
			got, why := succeeds(k, 13, k.View.Newest().Members()[2], c.down)
			if got != c.want || !strings.Contains(why, c.why) || c.why == "" && why != "" {
				t.Errorf("%d %q, want %d %q", got, why, c.want, c.why)
			}
		})
	}
}

// A cluster of two cannot agree to replace one.
func TestSucceedsInAClusterOfTwo(t *testing.T) {
	t.Parallel()
	k := lostCluster(t, 2, "n2", "n2")
	if got, why := succeeds(k, 12, k.View.Newest().Members()[1], 0); got != succeedAs || !strings.Contains(why, "1 of 2") {
		t.Errorf("%d %q", got, why)
	}
}
