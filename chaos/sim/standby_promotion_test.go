package sim

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/node/standby"
)

func (r *standbyRun) startAllNodes() {
	for _, m := range r.machines {
		r.startNode(m)
	}
	r.wait(3 * time.Second)
}

func (r *standbyRun) changePrimary(change func(*replayedPrimary)) {
	defer r.primary.lock()()
	change(r.primary)
}

// listFiles returns the files with a prefix, except for those of an earlier listing.
func (r *standbyRun) listFiles(prefix string, earlier ...repository.File) []repository.File {
	files, err := r.primary.List(r.t.Context(), prefix)
	r.check(err)
	return slices.DeleteFunc(files, func(f repository.File) bool { return slices.Contains(earlier, f) })
}

func (r *standbyRun) removeFiles(files []repository.File) {
	for _, f := range files {
		r.check(r.primary.Remove(r.t.Context(), f.Name))
	}
}

func (r *standbyRun) takeBackup() {
	r.wait(10 * time.Millisecond)
	_, err := r.primary.createBackup(r.t.Context(), nil, false)
	r.check(err)
}

func (r *standbyRun) promoteAt(m *machine, isForced bool) (point *standby.Point, err error) {
	s, ctx := r.standbys[m], m.process.endpoint.Lifetime
	r.running++
	r.requests.Go(func() {
		point, err = s.Promote(ctx, isForced)
		r.sched.Post("promotion", func(uint64) { r.running-- })
	})
	r.waitUntil(2*standby.PromoteTimeout, func() bool { return r.running == 0 })
	return point, err
}

func (r *standbyRun) expectRefusal(m *machine, reason string) {
	r.t.Helper()
	if _, err := r.promoteAt(m, false); !strings.Contains(fmt.Sprint(err), reason) {
		r.t.Fatalf("got %v, want a refusal with %q", err, reason)
	}
}

func (r *standbyRun) expectPromotion(m *machine, isForced bool, want recordedState) {
	r.t.Helper()
	point, err := r.promoteAt(m, isForced)
	if err != nil {
		r.t.Fatal(err)
	}
	if r.noteDecision(point); r.findPromotedState().tree != want.tree {
		r.t.Errorf("the promoted point has %d records, want %d", point.Records, len(want.records))
	}
	if !r.waitUntil(time.Minute, func() bool { return r.promoted[m] }) {
		r.t.Error("the promotion does not finish")
	}
}

// The standby follows the second of two followers. The first one, whose backup is old, stops last.
func TestStandbyNeverGoesBack(t *testing.T) {
	for _, isDamaged := range []bool{false, true} {
		playStandbyScene(t, func(r *standbyRun, m *machine, stopFirst func()) {
			early, firstBackups := r.listFiles("segments/")[0].Name, r.listFiles("backups/")
			r.addKeys("second", 3)
			r.wait(100 * time.Millisecond)
			stopSecond := r.primary.startFollower()
			r.wait(time.Millisecond)
			r.crashNode(m)
			for _, other := range r.machines {
				if other != m {
					r.startNode(other)
				}
			}
			r.wait(3 * time.Second)
			stopSecond()
			want := r.primary.state
			r.addKeys("third", 1)
			stopFirst()
			if m = r.owners[1]; isDamaged {
				r.check(r.primary.Put(r.t.Context(), early, []byte("damage")))
				r.removeFiles(r.listFiles("backups/", firstBackups...)) // so that a node cannot reload a point that it has given up
				r.expectRefusal(m, "checksum")
				r.expectState(m, want, "checksum")
			} else {
				want = r.primary.state
			}
			r.expectPromotion(m, isDamaged, want)
		})
	}
}

func TestStandbyNoticesLossInNewChain(t *testing.T) {
	for _, dir := range []string{"segments/", "backups/"} {
		playStandbyScene(t, func(r *standbyRun, m *machine, stopFollower func()) {
			stopFollower()
			r.wait(3 * time.Second)
			r.crashNode(m)
			before, old := r.primary.state, r.listFiles(dir)
			stop := r.primary.startFollower()
			r.wait(time.Millisecond)
			r.addKeys("second", 1)
			stop()
			r.removeFiles(r.listFiles(dir, old...)[:1])
			r.startAllNodes()
			r.expectState(m, before, "is missing")
			r.expectRefusal(m, "is missing")
		})
	}
}

func TestStandbyNoticesLongGap(t *testing.T) {
	playStandbyScene(t, func(r *standbyRun, m *machine, stopFollower func()) {
		r.crashNode(m)
		r.wait(time.Minute)
		stopFollower()
		r.removeFiles(r.listFiles("segments/")[90:110])
		r.startAllNodes()
		r.expectRefusal(m, "is missing")
	})
}

