package sim

import (
	"context"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/collections"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/coordinator/wholekey"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/core"
)

// sweepScene is a cluster of five nodes with one key, in a bucket that was never created.
type sweepScene struct {
	director

	key    kv.Key
	holder *machine   // the key's first replica, and the only one for n=1
	others []*machine // in the order of the key's owners
}

// smallNCheckTime outlasts the interval at which nodes check and sync their reports.
const smallNCheckTime = 12 * time.Second

func playSweepScene(t *testing.T, roundTrip time.Duration, play func(sweepScene)) {
	t.Helper()
	trials.SkipUnlessSlow(t)
	p := plan.Plan{Nodes: 5, Keys: 1, RoundTrip: roundTrip, Repairs: core.RepairOptions{OldWrites: time.Second}}
	directPlan(t, p, func(_ *testing.T, w *world, d director) {
		owners := w.ownersOf(w.key(0), kv.MaxN)
		w.wait(2 * time.Second) // the nodes finish the search that follows their start
		play(sweepScene{d, w.key(0), owners[0], owners[1:]})
	})
}

func (s sweepScene) listBucket(at *machine, name string) (sweep *coordinator.Sweep, keys int, err error) {
	sweep = new(coordinator.Sweep)
	err = s.w.runCall("list "+name, func(ctx context.Context) error {
		page, err := at.process.Coordinator().List(ctx, coordinator.List{Bucket: name, Sweep: sweep})
		keys = len(page.Keys)
		return err
	})
	return sweep, keys, err
}

func (s sweepScene) expectKeys(name string, want int, unread ...string) *coordinator.Sweep {
	s.t.Helper()
	sweep, keys, err := s.listBucket(s.others[0], name)
	if err != nil || keys != want || !slices.Equal(sweep.Unread(), unread) {
		s.t.Fatalf("listed %d keys without %v, error %v; want %d keys without %v", keys, sweep.Unread(), err, want, unread)
	}
	return sweep
}

func (s sweepScene) expectRefusal(at *machine) {
	s.t.Helper()
	if _, keys, err := s.listBucket(at, s.key.Bucket); err == nil || !strings.Contains(err.Error(), "try again when all nodes are up") {
		s.t.Fatalf("%s listed %d keys, error %v; want a refusal because of the smaller n", at.name, keys, err)
	}
}

// expectValue reads the key with the defaults at each of the machines.
func (s sweepScene) expectValue(at ...*machine) {
	s.t.Helper()
	for _, m := range at {
		if err := s.checkNotMissed(m, s.key, 3, 2); err != nil {
			s.t.Fatalf("read at %s: %v", m.name, err)
		}
	}
}

func (s sweepScene) crashHolder() { s.w.crashMachines([]*machine{s.holder}) }

func (s sweepScene) cutOffHolder() (heal func()) {
	return narrowScene{director: s.director}.cutBetween([]*machine{s.holder}, s.others)
}

func (s sweepScene) setN(n int) {
	s.runStep("set n", func(ctx context.Context) error {
		_, err := s.holder.process.PutBucket(ctx, s.key.Bucket, bucket.Change{Properties: bucket.Properties{N: n}})
		return err
	})
}

func TestSweepDoesWithoutOneNode(t *testing.T) {
	for _, roundTrip := range []time.Duration{0, 300 * time.Millisecond} {
		playSweepScene(t, roundTrip, func(s sweepScene) {
			s.writeWithQuorum(s.holder, s.key, 3, 2)
			begun := s.expectKeys(s.key.Bucket, 1)
			s.cutOffHolder()
			s.expectKeys(s.key.Bucket, 1, s.holder.name)
			s.runStep("read a key that was listed before the partition", func(ctx context.Context) error {
				return begun.Run(coordinator.Options{}, func(o coordinator.Options) error {
					_, err := s.others[0].process.Coordinator().Get(ctx, coordinator.Get{Options: o, Key: s.key})
					return err
				})
			})
			if got := begun.Unread(); !slices.Equal(got, []string{s.holder.name}) {
				t.Errorf("the read did without %v", got)
			}
			s.w.crashMachines(s.others[1:2])
			if _, _, err := s.listBucket(s.others[0], s.key.Bucket); err == nil {
				t.Error("a listing succeeded without a quorum")
			}
		})
	}
}

