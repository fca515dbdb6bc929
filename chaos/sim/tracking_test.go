package sim

import (
	"bufio"
	"context"
	"io"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/kv"
)

// trackAt connects a client that tracks all keys, and counts the invalidations of the key "watched" and those of everything.
func (d director) trackAt(m *machine) (ofKey, ofAll *atomic.Int64) {
	d.t.Helper()
	counts := map[string]*atomic.Int64{"+OK": {}, "watched": {}, "_": {}}
	d.runStep("track", func(context.Context) error {
		conn, err := m.process.redis.listener.dial()
		if err != nil {
			return err
		}
		d.w.requests.Go(func() {
			for lines := bufio.NewScanner(conn); lines.Scan(); {
				if n := counts[lines.Text()]; n != nil {
					n.Add(1)
				}
			}
		})
		_, err = io.WriteString(conn, "HELLO 3\r\nCLIENT TRACKING ON BCAST\r\n")
		return err
	})
	d.runUntil("tracking is on", func() bool { return counts["+OK"].Load() > 0 })
	return counts["watched"], counts["_"]
}

func TestTrackingNoticesMissedChanges(t *testing.T) {
	for _, roundTrip := range []time.Duration{0, 400 * time.Millisecond} {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(plan.Plan{Seed: 1, Nodes: 3, Keys: 1, RoundTrip: roundTrip})
			w.databases = []string{"redis"}
			defer w.stop()
			w.start()
			d, near, others := director{t: t, w: w}, w.machines[0], w.machines[1:3]
			ofKey, ofAll := d.trackAt(near)
			expectFlush := func(when string, want bool) {
				t.Helper()
				before, isOver := ofAll.Load(), false
				w.sched.Schedule(w.sched.Now()+2100*time.Millisecond+10*roundTrip, when, func() { isOver = true })
				if d.runUntil(when, func() bool { return isOver }); (ofAll.Load() > before) != want {
					t.Errorf("round trip %v, %s: everything was invalidated %d times", roundTrip, when, ofAll.Load()-before)
				}
			}
			d.overwriteKey(others[0], kv.Key{Bucket: "redis", Name: "watched"}, "1")
			if expectFlush("all nodes are up", false); ofKey.Load() != 3 {
				t.Errorf("the reports of %d replicas arrived, want 3", ofKey.Load())
			}
			heal := w.net.Cut(linksBetween(near, others[0])...)
			expectFlush("a node fails", true)
			expectFlush("the node stays down", false)
			heal()
			expectFlush("the node returns", true)
			defer w.net.Cut(linksBetween(near, others...)...)()
			expectFlush("the client's node is cut off", true)
			expectFlush("it stays cut off", true)
		})
	}
}
