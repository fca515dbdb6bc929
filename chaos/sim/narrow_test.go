package sim

import (
	"context"
	"errors"
	"flag"
	"slices"
	"testing"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/chaos/sim/virtual"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/internal/reap/pledge"
	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/core"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/ring"
)

var narrowFlag = flag.Bool("sim.narrow", false, "give the bucket replicas_only, so that garbage collection leaves out members")

func TestNarrowRoundsUnderRandomFaults(t *testing.T) {
	trials.SkipUnlessSlow(t)
	var narrow uint64
	for seed := range uint64(6) {
		r := Execute(t, plan.DrawNarrow(seed, plan.Config{Watched: true}))
		if r.Failed() {
			t.Fatal(Explain(t, r))
		}
		narrow += r.Narrow
	}
	if t.Logf("%d rounds left out a member", narrow); narrow == 0 {
		t.Error("the plans do not exercise narrow rounds")
	}
}

// narrowScene is a cluster of six nodes with one key, whose bucket can get replicas_only.
type narrowScene struct {
	director

	key              kv.Key
	partition        uint16
	replicas, others []*machine // in the order of the partition's owners
}

func playNarrowScene(t *testing.T, play func(narrowScene)) {
	t.Helper()
	trials.SkipUnlessSlow(t)
	const short = 300 * time.Millisecond
	repairs := core.RepairOptions{ReapEvery: short, Reap: reap.Rules{After: short, IDMemory: short}, Patience: time.Second}
	directPlan(t, plan.Plan{Nodes: 6, Keys: 1, Repairs: repairs}, func(_ *testing.T, w *world, d director) {
		partition := w.view.Partition(w.key(0).Hash())
		owners := w.ownersOf(w.key(0), kv.MaxN)
		play(narrowScene{d, w.key(0), uint16(partition), owners[:3:3], owners[3:]})
	})
}

func (s narrowScene) setReplicasOnly(at *machine, n int) {
	s.runStep("set replicas_only", func(ctx context.Context) error {
		_, err := at.process.PutBucket(ctx, s.key.Bucket, bucket.Change{Properties: bucket.Properties{ReplicasOnly: true, N: n}})
		return err
	})
}

func (s narrowScene) awaitPledges() {
	s.setReplicasOnly(s.replicas[0], 0)
	s.w.wait(pledgeTime)
}

// isExcused reports whether the key's reaper would leave out the machine.
func (s narrowScene) isExcused(m *machine) bool {
	return s.replicas[0].process.Pledges().Get(m.id).Excluded.Has(s.key.Bucket, s.partition)
}

// isGone reports whether no running node has a record of the key, not even as a fallback node.
func (s narrowScene) isGone() bool { return !slices.ContainsFunc(s.w.machines, s.holdsCopy) }

func (s narrowScene) holdsCopy(m *machine) bool {
	if m.process == nil {
		return false
	}
	own, fallback, err := m.process.Replica().Inspect(s.key)
	return err != nil || !own.Absent() || len(fallback) > 0
}

func (s narrowScene) cutBetween(some, others []*machine) (heal func()) {
	links := make([]virtual.Link, 0, 2*len(some)*len(others))
	for _, m := range some {
		links = append(links, linksBetween(m, others...)...)
	}
	return s.w.net.Cut(links...)
}

// writeAndCopy writes a value, and returns its record as a message with n=4 would carry it.
func (s narrowScene) writeAndCopy() kv.Parcel {
	s.overwriteKey(s.replicas[0], s.key, "deleted")
	return s.copyRecord(s.replicas[0], 4)
}

// copyRecord returns a machine's record of the key, as a message with the given n would carry it.
func (s narrowScene) copyRecord(from *machine, n uint8) kv.Parcel {
	r, number, err := from.process.Replica().Read(kv.Slot{Partition: s.partition, Key: s.key})
	if err != nil {
		s.t.Fatal(err)
	}
	r.NMax = n
	return kv.Parcel{Key: s.key, Reap: number, Record: kv.AppendRecord(nil, r)}
}

// storeCopy delivers a record as a write does. If target is not 0, the machine is a fallback node.
func (s narrowScene) storeCopy(at *machine, target kv.NodeID, p kv.Parcel) error {
	return s.w.runCall("store a copy", func(ctx context.Context) error {
		fence := message.Fence{Digest: at.process.Views().Current().Digest()}
		return storage.Wait(ctx, func(done func(error)) error {
			at.process.Replica().Store(message.StoreRequest{Fence: fence, Key: p.Key, Target: target, Reap: p.Reap, Record: p.Record}, done)
			return nil
		})
	})
}

