package coordinator

import (
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/coordtest"
	"github.com/starling-kv/starling/coordinator/quorum"
)

// The options of a request override the node's defaults, and unset options take the defaults. Resolving a
// second time changes nothing.
func TestResolve(t *testing.T) {
	self := coordtest.Member(0)
	self.Zone = "a"
	c := New(Config{
		Self: self.ID, Cluster: &stubCluster{view: coordtest.View(t, coordtest.Layout(t, 1, nil, self))},
		Defaults: Defaults{N: 5, R: One, W: All, Timeout: time.Second}, Random: func() uint64 { return 1 },
	}, nil)
	defer c.Close()
	for _, tt := range []struct {
		name string
		ask  Options
		want Options
	}{
		{"nothing", Options{}, Options{N: 5, R: One, W: All, Timeout: time.Second}},
		{"n", Options{N: 2}, Options{N: 2, R: One, W: All, Timeout: time.Second}},
		{"quorums", Options{R: Quorum, W: Quorum}, Options{N: 5, R: Quorum, W: Quorum, Timeout: time.Second}},
		{
			"numbers",
			Options{N: 3, R: quorum.Exactly(2), W: quorum.Exactly(3)},
			Options{N: 3, R: quorum.Exactly(2), W: quorum.Exactly(3), Timeout: time.Second},
		},
		{"zones", Options{R: LocalQuorum, W: EachQuorum}, Options{
			N: 5, R: quorum.LocalQuorumIn("a"), W: EachQuorum, Timeout: time.Second,
		}},
		{"time", Options{Timeout: time.Minute}, Options{N: 5, R: One, W: All, Timeout: time.Minute}},
	} {
		got, err := c.pool.ResolveOptions(key, tt.ask)
		if err != nil || got != tt.want {
			t.Errorf("%s: %+v, %v; want %+v", tt.name, got, err, tt.want)
		}
		if again, err := c.pool.ResolveOptions(key, got); err != nil || again != got {
			t.Errorf("%s: resolved twice: %+v, %v", tt.name, again, err)
		}
	}
}