func TestStandbyRefusesToLoseTokens(t *testing.T) {
	playStandbyScene(t, func(r *standbyRun, m *machine, stopFollower func()) {
		tokens := access.Table{}.Set(true, 1, time.Now()).Append(nil)
		r.changePrimary(func(p *replayedPrimary) { p.catalog.Access = tokens })
		r.startAllNodes()
		stopFollower()
		r.primary.catalog.Access = nil
		r.takeBackup()
		r.expectRefusal(m, "--with-tokens")
		r.crashNode(m)
		r.startAllNodes()
		r.expectRefusal(m, "--with-tokens")
		r.primary.catalog.Access = tokens
		r.takeBackup()
		r.expectPromotion(m, false, r.primary.state)
	})
}

func TestStandbyNoticesSlowFollower(t *testing.T) {
	playStandbyScene(t, func(r *standbyRun, m *machine, stopFollower func()) {
		stopFollower()
		r.primary.every = 30 * time.Second
		stop := r.primary.startFollower()
		defer stop()
		r.startAllNodes()
		r.expectRefusal(m, "still running")
		r.takeBackup()
		r.expectRefusal(m, "still running")
		stop()
		began := time.Now()
		if r.expectPromotion(m, false, r.primary.state); time.Since(began) > 10*time.Second {
			r.t.Errorf("a planned switch takes %v", time.Since(began))
		}
	})
}

// The node that is not a replica needs no pack, so it loads the damaged backup. The others must not be bound to its point.
func TestStandbyFallsBackToIntactBackup(t *testing.T) {
	playStandbyScene(t, func(r *standbyRun, _ *machine, stopFollower func()) {
		stopFollower()
		before, old := r.primary.state, r.listFiles("packs/")
		r.addKeys("second", 1)
		r.takeBackup()
		r.removeFiles(r.listFiles("packs/", old...))
		r.startAllNodes()
		r.expectState(r.owners[1], before, "no such file")
		r.expectRefusal(r.findNonReplica(), "cannot reach the latest")
		r.expectPromotion(r.findNonReplica(), true, before)
	})
}

func (r *standbyRun) findNonReplica() *machine {
	return r.machines[slices.IndexFunc(r.machines, func(m *machine) bool { return !slices.Contains(r.owners[:3], m) })]
}

// Some of the new keys share a Merkle leaf with old ones, whose pack is gone.
func TestStandbyReadsOnlyChangesOfBackup(t *testing.T) {
	playStandbyScene(t, func(r *standbyRun, _ *machine, stopFollower func()) {
		r.startAllNodes()
		stopFollower()
		old := r.listFiles("packs/")
		r.addKeys("second", 40)
		r.takeBackup()
		r.removeFiles(old)
		r.expectPromotion(r.findNonReplica(), false, r.primary.state)
	})
}

func TestStandbyCatchesUpBeforeForcedPromotion(t *testing.T) {
	playStandbyScene(t, func(r *standbyRun, _ *machine, stopFollower func()) {
		r.crashNode(r.owners[0])
		r.wait(2 * time.Minute)
		r.addKeys("second", 1)
		stopFollower()
		r.changePrimary(func(p *replayedPrimary) { p.delay = 6 * time.Second })
		r.startAllNodes()
		r.wait(23 * time.Second)
		m := r.owners[1]
		if s := r.standbys[m]; s.LocalStatus().Point == nil || len(s.Pending()) == 0 {
			r.t.Errorf("want a node that has a point but is not ready: %+v", s.LocalStatus())
		}
		r.expectPromotion(m, true, r.primary.state)
	})
}

func TestStandbyPromotesAtNodeWithoutPoint(t *testing.T) {
	playStandbyScene(t, func(r *standbyRun, m *machine, stopFollower func()) {
		stopFollower()
		r.startAllNodes()
		r.check(r.primary.Remove(r.t.Context(), ""))
		r.damageLeaf(m)
		r.wait(3 * time.Second)
		r.expectRefusal(m, "this node has no restore point")
		r.expectPromotion(m, true, r.primary.state)
	})
}

func TestStandbyNeedsOnlyReplicaOfBucket(t *testing.T) {
	playStandbyScene(t, func(r *standbyRun, m *machine, stopFollower func()) {
		r.addBucketWithOneReplica(1)
		r.startAllNodes()
		stopFollower()
		r.crashNode(m)
		r.expectRefusal(r.owners[1], "a bucket has n=1")
		r.expectPromotion(r.owners[1], true, r.primary.state)
	})
}
