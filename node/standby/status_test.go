package standby

import (
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/diagnostics/doctor"
)

func TestStatusNamesLinks(t *testing.T) {
	p := &Point{Peers: []backup.Peer{{Bucket: "carts", Name: "west"}}}
	nodes := []NodeStatus{{Name: "a", State: StateFollowing, Point: p}, {Name: "b", State: StateFollowing, Point: p}}
	for want, s := range map[string]Status{"carts is linked to west": {Nodes: nodes}, "carts was linked to west": {Promoted: p}} {
		found := slices.DeleteFunc(s.Examine(), func(f doctor.Finding) bool { return !strings.Contains(f.Text, want) })
		if len(found) != 1 || found[0].Level != doctor.OK || len(s.ExplainLinks()) != 1 {
			t.Errorf("got %v, want one finding with %q that does not fail starling doctor", s.Examine(), want)
		}
	}
}
