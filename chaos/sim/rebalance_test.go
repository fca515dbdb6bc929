package sim

import (
	"context"
	"fmt"
	"os"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/chaos/sim/check"
	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/node/core"
	"github.com/starling-kv/starling/ring"
)

// growthPlan returns a plan for a single node, in which clients write continuously. They use w=1, because the
// cluster has no other node at first.
func growthPlan(seed uint64) plan.Plan {
	p := plan.Plan{Seed: seed, Nodes: 1, Keys: 24, Length: 20 * time.Second, Repairs: core.RepairOptions{Exchange: 30 * time.Second}}
	const every = 25 * time.Millisecond
	for at := time.Duration(0); at < p.Length; at += every {
		id := len(p.Ops)
		o := plan.Op{
			ID: id, At: at + 100*time.Millisecond, Client: id % 4, Key: id % p.Keys, Kind: plan.Write, N: 3, R: 1, W: 1,
			Context: plan.LastContext, Timeout: 2*time.Second | 1,
		}
		if id%5 == 4 {
			o.Kind = plan.Read
		}
		p.Ops = append(p.Ops, o)
	}
	return p
}

// TestGrowth grows a cluster from one node to three and then five while clients write. Reads with r=2 must
// then return every acknowledged write.
func TestGrowth(t *testing.T) {
	trials.SkipUnlessSlow(t)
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
						t.Logf("%s: %+v", m.name, m.process.RebalanceStatus())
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
				if r.Outcome != check.OK {
					t.Errorf("seed %d: #%d, begun after %v: %s %s", seed, r.ID, r.BeginTime, r.Outcome, r.Code)
				}
			}
		})
	}
}

