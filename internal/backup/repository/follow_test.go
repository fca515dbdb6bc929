package repository_test

import (
	"context"
	"encoding/json"
	"errors"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"filippo.io/age"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
)

// followed is a cluster with a follower, in virtual time. Tests change it between passes.
type followed struct {
	*cluster

	t     *testing.T
	repo  *repository.Repository
	store *faultyStore
	every time.Duration
	stop  func() error

	storeOffset atomic.Int64 // how far the store's clock is ahead

	// cluster.mu guards these fields.
	touched   map[kv.Key]bool // the nodes' list of changes; nil if they send whole leaves
	unsettled []int
	slow      []int // partitions whose whole leaves take a minute
	catalog   backup.Catalog
	points    []repository.PointReport
	creates   int
}

// faultyStore counts listings, and can delay indexes or report a failure for writes that succeeded.
type faultyStore struct {
	repository.Backend

	lists               atomic.Int32
	losesAcks, isSlowed atomic.Bool
}

func (s *faultyStore) List(ctx context.Context, prefix string) ([]repository.File, error) {
	s.lists.Add(1)
	return s.Backend.List(ctx, prefix)
}

func (s *faultyStore) Put(ctx context.Context, name string, data []byte) error {
	if s.isSlowed.Load() && strings.HasPrefix(name, "index/") {
		time.Sleep(5 * time.Minute)
	}
	if err := s.Backend.Put(ctx, name, data); err != nil || !s.losesAcks.Load() {
		return err
	}
	return errors.New("no response")
}

func runFollowed(t *testing.T, every time.Duration, test func(*testing.T, *followed)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		identity, err := age.GenerateX25519Identity() //nolint:staticcheck // age-keygen creates such keys by default
		if err != nil {
			t.Fatal(err)
		}
		f := &followed{cluster: newCluster("a"), t: t, every: every}
		f.store = &faultyStore{Backend: datedDir{repository.Dir(t.TempDir()), &f.storeOffset}}
		f.repo = &repository.Repository{Backend: f.store}
		if f.repo.Key, err = repository.ParseKey([]byte(identity.String())); err != nil {
			t.Fatal(err)
		}
		f.writeKeys(0, 100, "first")
		f.touched = make(map[kv.Key]bool)
		f.startFollower()
		defer func() { _ = f.stop() }()
		test(t, f)
	})
}

func (f *followed) withLock(change func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	change()
}

func (f *followed) startFollower() {
	ctx, cancel := context.WithCancel(f.t.Context())
	ended, repo := make(chan error, 1), *f.repo
	f.stop = func() error { cancel(); return <-ended }
	go func() {
		defer close(ended)
		ended <- repo.Follow(ctx, repository.FollowOptions{
			Source: f, Cluster: f.id, Every: f.every, OnBackup: func(*backup.Manifest) {}, OnError: func(err error) { f.t.Log(err) },
			OnPoint: func(p repository.PointReport) { f.withLock(func() { f.points = append(f.points, p) }) },
			CreateBackup: func(ctx context.Context, chain *backup.Link, full bool) (*backup.Manifest, error) {
				o := f.creation()
				f.withLock(func() { f.creates++; o.SetCatalog(f.catalog) })
				o.Time, o.Chain, o.Full = time.Now(), chain, full
				return repo.Create(ctx, f.cluster, o)
			},
		})
	}()
	advanceTime(time.Second)
}

// writeKeys writes a range of keys, or removes them without a trace if value is empty.
func (f *followed) writeKeys(from, to int, value string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for i := from; i < to; i++ {
		if f.put(key(i), value); value == "" {
			f.remove(key(i))
		}
		if f.touched != nil {
			f.touched[key(i)] = true
		}
	}
}

func (*followed) GroupPartitions(partitions []int) [][]int {
	return slices.Collect(slices.Chunk(partitions, 6))
}

