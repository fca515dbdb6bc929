package sim

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage/keys"
)

// playStandbyScene passes play one of a standby's four nodes, which has just begun to follow.
func playStandbyScene(t *testing.T, play func(r *standbyRun, m *machine, stopFollower func())) {
	t.Helper()
	trials.SkipUnlessSlow(t)
	synctest.Test(t, func(t *testing.T) {
		r := newStandbyRun(t, 1, make(map[string]int))
		defer r.stopAll()
		r.primary.state.records = make(map[kv.Key]backup.Record)
		r.addKeys("first", 40)
		stop := r.primary.startFollower()
		defer stop()
		r.wait(time.Millisecond)
		r.startNode(r.owners[0])
		r.expectState(r.owners[0], r.primary.state, "")
		play(r, r.owners[0], stop)
	})
}

func (r *standbyRun) addKeys(label string, count int) {
	state := r.primary.state
	for i := range count {
		key := r.findKey(switchedDB, fmt.Sprint(label, i))
		state = state.addRecord(key, foreignRecord(key, false).Record)
	}
	r.showState(state, 2*time.Second)
}

func (r *standbyRun) expectState(m *machine, want recordedState, problem string) {
	r.t.Helper()
	r.wait(time.Minute)
	status := r.standbys[m].LocalStatus()
	isEqual := maps.EqualFunc(r.recordDigestsOf(m), want.records, func(digest uint64, w backup.Record) bool { return digest == w.Digest })
	if !isEqual || status.Point == nil || !strings.Contains(status.Problem, problem) || (problem == "" && status.Problem != "") {
		r.t.Errorf("want the problem %q; same records: %v, status: %+v", problem, isEqual, status)
	}
}

func TestStandbyReadsOnlyChanges(t *testing.T) {
	playStandbyScene(t, func(r *standbyRun, m *machine, stopFollower func()) {
		r.check(r.primary.Remove(r.t.Context(), "packs/"))
		r.crashNode(m)
		r.wait(3 * time.Minute)
		r.addKeys("second", 1)
		stopFollower()
		defer r.primary.startFollower()()
		r.wait(time.Millisecond)
		r.addKeys("third", 1)
		r.startNode(m)
		r.expectState(m, r.primary.state, "")
	})
}

func TestStandbyOutlastsBrokenChain(t *testing.T) {
	for _, problem := range []string{"is missing", "checksum"} {
		playStandbyScene(t, func(r *standbyRun, m *machine, stopFollower func()) {
			before := r.primary.state
			r.crashNode(m)
			r.wait(2 * time.Second)
			unlock := r.primary.lock()
			last := slices.Max(slices.Collect(maps.Keys(r.primary.files)))
			if r.primary.files[last] = []byte("damage"); problem == "is missing" {
				delete(r.primary.files, last)
			}
			unlock()
			r.addKeys("second", 1)
			r.startNode(m)
			r.expectState(m, before, problem)
			stopFollower()
			defer r.primary.startFollower()()
			r.expectState(m, r.primary.state, "")
		})
	}
}

// The new chain begins before the standby's point, and ends soon after it.
func TestStandbyFindsShortChain(t *testing.T) {
	playStandbyScene(t, func(r *standbyRun, m *machine, stopFollower func()) {
		stopFollower()
		r.check(r.primary.Remove(r.t.Context(), "segments/"))
		stop := r.primary.startFollower()
		r.wait(time.Millisecond)
		r.addKeys("second", 1)
		stop()
		r.expectState(m, r.primary.state, "")
	})
}

func TestStandbyKeepsPointDespiteBadBackup(t *testing.T) {
	for cluster, problem := range map[string]string{"primary": "no such file", "another": "of cluster another"} {
		playStandbyScene(t, func(r *standbyRun, m *machine, stopFollower func()) {
			before, ctx := r.primary.state, r.t.Context()
			stopFollower()
			r.check(r.primary.Remove(ctx, ""))
			r.expectState(m, before, "there is no backup")
			r.primary.state = recordedState{records: make(map[kv.Key]backup.Record)}
			r.addKeys("second", 3)
			_, err := (&repository.Repository{Backend: r.primary}).Create(ctx, r.primary, repository.CreateOptions{
				Manifest: backup.Manifest{Cluster: cluster, Time: time.Now()}, Space: plan.Partitions, Done: func(int) {},
			})
			r.check(err)
			r.check(r.primary.Remove(ctx, "packs/"))
			r.expectState(m, before, problem)
		})
	}
}

func (r *standbyRun) damageLeaf(m *machine) {
	slot := kv.Slot{Partition: r.partition, Key: r.findKey(switchedDB, "first0")}
	if !m.disk.Flip(string(keys.SlotAddress(slot).Bytes()), 0, 100) {
		r.t.Error("the record is not on the disk")
	}
	r.check(r.runRequest("scrub", func(context.Context) error {
		return m.process.Store().RebuildLeaf(slot.Partition, slot.Key.Leaf(), r.check)
	}))
}

func TestStandbyReloadsDamagedLeaf(t *testing.T) {
	playStandbyScene(t, func(r *standbyRun, m *machine, _ func()) {
		r.damageLeaf(m)
		r.expectState(m, r.primary.state, "")
		r.check(m.process.Store().ScanDamagedLeaves(func(uint16, uint8) { r.t.Error("a leaf is still marked as damaged") }))
	})
}

func TestStandbyRemovesLeafOfSeveralPages(t *testing.T) {
	playStandbyScene(t, func(r *standbyRun, m *machine, stopFollower func()) {
		stopFollower()
		small, large, own := r.primary.state, r.primary.state, r.findKey(switchedDB, "hash")
		large.records = maps.Clone(small.records)
		for i := range 2100 {
			key := own.Of(kv.ItemHash, strconv.Itoa(i))
			one := recordedState{records: make(map[kv.Key]backup.Record), tree: large.tree}.addRecord(key, foreignRecord(own, false).Record)
			large.tree, large.records[key] = one.tree, one.records[key]
		}
		for _, state := range []recordedState{large, small} {
			r.showState(state, time.Minute)
			_, err := r.primary.createBackup(r.t.Context(), nil, false)
			r.check(err)
			r.expectState(m, state, "")
		}
	})
}
