package sim

import (
	"context"
	"os"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/chaos/sim/virtual"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/admin"
	"github.com/starling-kv/starling/node/core"
)

// director scripts a scene whose steps depend on the state of the nodes, which a plan's fixed times cannot express. Its
// methods end the test if a step fails.
type director struct {
	t *testing.T
	w *world
}

// directScene plays a scene with a few seeds, each on a new cluster without clients or random faults.
func directScene(t *testing.T, nodes int, repairs core.RepairOptions, play func(*testing.T, *world, director)) {
	t.Helper()
	for seed := range uint64(3) {
		directPlan(t, plan.Plan{Seed: seed, Nodes: nodes, Keys: 1, Repairs: repairs}, play)
	}
}

func directPlan(t *testing.T, p plan.Plan, play func(*testing.T, *world, director)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		t.Logf("seed %d", p.Seed)
		w := newWorld(p)
		if *logFlag {
			w.sched.Log = os.Stdout
		}
		defer w.stop()
		w.start()
		play(t, w, director{t: t, w: w})
		for _, v := range w.violations {
			t.Error(v)
		}
	})
}

// runUntil runs the cluster, and stops right after the event that makes the condition true.
func (d director) runUntil(what string, condition func() bool) {
	d.t.Helper()
	late := false
	d.w.sched.Schedule(d.w.sched.Now()+healTimeout, "timeout: "+what, func() { late = true })
	if d.w.sched.Run(func() bool { return late || condition() }); late {
		d.t.Fatalf("timed out waiting until %s", what)
	}
}

// runStep runs the cluster until do has returned.
func (d director) runStep(name string, do func(context.Context) error) {
	d.t.Helper()
	if err := d.w.runCall(name, do); err != nil {
		d.t.Fatalf("%s: %v", name, err)
	}
}

// overwriteKey replaces a key's value on all three replicas. An empty value deletes the key.
func (d director) overwriteKey(at *machine, key kv.Key, value string) {
	d.t.Helper()
	d.runStep("overwrite "+key.Name, func(ctx context.Context) error {
		_, err := at.process.Coordinator().Put(ctx, coordinator.Put{
			Key: key, Value: []byte(value), Tombstone: value == "", Overwrite: true, Options: coordinator.Options{W: quorum.Exactly(3)},
		})
		return err
	})
}

// loseDisk injects a fault that destroys a machine's disk, and restarts the machine.
func (d director) loseDisk(m *machine, kind plan.FaultKind) {
	d.w.injectCrash(plan.Fault{Kind: kind}, m)()
}

// splitByOwnership returns the three replicas of a key in their order, and the other machines.
func (w *world) splitByOwnership(key kv.Key) (replicas, others []*machine) {
	others = w.machines
	for _, id := range w.view.Owners(w.view.Partition(key.Hash()), 3) {
		replicas, others = append(replicas, w.machines[id-1]), without(others, w.machines[id-1])
	}
	return replicas, others
}

// holdsKey reports whether the machine stores a record of the key, which may be a tombstone.
func (m *machine) holdsKey(key kv.Key) bool {
	r, err := m.process.Replica().Record(key)
	return err != nil || !r.Absent()
}

// linksBetween returns both directions of the connections between m and the others.
func linksBetween(m *machine, others ...*machine) (links []virtual.Link) {
	for _, o := range others {
		links = append(links, virtual.Link{From: m.id, To: o.id}, virtual.Link{From: o.id, To: m.id})
	}
	return links
}

// Failed rounds of garbage collection leave the reaper with a reap number that no other member has. It sends a value
// under that number to a slow monotonic read, and loses its disk. The key is deleted and garbage-collected before the read
// writes the value back. The replicas must recognize the value as older than that round.
func TestReplyOutlivesItsSendersDisk(t *testing.T) {
	const short = 100 * time.Millisecond
	repairs := core.RepairOptions{ReapEvery: short, Reap: reap.Rules{After: short, IDMemory: short}}
	directScene(t, 4, repairs, func(t *testing.T, w *world, d director) {
		t.Helper()
		key, garbage := w.key(0), w.key(1)
		partition := w.view.Partition(key.Hash())
		for k := 2; w.view.Partition(garbage.Hash()) != partition; k++ {
			garbage = w.key(k)
		}
		replicas, others := w.splitByOwnership(key)
		reaper, reader := replicas[0], others[0]
		askedFirst := without(w.machines, reaper)[0].process
		d.overwriteKey(reaper, key, "deleted")
		d.runStep("suspend garbage collection", func(context.Context) error { return askedFirst.Backups().ReportRestore(false) })
		d.overwriteKey(reaper, garbage, "")
		d.runUntil("20 rounds have failed", func() bool { return reaper.process.ReapStats().Rounds >= 20 })
		if n := askedFirst.Replica().ReapNumber(uint16(partition)); n >= reaper.process.Replica().ReapNumber(uint16(partition)) {
			t.Fatalf("another member knows the reaper's number %d", n)
		}

		resume := w.net.Stall(linksBetween(reader, replicas[1:]...)...)
		readEnded := false
		w.requests.Go(func() {
			get := coordinator.Get{Key: key, Monotonic: true, Options: coordinator.Options{Timeout: time.Minute}}
			_, _ = reader.process.Coordinator().Get(context.Background(), get) // any result is valid: the read overlaps the delete
			w.sched.Post("the slow read ends", func(uint64) { readEnded = true })
		})
		w.wait(time.Second)
		d.loseDisk(reaper, plan.Wipe)
		d.runUntil("the reaper has caught up", reaper.isInSync)
		d.overwriteKey(reaper, key, "")
		d.runStep("resume garbage collection", func(context.Context) error { return askedFirst.Backups().ReportRestore(true) })
		isStored := func() bool { return slices.ContainsFunc(replicas, func(m *machine) bool { return m.holdsKey(key) }) }
		d.runUntil("the tombstone is garbage-collected", func() bool { return !isStored() })
		if readEnded {
			t.Fatal("the read did not outlast the round")
		}
		resume()
		d.runUntil("the read has ended", func() bool { return readEnded })
		if w.wait(time.Second); isStored() {
			t.Error("the deleted value has returned")
		}
	})
}