func (f *followed) TrySnapshot(ctx context.Context, partitions []int) ([]backup.Summary, func(), error) {
	summaries, release, err := f.Snapshot(ctx, partitions)
	f.mu.Lock()
	defer f.mu.Unlock()
	for i, p := range partitions {
		summaries[i].Unsettled = summaries[i].Unsettled || slices.Contains(f.unsettled, p)
	}
	return summaries, release, err
}

func (f *followed) ReadChanges(
	_ context.Context, wants []backup.ChangeWant, fn func(backup.Record) error,
) (whole []backup.Want, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, w := range wants {
		if f.touched == nil || slices.Contains(f.slow, w.Partition) {
			whole = append(whole, w.Want)
			continue
		}
		for key := range f.touched {
			if f.space.Partition(key) != w.Partition || !slices.Contains(w.Leaves, key.Leaf()) {
				continue
			}
			sent := backup.Record{Key: key}
			if r, exists := f.records[key]; exists {
				sent.Digest = kv.Digest(key, kv.AppendRecord(nil, r))
				sent.Raw, err = backup.AppendRecord(nil, key, w.Partition, r, f.valuesOf(r))
			}
			if err = errors.Join(err, fn(sent)); err != nil {
				return nil, err
			}
		}
	}
	return whole, nil
}

func (f *followed) Read(ctx context.Context, wants []backup.Want, fn func(backup.Record) error) error {
	var slow bool
	f.withLock(func() { slow = slices.Contains(f.slow, wants[0].Partition) })
	if err := f.cluster.Read(ctx, wants, fn); err != nil || !slow {
		return err
	}
	return deadline.Sleep(ctx, time.Minute)
}

func (f *followed) FetchCatalog(context.Context) (c backup.Catalog, _ error) {
	f.withLock(func() { c = f.catalog })
	return c, nil
}

// moment is the data that a restore to a time must give.
type moment struct {
	at   time.Time
	data *cluster
}

func (f *followed) awaitPoint() moment {
	advanceTime(f.every) // a pass may be due at the same instant
	return moment{time.Now(), &cluster{records: maps.Clone(f.records), values: f.values}}
}

func (f *followed) loadHistory() repository.History {
	f.t.Helper()
	h, err := f.repo.LoadHistory(f.t.Context())
	if err != nil {
		f.t.Fatal(err)
	}
	return h
}

func (f *followed) restoreTo(at time.Time) (*cluster, error) {
	h := f.loadHistory()
	p, found := h.FindPoint(at)
	if !found {
		return nil, repository.ErrNoBackup
	}
	if err := h.CheckPoint(p, at); err != nil {
		return nil, err
	}
	m, err := f.repo.OpenPoint(f.t.Context(), p)
	if err != nil {
		return nil, err
	}
	defer f.repo.ClosePoints()
	c := newCluster("new")
	c.restoring = m
	_, err = f.repo.Restore(f.t.Context(), repository.RestoreOptions{Manifest: m, Target: c, Into: c.space, Done: func(int) {}})
	return c, err
}

func (f *followed) checkMoments(moments ...moment) (last *backup.Manifest) {
	f.t.Helper()
	for _, m := range moments {
		got, err := f.restoreTo(m.at)
		if err != nil {
			f.t.Fatalf("restore to %v: %v", m.at, err)
		}
		checkSameData(f.t, got, m.data)
		last = got.restoring
	}
	return last
}

func (f *followed) listFiles(dir string) []repository.File {
	f.t.Helper()
	files, err := f.store.Backend.List(f.t.Context(), dir)
	if err != nil {
		f.t.Fatal(err)
	}
	return files
}

