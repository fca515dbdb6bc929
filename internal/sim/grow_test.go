package sim

import (
	"os"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/node"
)

// growthPlan is a plan for a cluster of one: clients write all the time, first with w=1,
// since there is nobody else.
func growthPlan(seed uint64) Plan {
	p := Plan{Seed: seed, Nodes: 1, Keys: 24, Length: 20 * time.Second, Repairs: node.RepairOptions{Exchange: 30 * time.Second}}
	const every = 25 * time.Millisecond
	for at := time.Duration(0); at < p.Length; at += every {
		id := len(p.Ops)
		o := Op{
			ID: id, At: at + 100*time.Millisecond, Client: id % 4, Key: id % p.Keys, Kind: Write, N: 3, R: 1, W: 1,
			Context: LastContext, Timeout: 2*time.Second | 1,
		}
		if id%5 == 4 {
			o.Kind = Read
		}
		p.Ops = append(p.Ops, o)
	}
	return p
}

// TestGrowth: a cluster of one becomes one of three, then of five, while clients
// write; nothing that was acknowledged is missed by a read with r=2.
func TestGrowth(t *testing.T) {
	for seed := range uint64(3) {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(growthPlan(seed))
			if *logFlag {
				w.sched.Log = os.Stdout
			}
			defer w.stop()
			w.start()
			for _, members := range []int{3, 5} {
				w.wait(time.Second)
				w.addNodes(members - len(w.machines))
				w.wait(time.Second)
				if err := w.proposeLayout(w.machines[0], members); err != nil {
					t.Fatal(err)
				}
				took, ok := w.waitForLayout(members)
				if !ok {
					for _, m := range w.machines {
						t.Logf("%s: %+v", m.name, m.process.Change())
					}
					t.Fatalf("seed %d: no layout of %d members after %v", seed, members, took)
				}
				t.Logf("seed %d: %d members after %v", seed, members, took)
			}
			w.sched.Run(func() bool { return w.activeClients == 0 })
			for k := range w.plan.Keys {
				for _, m := range w.machines {
					shown, err := w.readKey(k, m, 3, 2)
					if err != nil {
						t.Errorf("seed %d: k%d through %s: %v", seed, k, m.name, err)
					}
					for _, v := range w.history.CheckFinal(k, shown) {
						t.Errorf("seed %d: through %s: %v", seed, m.name, v)
					}
				}
			}
			for _, v := range w.violations {
				t.Errorf("seed %d: %v", seed, v)
			}
			for _, r := range w.history.Ops {
				if r.Outcome != OK {
					t.Errorf("seed %d: #%d, begun after %v: %s %s", seed, r.ID, r.BeginTime, r.Outcome, r.Code)
				}
			}
		})
	}
}
