package doctor

import (
	"cmp"
	"fmt"
	"strings"
	"testing"

	"github.com/starling-kv/starling/node/api/schema"
)

func TestLinks(t *testing.T) {
	type reports = [3]schema.LinkState
	cut := schema.LinkState{Lag: 12, Obstacle: "unreachable", Reason: "why"}
	for _, test := range []struct {
		nodes    reports
		warnings int
		want     string
	}{
		{reports{{Lag: 0.1}, {Lag: 0.6}, {Obstacle: "starting"}}, 0, "; 1 link with a lag of up to 0.6 s;"},
		{reports{{}, {Peer: "north"}}, 0, "; 2 links with"},
		{reports{cut, {}, cut}, 1, "WARN  the link of carts to east lags by 12 s, and is blocked on n1, n3: why"},
		{reports{cut, {Obstacle: "peer", Reason: "full"}}, 2, "blocked on n2: full"},
		{reports{cut, {State: "adding", Reason: "repeat"}}, 1, "is inactive, and holds back the bucket's garbage collection: repeat"},
		{reports{{Lag: 90, Behind: 3}, {Behind: 6}}, 1, "lags by 1 min, and is catching up"},
		{reports{{}, {Lag: 90}}, 1, "lags by 1 min: check the load"},
		{reports{cut, {Lag: 7200}}, 2, "2 h until east has them: watch the disk space; if east will not return: " +
			"starling link remove carts east --force"},
	} {
		s := healthyState()
		for i, l := range test.nodes {
			l.Bucket, l.Peer, l.State, l.Partitions = "carts", cmp.Or(l.Peer, "east"), cmp.Or(l.State, "active"), 10
			report := s.Repairs[s.Nodes[i].Name]
			report.Links = []schema.LinkState{l}
			s.Repairs[report.Node] = report
		}
		found := Examine(s, now)
		hasLinkSummary := found[len(found)-1].String() != healthySummary
		if len(found)-1 != test.warnings || !strings.Contains(fmt.Sprint(found), test.want) || hasLinkSummary != (test.warnings == 0) {
			t.Errorf("got %v, want %d warnings and %q", found, test.warnings, test.want)
		}
	}
}
