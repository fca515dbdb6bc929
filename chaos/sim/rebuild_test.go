package sim

import (
	"context"
	"flag"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/core"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/memory"
	"github.com/starling-kv/starling/ring"
)

var rebuildPairsFlag = flag.Bool("sim.rebuildpairs", false, "search all pairs of events during a bulk copy, and not only single ones")

// bulkPhase is a point at which a scene can hold a bulk copy.
type bulkPhase int32

const (
	whileCopying bulkPhase = iota + 1 // the first page has arrived
	beforeSwitch                      // all pages have arrived
	afterSwitch
	noPhase
)

// bulkGate holds each bulk copy of a machine once it reaches the phase in limit.
type bulkGate struct{ limit, reached, loads, switches atomic.Int32 }

func (g *bulkGate) pass(p bulkPhase) {
	for g.reached.Store(int32(p)); g.limit.Load() <= int32(p); {
		_ = deadline.Sleep(context.Background(), 7*time.Millisecond) // in virtual time
	}
}

type heldEngine struct {
	engine.Engine

	gate *bulkGate
}

func (e heldEngine) NewLoader() (engine.Loader, error) {
	e.gate.loads.Add(1)
	l, err := e.Engine.(engine.Replaceable).NewLoader() //nolint:errcheck,forcetypeassert // a panic fails the test
	return &heldLoader{Loader: l, gate: e.gate}, err
}

type heldLoader struct {
	engine.Loader

	gate                *bulkGate
	finishing, switched bool
}

func (l *heldLoader) Expect(uint64) error {
	if !l.finishing {
		l.gate.pass(whileCopying)
	}
	return nil
}

func (l *heldLoader) Finish(check func() error) (engine.Engine, error) {
	l.finishing = true
	l.gate.pass(beforeSwitch)
	return l.Loader.Finish(check)
}

func (l *heldLoader) Adopt() error {
	err := l.Loader.Adopt()
	if l.switched = err == nil; l.switched {
		l.gate.switches.Add(1)
	}
	return err
}

func (l *heldLoader) Close() error {
	if l.switched {
		l.gate.pass(afterSwitch)
	}
	return l.Loader.Close()
}

// rebuildScene is a cluster with some keys, in which one machine is being filled.
type rebuildScene struct {
	director

	target, writer *machine
	gate           *bulkGate
	values         map[kv.Key]string // the acknowledged value of each key; empty after a delete
	edition        int
}

const rebuildKeys = 60

// playRebuild fills a cluster, and then wipes a member or lets a node join. That node's bulk copy waits at its first page.
func playRebuild(t *testing.T, joins bool, play func(*rebuildScene)) {
	t.Helper()
	trials.SkipUnlessSlow(t)
	const short = 300 * time.Millisecond
	repairs := core.RepairOptions{
		ReapEvery: short, Reap: reap.Rules{After: short, IDMemory: short}, Patience: time.Second, Exchange: 3 * time.Second, MinBulkRecords: 1,
	}
	p := plan.Plan{Seed: 1, Nodes: 4, Keys: 1, Repairs: repairs}
	if joins {
		p.Nodes = 3
	}
	directPlan(t, p, func(_ *testing.T, w *world, d director) {
		s := &rebuildScene{director: d, writer: w.machines[0], gate: new(bulkGate), values: map[kv.Key]string{}}
		defer s.gate.limit.Store(int32(noPhase))
		for k := range rebuildKeys {
			s.write(k, "first")
		}
		w.wait(time.Second)
		w.configure = func(m *machine, cw *core.World, _ *core.Options) {
			if m.index == 3 {
				cw.Engine = heldEngine{cw.Engine, s.gate}
			}
		}
		w.addNodes(4 - p.Nodes)
		if s.target = w.machines[3]; joins {
			s.runUntil("the new node has started", s.target.isInSync)
			s.requestChange(s.writer, rebalance.KindJoin, s.target)
		} else {
			s.loseDisk(s.target, plan.Wipe)
		}
		s.advanceTo(whileCopying)
		play(s)
	})
}

func (s *rebuildScene) write(k int, value string) {
	key := s.w.key(k)
	s.values[key] = value
	s.runStep("write "+key.Name, func(ctx context.Context) error {
		put := coordinator.Put{Key: key, Value: []byte(value), Tombstone: value == "", Overwrite: true}
		_, err := s.writer.process.Coordinator().Put(ctx, put)
		return err
	})
}

// advanceTo lets the copy run until it waits in a phase. A copy that has ended, or is not repeated after a fault, never gets there.
func (s *rebuildScene) advanceTo(p bulkPhase) {
	s.gate.limit.Store(int32(p))
	for range 100 {
		if s.gate.reached.Load() == int32(p) {
			return
		}
		s.w.wait(100 * time.Millisecond)
	}
}

// stopTarget crashes the machine, whose copy must not wait while the process ends.
func (s *rebuildScene) stopTarget(loss memory.Loss) {
	limit := s.gate.limit.Swap(int32(noPhase))
	s.target.crash(loss, true)
	s.w.wait(time.Second)
	s.gate.reached.Store(0)
	s.gate.limit.Store(limit)
	if err := s.target.start(); err != nil {
		s.t.Fatal(err)
	}
	s.advanceTo(bulkPhase(limit))
}