func TestFollowRestoresEveryPoint(t *testing.T) {
	runFollowed(t, 5*time.Second, func(t *testing.T, f *followed) { //nolint:thelper // this is the body of the test
		lists := f.store.lists.Load()
		moments := make([]moment, 0, 5)
		for _, change := range []func(){
			func() { f.writeKeys(20, 150, "listed") },
			func() { f.writeKeys(90, 110, "") },
			func() {
				f.withLock(func() { f.touched = nil })
				f.writeKeys(10, 30, "")
				f.writeKeys(95, 105, "whole leaves")
			},
			func() {
				f.writeKeys(140, 160, strings.Repeat("past the limits of segments, packs and the spool", 10_000))
			},
		} {
			change()
			moments = append(moments, f.awaitPoint())
		}
		if f.store.lists.Load() != lists || len(f.listFiles("changes/")) == 0 {
			t.Error("a pass has listed the repository, or the large pass has stored no pack")
		}
		time.Sleep(time.Second)
		f.writeKeys(140, 160, "")
		if err := f.stop(); err != nil {
			t.Fatal(err)
		}
		files := len(f.listFiles(""))
		if m := f.checkMoments(append(moments, f.awaitPoint())...); m.Parts[0].Reap != f.reap || len(f.listFiles("")) != files {
			t.Error("the point lacks the last garbage collection, or a restore has written to the repository")
		}

		time.Sleep(time.Hour)
		f.writeKeys(0, 5, "")
		f.startFollower()
		f.checkMoments(moments[0], f.awaitPoint())
		if periods := f.loadHistory().ListPeriods(); len(periods) != 2 || f.creates != 1 {
			t.Errorf("periods %v after %d backups of the cluster, want two and one", periods, f.creates)
		}
		if _, err := f.restoreTo(time.Now().Add(-time.Minute)); err == nil {
			t.Error("a time within the follower's outage was restored")
		}
	})
}

func TestPartitionsAdvanceIndependently(t *testing.T) {
	runFollowed(t, 10*time.Second, func(t *testing.T, f *followed) { //nolint:thelper // this is the body of the test
		f.withLock(func() { f.catalog.Buckets = []json.RawMessage{[]byte(`{"bucket":"b"}`)} })
		before := f.awaitPoint()
		f.withLock(func() {
			f.unsettled, f.slow, f.catalog = []int{1}, []int{2}, backup.Catalog{Deletes: map[string]uint64{"b": 1}}
		})
		f.writeKeys(0, 100, "second")
		f.awaitPoint()
		mixed := f.awaitPoint()
		for key, r := range before.data.records {
			if p := f.space.Partition(key); p == 1 || p == 2 {
				mixed.data.records[key] = r
			}
		}
		if m := f.checkMoments(mixed); m.Time.After(before.at) || len(m.Buckets) != 1 || len(m.Deletes) != 0 {
			t.Errorf("the time or the catalog is ahead of the lagging partitions: %v, %s, %v", m.Time, m.Buckets, m.Deletes)
		}
		time.Sleep(time.Minute)
		if _, err := f.restoreTo(time.Now()); err == nil {
			t.Error("a point with a partition of over a minute ago was accepted")
		}
		f.withLock(func() { f.unsettled = nil })
		if m := f.checkMoments(f.awaitPoint()); len(m.Buckets) != 0 || m.Deletes["b"] != 1 {
			t.Errorf("the bucket's deletion is missing: %s, %v", m.Buckets, m.Deletes)
		}
		f.withLock(func() { f.unsettled = []int{1} })
		if f.stop() == nil {
			t.Error("the follower reports success without a last point of all partitions")
		}
	})
}

func TestPointRecordsLinks(t *testing.T) {
	runFollowed(t, 5*time.Second, func(t *testing.T, f *followed) { //nolint:thelper // this is the body of the test
		for _, peers := range [][]backup.Peer{{{Bucket: "b", Name: "east", IncomingLag: 5}}, {{Bucket: "b", Name: "east"}}, nil} {
			f.withLock(func() { f.catalog.Peers = peers })
			if m := f.checkMoments(f.awaitPoint()); !slices.Equal(m.Peers, peers) {
				t.Errorf("the point has the links %v, want %v", m.Peers, peers)
			}
		}
	})
}

