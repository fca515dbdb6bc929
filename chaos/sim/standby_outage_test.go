package sim

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/kv"
)

// In these scenes, the repository is lost while the nodes of a standby hold different restore points.

// changeKeys removes a key without a tombstone, and adds three, so that no two restore points are equal.
func (r *standbyRun) changeKeys() {
	state := r.primary.state
	gone := slices.MinFunc(slices.Collect(maps.Keys(state.records)), kv.Key.Compare)
	next := recordedState{records: make(map[kv.Key]backup.Record)}
	for key, record := range state.records {
		if key != gone {
			next = next.addRecord(key, record.Record)
		}
	}
	for i := range 3 {
		key := r.findKey(switchedDB, fmt.Sprint("change", r.nextID(), ".", i))
		next = next.addRecord(key, foreignRecord(key, false).Record)
	}
	r.showState(next, 4*time.Second)
}

// loseRepository stops all nodes, and starts the given ones again without their repository.
func (r *standbyRun) loseRepository(survivors ...*machine) {
	r.triggers = nil
	for _, m := range r.machines {
		r.crashNode(m)
	}
	r.check(r.primary.Remove(r.t.Context(), ""))
	r.changePrimary(func(p *replayedPrimary) { p.isUnreachable = true })
	for _, m := range survivors {
		r.startNode(m)
	}
	r.wait(3 * time.Second)
}

// awaitPromoted waits until all nodes that are up have restarted as members, and have had time to catch up.
func (r *standbyRun) awaitPromoted() {
	r.t.Helper()
	isPending := func(m *machine) bool { return r.standbys[m] != nil }
	if !r.waitUntil(time.Minute, func() bool { return !slices.ContainsFunc(r.machines, isPending) }) {
		r.t.Fatal("the promotion does not finish")
	}
	r.wait(time.Minute)
}

// expectServed checks that quorum reads find every key of the promoted point, and that no node has any other key.
func (r *standbyRun) expectServed(at *machine) {
	r.t.Helper()
	r.awaitPromoted()
	want := r.findPromotedState()
	for _, key := range slices.SortedFunc(maps.Keys(want.records), kv.Key.Compare) {
		var got coordinator.GetResult
		get := coordinator.Get{Key: key}
		if want.records[key].Record.NMax == 1 {
			get.N = 1
		}
		err := r.runRequest("read", func(ctx context.Context) (err error) {
			got, err = at.process.Coordinator().Get(ctx, get)
			return err
		})
		if err != nil || len(got.Values) == 0 {
			r.t.Fatalf("%v is not served: %v", key, err)
		}
	}
	for _, m := range r.machines {
		for key := range r.recordDigestsOf(m) {
			if want.records[key].Digest == 0 {
				r.t.Fatalf("%s has %v, which is not in the promoted point", m.name, key)
			}
		}
	}
	if problem := r.describeUnserved(at); problem != "" {
		r.t.Errorf("the status reports: %s", problem)
	}
}

// describeUnserved returns what makes starling standby promote fail at a promoted node.
func (r *standbyRun) describeUnserved(at *machine) (problem string) {
	s := r.openStandby(at.process.Core)
	s.Connect(at.process.endpoint, at.Alive)
	r.check(r.runRequest("status", func(ctx context.Context) error {
		problem = s.Status(ctx).Unserved
		return nil
	}))
	return problem
}

