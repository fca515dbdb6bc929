package repository_test

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
)

// Files that other programs left in the repository are not mistaken for backups, and are not removed.
func TestForeignFiles(t *testing.T) {
	dir := t.TempDir()
	v := &repository.Repository{Backend: repository.Dir(dir)}
	c := newFilledCluster()
	for i := range 3 {
		c.create(t, v)
		c.put(key(i), "again")
	}
	long := time.Now().AddDate(0, -1, 0)
	names := []string{
		"packs/.DS_Store", "index/.nfs0001", "backups/.DS_Store", "backups/Thumbs.db", "backups/2026-12-20T0300_notes.txt", "backups/_",
	}
	foreign := make([]string, 0, len(names))
	for _, name := range names {
		path := filepath.Join(dir, name)
		if err := os.WriteFile(path, []byte("x"), 0o600); err != nil {
			t.Fatal(err)
		}
		if err := os.Chtimes(path, long, long); err != nil {
			t.Fatal(err)
		}
		foreign = append(foreign, path)
	}
	for _, keep := range []int{7, 3, 1} {
		if got, err := v.Prune(t.Context(), repository.Retention{Keep: keep}, time.Now()); err != nil || len(got.Backups) != max(0, 3-keep) {
			t.Errorf("keep %d: %+v, %v", keep, got, err)
		}
	}
	if all, err := v.List(t.Context()); err != nil || len(all) != 1 || all[0].Err != nil {
		t.Errorf("%+v, %v", all, err)
	}
	c.create(t, v)
	for _, path := range foreign {
		if _, err := os.Stat(path); err != nil {
			t.Error(err)
		}
	}
}

// appendOnlyBackend is a backend whose credentials do not allow deletes.
type appendOnlyBackend struct{ repository.Backend }

func (appendOnlyBackend) Remove(context.Context, string) error { return errors.New("access denied") }

// Append-only credentials can create complete backups, and the checkpoint that they leave behind does not
// prevent pruning.
func TestAppendOnlyCredentials(t *testing.T) {
	backend := repository.Dir(t.TempDir())
	adds, prunes := &repository.Repository{Backend: appendOnlyBackend{backend}}, &repository.Repository{Backend: backend}
	c := newFilledCluster()
	c.fail, c.allowed = errors.New("the cluster went away"), 1
	if _, err := adds.Create(t.Context(), c, c.creation()); err == nil {
		t.Fatal("nothing was interrupted")
	}
	c.fail = nil
	for i := range 3 {
		c.create(t, adds)
		c.put(key(i), "again")
	}
	if _, err := backend.Get(t.Context(), "unfinished.zst"); err != nil {
		t.Fatal(err)
	}
	if got, err := prunes.Prune(t.Context(), repository.Retention{Keep: 1}, time.Now()); err != nil || len(got.Backups) != 2 {
		t.Errorf("%+v, %v", got, err)
	}
	if _, err := backend.Get(t.Context(), "unfinished.zst"); !errors.Is(err, repository.ErrNoFile) {
		t.Errorf("the checkpoint of an interrupted backup was not removed: %v", err)
	}
	for age, want := range []int{3, 0} { // in days; a recent claim may belong to a running backup
		_, err := prunes.Prune(t.Context(), repository.Retention{Keep: 1}, time.Now().Add(time.Duration(age)*25*time.Hour))
		if claims, _ := backend.List(t.Context(), "claims/"); err != nil || len(claims) != want {
			t.Errorf("%d claims are left after %d days, want %d: %v", len(claims), age, want, err)
		}
	}
}

func TestPruneKeepsCheckpointBesideFollower(t *testing.T) {
	backend, c := repository.Dir(t.TempDir()), newFilledCluster()
	v := &repository.Repository{Backend: appendOnlyBackend{backend}}
	c.fail, c.allowed = errors.New("the cluster went away"), 1
	if _, err := v.Create(t.Context(), c, c.creation()); err == nil {
		t.Fatal("nothing was interrupted")
	}
	c.fail = nil
	fold := c.creation()
	fold.Chain = &backup.Link{Chain: "FOLLOWER"}
	if _, err := v.Create(t.Context(), c, fold); err != nil {
		t.Fatal(err)
	}
	v.Backend = backend
	if _, err := v.Prune(t.Context(), repository.Retention{Keep: 1}, time.Now()); err != nil {
		t.Fatal(err)
	}
	if _, err := backend.Get(t.Context(), "unfinished.zst"); err != nil {
		t.Errorf("the checkpoint of a backup that may still be running: %v", err)
	}
}

// A directory of another program is left alone, and need not be readable.
func TestForeignFolder(t *testing.T) {
	if os.Geteuid() == 0 {
		t.Skip("root may read all folders")
	}
	dir := t.TempDir()
	v := &repository.Repository{Backend: repository.Dir(dir)}
	newFilledCluster().create(t, v)
	if err := os.Mkdir(filepath.Join(dir, "backups", "@eaDir"), 0); err != nil {
		t.Fatal(err)
	}
	if all, err := v.List(t.Context()); err != nil || len(all) != 1 {
		t.Errorf("%+v, %v", all, err)
	}
}

// A damaged backup that is retained neither stops the pruning, nor takes the place of the last intact one.
func TestPruneBesideDamage(t *testing.T) {
	for _, c := range []struct {
		damaged, keep int
		isManifest    bool
	}{{damaged: 1, keep: 2}, {damaged: 2, keep: 1}, {damaged: 2, keep: 1, isManifest: true}} {
		v, source := &repository.Repository{Backend: repository.Dir(t.TempDir())}, newFilledCluster()
		for i := range 3 {
			source.put(key(i), "again")
			source.create(t, v)
		}
		all, _ := v.List(t.Context())
		packs, _ := v.Backend.List(t.Context(), "packs/")
		file := all[c.damaged].Spans[0].Index
		if c.isManifest {
			file = all[c.damaged].File
		}
		if err := v.Put(t.Context(), file, []byte("damage")); err != nil {
			t.Fatal(err)
		}
		got, err := v.Prune(t.Context(), repository.Retention{Keep: c.keep}, time.Now().Add(48*time.Hour))
		if !errors.Is(err, backup.ErrDamaged) || !slices.Equal(got.Backups, []string{all[0].ID}) {
			t.Errorf("%+v: %+v, %v", c, got, err)
		}
		if left, _ := v.Backend.List(t.Context(), "packs/"); len(left) != len(packs) {
			t.Errorf("%+v: %d of %d packs remain", c, len(left), len(packs))
		}
	}
}