// Two of three members lose their disks, and register with each other while the third is down. Only that one knows that a key's
// tombstone was garbage-collected. Once it has returned, an old backup must not bring the key back through them.
func TestEmptyMajorityLearnsReapNumbers(t *testing.T) {
	const short = 100 * time.Millisecond
	repairs := core.RepairOptions{ReapEvery: short, Reap: reap.Rules{After: short, IDMemory: short}, Patience: time.Second}
	directScene(t, 3, repairs, func(t *testing.T, w *world, d director) {
		t.Helper()
		key, survivor, emptied := w.key(0), w.machines[0], w.machines[1:]
		d.overwriteKey(survivor, key, "deleted")
		saved, err := survivor.process.Replica().Record(key)
		if saved.Mine = (kv.Mine{}); err != nil {
			t.Fatal(err)
		}
		d.overwriteKey(survivor, key, "")
		d.runUntil("the tombstone is garbage-collected", func() bool {
			return !slices.ContainsFunc(w.machines, func(m *machine) bool { return m.holdsKey(key) })
		})
		restart := w.injectCrash(plan.Fault{Kind: plan.Kill}, survivor)
		restartFirst := w.injectCrash(plan.Fault{Kind: plan.Wipe}, emptied[0])
		d.loseDisk(emptied[1], plan.Wipe)
		restartFirst()
		d.runUntil("the empty members have started", func() bool { return emptied[0].process.IsAdmitted() && emptied[1].process.IsAdmitted() })
		restart()
		w.wait(5 * time.Second)
		for _, m := range emptied {
			if w.restoreRecord(m, admin.BackupRecord{Key: key, Record: saved}).Status == admin.RestoreMerged {
				t.Errorf("a restore at %s has undone the delete", m.name)
			}
		}
	})
}

// A fallback node hands off its copy of a value, and acknowledges no write afterwards. If its disk returns to the time before the
// handoff, the members must notice that, because the value has been deleted and its tombstone garbage-collected.
func TestRollbackOfIdleNodeIsDetected(t *testing.T) {
	const short = 100 * time.Millisecond
	repairs := core.RepairOptions{ReapEvery: short, Chapter: short, Reap: reap.Rules{After: short, IDMemory: short}}
	directScene(t, 4, repairs, func(t *testing.T, w *world, d director) {
		t.Helper()
		key := w.key(0)
		replicas, others := w.splitByOwnership(key)
		fallback := others[0]
		restart := w.injectCrash(plan.Fault{Kind: plan.Kill}, replicas[2])
		d.runStep("a sloppy write", func(ctx context.Context) error {
			_, err := replicas[0].process.Coordinator().Put(ctx, coordinator.Put{
				Key: key, Value: []byte("deleted"), Options: coordinator.Options{W: quorum.All, Sloppy: true},
			})
			return err
		})
		w.wait(2 * plan.MaxProgressDelay)
		fallback.snapshot = fallback.disk.Clone()
		restart()
		d.runUntil("the copy is handed off", w.hasConverged)
		d.overwriteKey(replicas[0], key, "")
		isStored := func() bool { return slices.ContainsFunc(replicas, func(m *machine) bool { return m.holdsKey(key) }) }
		d.runUntil("the tombstone is garbage-collected", func() bool { return !isStored() })
		w.wait(2 * plan.MaxProgressDelay)
		d.loseDisk(fallback, plan.Rollback)
		if w.wait(time.Minute); isStored() {
			t.Error("the deleted value has returned")
		}
	})
}