// Each node stops at its own time, often in the middle of a step. In between, the follower restarts and backups replace the chain.
func TestStandbyPromotesWithoutRepository(t *testing.T) {
	trials.SkipUnlessSlow(t)
	for i := range cmp.Or(*seedsFlag, runCount(12, 60)) {
		seed := *fromFlag + i
		synctest.Test(t, func(t *testing.T) {
			r := newStandbyRun(t, seed, make(map[string]int))
			defer r.stopAll()
			defer func() {
				if t.Failed() {
					t.Logf("seed %d", seed)
				}
			}()
			r.scatterNodes()
			down := pickOne(r.rng, r.machines...)
			survivors := without(r.machines, down)
			r.loseRepository(survivors...)
			m, oldest := pickOne(r.rng, survivors...), time.Now()
			for _, other := range survivors {
				if p := r.standbys[other].LocalStatus().Point; p == nil {
					t.Fatalf("%s has lost its restore point", other.name)
				} else if p.Ended.Before(oldest) {
					oldest = p.Ended
				}
			}
			point, err := r.promoteAt(m, true)
			if err != nil || point.Ended.Before(oldest) {
				t.Fatalf("got %v and %v, want a point of %v or later", point, err, oldest)
			}
			if r.noteDecision(point); r.oneIn(2) {
				r.interruptNode(pickOne(r.rng, survivors...))
			}
			r.expectServed(m)
			r.startNode(down)
			r.expectServed(down)
		})
	}
}

func (r *standbyRun) scatterNodes() {
	r.primary.state.records = make(map[kv.Key]backup.Record)
	r.addKeys("first", 10)
	stopFollower := r.primary.startFollower()
	defer func() { stopFollower() }()
	r.wait(time.Millisecond)
	r.startAllNodes()
	for range 2 * len(r.machines) {
		if m := pickOne(r.rng, r.machines...); r.standbys[m] != nil {
			r.afterSteps(m, 1+r.rng.IntN(12), func() { r.crashNode(m) })
		}
		switch r.changeKeys(); r.rng.IntN(5) {
		case 0:
			stopFollower()
			r.changeKeys()
			r.takeBackup()
			r.wait(15 * time.Second)
			stopFollower = r.primary.startFollower()
			r.wait(15 * time.Second)
		case 1:
			r.wait(70 * time.Second) // long enough for the nodes to trim their undo logs
		}
	}
}

// interruptNode restarts a node that may be on its way to the decided point.
func (r *standbyRun) interruptNode(m *machine) {
	if r.wait(r.between(0, 20*time.Millisecond)); r.standbys[m] != nil {
		r.crashNode(m)
		r.startNode(m)
	}
}

// All replicas lose power in the middle of the same step.
func TestStandbyUndoesUnfinishedStep(t *testing.T) {
	playStandbyScene(t, func(r *standbyRun, m *machine, stopFollower func()) {
		r.startAllNodes()
		stopFollower()
		r.wait(3 * time.Second)
		before := r.primary.state
		r.addKeys("second", 60)
		r.takeBackup()
		r.waitUntil(time.Minute, func() bool {
			for _, replica := range r.owners[:3] {
				if len(r.recordDigestsOf(replica)) > len(before.records)+20 {
					r.crashNode(replica)
				}
			}
			return !slices.ContainsFunc(r.owners[:3], func(m *machine) bool { return m.process != nil })
		})
		r.loseRepository(r.machines...)
		r.expectState(m, before, "connection refused")
		r.expectPromotion(m, true, before)
		r.expectServed(m)
	})
}

// One node stops, and the others go on for some time. Another node is down during the promotion, or a bucket has n=1, or neither.
func TestStandbyGoesBackOnlyForAReason(t *testing.T) {
	for name, c := range map[string]struct {
		lag                 time.Duration
		smallN              int // the n with which the key of a bucket with n=1 was written; -1 if that bucket is empty
		isOneDown, goesBack bool
		hasOwnN             bool // a request has written a key with n=1
	}{
		"to spare a node the quarantine": {goesBack: true},
		"not far for that":               {lag: 3 * time.Minute},
		"for a quorum":                   {lag: 3 * time.Minute, isOneDown: true, goesBack: true},
		"for an only replica":            {lag: 3 * time.Minute, smallN: 1, goesBack: true},
		"for the only one that is read":  {lag: 3 * time.Minute, smallN: 3, goesBack: true},
		"for the n of a request":         {lag: 3 * time.Minute, hasOwnN: true, goesBack: true},
		"not for an empty bucket":        {lag: 3 * time.Minute, smallN: -1},
	} {
		t.Run(name, func(t *testing.T) {
			playStandbyScene(t, func(r *standbyRun, behind *machine, stopFollower func()) {
				if c.smallN != 0 {
					r.addBucketWithOneReplica(c.smallN)
				} else if c.hasOwnN {
					r.addKeyWithN(1)
				}
				r.startAllNodes()
				want, survivors := r.primary.state, r.machines
				r.crashNode(behind)
				r.changeKeys()
				r.wait(c.lag)
				if stopFollower(); !c.goesBack {
					want = r.primary.state
				}
				if c.isOneDown {
					survivors = without(r.machines, r.owners[2])
				}
				r.loseRepository(survivors...)
				r.expectPromotion(r.owners[1], true, want)
				r.expectServed(r.owners[1])
				r.startNode(r.owners[2])
				if r.expectServed(r.owners[2]); c.goesBack && r.counts["quarantines"] > 0 {
					t.Error("a node has moved its records to quarantine")
				}
			})
		})
	}
}

