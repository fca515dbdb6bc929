package repository_test

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"filippo.io/age"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/internal/dev/trials"
)

// After a cluster's data has shrunk, a backup divides the partitions into new ranges, each with one index
// file. If that backup is interrupted, the next one must still be complete.
func TestInterruptedAfterNewSpans(t *testing.T) {
	trials.SkipUnlessSlow(t)
	t.Parallel()
	v := &repository.Repository{Backend: repository.Dir(t.TempDir())}
	c := newCluster("one")
	for i := range 70_000 {
		c.put(key(i), "v")
	}
	c.create(t, v)
	for i := range 69_900 {
		delete(c.records, key(i))
	}
	if m := c.create(t, v); len(m.Spans) != 8 {
		t.Fatalf("%d spans", len(m.Spans))
	}
	c.put(key(0), "new")
	creation := c.creation()
	creation.Time = creation.Time.Add(time.Hour)
	c.fail = errors.New("the cluster is down")
	if _, err := v.Create(t.Context(), c, creation); !errors.Is(err, c.fail) {
		t.Fatal(err)
	}
	delete(c.records, key(0))
	c.fail = nil
	m, err := v.Create(t.Context(), c, creation)
	if err != nil || len(m.Spans) != 1 || m.Records != 100 {
		t.Fatalf("%v, %+v", err, m)
	}
	if lost, err := v.Verify(t.Context(), m, func(int) {}); err != nil || len(lost) > 0 {
		t.Errorf("%v, %v", err, lost)
	}
}

// Backups made within one minute differ only in the numeric suffix of their IDs. They must be listed in order
// even when that suffix reaches two digits.
func TestBackupIDOrder(t *testing.T) {
	v := &repository.Repository{Backend: repository.Dir(t.TempDir())}
	c := newCluster("one")
	for i := range 11 {
		c.put(key(i), "v")
		c.create(t, v)
	}
	if m, err := v.Choose(t.Context(), ""); err != nil || m.Records != 11 {
		t.Errorf("%+v, %v", m, err)
	}
	if _, err := v.Prune(t.Context(), repository.Retention{Keep: 1}, time.Now()); err != nil {
		t.Fatal(err)
	}
	if all, err := v.List(t.Context()); err != nil || len(all) != 1 || all[0].ID != "2026-12-20T0300-11" {
		t.Errorf("%+v, %v", all, err)
	}
	if m := c.create(t, v); m.ID != "2026-12-20T0300-12" {
		t.Errorf("%s comes after number 11", m.ID)
	}
}

// slowDir is a directory whose writes take a second, so that concurrent backups in a synctest bubble proceed in lockstep.
type slowDir struct{ repository.Dir }

func (d slowDir) Put(ctx context.Context, name string, data []byte) error {
	time.Sleep(time.Second)
	defer time.Sleep(time.Second)
	return d.Dir.Put(ctx, name, data)
}

func TestConcurrentBackupsGetDifferentIDs(t *testing.T) {
	dir := repository.Dir(t.TempDir())
	synctest.Test(t, func(t *testing.T) {
		v := &repository.Repository{Backend: slowDir{dir}}
		stored := make([]*backup.Manifest, 4)
		var backups sync.WaitGroup
		for i := range stored {
			backups.Go(func() {
				c := newCluster("one")
				c.put(key(i), "v")
				var err error
				if stored[i], err = v.Create(t.Context(), c, c.creation()); err != nil {
					t.Error(err)
				}
			})
		}
		if backups.Wait(); t.Failed() {
			return
		}
		for _, want := range stored {
			if got, err := v.Choose(t.Context(), want.ID); err != nil || !slices.Equal(got.Spans, want.Spans) {
				t.Errorf("%s does not select its backup: %v", want.ID, err)
			}
		}
		if claims, _ := dir.List(t.Context(), "claims/"); len(claims) > 0 {
			t.Errorf("claims are left: %v", claims)
		}
	})
}