// The only replica crashes right after its acknowledgment. The others then restart, and one loses its disk.
func TestSmallNOutlivesItsHolder(t *testing.T) {
	for _, roundTrip := range []time.Duration{0, 300 * time.Millisecond} {
		playSweepScene(t, roundTrip, func(s sweepScene) {
			s.writeWithQuorum(s.holder, s.key, 1, 1)
			s.crashHolder()
			s.expectRefusal(s.others[0])
			s.expectKeys("another", 0, s.holder.name)
			s.w.crashMachines(s.others)
			for _, m := range s.others {
				s.w.restartMachine(m)
			}
			s.w.wait(smallNCheckTime)
			s.expectRefusal(s.others[0])
			s.w.restartMachine(s.holder)
			s.loseDisk(s.others[0], plan.Wipe)
			s.w.wait(3 * smallNCheckTime)
			s.expectKeys(s.key.Bucket, 1)
			s.crashHolder()
			s.expectRefusal(s.others[0])
		})
	}
}

// The holder crashes before it has reported a sloppy write. Like data of an earlier release, the key is then known only to a search
// of the store.
func TestSmallNIsFoundAfterAStart(t *testing.T) {
	playSweepScene(t, 0, func(s sweepScene) {
		heal := s.cutOffHolder()
		s.w.wait(smallNCheckTime)
		s.runStep("write", func(ctx context.Context) error {
			put := coordinator.Put{Key: s.key, Value: []byte("v"), Options: coordinator.Options{N: 1, Sloppy: true}}
			_, err := s.holder.process.Coordinator().Put(ctx, put)
			return err
		})
		s.crashHolder()
		heal()
		s.w.restartMachine(s.holder)
		s.w.wait(smallNCheckTime)
		s.expectValue(s.others...)
		s.crashHolder()
		s.expectRefusal(s.others[0])
	})
}

func TestSmallNIsReadAtOnce(t *testing.T) {
	for _, roundTrip := range []time.Duration{0, 300 * time.Millisecond} {
		playSweepScene(t, roundTrip, func(s sweepScene) {
			s.writeWithQuorum(s.holder, s.key, 1, 1)
			s.expectValue(s.others...)
			if r, _, err := s.others[0].process.Replica().Inspect(s.key); err != nil || !r.Absent() {
				t.Errorf("the second replica has %v, error %v", r, err)
			}
		})
	}
}

// One node cannot learn of the smaller n, and reads a quorum of the others.
func TestUnannouncedSmallNNeedsTheQuorum(t *testing.T) {
	playSweepScene(t, 0, func(s sweepScene) {
		narrowScene{director: s.director}.cutBetween([]*machine{s.holder}, s.others[1:2])
		for _, limit := range []time.Duration{250 * time.Millisecond, 50 * time.Millisecond} {
			begun := s.w.sched.Now()
			if s.writeWithQuorum(s.holder, s.key, 1, 1); s.w.sched.Now()-begun > limit {
				t.Errorf("the write took %v, want at most %v", s.w.sched.Now()-begun, limit)
			}
		}
		s.expectValue(s.others[1])
		s.w.wait(smallNCheckTime) // the announcement fails
		s.cutOffHolder()
		err := s.w.runCall("write", func(ctx context.Context) error {
			_, err := s.holder.process.Coordinator().Put(ctx, coordinator.Put{Key: s.key, Options: coordinator.Options{N: 1}})
			return err
		})
		if err == nil || !strings.Contains(err.Error(), "also needs the quorum for n=3") {
			t.Errorf("a write on an isolated replica: %v", err)
		}
	})
}

// Once all nodes know, a write with n=1 needs no other node.
func TestAnnouncedSmallNNeedsOneReplica(t *testing.T) {
	playSweepScene(t, 0, func(s sweepScene) {
		s.writeWithQuorum(s.holder, s.key, 1, 1)
		s.cutOffHolder()
		s.w.wait(smallNCheckTime)
		s.writeWithQuorum(s.holder, s.key, 1, 1)
	})
}

// A sloppy delete finds the only copy if it can, and succeeds without it too.
func TestSloppyDeleteOfSmallN(t *testing.T) {
	playSweepScene(t, 0, func(s sweepScene) {
		remove := func(ctx context.Context) error {
			o := coordinator.Options{Sloppy: true, W: quorum.One}
			_, err := s.others[0].process.Coordinator().Put(ctx, coordinator.Put{Key: s.key, Tombstone: true, Overwrite: true, Options: o})
			return err
		}
		s.writeWithQuorum(s.holder, s.key, 1, 1)
		s.runStep("delete", remove)
		s.expectKeys(s.key.Bucket, 0)
		narrowScene{director: s.director}.cutBetween(s.others[:1], append(slices.Clone(s.others[1:]), s.holder))
		s.runStep("delete on an isolated replica", remove)
	})
}

