package node

import (
	"testing"
	"time"
)

// TestRestoreOutlastsAStart: a node that starts again while a backup is restored still removes no
// deletes for good.
func TestRestoreOutlastsAStart(t *testing.T) {
	t.Parallel()
	cfg := configOf(t, 0, 1, nil)
	for _, over := range []bool{false, true} {
		n := startNode(t, cfg)
		waitReady(t, n)
		if err := n.Backups().Restoring(over); err != nil {
			t.Fatal(err)
		}
		if err := n.Close(); err != nil {
			t.Fatal(err)
		}
		n = startNode(t, cfg)
		if under := (repairPorts{Core: n.Core}).Restoring(); under == over {
			t.Errorf("after a start: %v, over: %v", under, over)
		}
		if err := n.Close(); err != nil {
			t.Fatal(err)
		}
	}
}

// TestRestoreEnds: a restore that never came to its end holds up nothing for ever, whatever
// happened to the clock.
func TestRestoreEnds(t *testing.T) {
	var r restoreState
	now := time.Now()
	for _, c := range []struct {
		heard time.Time
		want  bool
	}{
		{now, true},
		{now.Add(-time.Hour), true},
		{now.Add(time.Hour), true},
		{now.Add(-restoreLasts), false},
		{now.AddDate(1, 0, 0), false},
	} {
		if r.heard.Store(c.heard.UnixMilli()); r.underWay(now) != c.want {
			t.Errorf("heard %v from now: want %v", c.heard.Sub(now), c.want)
		}
	}
}
