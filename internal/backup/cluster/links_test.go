package cluster

import (
	"slices"
	"testing"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/link/setup"
)

func TestListPeers(t *testing.T) {
	lagOf := func(seconds float64) *setup.LinkProgress { return &setup.LinkProgress{LagSeconds: seconds} }
	for name, c := range map[string]struct {
		before, now *setup.LinkProgress
		want        int
	}{
		"in sync":            {lagOf(0.2), lagOf(1), backup.UsualLag},
		"lagging":            {lagOf(0.2), lagOf(31), 40},
		"has just caught up": {lagOf(31), lagOf(1), 40},
		"down":               {lagOf(0.2), nil, 0},
		"was just down":      {nil, lagOf(1), 0},
		"first copy":         {lagOf(1), &setup.LinkProgress{Uncopied: 3}, 0},
	} {
		list := func(p *setup.LinkProgress) []backup.Peer {
			return listPeers([]string{"carts"}, []setup.LinkStatus{{Bucket: "carts", Peer: "east", Incoming: p}}, nil)
		}
		want := []backup.Peer{{Bucket: "carts", Name: "east", IncomingLag: c.want}}
		if got := backup.CombineLags(list(c.before), list(c.now)); !slices.Equal(got, want) {
			t.Errorf("%s: got %v, want %v", name, got, want)
		}
	}
	got := listPeers([]string{"carts", "new"}, nil, []backup.Peer{{Bucket: "carts", Name: "east", IncomingLag: 5}, {Bucket: "unlinked"}})
	if want := []backup.Peer{{Bucket: "carts", Name: "east"}, {Bucket: "new"}}; !slices.Equal(got, want) {
		t.Errorf("without a status: got %v, want %v", got, want)
	}
}