// mergeCopy delivers a record as a repair does.
func (s narrowScene) mergeCopy(at *machine, p kv.Parcel) error {
	return s.w.runCall("merge a copy", func(ctx context.Context) error {
		return at.process.Replica().MergeParcels(ctx, at.process.Views().Current().Digest(), []kv.Parcel{p}, nil)[0]
	})
}

func (s narrowScene) deleteAndCollect() {
	s.t.Helper()
	s.overwriteKey(s.replicas[0], s.key, "")
	s.runUntil("the tombstone is garbage-collected", s.isGone)
}

func TestNarrowRoundsSpareOnlyPledgedBuckets(t *testing.T) {
	playNarrowScene(t, func(s narrowScene) {
		reaper, ordinary := s.replicas[0], kv.Key{Bucket: "ordinary", Name: "k"}
		for s.w.view.Partition(ordinary.Hash()) != ring.Partition(s.partition) {
			ordinary.Name += "k"
		}
		s.awaitPledges()
		s.w.crashMachines([]*machine{s.others[0], reaper})
		s.w.restartMachine(reaper)
		s.runUntil("the reaper is back", reaper.isInSync)
		s.overwriteKey(reaper, ordinary, "")
		s.deleteAndCollect()
		s.w.wait(2 * time.Second)
		if stats := reaper.process.ReapStats(); !reaper.holdsKey(ordinary) || !slices.Equal(stats.Avoidable, []string{"ordinary"}) {
			s.t.Errorf("the ordinary bucket does not wait for the member: %+v", stats)
		}
		for _, o := range []coordinator.Options{{Sloppy: true}, {N: 4, W: quorum.Exactly(1)}} {
			err := s.w.runCall("put", func(ctx context.Context) error {
				_, err := reaper.process.Coordinator().Put(ctx, coordinator.Put{Key: s.key, Options: o})
				return err
			})
			if e, ok := errors.AsType[*kv.Error](err); !ok || e.Code != kv.CodeBadRequest {
				s.t.Errorf("a write with %+v returned %v", o, err)
			}
		}
	})
}

// A node outside the replicas has a copy from before replicas_only was set, and is down while the key is deleted.
func TestCopyElsewhereBlocksNarrowRounds(t *testing.T) {
	for _, isFallback := range []bool{true, false} {
		playNarrowScene(t, func(s narrowScene) {
			holder, target := s.others[0], kv.NodeID(0)
			if isFallback {
				holder, target = s.others[1], s.replicas[2].id
			}
			old := s.writeAndCopy()
			heal := s.w.net.Cut(linksBetween(holder, s.replicas[2])...)
			if err := s.storeCopy(holder, target, old); err != nil {
				s.t.Fatal(err)
			}
			s.setReplicasOnly(s.replicas[0], 0)
			s.runUntil("the holder has pledged", func() bool { return !s.replicas[2].process.Pledges().Get(holder.id).Excluded.IsEmpty() })
			s.w.crashMachines([]*machine{holder})
			heal()
			s.overwriteKey(s.replicas[0], s.key, "")
			if s.w.wait(5 * time.Second); s.isGone() {
				s.t.Fatal("the tombstone was collected without the node that holds the value")
			}
			s.w.restartMachine(holder)
			s.runUntil("the key is collected, and the holder excused", func() bool { return s.isGone() && s.isExcused(holder) })
		})
	}
}

// A disk goes back by less than the interval between checkpoints, to when it had a fallback copy and no pledge.
func TestBriefRollbackKeepsAPledge(t *testing.T) {
	playNarrowScene(t, func(s narrowScene) {
		holder := s.others[1]
		if err := s.storeCopy(holder, s.replicas[2].id, s.writeAndCopy()); err != nil {
			s.t.Fatal(err)
		}
		snapshot := holder.disk.Clone()
		s.setReplicasOnly(s.replicas[0], 0)
		s.runUntil("the holder is excused", func() bool { return s.isExcused(holder) })
		s.w.crashMachines([]*machine{holder})
		s.deleteAndCollect()
		holder.disk.Disk = snapshot
		s.w.restartMachine(holder)
		if s.w.wait(10 * time.Second); slices.ContainsFunc(s.replicas, s.holdsCopy) {
			s.t.Fatal("the deleted value is back")
		}
		if holder.process.RepairStats().Quarantined != 1 {
			s.t.Error("the old copy is not in quarantine")
		}
	})
}

