package repository_test

import (
	"context"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
)

// datedDir dates its files by virtual time, plus an offset.
type datedDir struct {
	repository.Dir

	offset *atomic.Int64
}

func (d datedDir) Put(ctx context.Context, name string, data []byte) error {
	if err := d.Dir.Put(ctx, name, data); err != nil {
		return err
	}
	return os.Chtimes(filepath.Join(string(d.Dir), name), time.Time{}, time.Now().Add(time.Duration(d.offset.Load())))
}

// withClock dates a backup by a wrong clock, as releases before 0.7 do.
func withClock(offset time.Duration) func(*repository.CreateOptions) {
	return func(o *repository.CreateOptions) {
		o.Now = func() time.Time { return time.Now().Add(offset) }
		o.Time = o.Now()
	}
}

// checkNewest checks that a restore and a standby both select the cluster's present data, and have no doubt about it.
func (f *followed) checkNewest() {
	f.t.Helper()
	m := f.checkMoments(moment{repository.EndOfTime, f.cluster})
	tail := f.repo.NewTail(new(atomic.Uint64))
	routes, err := tail.FindRoutes(f.t.Context(), repository.Position{})
	f.mustSucceed(err)
	if tip := routes[0].Tip; !tip.Ended.Equal(m.Ended) {
		f.t.Errorf("a standby selects the point of %v, and a restore that of %v", tip.Ended, m.Ended)
	}
	f.mustSucceed(tail.Ranking().CheckNewest(routes[0].Tip))
}

func TestFastBackupHidesNoLaterPoint(t *testing.T) {
	for _, fast := range []time.Duration{10 * time.Second, 2 * time.Minute, 24 * time.Hour} {
		for _, store := range []time.Duration{0, -10 * time.Minute} {
			runFollowed(t, 5*time.Second, func(t *testing.T, f *followed) { //nolint:thelper // this is the body of the test
				f.storeOffset.Store(int64(store))
				f.awaitPoint()
				f.createNow(withClock(fast))
				tail := f.repo.NewTail(new(atomic.Uint64))
				loaded, err := tail.FindRoutes(t.Context(), repository.Position{})
				f.mustSucceed(err)
				at := loaded[0].Tip
				f.writeKeys(50, 150, "later")
				f.awaitPoint()
				f.checkNewest()
				routes, err := tail.FindRoutes(t.Context(), at)
				if r := tail.Ranking(); err != nil || r.CorrectTimes(at).Compare(routes[0].Tip) >= 0 || r.CheckNewest(at) == nil {
					t.Errorf("%v fast: a standby that has loaded the backup keeps it: %v", fast, err)
				}
				if err := f.loadHistory().CheckClocks(time.Now()); (err != nil) != (fast > time.Minute) {
					t.Errorf("%v fast: got the report %v", fast, err)
				}
			})
		}
	}
}

func TestSlowStoreChangesNoOrder(t *testing.T) {
	runFollowed(t, 5*time.Second, func(_ *testing.T, f *followed) {
		f.storeOffset.Store(int64(-10 * time.Minute))
		f.awaitPoint()
		f.mustSucceed(f.stop())
		f.writeKeys(0, 10, "later")
		f.createNow(incrementally)
		f.checkNewest()
	})
}

func TestBackupAfterOneFromTheFutureIsLatest(t *testing.T) {
	runFollowed(t, 5*time.Second, func(t *testing.T, f *followed) { //nolint:thelper // this is the body of the test
		f.mustSucceed(f.stop())
		f.createNow(withClock(time.Hour))
		advanceTime(time.Minute)
		f.writeKeys(0, 10, "later")
		want := f.createNow(incrementally)
		if got, err := f.repo.Choose(t.Context(), ""); err != nil || got.ID != want.ID {
			t.Errorf("the default backup is not %s: %v", want.ID, err)
		}
		f.checkNewest()
	})
}

// The cluster's clock steps when a node fails. The store's clock is far ahead here, so that the files' times prove nothing.
func TestWritersKeepOrderWhenClusterClockSteps(t *testing.T) {
	runFollowed(t, 5*time.Second, func(t *testing.T, f *followed) { //nolint:thelper // this is the body of the test
		f.storeOffset.Store(int64(time.Hour))
		f.createNow(withClock(2 * time.Minute))
		f.writeKeys(0, 10, "in the last point")
		f.mustSucceed(f.stop())
		f.checkNewest()

		f.writeKeys(0, 10, "in the last backup")
		f.createNow(func(o *repository.CreateOptions) {
			var err error
			o.Time, err = f.repo.ChooseStart(t.Context(), time.Now)
			f.mustSucceed(err)
		})
		f.checkNewest()

		f.startFollower()
		f.withLock(func() { f.unsettled = []int{1} })
		if f.stop() == nil {
			t.Error("a follower whose clock is behind reports success without a last point of all partitions")
		}
	})
}