func TestNewNodeKnowsSmallN(t *testing.T) {
	playSweepScene(t, 0, func(s sweepScene) {
		s.writeWithQuorum(s.holder, s.key, 1, 1)
		newcomer := s.w.addNode()
		s.runUntil("the new node serves requests", func() bool { return newcomer.process != nil && newcomer.process.TableStatus().Known })
		if got := newcomer.process.ListSmallerN(); !slices.Contains(got, 1) {
			t.Errorf("the new node knows of the factors %v", got)
		}
	})
}

// A write with the bucket's n adds a sibling, so the only record with the first value no longer has a smaller n.
func TestSmallNEndsOnlyAfterARepair(t *testing.T) {
	trials.SkipUnlessSlow(t)
	directPlan(t, plan.Plan{Nodes: 3, Keys: 1, Repairs: core.RepairOptions{Exchange: time.Hour}}, func(_ *testing.T, w *world, d director) {
		key := w.key(0)
		owners := w.ownersOf(key, 3)
		w.wait(smallNCheckTime)
		d.writeWithQuorum(owners[0], key, 1, 1)
		d.writeWithQuorum(owners[1], key, 3, 3)
		d.runUntil("the report is withdrawn", func() bool { return len(owners[1].process.ListSmallerN()) == 0 })
		if r, _, err := owners[1].process.Replica().Inspect(key); err != nil || len(r.Live) != 2 {
			t.Errorf("the second replica has %v, error %v; want both values", r, err)
		}
	})
}

func TestSmallNMovesWithItsKey(t *testing.T) {
	playSweepScene(t, 0, func(s sweepScene) {
		s.writeWithQuorum(s.others[0], s.key, 1, 1)
		newcomer := s.w.addNode()
		s.completeChange(s.others[0], rebalance.KindJoin, newcomer)
		s.completeChange(s.others[0], rebalance.KindLeave, s.holder)
		s.w.wait(smallNCheckTime)
		s.w.crashMachines(s.others[:1])
		s.expectRefusal(newcomer)
	})
}

func TestSmallNEndsWithItsKeys(t *testing.T) {
	for name, c := range map[string]struct {
		change func(sweepScene)
		keys   int
	}{
		"overwritten": {func(s sweepScene) { s.overwriteKey(s.holder, s.key, "new") }, 1},
		"migrated":    {func(s sweepScene) { s.setN(4) }, 1},
		"lost":        {func(s sweepScene) { s.loseDisk(s.holder, plan.Wipe) }, 0},
	} {
		t.Run(name, func(t *testing.T) {
			playSweepScene(t, 0, func(s sweepScene) {
				s.writeWithQuorum(s.holder, s.key, 1, 1)
				c.change(s)
				s.w.wait(5 * smallNCheckTime)
				s.crashHolder()
				s.expectKeys(s.key.Bucket, c.keys, s.holder.name)
			})
		})
	}
}

func TestSmallNStaysWhileAKeyRemains(t *testing.T) {
	playSweepScene(t, 0, func(s sweepScene) {
		second := kv.Key{Bucket: s.key.Bucket, Name: "x"}
		for s.w.ownersOf(second, 1)[0] != s.holder {
			second.Name += "x"
		}
		s.writeWithQuorum(s.holder, s.key, 1, 1)
		s.writeWithQuorum(s.holder, second, 1, 1)
		s.overwriteKey(s.holder, second, "new")
		s.w.wait(smallNCheckTime)
		s.crashHolder()
		s.expectRefusal(s.others[0])
	})
}

// While n is changing, listings gather a quorum for the old n too.
func TestSmallNExcludesTheOldN(t *testing.T) {
	playSweepScene(t, 0, func(s sweepScene) {
		s.setN(5)
		s.writeWithQuorum(s.holder, s.key, 3, 2)
		s.crashHolder()
		s.expectKeys(s.key.Bucket, 1, s.holder.name)
	})
}