// changeThird overwrites or deletes a third of the keys, and gives garbage collection time for many rounds.
func (s *rebuildScene) changeThird(value string) {
	s.edition++
	for k := s.edition % 3; k < rebuildKeys; k += 3 {
		s.write(k, value)
	}
	s.w.wait(4 * time.Second)
}

// checkEnd lets the rebuild end, and compares every node's own records with the acknowledged writes.
func (s *rebuildScene) checkEnd() {
	s.gate.limit.Store(int32(noPhase))
	s.runUntil("the cluster is stable", func() bool {
		v := s.writer.process.PendingLayouts().PendingView()
		return s.w.allInSync() && len(v.Active()) == 1 && s.target.process.RepairStats().Rebuild == nil
	})
	s.w.wait(20 * time.Second)
	v := s.writer.process.Views().Current()
	for k := range rebuildKeys {
		key := s.w.key(k)
		for _, m := range s.w.machines {
			r, err := m.process.Replica().Record(key)
			isOwner := v.Owns(m.id, v.Partition(key.Hash()), 3)
			switch want := s.values[key]; {
			case err != nil:
				s.t.Fatal(err)
			case (want == "" || !isOwner) && !r.Absent():
				s.t.Fatalf("%s still has a record of %v, with %d siblings", m.name, key, len(r.Live))
			case want != "" && isOwner && (len(r.Live) != 1 || string(r.Live[0].Value.Inline) != want):
				s.t.Fatalf("%s does not have the value %q of %v", m.name, want, key)
			}
		}
	}
}

type rebuildEvent struct {
	name   string
	inject func(*rebuildScene)
}

func listRebuildEvents() []rebuildEvent {
	return []rebuildEvent{
		{"overwrites", func(s *rebuildScene) { s.changeThird(fmt.Sprint("edition", s.edition)) }},
		{"deletes", func(s *rebuildScene) { s.changeThird("") }},
		{"kill", func(s *rebuildScene) { s.stopTarget(loseNothing) }},
		{"power cut", func(s *rebuildScene) { s.stopTarget(memory.LoseAll) }},
		{"lost sender", func(s *rebuildScene) {
			restart := s.w.injectCrash(plan.Fault{Kind: plan.Kill}, s.w.machines[1])
			s.advanceTo(max(beforeSwitch, bulkPhase(s.gate.limit.Load())))
			restart()
			s.w.wait(3 * time.Second)
		}},
		{"full disk", func(s *rebuildScene) {
			s.target.disk.SetCapacity(1)
			s.advanceTo(min(afterSwitch, bulkPhase(s.gate.limit.Load())+1))
			s.target.disk.SetCapacity(0)
			s.w.wait(time.Second)
		}},
		{"new bucket", func(s *rebuildScene) { s.putBucket("other", bucket.Properties{N: 2}) }},
	}
}

func (s *rebuildScene) putBucket(name string, p bucket.Properties) {
	s.runStep("change a bucket", func(ctx context.Context) error {
		_, err := s.writer.process.PutBucket(ctx, name, bucket.Change{Properties: p})
		return err
	})
}

// TestRebuildSurvivesEveryEvent searches all events in all phases of a bulk copy.
func TestRebuildSurvivesEveryEvent(t *testing.T) {
	type step struct {
		rebuildEvent

		phase bulkPhase
	}
	events := listRebuildEvents()
	steps := make([]step, 0, 3*len(events))
	for _, e := range events {
		steps = append(steps, step{e, whileCopying}, step{e, beforeSwitch}, step{e, afterSwitch})
	}
	scripts := slices.Collect(slices.Chunk(steps, 1))
	for i := 0; i < len(steps)*len(steps) && *rebuildPairsFlag; i++ {
		if first, second := steps[i/len(steps)], steps[i%len(steps)]; first.phase <= second.phase {
			scripts = append(scripts, []step{first, second})
		}
	}
	for _, joins := range []bool{false, true} {
		for _, script := range scripts {
			name := fmt.Append(nil, "joins=", joins)
			for _, x := range script {
				name = fmt.Appendf(name, "/%s in %d", x.name, x.phase)
			}
			t.Run(string(name), func(t *testing.T) {
				playRebuild(t, joins, func(s *rebuildScene) {
					for _, x := range script {
						s.advanceTo(max(x.phase, bulkPhase(s.gate.limit.Load())))
						x.inject(s)
					}
					s.checkEnd()
					if len(script) == 1 && script[0].name != "full disk" && s.gate.switches.Load() != 1 {
						s.t.Errorf("%d bulk copies have succeeded", s.gate.switches.Load())
					}
				})
			})
		}
	}
}