// If the latest manifest is damaged, the next backup builds on the one before it.
func TestDamagedManifest(t *testing.T) {
	dir := t.TempDir()
	v := &repository.Repository{Backend: repository.Dir(dir)}
	c := newFilledCluster()
	c.create(t, v)
	c.create(t, v)
	last, err := filepath.Glob(filepath.Join(dir, "backups", "*-2_*"))
	if err != nil || len(last) != 1 {
		t.Fatal(last, err)
	}
	if err := os.Truncate(last[0], 20); err != nil {
		t.Fatal(err)
	}
	before := c.read
	if m := c.create(t, v); m.ID != "2026-12-20T0300-3" || c.read != before {
		t.Errorf("%s: %d records were read", m.ID, c.read-before)
	}
}

// An encrypted backup must not build on unencrypted files, which anyone could read.
func TestKeyOnUnencryptedRepository(t *testing.T) {
	v := &repository.Repository{Backend: repository.Dir(t.TempDir())}
	c := newFilledCluster()
	c.create(t, v)
	identity, err := age.GenerateX25519Identity() //nolint:staticcheck // age-keygen creates such keys by default
	if err == nil {
		v.Key, err = repository.ParseKey([]byte(identity.String()))
	}
	if err != nil {
		t.Fatal(err)
	}
	if _, err := v.Create(t.Context(), c, c.creation()); !errors.Is(err, repository.ErrPlain) {
		t.Error(err)
	}
}

// The age format cannot encrypt to classic and post-quantum keys together. A key file with both must still
// decrypt backups made with either.
func TestMixedKeys(t *testing.T) {
	classic, err := age.GenerateX25519Identity() //nolint:staticcheck // age-keygen creates such keys by default
	if err != nil {
		t.Fatal(err)
	}
	hybrid, err := age.GenerateHybridIdentity()
	if err != nil {
		t.Fatal(err)
	}
	c, backend := newFilledCluster(), repository.Dir(t.TempDir())
	one, err := repository.ParseKey([]byte(classic.String()))
	if err != nil {
		t.Fatal(err)
	}
	c.create(t, &repository.Repository{Backend: backend, Key: one})
	both, err := repository.ParseKey([]byte(classic.String() + "\n" + hybrid.String()))
	if err != nil {
		t.Fatal(err)
	}
	v, read := &repository.Repository{Backend: backend, Key: both}, c.read
	if _, err := v.Create(t.Context(), c, c.creation()); !errors.Is(err, repository.ErrMixedKeys) ||
		!repository.IsUsageError(err) || c.read > read {
		t.Errorf("%v, after %d records", err, c.read-read)
	}
	other := newCluster("another")
	other.restore(t, v)
	checkSameData(t, other, c)
}

// A backup fails if the backup that it builds on is pruned in the meantime.
func TestPrunedMeanwhile(t *testing.T) {
	v := &repository.Repository{Backend: repository.Dir(t.TempDir())}
	c := newFilledCluster()
	c.create(t, v)
	creation := c.creation()
	var once sync.Once
	creation.Done = func(int) {
		once.Do(func() { // create another backup, and prune all earlier ones
			for i := range 100 {
				c.put(key(i), "again")
			}
			c.create(t, v)
			if _, err := v.Prune(t.Context(), repository.Retention{Keep: 1}, time.Now()); err != nil {
				t.Error(err)
			}
		})
	}
	if m, err := v.Create(t.Context(), c, creation); err == nil {
		lost, err := v.Verify(t.Context(), m, func(int) {})
		t.Errorf("Create succeeded with %d records lost, %v", len(lost), err)
	}
	m := c.create(t, v)
	if lost, err := v.Verify(t.Context(), m, func(int) {}); err != nil || len(lost) > 0 {
		t.Errorf("%v, %v", err, lost)
	}
}

