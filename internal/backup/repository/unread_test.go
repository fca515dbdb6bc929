package repository_test

import (
	"context"
	"encoding/json"
	"maps"
	"math/rand/v2"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

var smallBucket = []json.RawMessage{[]byte(`{"bucket":"cache","n":1}`)}

func cacheKey(i int) kv.Key { return kv.Key{Bucket: "cache", Name: strconv.Itoa(i)} }

func (c *cluster) putWithN(key kv.Key, n uint8, value string) {
	earlier := c.records[key].NMax
	c.put(key, value)
	r := c.records[key]
	r.NMax = max(earlier, n)
	c.records[key] = r
}

// failReplicas hides the records with the factor n, and returns them.
func (c *cluster) failReplicas(n int, buckets []json.RawMessage) map[kv.Key]kv.Record {
	c.unread = backup.Unread{N: bucket.FactorsOf(n), Buckets: backup.ParseBucketFactors(buckets, bucket.FactorsOf(3))}
	hidden := maps.Clone(c.records)
	maps.DeleteFunc(hidden, func(_ kv.Key, r kv.Record) bool { return int(r.NMax) != n })
	maps.DeleteFunc(c.records, func(_ kv.Key, r kv.Record) bool { return int(r.NMax) == n })
	return hidden
}

// healReplicas brings back the hidden records that have not been written meanwhile.
func (c *cluster) healReplicas(hidden map[kv.Key]kv.Record) {
	c.unread = backup.Unread{}
	maps.Copy(c.records, overlayRecords(hidden, c.records).records)
}

func overlayRecords(earlier, later map[kv.Key]kv.Record) *cluster {
	all := &cluster{records: make(map[kv.Key]kv.Record)}
	maps.Copy(all.records, earlier)
	maps.Copy(all.records, later)
	return all
}

// checkLatest checks the records of the latest point, and returns that point.
func (f *followed) checkLatest(hidden map[kv.Key]kv.Record) *backup.Manifest {
	f.t.Helper()
	want := overlayRecords(hidden, f.awaitPoint().data.records)
	want.values = f.values
	p, _ := f.loadHistory().FindPoint(repository.EndOfTime)
	m, err := f.repo.OpenPoint(f.t.Context(), p)
	if err != nil {
		f.t.Fatal(err)
	}
	defer f.repo.ClosePoints()
	checkSameData(f.t, restoreManifest(f.t, f.repo, m), want)
	return m
}

func restoreManifest(t *testing.T, v *repository.Repository, m *backup.Manifest) *cluster {
	t.Helper()
	c := newCluster("new")
	c.restoring = m
	if _, err := v.Restore(t.Context(), repository.RestoreOptions{Manifest: m, Target: c, Into: c.space, Done: func(int) {}}); err != nil {
		t.Fatal(err)
	}
	return c
}

func TestEmptyUnreadBucketStopsNoOther(t *testing.T) {
	runFollowed(t, 5*time.Second, func(t *testing.T, f *followed) { //nolint:thelper // this is the body of the test
		f.withLock(func() {
			f.catalog = backup.Catalog{Buckets: smallBucket, Settings: map[string]string{"default-n": "3"}}
		})
		before, lists := f.awaitPoint(), f.store.lists.Load()
		f.withLock(func() { f.failReplicas(1, smallBucket) })
		f.writeKeys(50, 150, "second")
		f.writeKeys(0, 10, "")
		if f.awaitPoint(); f.store.lists.Load() != lists {
			t.Error("the follower has read the repository, although no record is unread")
		}
		if m := f.checkLatest(nil); m.Time.After(before.at) || m.FindOldest("cache").After(before.at) ||
			!m.FindOldest("b").After(before.at) {
			t.Errorf("the replica failed at %v, but the point claims %v for all buckets, and %v for the others", before.at, m.Time, m.ReadAt)
		}
		if f.stop() == nil {
			t.Error("the follower reports a last point with all writes")
		}
	})
}

// changeRandomly writes and removes keys of both buckets. Some requests set their own n. It uses no factor that is unread.
func (f *followed) changeRandomly(random *rand.Rand, hidden map[kv.Key]kv.Record) {
	for range 60 {
		k, n := key(random.IntN(120)), uint8(3)
		switch random.IntN(4) {
		case 0:
			k, n = cacheKey(random.IntN(40)), 1
		case 1:
			n = 1
		}
		old, isHidden := hidden[k]
		switch n = max(n, f.records[k].NMax); {
		case f.unread.HasRecord(k, int(n)), isHidden && old.NMax > n:
		case random.IntN(3) == 0 && !isHidden:
			f.remove(k)
		default:
			f.putWithN(k, n, strconv.Itoa(random.Int()))
		}
	}
	// A node that lists its changes also reports the hidden records as removed.
	if f.touched = nil; random.IntN(2) == 0 {
		f.touched = make(map[kv.Key]bool)
		for i := range 120 {
			f.touched[key(i)], f.touched[cacheKey(i)] = true, true
		}
	}
}

func TestFollowKeepsUnreadRecords(t *testing.T) {
	for seed := range uint64(4) {
		runFollowed(t, 5*time.Second, func(t *testing.T, f *followed) { //nolint:thelper // this is the body of the test
			random := rand.New(rand.NewPCG(seed, 0))
			buckets, n := smallBucket, 1
			switch seed {
			case 1:
				buckets = nil
			case 2:
				n = 3
			}
			for round := range 2 {
				var hidden map[kv.Key]kv.Record
				f.withLock(func() { f.changeRandomly(random, nil) })
				f.checkLatest(nil)
				failed := time.Now()
				f.withLock(func() { hidden = f.failReplicas(n, buckets) })
				for pass := range 3 {
					f.withLock(func() { f.changeRandomly(random, hidden) })
					if m := f.checkLatest(hidden); m.Time.After(failed) {
						t.Errorf("seed %d: the point claims every write before %v, but a replica failed at %v", seed, m.Time, failed)
					}
					if seed == 3 && round+pass == 1 {
						_ = f.stop()
						f.startFollower()
					}
				}
				f.withLock(func() { f.healReplicas(hidden); f.changeRandomly(random, nil) })
				if m := f.checkLatest(nil); !m.Time.After(failed) || !m.IsComplete() {
					t.Errorf("seed %d: the point has not caught up: %v, %v", seed, m.Time, m.Gaps())
				}
			}
		})
	}
}

// A lone replica may be behind the point, so its version must not replace the point's.
func TestFollowIgnoresMinority(t *testing.T) {
	runFollowed(t, 5*time.Second, func(_ *testing.T, f *followed) {
		stale := f.awaitPoint().data.records
		f.writeKeys(0, 120, "second")
		want := f.awaitPoint().data.records
		f.withLock(func() {
			f.failReplicas(3, smallBucket)
			f.records, f.touched = stale, nil
			f.putWithN(cacheKey(1), 1, "new")
			want[cacheKey(1)] = f.records[cacheKey(1)]
		})
		f.checkMoments(moment{f.awaitPoint().at, &cluster{records: want, values: f.values}})
	})
}

// The only record of a linearizable bucket comes from a minority of its replicas, so it may be half of a transaction.
func TestBucketWithoutQuorumStopsNoOther(t *testing.T) {
	runFollowed(t, 5*time.Second, func(t *testing.T, f *followed) { //nolint:thelper // this is the body of the test
		buckets, half := []json.RawMessage{[]byte(`{"bucket":"jobs","n":5}`)}, kv.Key{Bucket: "jobs", Name: "half"}
		f.withLock(func() { f.catalog = backup.Catalog{Buckets: buckets, Settings: map[string]string{"default-n": "3"}} })
		f.awaitPoint()
		f.withLock(func() {
			f.failReplicas(5, buckets)
			f.noQuorumN, f.touched = f.unread.N, nil
			f.putWithN(half, 5, "first")
		})
		f.writeKeys(50, 150, "second")
		want := f.awaitPoint()
		delete(want.data.records, half)
		f.checkMoments(want)

		m := f.createNow(func(o *repository.CreateOptions) { o.SetCatalog(f.catalog) })
		p, factors := f.space.Partition(half), m.ParseFactors()
		if !m.HasGap(p, "jobs", factors) || m.HasGap(p, "b", factors) || m.Parts[p].KeptAt != 0 {
			t.Errorf("a backup describes the partition as %+v", m.Parts[p])
		}
	})
}

// The chain is intact, because its segments have replaced every record of the lost index.
func TestUnusedLostIndexStopsNoPartition(t *testing.T) {
	runFollowed(t, 5*time.Second, func(_ *testing.T, f *followed) {
		f.writeKeys(0, 100, "second")
		f.withLock(func() { f.touched = nil; f.putWithN(cacheKey(1), 1, "kept") })
		f.awaitPoint()
		f.mustSucceed(f.repo.Remove(f.t.Context(), f.listFiles("index/")[0].Name))
		var hidden map[kv.Key]kv.Record
		f.withLock(func() { hidden = f.failReplicas(1, smallBucket) })
		f.writeKeys(0, 100, "third")
		f.checkLatest(hidden)
	})
}

func TestChainKeepsGapOfItsBackup(t *testing.T) {
	runFollowed(t, 5*time.Second, func(t *testing.T, f *followed) { //nolint:thelper // this is the body of the test
		_ = f.stop()
		f.repo.Backend = repository.Dir(t.TempDir())
		f.failReplicas(1, smallBucket)
		f.startFollower()
		f.writeKeys(0, 100, "second")
		if m := f.checkLatest(nil); len(m.Gaps()[backup.GapUnread]) != space {
			t.Errorf("no point has ever read the bucket, but the gaps are %v", m.Gaps())
		}
		tail := f.repo.NewTail(new(atomic.Uint64))
		routes, err := tail.FindRoutes(t.Context(), repository.Position{})
		if err != nil {
			t.Fatal(err)
		}
		if gaps, err := tail.CountGaps(t.Context(), routes[0]); gaps != space {
			t.Errorf("a standby counts %d gaps: %v", gaps, err)
		}
		f.withLock(func() { f.healReplicas(nil) })
		if m := f.checkLatest(nil); !m.IsComplete() {
			t.Errorf("the gaps %v remain", m.Gaps())
		}
	})
}

// A nightly backup builds on the last fold, so it lacks the unread records that only the follower has stored.
func TestBackupInOutageHidesNoUnreadRecord(t *testing.T) {
	for name, buckets := range map[string][]json.RawMessage{"before a restart": smallBucket, "own n": nil} {
		t.Run(name, func(t *testing.T) {
			runFollowed(t, 5*time.Second, func(t *testing.T, f *followed) { //nolint:thelper // this is the body of the test
				var hidden map[kv.Key]kv.Record
				f.withLock(func() { f.touched = nil; f.putWithN(cacheKey(1), 1, "only in a segment") })
				f.awaitPoint()
				f.withLock(func() { hidden = f.failReplicas(1, buckets) })
				if advanceTime(time.Minute); buckets != nil {
					_ = f.stop()
					advanceTime(time.Minute)
				}
				nightly := f.creation()
				nightly.Time = time.Now()
				if _, err := f.repo.Create(t.Context(), f.cluster, nightly); err != nil {
					t.Fatal(err)
				}
				if advanceTime(time.Second); buckets != nil {
					f.startFollower()
				}
				f.writeKeys(0, 100, "after the backup")
				f.checkLatest(hidden)
				routes, err := f.repo.NewTail(new(atomic.Uint64)).FindRoutes(t.Context(), repository.Position{})
				if err != nil || !routes[0].Tip.Ended.After(nightly.Time.Add(time.Second)) {
					t.Errorf("a standby would use %+v: %v", routes[0].Tip, err)
				}
			})
		})
	}
}

// failingHalfway loses a replica during the first read.
type failingHalfway struct {
	*cluster

	fail func()
	once sync.Once
}

func (c *failingHalfway) Read(ctx context.Context, wants []backup.Want, fn func(backup.Record) error) (err error) {
	c.once.Do(func() { c.fail(); err = repository.ErrAgain })
	if err != nil {
		return err
	}
	return c.cluster.Read(ctx, wants, fn)
}

func TestBackupKeepsUnreadRecords(t *testing.T) {
	for name, buckets := range map[string][]json.RawMessage{"bucket": smallBucket, "own n": nil} {
		t.Run(name, func(t *testing.T) {
			c, v := newCluster("a"), &repository.Repository{Backend: repository.Dir(t.TempDir())}
			create := func(source repository.Source, day int) *backup.Manifest {
				o := c.creation()
				o.Time, o.Buckets, o.Settings = began.AddDate(0, 0, day), buckets, map[string]string{"default-n": "3"}
				m, err := v.Create(t.Context(), source, o)
				if err != nil {
					t.Fatal(err)
				}
				return m
			}
			var whole *backup.Manifest
			for i := range 20 {
				c.putWithN(cacheKey(i), 1, "kept")
			}
			for day := range 2 { // the second backup leaves the pack with the small keys stale
				for i := range 100 {
					c.put(key(i), strconv.Itoa(day))
				}
				whole = create(c, day)
			}
			var hidden map[kv.Key]kv.Record
			source := &failingHalfway{cluster: c, fail: func() { hidden = c.failReplicas(1, buckets) }}
			for day := 2; day < 4; day++ {
				c.remove(key(day))
				m := create(source, day)
				want := overlayRecords(hidden, c.records)
				want.values = c.values
				checkSameData(t, restoreManifest(t, v, m), want)
				part := m.Parts[c.space.Partition(cacheKey(0))]
				if m.IsComplete() || part.KeptAt != whole.Time.UnixMilli() || part.Reap != 0 {
					t.Errorf("a partition with unread records is described as %+v", part)
				}
				checkOtherBucket(t, v, whole, m, day-1, buckets != nil)
			}
			routes, err := v.NewTail(new(atomic.Uint64)).FindRoutes(t.Context(), repository.Position{})
			if at := routes[0].Tip; err != nil || len(at.Gaps) > 0 || !at.Oldest.Equal(whole.Time) || at.Records != 118 {
				t.Errorf("a standby would use %+v: %v", at, err)
			}
			c.healReplicas(hidden)
			c.remove(cacheKey(0))
			m := create(c, 4)
			if checkSameData(t, restoreManifest(t, v, m), c); !m.IsComplete() {
				t.Errorf("the gaps %v remain", m.Gaps())
			}
		})
	}
}

// checkOtherBucket checks that the gaps of newer do not affect bucket b, in which some keys were deleted.
func checkOtherBucket(t *testing.T, v *repository.Repository, older, newer *backup.Manifest, deleted int, isConfigured bool) {
	t.Helper()
	only := repository.Selection{Bucket: "b"}
	found, err := v.Compare(t.Context(), repository.CompareOptions{
		Older: older, Newer: newer, Only: only, Done: func(int) {}, Visit: func(repository.KeyDifference) error { deleted--; return nil },
	})
	if err != nil || len(found.Incomplete) > 0 || deleted != 0 {
		t.Errorf("a rewind would miss %d keys, and skip the partitions %v: %v", deleted, found.Incomplete, err)
	}
	if len(repository.Selection{Bucket: "cache"}.FindGaps(newer)) == 0 || (isConfigured && len(only.FindGaps(newer)) > 0) {
		t.Error("a restore would report the gaps for the wrong bucket")
	}
}
