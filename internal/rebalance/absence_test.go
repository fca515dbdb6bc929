package rebalance

import (
	"strings"
	"testing"
)

func TestPlanBesideADownMember(t *testing.T) {
	join, remove := ChangeRequest{Kind: KindJoin, Nodes: []string{"n7"}}, ChangeRequest{Kind: KindRemove, Nodes: []string{"n3"}}
	for want, tt := range map[string]struct {
		request ChangeRequest
		edit    func(*ClusterState)
	}{
		"n2 does not respond: its partitions stay in place": {join, func(*ClusterState) {}},
		"the change waits until it does":                    {join, func(k *ClusterState) { k.nodeNamed("n2").Connected = true }},
		"n4 is catching up after a data loss":               {join, func(k *ClusterState) { k.nodeNamed("n4").Status.NeedsAbsent = true }},
		"replicas of removed nodes are rebuilt only after":  {remove, func(k *ClusterState) { k.nodeNamed("n3").Status = nil }},
	} {
		k := newState(t, "n1 n2 n3 n4 n5 n6", "n7")
		k.nodeNamed("n2").Status = nil
		tt.edit(&k)
		if p, err := tt.request.Plan(k); err != nil || !strings.Contains(strings.Join(p.Warnings, "\n"), want) {
			t.Errorf("the warnings are %q (error: %v), want %q", p.Warnings, err, want)
		}
	}
}