// A fallback copy is in the queue of a slow disk while the node looks for copies.
func TestQueuedCopyPreventsAPledge(t *testing.T) {
	playNarrowScene(t, func(s narrowScene) {
		old, holder, last := s.writeAndCopy(), s.others[0], s.others[1]
		s.w.crashMachines([]*machine{last})
		s.awaitPledges()
		s.w.crashMachines(s.replicas[2:])
		heal := s.cutBetween([]*machine{holder}, without(without(s.w.machines, holder), last)) // a node in the minority makes no pledge
		s.w.wait(2 * virtual.DetectionTime)
		s.w.restartMachine(last)
		s.runUntil("all members have named the bucket", func() bool { return len(holder.process.Pledges().Get(last.id).Excluded) > 0 })
		s.w.wait(pledgeTime)
		heal()
		stall := func(*storage.Tx) error { return deadline.Sleep(s.t.Context(), 1500*time.Millisecond) } // in virtual time
		if err := holder.process.Store().SubmitStep(storage.Step{Run: stall, Done: func(error) {}}); err != nil {
			s.t.Fatal(err)
		}
		err := s.storeCopy(holder, s.replicas[2].id, old)
		if s.w.wait(pledgeTime); s.isExcused(holder) || err != nil {
			s.t.Errorf("the node is excused: %t, and storing the copy returned %v", s.isExcused(holder), err)
		}
	})
}

// All replicas lose their disks right after a round. A record from before it, as in a backup, must still count as outdated.
func TestNarrowRoundOutlivesAllReplicas(t *testing.T) {
	playNarrowScene(t, func(s narrowScene) {
		s.awaitPledges()
		old := s.writeAndCopy()
		heal := s.cutBetween(s.replicas, s.others)
		s.overwriteKey(s.replicas[0], s.key, "")
		if s.w.wait(2 * virtual.DetectionTime); s.isGone() {
			s.t.Fatal("a round has removed the tombstone without witnesses")
		}
		heal()
		s.runUntil("the tombstone is garbage-collected", s.isGone)
		number := s.replicas[0].process.Replica().ReapNumber(s.partition)
		s.w.crashMachines(s.replicas)
		for _, m := range s.replicas {
			s.loseDisk(m, plan.Wipe)
		}
		s.w.wait(3 * pledgeTime)
		for _, m := range s.replicas {
			if got := m.process.Replica().ReapNumber(s.partition); got < number || s.mergeCopy(m, old) == nil {
				s.t.Errorf("%s accepts the deleted value, or has the reap number %d instead of %d", m.name, got, number)
			}
		}
	})
}

// Only the replicas know of a round so far. A message from before it then reaches a node that lacks the round's number.
func TestLateRecordAfterNarrowRound(t *testing.T) {
	loseDisks := func(kind plan.FaultKind, count int) func(narrowScene, func()) *machine {
		return func(s narrowScene, heal func()) *machine {
			s.cutBetween(s.replicas[count:], slices.Concat(s.replicas[:count], s.others))
			s.w.crashMachines(s.replicas[:count])
			heal()
			for _, m := range s.replicas[:count] {
				s.loseDisk(m, kind)
				s.runUntil("the replica is admitted", m.process.IsAdmitted)
			}
			s.w.wait(3 * pledgeTime)
			return s.replicas[0]
		}
	}
	for name, prepare := range map[string]func(s narrowScene, heal func()) *machine{
		"a fallback node":    func(s narrowScene, _ func()) *machine { return s.others[0] },
		"a wiped replica":    loseDisks(plan.Wipe, 1),
		"two wiped replicas": loseDisks(plan.Wipe, 2),
		"a new replica": func(s narrowScene, heal func()) *machine {
			heal()
			s.setReplicasOnly(s.others[0], 4)
			s.runUntil("the pledge is withdrawn", func() bool { return !s.isExcused(s.others[0]) })
			s.w.wait(200 * time.Millisecond)
			return s.others[0]
		},
	} {
		t.Run(name, func(t *testing.T) {
			playNarrowScene(t, func(s narrowScene) {
				s.awaitPledges()
				heal := s.cutBetween(s.replicas, s.others)
				old := s.writeAndCopy()
				s.overwriteKey(s.replicas[0], s.key, "")
				s.runUntil("the replicas have confirmed a round", func() bool {
					return !slices.ContainsFunc(s.replicas, func(m *machine) bool { return m.process.Replica().ReapNumber(s.partition) == old.Reap })
				})
				s.w.wait(100 * time.Millisecond) // for the syncs
				if to := prepare(s, heal); s.storeCopy(to, s.replicas[2].id, old) == nil || s.mergeCopy(to, old) == nil {
					s.t.Error("the deleted value has returned")
				}
			})
		})
	}
}

// The fourth owner is sent a record with n=4, and must withdraw its pledge before it accepts the record.
func TestWithdrawalNeedsTwoAnchors(t *testing.T) {
	playNarrowScene(t, func(s narrowScene) {
		s.awaitPledges()
		record := s.writeAndCopy()
		s.w.crashMachines(slices.Concat(s.replicas[2:], s.others[1:]))
		accepts := func() bool {
			_ = s.mergeCopy(s.others[0], record) // a refusal starts the withdrawal
			s.w.wait(3 * pledgeTime)
			return s.mergeCopy(s.others[0], record) == nil
		}
		heal := s.cutBetween(s.others[:1], s.replicas[1:2])
		if accepts() {
			s.t.Error("the node accepts records after one anchor has replied")
		}
		if heal(); !accepts() {
			s.t.Error("the node refuses records although two anchors are reachable")
		}
	})
}

