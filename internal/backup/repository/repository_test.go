package repository_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"filippo.io/age"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
)

// newFilledCluster returns a cluster with small values, large values and set items.
func newFilledCluster() *cluster {
	c := newCluster("one")
	for i := range 100 {
		c.put(key(i), fmt.Sprint("value ", i))
		c.put(key(i).Of(kv.ItemSet, "item"), "")
	}
	for i := range 5 {
		c.put(key(1000+i), strings.Repeat(fmt.Sprint("large ", i), 10_000))
	}
	return c
}

// A second restore does not send the records again, whatever the target's number of partitions.
func TestRestoreSkipsPresentRecords(t *testing.T) {
	v := &repository.Repository{Backend: repository.Dir(t.TempDir())}
	c := newFilledCluster()
	c.create(t, v)
	for _, partitions := range []backup.Space{4, 16, 64} {
		other := newCluster("another")
		other.space = partitions
		if got := other.restore(t, v); got.Restored != 205 {
			t.Errorf("%d partitions: %+v", partitions, got)
		}
		checkSameData(t, other, c)
		other.offered = 0
		if got := other.restore(t, v); got.Present != 205 || other.offered > 0 {
			t.Errorf("%d partitions: %+v, %d records were sent again", partitions, got, other.offered)
		}
	}
}

func TestBackupAndRestore(t *testing.T) {
	identity, err := age.GenerateX25519Identity() //nolint:staticcheck // age-keygen creates such keys by default
	if err != nil {
		t.Fatal(err)
	}
	secret, err := repository.ParseKey([]byte("# a key\n" + identity.String() + "\n"))
	if err != nil {
		t.Fatal(err)
	}
	for name, k := range map[string]*repository.Key{"plain": nil, "encrypted": secret} {
		t.Run(name, func(t *testing.T) {
			v := &repository.Repository{Backend: repository.Dir(t.TempDir()), Key: k}
			c := newFilledCluster()
			first := c.create(t, v)
			if first.ID != "2026-12-20T0300" || first.Records != 205 || first.New < 1000 {
				t.Errorf("%+v", first)
			}
			c.put(key(7), "new")
			second := c.create(t, v)
			if first.New != first.Bytes {
				t.Errorf("the first backup wrote %d bytes, and refers to %d", first.New, first.Bytes)
			}
			if second.ID != "2026-12-20T0300-2" || second.Records != 205 || second.New > 4000 {
				t.Errorf("%s has %d records, %d bytes new", second.ID, second.Records, second.New)
			}
			other := newCluster("another")
			if got := other.restore(t, v); got.Restored != 205 || len(got.Deleted)+len(got.Failed) > 0 {
				t.Errorf("%+v", got)
			}
			checkSameData(t, other, c)
			if got := other.restore(t, v); got.Present != 205 || got.Restored > 0 {
				t.Errorf("restored again: %+v", got)
			}
			found, err := v.Find(t.Context(), second, key(7))
			if err != nil || len(found) != 2 || string(found[0].Record.Live[0].Value.Inline) != "new" {
				t.Errorf("%+v, %v", found, err)
			}
			if lost, err := v.Verify(t.Context(), second, func(int) {}); err != nil || len(lost) > 0 {
				t.Errorf("%v, %v", lost, err)
			}
			if k != nil {
				v.Key = nil
				if _, err := v.Choose(t.Context(), ""); !errors.Is(err, repository.ErrKey) {
					t.Errorf("without its key: %v", err)
				}
			}
		})
	}
}

// Restoring an old backup neither undoes later deletes nor overwrites later writes.
func TestRestoreKeepsLaterChanges(t *testing.T) {
	v := &repository.Repository{Backend: repository.Dir(t.TempDir())}
	c := newFilledCluster()
	c.create(t, v)
	delete(c.records, key(1)) // simulates data loss, not a delete
	c.put(key(2), "newer")
	if got := c.restore(t, v); got.Restored != 1 || len(got.Deleted) > 0 {
		t.Errorf("%+v", got)
	}
	c.remove(key(3))
	delete(c.records, key(1))
	got := c.restore(t, v)
	slices.SortFunc(got.Deleted, kv.Key.Compare)
	if got.Restored != 0 || !slices.Equal(got.Deleted, []kv.Key{key(1), key(3)}) {
		t.Errorf("%+v", got)
	}
	if r := c.records[key(2)]; len(r.Live) != 1 || string(r.Live[0].Value.Inline) != "newer" {
		t.Errorf("%+v", r)
	}
	if _, err := v.Create(t.Context(), newCluster("another"), newCluster("another").creation()); !errors.Is(err, repository.ErrOtherCluster) {
		t.Error(err)
	}
}

// A resumed backup must skip the partitions that were finished before the interruption.
func TestInterrupted(t *testing.T) {
	trials.SkipUnlessSlow(t)
	t.Parallel()
	dir := t.TempDir()
	v := &repository.Repository{Backend: repository.Dir(dir)}
	c := newCluster("one")
	for i := range 40_000 { // enough records for the backup to have several index files
		c.put(key(i), "v")
	}
	ctx, cancel := context.WithCancel(t.Context())
	creation := c.creation()
	creation.Done = func(int) { cancel() }
	if _, err := v.Create(ctx, c, creation); !errors.Is(err, context.Canceled) {
		t.Fatal(err)
	}
	if _, err := v.Choose(t.Context(), ""); !errors.Is(err, repository.ErrNoBackup) {
		t.Error(err)
	}
	before := c.read
	m := c.create(t, v)
	if again := c.read - before; again >= 40_000 || again == 0 || len(m.Spans) < 2 {
		t.Errorf("%d records were read after the interruption, in %d spans", again, len(m.Spans))
	}
	if _, err := os.Stat(filepath.Join(dir, "unfinished.zst")); !errors.Is(err, os.ErrNotExist) {
		t.Error(err)
	}
	other := newCluster("another")
	other.restore(t, v)
	checkSameData(t, other, c)
}