func TestSlowBackupIsReported(t *testing.T) {
	runFollowed(t, 5*time.Second, func(t *testing.T, f *followed) { //nolint:thelper // this is the body of the test
		f.mustSucceed(f.stop())
		advanceTime(10 * time.Second)
		f.createNow(withClock(-2 * time.Minute))
		tail := f.repo.NewTail(new(atomic.Uint64))
		routes, err := tail.FindRoutes(t.Context(), repository.Position{})
		f.mustSucceed(err)
		if tail.Ranking().CheckNewest(routes[0].Tip) == nil || f.loadHistory().CheckClocks(time.Now()) == nil {
			t.Error("a backup that was stored after the latest point is not reported")
		}
		f.createNow(incrementally)
		f.checkNewest()
	})
}

// gappedCluster cannot read partition 1 from a quorum.
type gappedCluster struct{ *cluster }

func (c gappedCluster) Snapshot(ctx context.Context, partitions []int) ([]backup.Summary, func(), error) {
	summaries, release, err := c.cluster.Snapshot(ctx, partitions)
	for i := range summaries {
		summaries[i].NoQuorum = summaries[i].Partition == 1
	}
	return summaries, release, err
}

func TestBackupHidesNoPointWithLaggingPartition(t *testing.T) {
	runFollowed(t, 5*time.Second, func(t *testing.T, f *followed) { //nolint:thelper // this is the body of the test
		f.withLock(func() { f.unsettled = []int{1} })
		f.awaitPoint()
		o := f.creation()
		o.Time = time.Now()
		_, err := f.repo.Create(t.Context(), gappedCluster{f.cluster}, o)
		f.mustSucceed(err)
		for i := range 100 {
			if f.space.Partition(key(i)) != 1 {
				f.writeKeys(i, i+1, "during the outage")
			}
		}
		f.awaitPoint()
		f.checkNewest()

		f.createNow(incrementally)
		f.writeKeys(100, 200, "after a complete backup")
		f.awaitPoint()
		var exact time.Time
		f.withLock(func() { exact = f.points[len(f.points)-1].Time })
		if got, err := f.restoreTo(exact); err != nil || !got.restoring.Ended.Equal(exact) {
			t.Errorf("the exact time of a point does not select it: %v", err)
		}
	})
}

func TestBackupHidesNoBrokenChain(t *testing.T) {
	for _, dir := range []string{"backups/", "segments/"} {
		runFollowed(t, 5*time.Second, func(t *testing.T, f *followed) { //nolint:thelper // this is the body of the test
			f.withLock(func() { f.unsettled = []int{1} })
			f.awaitPoint()
			lost, o := f.listFiles(dir)[0], f.creation()
			o.Time = time.Now()
			_, err := f.repo.Create(t.Context(), gappedCluster{f.cluster}, o)
			f.mustSucceed(err)
			f.awaitPoint()
			f.mustSucceed(f.repo.Remove(t.Context(), lost.Name))
			if _, err := f.restoreTo(repository.EndOfTime); !repository.IsLost(err) {
				t.Errorf("the loss of %s is not reported: %v", lost.Name, err)
			}
		})
	}
}

func TestLatestAcceptsLongBackup(t *testing.T) {
	runFollowed(t, 5*time.Second, func(_ *testing.T, f *followed) {
		f.mustSucceed(f.stop())
		f.writeKeys(0, 10, "later")
		f.store.isSlowed.Store(true)
		f.createNow(incrementally)
		f.checkNewest()
	})
}

func TestPruneWithFastClockKeepsRunningChain(t *testing.T) {
	runFollowed(t, 5*time.Second, func(t *testing.T, f *followed) { //nolint:thelper // this is the body of the test
		f.awaitPoint()
		advanceTime(time.Second)
		f.createNow(withClock(0))
		_, err := f.repo.Prune(t.Context(), repository.Retention{Keep: 1}, time.Now().Add(time.Hour))
		f.mustSucceed(err)
		f.writeKeys(50, 150, "later")
		f.awaitPoint()
		f.checkNewest()
	})
}
