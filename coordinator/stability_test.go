package coordinator

import (
	"testing"
	"time"
)

// Only a home that keeps changing is reported, and only until it has settled.
func TestUnstableHomes(t *testing.T) {
	for name, c := range map[string]struct {
		failovers int
		interval  time.Duration
		want      int
	}{
		"one failover":   {1, 10 * time.Second, 0},
		"a short burst":  {5, 2 * time.Second, 0},
		"rare failovers": {5, 2 * time.Minute, 0},
		"flapping":       {5, 10 * time.Second, 1},
	} {
		t.Run(name, func(t *testing.T) {
			runWorld(t, 5, func(w *world) {
				w.hasHomes = true
				owners := w.owners(cart)
				first, sender := owners[0], owners[3]
				for range c.failovers {
					sender.Avoid(first.id)
					addOne.send(sender)
					addOne.send(first)
					w.sleep(c.interval)
				}
				if got, terms := first.ListUnstableHomes(), first.Stats().Homes; len(got) != c.want || int(terms) < c.failovers {
					t.Errorf("unstable partitions after %d terms: %v", terms, got)
				}
				w.sleep(5 * time.Minute)
				if got := first.ListUnstableHomes(); len(got) > 0 {
					t.Errorf("unstable partitions after a quiet time: %v", got)
				}
			})
		})
	}
}
