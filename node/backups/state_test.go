package backups

import (
	"testing"
	"time"
)

// An abandoned restore does not suspend garbage collection forever, even if the clock has jumped.
func TestRestoreTimesOut(t *testing.T) {
	var r restoreState
	now := time.Now()
	for _, c := range []struct {
		lastActive time.Time
		want       bool
	}{
		{now, true},
		{now.Add(-time.Hour), true},
		{now.Add(time.Hour), true},
		{now.Add(-restoreTimeout), false},
		{now.AddDate(1, 0, 0), false},
	} {
		if r.lastActive.Store(c.lastActive.UnixMilli()); r.inProgress(now) != c.want {
			t.Errorf("last activity %v from now: want in progress = %v", c.lastActive.Sub(now), c.want)
		}
	}
}