// addBucketWithOneReplica adds a bucket with n=1. If n is positive, the bucket has a key that was written with that n.
// Its name sorts last, so that changeKeys does not delete the key.
func (r *standbyRun) addBucketWithOneReplica(n int) {
	r.changePrimary(func(p *replayedPrimary) {
		p.catalog.Buckets = append(p.catalog.Buckets, []byte(`{"bucket":"unreplicated","n":1}`))
	})
	if n > 0 {
		r.addKeyWithN(n)
	}
}

func (r *standbyRun) addKeyWithN(n int) {
	key := r.findInPartition(func(name string) kv.Key { return kv.Key{Bucket: "unreplicated", Name: name} })
	record := foreignRecord(key, false).Record
	record.NMax, record.Live[0].Value.N = uint8(n), uint8(n)
	r.showState(r.primary.state.addRecord(key, record), 4*time.Second)
}

// A node is down, but no key depends on it.
func TestStandbyIgnoresEmptyBucket(t *testing.T) {
	playStandbyScene(t, func(r *standbyRun, down *machine, stopFollower func()) {
		r.addBucketWithOneReplica(-1)
		r.startAllNodes()
		stopFollower()
		r.loseRepository(without(r.machines, down)...)
		r.expectPromotion(r.owners[1], true, r.primary.state)
		r.wait(20 * time.Second)
		if problem := r.describeUnserved(r.owners[1]); problem != "" {
			t.Errorf("the status reports: %s", problem)
		}
	})
}

// The repository accepts requests but never responds, so no node reports a problem.
func TestStandbyDoesNotCountOnHangingRepository(t *testing.T) {
	playStandbyScene(t, func(r *standbyRun, behind *machine, stopFollower func()) {
		r.startAllNodes()
		want, m := r.primary.state, r.owners[1]
		r.crashNode(behind)
		r.changeKeys()
		stopFollower()
		r.wait(3 * time.Second)
		r.takeBackup()
		r.changePrimary(func(p *replayedPrimary) { p.delay = time.Hour })
		r.crashNode(r.owners[2])
		r.startNode(behind)
		r.expectPromotion(m, true, want)
		r.expectServed(m)
	})
}

func TestStandbyReportsUnservedData(t *testing.T) {
	for _, hasSmallN := range []bool{false, true} {
		playStandbyScene(t, func(r *standbyRun, down *machine, stopFollower func()) {
			if hasSmallN {
				r.addBucketWithOneReplica(1)
			}
			r.startAllNodes()
			stopFollower()
			r.loseRepository(without(r.machines, down)...)
			m, want := r.owners[1], "n=1"
			if !hasSmallN {
				r.damageLeaf(r.owners[2])
				r.wait(3 * time.Second)
				want = "n=3"
			}
			r.expectPromotion(m, true, r.primary.state)
			r.wait(20 * time.Second)
			if got := r.describeUnserved(m); !strings.Contains(got, want) {
				t.Errorf("got %q, want a problem with %s", got, want)
			}
			r.startNode(down)
			r.expectServed(m)
		})
	}
}

