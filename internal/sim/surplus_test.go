package sim

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/node"
)

// TestCleanupAfterLayoutChange: after a change former owners drop what they own no more, also what their
// disks have damaged, one owner being away at first, and deletes are reaped: nothing is
// left of them on any disk.
func TestCleanupAfterLayoutChange(t *testing.T) {
	for seed := range uint64(3) {
		synctest.Test(t, func(t *testing.T) {
			p := Plan{Seed: seed, Nodes: 3, Keys: 24, Length: 2 * time.Second, Repairs: node.RepairOptions{
				Exchange: 30 * time.Second, ReapEvery: 5 * time.Second, Reap: reap.Rules{After: 2 * time.Minute},
			}}
			for k := range 2 * p.Keys {
				o := Op{ID: k, Client: k % 4, Key: k % p.Keys, Kind: Write, N: 3, R: 2, W: 2, Context: LastContext, Timeout: 2*time.Second | 1}
				if o.At = time.Duration(k) * 20 * time.Millisecond; k >= p.Keys {
					o.Kind = Delete
				}
				p.Ops = append(p.Ops, o)
			}
			w := newWorld(p)
			defer w.stop()
			w.start()
			w.wait(p.Length)
			w.addNodes(2)
			w.wait(time.Second)
			for k := range p.Keys / 2 {
				w.corruptRecord(Fault{Key: k + 1, Seed: 1<<32 + seed}, w.machines[k%3], 100)
			}
			if err := w.proposeLayout(w.machines[0], 5); err != nil {
				t.Fatal(err)
			}
			if took, ok := w.waitForLayout(5); !ok {
				t.Fatalf("seed %d: no layout of 5 members after %v", seed, took)
			}
			unreachable := w.machines[4]
			unreachable.crash(loseNothing, true)
			w.wait(20 * time.Second)
			if err := unreachable.start(); err != nil {
				t.Fatal(err)
			}
			if w.waitForConvergence(); !w.hasConverged() {
				t.Errorf("seed %d: after %v records are not where they belong", seed, w.convergeTime)
			}
			held, err := w.scanAllDisks()
			if err != nil || len(held) != p.Keys {
				t.Errorf("seed %d: %d keys are held: %v", seed, len(held), err)
			}
			w.wait(10 * time.Minute)
			held, err = w.scanAllDisks()
			if err != nil || len(held) > 0 {
				t.Errorf("seed %d: deletes of %d keys are not reaped: %v", seed, len(held), err)
			}
		})
	}
}