func TestOnlyTheCatchUpEndsARebuild(t *testing.T) {
	playRebuild(t, false, func(s *rebuildScene) {
		s.advanceTo(beforeSwitch)
		heal := s.w.net.Cut(linksBetween(s.target, s.w.machines[:3]...)...)
		s.changeThird("missed")
		if s.advanceTo(afterSwitch); s.gate.switches.Load() != 1 || s.target.isInSync() {
			t.Error("the node must switch to its copy, and must not count as in sync")
		}
		heal()
		s.checkEnd()
	})
}

// The copy may have partitions that the node is about to give up, and whose garbage collection then goes on without it.
func TestChangedLayoutDiscardsTheBulkCopy(t *testing.T) {
	playRebuild(t, false, func(s *rebuildScene) {
		s.advanceTo(beforeSwitch)
		s.w.addNodes(1)
		s.runUntil("the new node has started", s.w.machines[4].isInSync)
		s.requestChange(s.writer, rebalance.KindJoin, s.w.machines[4])
		for k := range 3 { // with many more records, a second copy would not pay
			s.write(k, "")
		}
		s.w.wait(time.Second)
		if s.checkEnd(); s.gate.loads.Load() != 2 || s.gate.switches.Load() != 1 {
			t.Errorf("%d of %d copies have succeeded, but the second of two must", s.gate.switches.Load(), s.gate.loads.Load())
		}
	})
}

func TestChangedBucketDiscardsTheBulkCopy(t *testing.T) {
	playRebuild(t, false, func(s *rebuildScene) {
		s.advanceTo(beforeSwitch)
		s.putBucket(s.w.key(0).Bucket, bucket.Properties{N: 4})
		s.gate.limit.Store(int32(afterSwitch))
		s.runUntil("the copy has ended", func() bool { return s.gate.reached.Load() != int32(beforeSwitch) || s.target.isInSync() })
		for k := range rebuildKeys {
			if r, _ := s.target.process.Replica().Record(s.w.key(k)); s.gate.switches.Load() > 0 && r.NMax == 3 {
				t.Fatalf("the copy has added %v with the former n, which the node's migration does not expect", s.w.key(k))
			}
		}
	})
}

// The node is the fourth owner of keys with n=4, and its copy has them. It must not pledge that it holds no key of their bucket.
func TestBulkCopyPreventsPledges(t *testing.T) {
	playRebuild(t, false, func(s *rebuildScene) {
		s.advanceTo(beforeSwitch)
		name := s.w.key(0).Bucket
		s.putBucket(name, bucket.Properties{ReplicasOnly: true})
		s.w.wait(2 * pledgeTime)
		hasPledged := func() bool { return !s.target.process.Pledges().Get(s.target.id).Excluded.IsEmpty() }
		if hasPledged() {
			t.Error("the node has pledged although it cannot see all of its records")
		}
		s.checkEnd()
		s.runUntil("the node has pledged", hasPledged)
	})
}

// A rebuilt node waits for a dead member only if that may hold keys of the bucket.
func TestRebuiltNodeWaitsOnlyForHolders(t *testing.T) {
	for _, hasPledged := range []bool{true, false} {
		playNarrowScene(t, func(s narrowScene) {
			s.overwriteKey(s.replicas[0], s.key, "value")
			if hasPledged {
				s.awaitPledges()
			}
			s.others[0].crash(loseNothing, true)
			s.setReplicasOnly(s.replicas[0], 0)
			s.loseDisk(s.replicas[1], plan.Wipe)
			s.w.wait(20 * time.Second)
			slot := kv.Slot{Partition: s.partition, Key: s.key}
			if got := s.replicas[1].process.Replica().IsInSync(slot); got != hasPledged {
				t.Fatalf("the dead member has pledged: %t; the rebuilt node counts: %t", hasPledged, got)
			}
			slot.Key.Bucket = "ordinary"
			if s.replicas[1].process.Replica().IsInSync(slot) {
				t.Error("the node counts for a bucket whose keys may have any n")
			}
			err := s.w.runCall("read from all replicas", func(ctx context.Context) error {
				_, err := s.replicas[0].process.Coordinator().Get(ctx, coordinator.Get{Key: s.key, Options: coordinator.Options{R: quorum.Exactly(3)}})
				return err
			})
			if (err == nil) != hasPledged {
				t.Errorf("a read from all replicas of partition %d: %v", ring.Partition(s.partition), err)
			}
		})
	}
}

func TestBulkCopiesUnderRandomFaults(t *testing.T) {
	trials.SkipUnlessSlow(t)
	for seed := range uint64(*bulkSeedsFlag) {
		cfg := plan.Config{Watched: true}
		if seed%2 == 0 { // few random plans have a node to fill
			cfg.Faults = []plan.FaultKind{plan.Wipe, plan.Kill, plan.PowerCut, plan.Cut, plan.Join, plan.ReplaceMember, plan.CancelChange}
		}
		p := plan.Draw(seed, cfg)
		p.Repairs.MinBulkRecords = 1
		if r := Execute(t, p); r.Failed() {
			t.Fatal(Explain(t, r))
		}
	}
}

var bulkSeedsFlag = flag.Int("sim.bulkseeds", 10, "how many seeds to try with bulk copies")