// A single flipped bit in any file is detected.
func TestFlippedBits(t *testing.T) {
	trials.SkipUnlessSlow(t)
	t.Parallel()
	dir := t.TempDir()
	v := &repository.Repository{Backend: repository.Dir(dir)}
	c := newFilledCluster()
	m := c.create(t, v)
	var files []string
	err := filepath.WalkDir(dir, func(path string, e os.DirEntry, err error) error {
		if err == nil && !e.IsDir() {
			files = append(files, path)
		}
		return err
	})
	if err != nil || len(files) != 3 {
		t.Fatal(files, err)
	}
	random := rand.New(rand.NewPCG(1, 1))
	for range trials.Of(1000) {
		file := files[random.IntN(len(files))]
		data, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		bit := random.IntN(8 * len(data))
		data[bit/8] ^= 1 << (bit % 8)
		if err := os.WriteFile(file, data, 0o600); err != nil {
			t.Fatal(err)
		}
		_, found := v.Choose(t.Context(), "")
		lost, err := v.Verify(t.Context(), m, func(int) {})
		if err != nil || errors.Is(found, backup.ErrDamaged) == (len(lost) > 0) {
			t.Fatalf("bit %d of %s: %v, %v, %v", bit, file, found, lost, err)
		}
		data[bit/8] ^= 1 << (bit % 8)
		if err := os.WriteFile(file, data, 0o600); err != nil {
			t.Fatal(err)
		}
	}
}

// If a file of records is damaged, a restore must name the lost keys and restore the rest. A full backup must
// write the lost records again.
func TestDamagedPack(t *testing.T) {
	dir := t.TempDir()
	v := &repository.Repository{Backend: repository.Dir(dir)}
	c := newFilledCluster()
	c.create(t, v)
	packs, err := filepath.Glob(filepath.Join(dir, "packs", "*"))
	if err != nil || len(packs) != 1 {
		t.Fatal(packs, err)
	}
	data, err := os.ReadFile(packs[0])
	if err != nil {
		t.Fatal(err)
	}
	data[2*len(data)/3] ^= 1
	if err := os.WriteFile(packs[0], data, 0o600); err != nil {
		t.Fatal(err)
	}
	other := newCluster("another")
	got := other.restore(t, v)
	if len(got.Failed) == 0 || int(got.Restored)+len(got.Failed) != 205 || len(other.records) != int(got.Restored) {
		t.Errorf("%d restored, %d failed", got.Restored, len(got.Failed))
	}
	for _, f := range got.Failed {
		if _, restored := other.records[f.Key]; restored || c.records[f.Key].Absent() || !errors.Is(f.Err, backup.ErrDamaged) {
			t.Errorf("%v: %v", f.Key, f.Err)
		}
	}
	if err := os.Remove(packs[0]); err != nil {
		t.Fatal(err)
	}
	if got := other.restore(t, v); len(got.Failed) == 0 {
		t.Error("the missing pack was not reported")
	}
	creation := c.creation()
	creation.Full = true
	m, err := v.Create(t.Context(), c, creation)
	if err != nil {
		t.Fatal(err)
	}
	if lost, err := v.Verify(t.Context(), m, func(int) {}); err != nil || len(lost) > 0 {
		t.Errorf("a full backup after that: %v, %v", lost, err)
	}
}

func TestPrune(t *testing.T) {
	dir := t.TempDir()
	v := &repository.Repository{Backend: repository.Dir(dir)}
	c := newFilledCluster()
	for i := range 5 {
		c.create(t, v)
		for j := range 60 {
			c.put(key(j), fmt.Sprint("again ", i))
		}
	}
	before, err := v.Backend.List(t.Context(), "")
	if err != nil {
		t.Fatal(err)
	}
	got, err := v.Prune(t.Context(), repository.Retention{Keep: 2}, time.Now())
	after, _ := v.Backend.List(t.Context(), "")
	if err != nil || len(got.Backups) != 3 || got.Files == 0 || len(before)-len(after) != got.Files+3 {
		t.Errorf("%+v, %v: %d files, then %d", got, err, len(before), len(after))
	}
	all, err := v.List(t.Context())
	if err != nil || len(all) != 2 {
		t.Fatal(all, err)
	}
	for _, s := range all {
		if lost, err := v.Verify(t.Context(), s.Manifest, func(int) {}); err != nil || len(lost) > 0 {
			t.Errorf("%s: %v, %v", s.ID, lost, err)
		}
	}
	if got, err := v.Prune(t.Context(), repository.Retention{Keep: 2}, time.Now()); err != nil || len(got.Backups)+got.Files > 0 {
		t.Errorf("pruned again: %+v, %v", got, err)
	}
}

// Only the owner can read the files of a backup.
func TestOwnerOnly(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "new")
	newFilledCluster().create(t, &repository.Repository{Backend: repository.Dir(dir)})
	err := filepath.WalkDir(dir, func(path string, e os.DirEntry, err error) error {
		if err != nil {
			return err
		}
		info, err := e.Info()
		if err == nil && info.Mode().Perm()&0o077 != 0 {
			t.Errorf("%s: %v", path, info.Mode())
		}
		return err
	})
	if err != nil {
		t.Error(err)
	}
}