func TestFollowRepeatsUnacknowledgedSegment(t *testing.T) {
	runFollowed(t, 5*time.Second, func(_ *testing.T, f *followed) {
		for i := range 4 {
			f.store.losesAcks.Store(i < 3)
			f.writeKeys(i, i+5, strconv.Itoa(i))
			f.awaitPoint()
		}
		f.checkMoments(f.awaitPoint())
	})
}

func TestFollowReplacesBrokenChain(t *testing.T) {
	for name, damage := range map[string]func(*followed) error{
		"missing segment": func(f *followed) error { return f.repo.Remove(f.t.Context(), f.listFiles("segments/")[0].Name) },
		"damaged segment": func(f *followed) error { return f.repo.Put(f.t.Context(), f.listFiles("segments/")[0].Name, nil) },
		"unlisted change": func(f *followed) error { f.withLock(func() { f.put(key(0), "unlisted") }); return nil },
	} {
		t.Run(name, func(t *testing.T) {
			runFollowed(t, 5*time.Second, func(t *testing.T, f *followed) { //nolint:thelper // this is the body of the test
				if err := errors.Join(damage(f), f.stop()); err != nil {
					t.Fatal(err)
				}
				if _, err := f.restoreTo(time.Now()); !repository.IsLost(err) {
					t.Errorf("got %v, want a report of the damage", err)
				}
				f.startFollower()
				f.checkMoments(f.awaitPoint())
			})
		})
	}
}

func TestFollowNoticesRemovedBackup(t *testing.T) {
	runFollowed(t, 30*time.Second, func(t *testing.T, f *followed) { //nolint:thelper // this is the body of the test
		if err := f.repo.Remove(t.Context(), f.listFiles("backups/")[0].Name); err != nil {
			t.Fatal(err)
		}
		time.Sleep(11 * time.Minute)
		f.checkMoments(f.awaitPoint())
	})
}

func TestFoldAndPruneWhileFollowing(t *testing.T) {
	trials.SkipUnlessSlow(t)
	runFollowed(t, 30*time.Second, func(t *testing.T, f *followed) { //nolint:thelper // this is the body of the test
		f.store.isSlowed.Store(true)
		moments := make([]moment, 0, 2)
		for i := range 2 {
			f.writeKeys(0, 1, strings.Repeat("x", 3<<20))
			f.writeKeys(1, 70, strconv.Itoa(i))
			moments = append(moments, f.awaitPoint())
			time.Sleep(66 * time.Minute)
		}
		f.store.isSlowed.Store(false)
		f.withLock(func() {
			if want := 2*133 + 1; len(f.points) != want || len(f.listFiles("backups/")) != 3 {
				t.Fatalf("%d points and %d backups, want %d and 3", len(f.points), len(f.listFiles("backups/")), want)
			}
		})
		prune := func(r repository.Retention, backups, packs int) {
			t.Helper()
			if _, err := f.repo.Prune(t.Context(), r, time.Now()); err != nil {
				t.Fatal(err)
			}
			if b, p := len(f.listFiles("backups/")), len(f.listFiles("changes/")); b != backups || p != packs {
				t.Errorf("%+v keeps %d backups and %d packs, want %d and %d", r, b, p, backups, packs)
			}
		}
		prune(repository.Retention{Keep: 3}, 3, 2)
		f.checkMoments(moments...)
		prune(repository.Retention{Window: 67 * time.Minute, Keep: 1}, 3, 1)
		prune(repository.Retention{Window: 67 * time.Minute}, 2, 1)
		f.checkMoments(moments[1])

		nightly := f.creation()
		nightly.Time = time.Now()
		if _, err := f.repo.Create(t.Context(), f.cluster, nightly); err != nil {
			t.Fatal(err)
		}
		prune(repository.Retention{Keep: 1}, 2, 0)
		f.writeKeys(0, 10, "")
		f.checkMoments(f.awaitPoint())
	})
}

// advanceTime lets virtual time pass. It panics outside a synctest bubble.
func advanceTime(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}