func TestPledgesWaitForAllMembers(t *testing.T) {
	playNarrowScene(t, func(s narrowScene) {
		s.w.crashMachines(s.others[:1])
		s.awaitPledges()
		s.overwriteKey(s.replicas[0], s.key, "")
		if s.w.wait(2 * time.Second); s.isGone() || slices.ContainsFunc(s.others, s.isExcused) {
			s.t.Error("a member is left out, although one has never learned of the bucket")
		}
		s.w.restartMachine(s.others[0])
		s.runUntil("the member has pledged", func() bool { return s.isExcused(s.others[0]) })
	})
}

// A replica leaves right after a narrow round that two members have missed. All must learn its number, and rounds must go on
// without a member that is down.
func TestNarrowRoundsAfterALeave(t *testing.T) {
	playNarrowScene(t, func(s narrowScene) {
		s.awaitPledges()
		heal := s.cutBetween(s.replicas[:1], s.others[1:])
		s.w.wait(virtual.DetectionTime)
		s.deleteAndCollect()
		heal()
		leaving := s.replicas[2]
		number, staying := leaving.process.Replica().ReapNumber(s.partition), without(s.w.machines, leaving)
		s.w.startChange(plan.Fault{Kind: plan.Leave, Node: leaving.index})
		// Members also exchange numbers periodically. Only the merges can spread a number as recent as this one to all of them.
		s.runUntil("the new layout is active", func() bool { return len(leaving.process.Views().Current().Active()) > 1 })
		number += 10
		s.runStep("raise the reap number", func(ctx context.Context) error {
			return leaving.process.Replica().RecoverReapNumber(ctx, s.partition, number)
		})
		s.runUntil("the replica has left", func() bool {
			return !slices.ContainsFunc(staying, func(m *machine) bool { return isMember(m.process.Views().Current(), leaving.id) })
		})
		for _, m := range staying {
			if got := m.process.Replica().ReapNumber(s.partition); got < number {
				s.t.Errorf("%s has merged the partition, but has the reap number %d instead of %d", m.name, got, number)
			}
		}
		s.w.wait(pledgeTime)
		owners := staying[0].process.Views().Current().Owners(ring.Partition(s.partition), pledge.Anchors+1)
		s.replicas[0] = s.w.machines[owners[0]-1]
		s.w.crashMachines([]*machine{leaving, s.w.machines[owners[pledge.Anchors]-1]})
		s.deleteAndCollect()
	})
}

// A member that is down cannot pledge again, so its pledge must outlast the layout. The new node must learn it from the others.
func TestNarrowRoundsAfterAJoinAroundAMember(t *testing.T) {
	playNarrowScene(t, func(s narrowScene) {
		s.awaitPledges()
		down, at := s.others[0], s.replicas[0]
		s.w.crashMachines([]*machine{down})
		joining := s.w.addNode()
		s.runUntil("the new node has started", joining.isInSync)
		s.completeChange(at, rebalance.KindJoin, joining)
		v, shared := at.process.Views().Current(), 0
		for k := range 2 * plan.Partitions {
			s.key = plan.DefaultKey(k)
			if p := v.Partition(s.key.Hash()); !v.Owns(down.id, p, pledge.Anchors) && v.Owns(joining.id, p, pledge.Anchors) {
				s.deleteAndCollect()
				shared++
			}
		}
		if shared == 0 {
			s.t.Error("the new node is a replica of none of the keys")
		}
	})
}

func TestOldReleaseVoidsPledges(t *testing.T) {
	playNarrowScene(t, func(s narrowScene) {
		s.awaitPledges()
		reaper := s.replicas[0]
		s.w.crashMachines(s.others[:2])
		if s.w.wait(pledgeTime); !s.isExcused(s.others[1]) {
			s.t.Error("the pledge of a member that is down must hold")
		}
		store := reaper.process.Store()
		s.runStep("count a start of another release", func(context.Context) error { return store.RaiseStarts(store.Starts() + 1) })
		s.w.crashMachines(s.replicas[:1])
		if s.w.restartMachine(reaper); s.isExcused(s.others[1]) {
			s.t.Error("the node relies on a pledge whose withdrawal it may have missed")
		}
		for _, m := range s.others {
			s.w.restartMachine(m)
		}
		s.runUntil("all have pledged again", func() bool { return s.isExcused(s.others[0]) && s.isExcused(s.others[2]) })
	})
}