// TestCleanupAfterLayoutChange checks that former replicas drop the records that they no longer own,
// including corrupt ones, although one new replica is down at first. The tombstones must then be
// garbage-collected from every disk.
func TestCleanupAfterLayoutChange(t *testing.T) {
	trials.SkipUnlessSlow(t)
	for seed := range uint64(3) {
		synctest.Test(t, func(t *testing.T) {
			p := plan.Plan{Seed: seed, Nodes: 3, Keys: 24, Length: 2 * time.Second, Repairs: core.RepairOptions{
				Exchange: 30 * time.Second, ReapEvery: 5 * time.Second, Reap: reap.Rules{After: 2 * time.Minute},
			}}
			for k := range 2 * p.Keys {
				o := plan.Op{
					ID: k, Client: k % 4, Key: k % p.Keys, Kind: plan.Write, N: 3, R: 2, W: 2,
					Context: plan.LastContext, Timeout: 2*time.Second | 1,
				}
				if o.At = time.Duration(k) * 20 * time.Millisecond; k >= p.Keys {
					o.Kind = plan.Delete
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
				w.corruptRecord(plan.Fault{Key: k + 1, Seed: 1<<32 + seed}, w.machines[k%3], 100)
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
				t.Errorf("seed %d: after %v, some records are still not on exactly their replicas", seed, w.convergeTime)
			}
			held, err := w.scanAllDisks()
			if err != nil || len(held) != p.Keys {
				t.Errorf("seed %d: the disks hold %d keys, want all of them (%v)", seed, len(held), err)
			}
			w.wait(10 * time.Minute)
			held, err = w.scanAllDisks()
			if err != nil || len(held) > 0 {
				t.Errorf("seed %d: the tombstones of %d keys were not garbage-collected (%v)", seed, len(held), err)
			}
		})
	}
}

// splitBrainPlan returns a plan that partitions the network between the first few nodes and the rest. The
// argument "first" says how many. During the partition, nodes forcibly remove others from the cluster. Each
// element of orders is one such removal: the index of the acting node, and a bit mask of the nodes to remove.
func splitBrainPlan(nodes, first int, orders ...[2]int) plan.Plan {
	p := plan.Draw(1, plan.Config{Ops: 1, Faults: []plan.FaultKind{}, Scenes: []plan.Scene{}})
	p.Nodes, p.Ops, p.Keys, p.Length = nodes, nil, 1, 45*time.Second
	p.Faults = []plan.Fault{{Kind: plan.SplitCluster, For: 15 * time.Second, Seed: 1<<first - 1}}
	for i, o := range orders {
		at := 7*time.Second + time.Duration(i)*time.Second
		p.Faults = append(p.Faults, plan.Fault{At: at, For: 1, Kind: plan.ForceRemove, Node: o[0], Seed: uint64(o[1])})
	}
	return p
}

func TestOneSideSurvivesSplitBrain(t *testing.T) {
	for _, c := range []struct {
		name   string
		plan   plan.Plan
		remain int // bit mask of the nodes that should be members at the end
	}{
		{"three against two", splitBrainPlan(5, 3, [2]int{0, 0b11000}, [2]int{3, 0b00111}), 0b00111},
		{"two against three", splitBrainPlan(5, 2, [2]int{0, 0b11100}, [2]int{3, 0b00011}), 0b11100},
		{"two against two", splitBrainPlan(4, 2, [2]int{2, 0b0011}, [2]int{0, 0b1100}), 0b0011},
		{"the majority removes only one of two", splitBrainPlan(5, 3, [2]int{0, 0b01000}, [2]int{4, 0b00111}), 0b00111},
		{"the majority removes no node", splitBrainPlan(5, 3, [2]int{3, 0b00111}), 0b11000},
	} {
		t.Run(c.name, func(t *testing.T) {
			r := Execute(t, c.plan)
			if r.Failed() {
				t.Fatal(r.Violations)
			}
			if r.Members != c.remain {
				t.Errorf("members are %05b, want %05b", r.Members, c.remain)
			}
		})
	}
}

// In this seed, a leaving node holds a hint for a node that was removed, and a replica refuses that record on
// the first try. The leave must still finish quickly.
func TestLeaveFinishesWithinAMinute(t *testing.T) {
	if r := Run(t, 832107, plan.Config{}); r.Failed() || r.Changed > time.Minute {
		t.Errorf("the layout change took %v on a healed cluster\n%s", r.Changed, Explain(t, r))
	}
}

// addNodes starts new nodes, which know the cluster but are not members yet.
func (w *world) addNodes(nodes int) {
	for range nodes {
		m := newMachine(w, len(w.machines))
		w.machines = append(w.machines, m)
		w.checkDiskError(m.start())
	}
}

// proposeLayout makes the given machine propose a ring layout of the machines with index 0 to members-1. It
// returns when the proposal has been accepted or refused.
func (w *world) proposeLayout(by *machine, members int) error {
	next, err := by.process.Views().Current().Succeed(plan.Members(members))
	if err != nil {
		return err
	}
	return w.runCall(fmt.Sprintf("%s proposes %d members", by.name, members), func(ctx context.Context) error {
		return by.process.Propose(ctx, ring.Prospect{Proposed: next}, false)
	})
}

// runCall runs do on another goroutine, and runs the cluster until it returns.
func (w *world) runCall(name string, do func(context.Context) error) (err error) {
	finished := false
	w.requests.Go(func() {
		ctx, cancel := context.WithTimeout(context.Background(), healTimeout)
		defer cancel()
		err = do(ctx)
		w.sched.Post(name, func(uint64) { finished = true })
	})
	w.sched.Run(func() bool { return finished })
	return err
}

// hasSingleLayout reports whether every machine has exactly one active ring layout, with the given number of
// members. It also updates w.view.
func (w *world) hasSingleLayout(members int) bool {
	for _, m := range w.machines {
		v := m.process.Views().Current()
		if len(v.Active()) != 1 || len(v.Members()) != members {
			return false
		}
		w.view = v
	}
	return true
}

// waitForLayout waits until a layout change has finished. It returns how long that took, and false on a
// timeout.
func (w *world) waitForLayout(members int) (time.Duration, bool) {
	started := w.sched.Now()
	for !w.hasSingleLayout(members) {
		if w.sched.Now()-started > healTimeout {
			return healTimeout, false
		}
		w.wait(10 * time.Millisecond)
	}
	return w.sched.Now() - started, true
}