// A client still specifies the old n after the key's node has migrated its records, but before all others have.
func TestSmallNWrittenBehindAMigration(t *testing.T) {
	playSweepScene(t, 0, func(s sweepScene) {
		s.setN(5)
		var at *machine
		s.runUntil("one node has migrated", func() bool {
			for _, at = range s.w.machines {
				if e, _ := at.process.Buckets().Get(s.key.Bucket); slices.Contains(e.Migrated, at.id) {
					return true
				}
			}
			return false
		})
		for s.w.ownersOf(s.key, 1)[0] != at {
			s.key.Name += "x"
		}
		s.writeWithQuorum(at, s.key, 3, 1)
		s.w.waitForNewN()
		s.w.wait(2 * smallNCheckTime)
		owners := s.w.ownersOf(s.key, 5)
		r, _, _ := owners[2].process.Replica().Inspect(s.key)
		if factors := owners[4].process.ListSmallerN(); r.NMax < 5 && !slices.Contains(factors, 3) {
			t.Errorf("the record has kept n=%d, but the reports have the factors %v", r.NMax, factors)
		}
	})
}

func TestSmallNAwaitsTheMigrationToHomes(t *testing.T) {
	playSweepScene(t, 0, func(s sweepScene) {
		s.writeWithQuorum(s.holder, s.key, 1, 1)
		s.crashHolder()
		table := s.others[0].process.Buckets()
		for _, name := range []string{s.key.Bucket, "another"} { // as if the holder had crashed just after the check of all members
			table, _ = table.Put(name, bucket.Change{Home: true, DefaultN: 3}, s.others[0].id, time.Now())
			table = table.MarkLeaderless(name, true)
		}
		for _, m := range s.others {
			s.runStep("turn homes on", func(context.Context) error { return m.process.MergeBucketTable(table) })
		}
		s.expectRefusal(s.others[0])
		s.expectKeys("another", 0)
		s.w.restartMachine(s.holder)
		s.w.wait(3 * smallNCheckTime)
		s.crashHolder()
		s.expectKeys(s.key.Bucket, 1)
	})
}

// A failed delete has removed a key's data on one replica. The next drop must finish the job, although its reads find nothing.
func TestDropFinishesAFailedDelete(t *testing.T) {
	for _, item := range []kv.Item{{}, {Kind: kv.ItemSet, Name: "m"}} {
		playSweepScene(t, 0, func(s sweepScene) {
			mutate := func(verb kv.Verb, w quorum.Count) {
				s.runStep("change the key", func(ctx context.Context) error {
					m := coordinator.Mutation{Options: coordinator.Options{W: w}, Key: s.key, Ops: []kv.Op{{Verb: verb, Item: item}}}
					_, err := s.holder.process.Coordinator().Mutate(ctx, m)
					return err
				})
			}
			mutate(kv.VerbSet, quorum.All)
			narrowScene{director: s.director}.cutBetween([]*machine{s.holder}, s.others[:2])
			mutate(kv.VerbRemove, quorum.One)
			c := collections.Store{Sampler: coordinator.Sampler{Coordinator: s.others[2].process.Coordinator()}}
			s.runStep("drop", func(ctx context.Context) error {
				page, err := c.List(ctx, coordinator.List{Bucket: s.key.Bucket, Sweep: new(coordinator.Sweep), PartlyRemoved: true})
				for i := 0; i < len(page.Keys) && err == nil; i++ {
					target := wholekey.Target{Options: coordinator.Options{R: quorum.All}, Key: s.key, IsInDoubt: page.Keys[i].IsDisputed}
					_, err = wholekey.Delete(ctx, c, target)
				}
				return err
			})
			s.crashHolder()
			s.expectKeys(s.key.Bucket, 0, s.holder.name)
		})
	}
}

func TestDropListsAMajority(t *testing.T) {
	playSweepScene(t, 0, func(s sweepScene) {
		narrowScene{director: s.director}.cutBetween([]*machine{s.holder}, s.others[:2]) // it still reaches a replica of each partition
		s.writeWithQuorum(s.others[0], s.key, 3, 2)
		err := s.w.runCall("list", func(ctx context.Context) error {
			l := coordinator.List{Options: coordinator.Options{R: quorum.One}, Bucket: s.key.Bucket, PartlyRemoved: true}
			_, err := s.holder.process.Coordinator().List(ctx, l)
			return err
		})
		if err == nil {
			t.Error("a drop has relied on a replica that missed the write")
		}
	})
}
