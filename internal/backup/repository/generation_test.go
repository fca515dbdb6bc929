package repository_test

import (
	"errors"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
)

func (f *followed) mustSucceed(err error) {
	f.t.Helper()
	if err != nil {
		f.t.Fatal(err)
	}
}

// createNow takes a scheduled backup, with the options that adjust sets.
func (f *followed) createNow(adjust func(*repository.CreateOptions)) *backup.Manifest {
	f.t.Helper()
	o := f.creation()
	o.Time = time.Now()
	o.SetCatalog(f.catalog)
	adjust(&o)
	m, err := f.repo.Create(f.t.Context(), f.cluster, o)
	f.mustSucceed(err)
	return m
}

func incrementally(*repository.CreateOptions) {}

func inFull(o *repository.CreateOptions) { o.Full = true }

// zeroPack damages the first pack in a way that no listing shows.
func (f *followed) zeroPack() {
	pack := f.listFiles("packs/")[0]
	f.mustSucceed(f.repo.Put(f.t.Context(), pack.Name, make([]byte, pack.Size)))
}

func (f *followed) checkWhole(m *backup.Manifest) {
	f.t.Helper()
	if lost, err := f.repo.Verify(f.t.Context(), m, func(int) {}); err != nil || len(lost) > 0 {
		f.t.Errorf("backup %s has lost %d records: %v", m.ID, len(lost), err)
	}
}

func TestRepairLasts(t *testing.T) {
	repairs := map[string]func(*followed){
		"full backup": func(f *followed) { f.createNow(inFull) },
		"reported damage": func(f *followed) {
			f.mustSucceed(f.repo.NoteDamage(f.t.Context(), f.loadHistory().Backups[0].Manifest))
		},
	}
	followers := map[string]func(*followed){
		"running":   func(*followed) {},
		"stopped":   func(f *followed) { f.mustSucceed(f.stop()) },
		"restarted": func(f *followed) { f.mustSucceed(f.stop()); f.startFollower() },
	}
	for repairName, repair := range repairs {
		for followerName, handleFollower := range followers {
			t.Run(repairName+"/"+followerName, func(t *testing.T) {
				runFollowed(t, 5*time.Second, func(_ *testing.T, f *followed) {
					f.zeroPack()
					repair(f)
					advanceTime(time.Second)
					f.writeKeys(100, 120, "after the repair")
					handleFollower(f)
					f.checkMoments(f.awaitPoint())
					f.checkWhole(f.createNow(incrementally))
				})
			})
		}
	}
}

// A follower whose fold was under way stores a backup with the damaged pack after the repair.
func TestBackupSkipsFoldOfEarlierGeneration(t *testing.T) {
	runFollowed(t, 5*time.Second, func(t *testing.T, f *followed) { //nolint:thelper // this is the body of the test
		f.mustSucceed(f.stop())
		f.zeroPack()
		before := f.listFiles("backups/")[0].Name
		manifest, err := f.repo.Get(t.Context(), before)
		f.mustSucceed(err)
		f.createNow(inFull)
		f.mustSucceed(f.repo.Put(t.Context(), "backups/2000-01-01T0000-9"+before[len("backups/2000-01-01T0000"):], manifest))
		m := f.createNow(incrementally)
		if f.checkWhole(m); m.New != 0 {
			t.Errorf("the backup has written %d bytes, and so does not build on the full one", m.New)
		}
	})
}

func TestNothingBuildsOnLostFiles(t *testing.T) {
	losses := map[string]func(*followed) error{
		"missing pack":   func(f *followed) error { return f.repo.Remove(f.t.Context(), f.listFiles("packs/")[0].Name) },
		"truncated pack": func(f *followed) error { return f.repo.Put(f.t.Context(), f.listFiles("packs/")[0].Name, nil) },
		"missing index":  func(f *followed) error { return f.repo.Remove(f.t.Context(), f.listFiles("index/")[0].Name) },
	}
	finders := map[string]func(*followed){
		"unchanged backup": func(f *followed) { f.checkWhole(f.createNow(incrementally)) },
		"changed backup":   func(f *followed) { f.writeKeys(0, 1, "changed"); f.checkWhole(f.createNow(incrementally)) },
		"fold":             func(f *followed) { f.mustSucceed(f.stop()); f.startFollower() },
	}
	for lossName, lose := range losses {
		for finderName, find := range finders {
			t.Run(lossName+"/"+finderName, func(t *testing.T) {
				runFollowed(t, 5*time.Second, func(_ *testing.T, f *followed) {
					f.mustSucceed(lose(f))
					find(f)
					f.checkMoments(f.awaitPoint())
				})
			})
		}
	}
}

func TestInterruptedFullBackupResumesAfterFold(t *testing.T) {
	runFollowed(t, 5*time.Second, func(t *testing.T, f *followed) { //nolint:thelper // this is the body of the test
		f.zeroPack()
		f.mustSucceed(f.stop())
		o := f.creation()
		o.Time, o.Full, f.fail = time.Now().Add(-time.Second), true, errors.New("interrupted")
		if _, err := f.repo.Create(t.Context(), f.cluster, o); err == nil {
			t.Fatal("the backup was not interrupted")
		}
		f.fail = nil
		f.startFollower()
		f.checkWhole(f.createNow(incrementally))
		f.checkMoments(f.awaitPoint())
	})
}

func TestFollowerOutlastsFailedRepair(t *testing.T) {
	runFollowed(t, 5*time.Second, func(t *testing.T, f *followed) { //nolint:thelper // this is the body of the test
		f.zeroPack()
		f.withLock(func() { f.fail = errors.New("the cluster is down") })
		f.mustSucceed(f.repo.NoteDamage(t.Context(), f.loadHistory().Backups[0].Manifest))
		advanceTime(time.Minute)
		f.withLock(func() { f.fail = nil })
		f.checkMoments(f.awaitPoint())
	})
}

// The follower stores points while the repair runs, and then fails.
func TestLatestSkipsDamagedChainAfterRepair(t *testing.T) {
	for _, isDamaged := range []bool{false, true} {
		runFollowed(t, 5*time.Second, func(t *testing.T, f *followed) { //nolint:thelper // this is the body of the test
			started := time.Now()
			if f.awaitPoint(); isDamaged {
				f.zeroPack()
			}
			f.mustSucceed(f.stop())
			repair := f.createNow(func(o *repository.CreateOptions) { o.Full, o.Time = true, started })
			p, skipped, err := f.repo.SelectPoint(t.Context(), f.loadHistory(), repository.EndOfTime)
			if err != nil || (p.Base().ID == repair.ID) != isDamaged || (skipped != nil) != isDamaged {
				t.Errorf("damaged: %v, but the latest point builds on %s, and the repair is %s: %v", isDamaged, p.Base().ID, repair.ID, err)
			}
		})
	}
}
