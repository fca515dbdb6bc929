package sim

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

// playReleaseScene plays a scene in a new cluster of three nodes, whose gate must be open from the start.
func playReleaseScene(t *testing.T, play func(*testing.T, *linearRun)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		r := newLinearRun(1, LinearConfig{}, 3)
		r.start()
		defer r.stop()
		for _, m := range r.owners {
			checkOldestRelease(t, "in a new cluster", m, release.Current)
		}
		play(t, r)
	})
}

func checkOldestRelease(t *testing.T, when string, m *machine, want release.Number) {
	t.Helper()
	if got := m.process.OldestRelease(); got != want {
		t.Errorf("%s, the oldest release at %s is %v, want %v", when, m.name, got, want)
	}
}

// A member that stays down must not turn off new features, even at a node that restarts or that has never met it.
func TestReleaseOfADownMember(t *testing.T) {
	playReleaseScene(t, func(t *testing.T, r *linearRun) {
		t.Helper()
		r.wait(time.Second)
		r.startFault(plan.Kill, r.owners[2], nil, time.Hour)
		for i, kind := range []plan.FaultKind{plan.Blackout, plan.Wipe} {
			r.startFault(kind, r.owners[i], nil, time.Second)
			r.wait(5 * time.Second)
			checkOldestRelease(t, "after a "+string(kind), r.owners[i], release.Current)
		}
	})
}

func TestOldNodeClosesTheGate(t *testing.T) {
	playReleaseScene(t, func(t *testing.T, r *linearRun) {
		t.Helper()
		r.putBucket(ungroupedDB, true)
		m, key := r.owners[0], r.findKey(ungroupedDB, "k")
		meet := func(id kv.NodeID, n release.Number) { m.process.NoteRelease(transport.Hello{Node: id, Release: n}) }
		read := func(ctx context.Context) error {
			_, err := m.process.Coordinator().Query(ctx, coordinator.Query{Key: key})
			return err
		}
		meet(12345, release.Previous)
		checkOldestRelease(t, "with an old non-member", m, release.Previous)
		r.wait(2 * time.Second)
		checkOldestRelease(t, "after it has stopped", m, release.Current)
		meet(r.owners[1].id, release.Previous)
		checkOldestRelease(t, "after a rollback", m, release.Previous)

		meet(r.owners[2].id, release.Previous-1)
		if err := r.runRequest("read", read); err == nil || !strings.Contains(err.Error(), release.DescribeUpgradePath()) {
			t.Errorf("with three releases, a linearizable read returned %v", err)
		}
		if err := r.runRequest("bucket change", func(ctx context.Context) error {
			_, err := m.process.PutBucket(ctx, "b", bucket.Change{Properties: bucket.Properties{ReplicasOnly: true}})
			return err
		}); err == nil || !strings.Contains(err.Error(), release.DescribeUpgradePath()) {
			t.Errorf("with three releases, a change of a bucket returned %v", err)
		}
		meet(r.owners[1].id, release.Current)
		if err := r.runRequest("read", read); err != nil {
			t.Errorf("with a member that all others refuse: %v", err)
		}
	})
}

// All nodes must turn the new features on when the last one is upgraded, and off when it is rolled back.
func TestGateFollowsUpgradeAndRollback(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newLinearRun(1, LinearConfig{Upgrades: true}, 3)
		r.start()
		defer r.stop()
		for _, want := range []release.Number{release.Previous, release.Current, release.Previous, release.Current} {
			r.wait(5 * time.Second)
			for _, m := range r.machines {
				checkOldestRelease(t, fmt.Sprint("at ", r.sched.Now()), m, want)
			}
			r.startFault(plan.Kill, r.machines[r.plan.UpgradedNode-1], nil, time.Second)
		}
	})
}

func TestLinearizableDuringUpgrade(t *testing.T) {
	trials.SkipUnlessSlow(t)
	for seed := range runCount(8, 100) {
		if r := RunLinear(t, seed, LinearConfig{Upgrades: true}); r.Failure != "" {
			t.Fatalf("seed %d, scene %s: %sreplay it: %s -sim.upgrade", seed, r.Scene, r.Failure, linearReplayCommand(seed))
		}
	}
}
