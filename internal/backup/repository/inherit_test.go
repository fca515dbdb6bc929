package repository_test

import (
	"encoding/json"
	"sync/atomic"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/kv"
)

// runOutage fails the replicas with n=1 after the follower has stored some keys with that n. The test runs once with such a bucket,
// and once with keys whose requests set n.
func runOutage(t *testing.T, keys int, test func(f *followed, hidden map[kv.Key]kv.Record)) {
	t.Helper()
	for name, buckets := range map[string][]json.RawMessage{"bucket": smallBucket, "own n": nil} {
		t.Run(name, func(t *testing.T) {
			runFollowed(t, time.Second, func(_ *testing.T, f *followed) {
				var hidden map[kv.Key]kv.Record
				f.withLock(func() {
					f.touched, f.catalog = nil, backup.Catalog{Buckets: buckets, Settings: map[string]string{"default-n": "3"}}
					for i := range keys {
						f.putWithN(cacheKey(i), 1, "only in a segment")
					}
				})
				f.awaitPoint()
				f.awaitPoint()
				f.withLock(func() { hidden = f.failReplicas(1, buckets) })
				f.awaitPoint()
				test(f, hidden)
				f.withLock(func() { f.healReplicas(hidden) }) // the follower stops sooner
			})
		})
	}
}

// checkAdvances checks that a restore and a standby both get a further write, and the hidden records.
func (f *followed) checkAdvances(hidden map[kv.Key]kv.Record) *backup.Manifest {
	f.t.Helper()
	f.awaitPoint()
	f.writeKeys(0, 100, "later")
	f.awaitPoint()
	m := f.checkLatest(hidden)
	tail := f.repo.NewTail(new(atomic.Uint64))
	routes, err := tail.FindRoutes(f.t.Context(), repository.Position{})
	f.mustSucceed(err)
	if tip := routes[0].Tip; tip.Ended.Before(m.Ended) {
		f.t.Errorf("a standby selects the point of %v, and a restore that of %v", tip.Ended, m.Ended)
	}
	if gaps, err := tail.CountGaps(f.t.Context(), routes[0]); gaps+routes[0].BaseGaps > 0 || err != nil {
		f.t.Errorf("a standby refuses the point for %d gaps: %v", gaps, err)
	}
	return m
}

func (f *followed) checkRecords(m *backup.Manifest, hidden map[kv.Key]kv.Record) {
	f.t.Helper()
	want := overlayRecords(hidden, f.records)
	want.values = f.values
	checkSameData(f.t, restoreManifest(f.t, f.repo, m), want)
}

func TestFollowerRestartsAfterBackupInOutage(t *testing.T) {
	for _, keys := range []int{0, 30} {
		runOutage(t, keys, func(f *followed, hidden map[kv.Key]kv.Record) {
			_ = f.stop()
			advanceTime(time.Second)
			f.checkRecords(f.createNow(incrementally), hidden)
			f.startFollower()
			f.checkAdvances(hidden)
		})
	}
}

func TestBackupInOutageHidesNoLaterPoint(t *testing.T) {
	runOutage(t, 30, func(f *followed, hidden map[kv.Key]kv.Record) {
		m := f.createNow(incrementally)
		if f.checkRecords(m, hidden); m.IsComplete() {
			f.t.Error("a backup with unread records is complete")
		}
		f.checkAdvances(hidden)
	})
}

// The backup reads every replica just before one of them fails, and the follower does not.
func TestCompleteBackupHidesNoLaterPoint(t *testing.T) {
	runOutage(t, 30, func(f *followed, hidden map[kv.Key]kv.Record) {
		whole := newCluster("a")
		whole.records, whole.values = overlayRecords(hidden, f.records).records, f.values
		o := f.creation()
		o.Time = time.Now()
		_, err := f.repo.Create(f.t.Context(), whole, o)
		f.mustSucceed(err)
		m := f.checkAdvances(hidden)
		p, _, err := f.repo.SelectPoint(f.t.Context(), f.loadHistory(), m.Ended.Add(-time.Second/2))
		if err != nil || p.Base().Chain == nil {
			f.t.Errorf("a time after the backup selects no point of the follower: %v", err)
		}
	})
}

func TestRepairInOutageKeepsUnreadRecords(t *testing.T) {
	repairs := map[string]func(*followed){
		"full backup": func(f *followed) { f.createNow(inFull) },
		"reported damage": func(f *followed) {
			f.mustSucceed(f.repo.NoteDamage(f.t.Context(), f.loadHistory().Backups[0].Manifest))
		},
	}
	for name, repair := range repairs {
		t.Run(name, func(t *testing.T) {
			for _, keys := range []int{0, 30} {
				runOutage(t, keys, func(f *followed, hidden map[kv.Key]kv.Record) {
					f.zeroPack()
					repair(f)
					if m := f.checkAdvances(hidden); !m.IsComplete() {
						f.t.Errorf("no unread record is lost, but the gaps are %v", m.Gaps())
					}
				})
			}
		})
	}
}

func TestLostUnreadRecordsAreGap(t *testing.T) {
	runOutage(t, 30, func(f *followed, hidden map[kv.Key]kv.Record) {
		for _, file := range f.listFiles("segments/")[:3] {
			f.mustSucceed(f.repo.Put(f.t.Context(), file.Name, []byte("damage")))
		}
		if f.createNow(inFull).IsComplete() {
			f.t.Error("the backup is complete")
		}
		if f.checkAdvances(nil).IsComplete() {
			f.t.Error("the follower has forgotten the gap")
		}
		f.withLock(func() { f.healReplicas(hidden) })
		if m := f.checkAdvances(nil); !m.IsComplete() {
			f.t.Errorf("the gaps %v remain", m.Gaps())
		}
	})
}

// The damage precedes the outage, so the follower can list the unread records of no partition.
func TestStalledFollowerNoticesRepair(t *testing.T) {
	runFollowed(t, time.Second, func(t *testing.T, f *followed) { //nolint:thelper // this is the body of the test
		f.withLock(func() {
			f.touched, f.catalog = nil, backup.Catalog{Buckets: smallBucket, Settings: map[string]string{"default-n": "3"}}
			for i := range 200 {
				f.putWithN(cacheKey(i), 1, "only in a segment")
			}
		})
		f.awaitPoint()
		for _, file := range f.listFiles("segments/") {
			f.mustSucceed(f.repo.Put(t.Context(), file.Name, []byte("damage")))
		}
		var hidden map[kv.Key]kv.Record
		f.withLock(func() { hidden = f.failReplicas(1, smallBucket) })
		f.awaitPoint()
		f.createNow(inFull)
		f.checkAdvances(nil)
		f.withLock(func() { f.healReplicas(hidden) })
	})
}

func TestUnreadRecordsComeFromEarlierPointAfterDamage(t *testing.T) {
	for _, dir := range []string{"packs/", "index/"} {
		runOutage(t, 30, func(f *followed, hidden map[kv.Key]kv.Record) {
			_ = f.stop()
			advanceTime(time.Second)
			before := f.listFiles(dir)
			f.createNow(inFull)
			for _, file := range f.listFiles(dir) {
				if file.Time.After(before[0].Time) {
					f.mustSucceed(f.repo.Put(f.t.Context(), file.Name, make([]byte, file.Size)))
				}
			}
			f.checkRecords(f.createNow(inFull), hidden)
		})
	}
}