// A node misses the promotion, and is removed. That loses data only if the node had the only replica of a key.
func TestStandbyReportsRemovedReplica(t *testing.T) {
	for name, c := range map[string]struct {
		addData func(*standbyRun)
		isLost  bool
	}{
		"bucket with n=1":  {func(r *standbyRun) { r.addBucketWithOneReplica(1) }, true},
		"request with n=1": {func(r *standbyRun) { r.addKeyWithN(1) }, true},
		"request with n=2": {func(r *standbyRun) { r.addKeyWithN(2) }, false},
		"empty bucket":     {func(r *standbyRun) { r.addBucketWithOneReplica(-1) }, false},
	} {
		t.Run(name, func(t *testing.T) {
			playStandbyScene(t, func(r *standbyRun, dead *machine, stopFollower func()) {
				c.addData(r)
				r.startAllNodes()
				stopFollower()
				r.loseRepository(without(r.machines, dead)...)
				m := r.owners[1]
				r.expectPromotion(m, true, r.primary.state)
				r.awaitPromoted()
				director{t: r.t, w: r.world}.completeChange(m, rebalance.KindRemove, dead)
				r.wait(time.Minute)
				if got := r.describeUnserved(m); (got != "") != c.isLost || (c.isLost && !strings.Contains(got, "n=1 may be missing")) {
					r.t.Errorf("the status reports %q, want a loss: %v", got, c.isLost)
				}
			})
		})
	}
}

func TestStandbyTrimsUndoLog(t *testing.T) {
	playStandbyScene(t, func(r *standbyRun, m *machine, stopFollower func()) {
		countEntries := func() int { return len(r.listUndoEntries(m, "")) }
		r.startAllNodes()
		r.changeKeys()
		stopFollower()
		r.wait(30 * time.Second) // a promotion may still be voting on an earlier point
		before := countEntries()
		if r.wait(2 * time.Minute); before == 0 || countEntries() > 0 {
			t.Errorf("the undo log had %d entries, and has %d although all nodes have the same point", before, countEntries())
		}
		r.changeKeys()
		r.takeBackup()
		r.expectPromotion(m, false, r.primary.state)
		if countEntries() > 0 {
			t.Error("a promoted node keeps its undo log")
		}
	})
}

// listUndoEntries returns the names of a node's metadata entries below standby/undo/.
func (r *standbyRun) listUndoEntries(m *machine, prefix string) (names []string) {
	r.check(m.process.Store().ScanMeta("standby/undo/"+prefix, func(name string, _ []byte) error {
		names = append(names, name)
		return nil
	}))
	return names
}

func (r *standbyRun) removeMetadata(m *machine, names []string) {
	for _, name := range names {
		r.check(m.process.Store().SubmitMeta(name, func([]byte) ([]byte, error) { return nil, nil }, true, r.check))
	}
	r.wait(time.Second)
}

// Release 0.6 takes steps without logging them. A node that has run it in between must not offer the points of its log.
func TestStandbyDiscardsOutdatedUndoLog(t *testing.T) {
	playStandbyScene(t, func(r *standbyRun, m *machine, stopFollower func()) {
		r.changeKeys()
		stopFollower()
		r.wait(3 * time.Second)
		headers := r.listUndoEntries(m, "header/")
		r.removeMetadata(m, headers[len(headers)-1:])
		if r.loseRepository(m); len(r.listUndoEntries(m, "")) > 0 {
			t.Error("the log is still there")
		}
	})
}

// A node that has not really gone back must not start with the keys of its later point.
func TestStandbyVerifiesUndoneStep(t *testing.T) {
	playStandbyScene(t, func(r *standbyRun, m *machine, stopFollower func()) {
		r.startAllNodes()
		want := r.primary.state
		r.crashNode(r.owners[1])
		r.changeKeys()
		stopFollower()
		r.wait(3 * time.Second)
		r.removeMetadata(m, slices.DeleteFunc(r.listUndoEntries(m, "records/"), func(name string) bool { return strings.HasSuffix(name, "/0") }))
		r.loseRepository(r.machines...)
		r.expectPromotion(m, true, want)
		r.expectServed(m)
	})
}