// A manifest cannot refer to a file outside the repository.
func TestNamesStayInside(t *testing.T) {
	dir := t.TempDir()
	v := &repository.Repository{Backend: repository.Dir(filepath.Join(dir, "place"))}
	m := newFilledCluster().create(t, v)
	index := m.Spans[0].Index
	if err := os.Rename(filepath.Join(dir, "place", index), filepath.Join(dir, filepath.Base(index))); err != nil {
		t.Fatal(err)
	}
	m.Spans[0].Index = "../" + filepath.Base(index)
	lost, err := v.Verify(t.Context(), m, func(int) {})
	if err != nil || len(lost) == 0 {
		t.Errorf("%v, %v", lost, err)
	}
}

// A later backup removes old temporary files of interrupted writes, and nothing else.
func TestPartialFilesAreRemoved(t *testing.T) {
	dir := t.TempDir()
	v := &repository.Repository{Backend: repository.Dir(filepath.Join(dir, "a", "b"))}
	c := newFilledCluster()
	c.create(t, v)
	now := time.Now()
	stays := map[string]time.Time{"packs/12.partial": now, "film.partial": now.Add(-48 * time.Hour)}
	remove := map[string]time.Time{"packs/34.partial": now.Add(-48 * time.Hour), "56.partial": now.Add(-48 * time.Hour)}
	for _, files := range []map[string]time.Time{stays, remove} {
		for name, at := range files {
			path := filepath.Join(dir, "a", "b", name)
			if err := errors.Join(os.WriteFile(path, nil, 0o600), os.Chtimes(path, at, at)); err != nil {
				t.Fatal(err)
			}
		}
	}
	c.create(t, v)
	for _, files := range []map[string]time.Time{stays, remove} {
		for name := range files {
			_, err := os.Stat(filepath.Join(dir, "a", "b", name))
			if _, want := stays[name]; want != (err == nil) {
				t.Errorf("%s: %v", name, err)
			}
		}
	}
}

// restartingCluster is a cluster in which every read fails after some records. All keys change between two snapshots.
type restartingCluster struct {
	*cluster

	keys, recordsPerRead, snapshots int
	latest                          [space]backup.Summary
}

func (c *restartingCluster) Snapshot(ctx context.Context, partitions []int) ([]backup.Summary, func(), error) {
	c.snapshots++
	for i := range c.keys {
		if c.put(key(i), strconv.Itoa(c.snapshots)); i%7 == c.snapshots%7 {
			delete(c.records, key(i))
		}
	}
	c.fail, c.allowed = repository.ErrAgain, c.read+c.recordsPerRead
	summaries, release, err := c.cluster.Snapshot(ctx, partitions)
	for _, s := range summaries {
		c.latest[s.Partition] = s
	}
	return summaries, release, err
}

// A backup must finish as long as its attempts complete some partition, and must hold each partition exactly as it
// was in one snapshot. It must give up if it makes no progress.
func TestBackupKeepsProgressAcrossFailures(t *testing.T) {
	t.Parallel()
	v := &repository.Repository{Backend: repository.Dir(t.TempDir())}
	c := &restartingCluster{cluster: newCluster("one"), keys: 50 * space, recordsPerRead: 70}
	for range 2 { // a full backup, and an incremental one
		m, err := v.Create(t.Context(), c, c.creation())
		if err != nil {
			t.Fatal(err)
		}
		for p, part := range m.Parts {
			if !part.Matches(c.latest[p]) {
				t.Errorf("partition %d differs from its last snapshot", p)
			}
		}
		if lost, err := v.Verify(t.Context(), m, func(int) {}); err != nil || len(lost) > 0 {
			t.Errorf("lost %v, error %v", lost, err)
		}
	}
	c.recordsPerRead = 1
	if _, err := v.Create(t.Context(), c, c.creation()); !errors.Is(err, repository.ErrAgain) {
		t.Errorf("without progress, the backup returned %v", err)
	}
}
