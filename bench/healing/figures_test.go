package healing

import (
	"context"
	"flag"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/starling-kv/starling/antientropy"
)

var keys = flag.Int("healing.keys", 0, "number of keys to measure with; 0 skips the measurement")

// TestFigures prints the cost of anti-entropy repairs. It fails if a repair does not work, but not if it is
// slow.
func TestFigures(t *testing.T) {
	if *keys == 0 {
		t.Skip("takes minutes: run make healing")
	}
	c := newCluster(t)
	c.fill(0, *keys, firstSalt, 0, 1, 2)
	plain := c.fill(0, *keys, firstSalt, 0) // store the same records again, to time merges that change nothing
	t.Logf("merges that change nothing: %.0f records/s", plain)
	c.runAntiEntropy(t, "nothing differs")
	c.runAntiEntropy(t, "nothing differs, again")

	const differ = 100
	step := *keys / differ
	for k := 0; k < *keys; k += step {
		c.fill(k, k+1, "second", k/step%nodes)
	}
	if repaired := c.runAntiEntropy(t, "100 keys differ"); repaired < differ {
		t.Errorf("%d of %d keys were repaired in one cycle", repaired, differ)
	}
	c.runAntiEntropy(t, "after that")

	c.stop(0)
	t.Logf("restart: admitted after %v", c.start(0).Round(time.Millisecond))
	c.runAntiEntropy(t, "after the restart")

	c.measureRebuild(t)
}

// runAntiEntropy compares every partition between every pair of nodes once, and returns the number of keys
// repaired.
func (c *cluster) runAntiEntropy(t *testing.T, what string) (repaired uint64) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	before, cpu, begun := c.bytesSent(), cpuTime(), time.Now()
	for _, pair := range []struct{ at, with int }{{0, 1}, {0, 2}, {1, 2}} {
		var last antientropy.Progress
		err := c.nodes[pair.at].Repair(ctx, antientropy.Selection{Node: id(pair.with)}, func(p antientropy.Progress) { last = p })
		if err != nil {
			t.Fatalf("%s: %v", what, err)
		}
		repaired += last.Repaired
	}
	t.Logf("%s: %v of CPU, %d bytes sent, %d keys repaired, %v", what, (cpuTime() - cpu).Round(time.Millisecond),
		c.bytesSent()-before, repaired, time.Since(begun).Round(time.Millisecond))
	return repaired
}

// measureRebuild restarts a node with an empty disk, waits until it has all records again, and compares that
// rate with direct writes to a store on the same disk.
func (c *cluster) measureRebuild(t *testing.T) {
	t.Helper()
	c.stop(0)
	c.nodes[0].generation++
	begun := time.Now()
	c.start(0)
	for !c.isRebuilt() {
		<-time.After(10 * time.Millisecond)
	}
	took := time.Since(begun)
	streamed := float64(*keys) / took.Seconds()
	if n := c.countRecords(0); n != uint64(*keys) {
		t.Errorf("the emptied node holds %d of %d records", n, *keys)
	}
	plain := c.baselineRate(*keys)
	t.Logf("emptied: %.0f records/s, plain stores %.0f/s, ratio %.2f", streamed, plain, streamed/plain)
}

// isRebuilt reports whether node 0 has detected its data loss and caught up on all partitions.
func (c *cluster) isRebuilt() bool {
	st := c.nodes[0].Tracker().Stats()
	return c.nodes[0].IsAdmitted() && st.DataLosses > 0 && st.OutOfSync == 0
}

func (c *cluster) countRecords(i int) (n uint64) {
	for p := range uint16(partitions) {
		for _, tree := range c.nodes[i].Store().Trees(p) {
			n += tree.Count
		}
	}
	return n
}

// cpuTime returns the CPU time of this process.
func cpuTime() time.Duration {
	var u unix.Rusage
	if err := unix.Getrusage(unix.RUSAGE_SELF, &u); err != nil {
		panic(err) // cannot fail for RUSAGE_SELF
	}
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}
