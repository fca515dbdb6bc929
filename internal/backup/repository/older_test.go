package repository_test

import (
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/kv"
)

func openTempRepository(t *testing.T) *repository.Repository {
	t.Helper()
	backend, err := repository.Open(t.TempDir(), repository.Options{})
	if err != nil {
		t.Fatal(err)
	}
	return &repository.Repository{Backend: backend}
}

// Keys expire without any change to their records, which an incremental backup does not read.
func TestKeyCountFollowsExpiry(t *testing.T) {
	c, v := newCluster("c"), openTempRepository(t)
	c.put(key(0), "permanent")
	c.write(kv.Sibling{Kind: kv.KindTombstone}, key(1), nil)
	c.write(kv.Sibling{Kind: kv.KindValue, Expires: began.Add(time.Hour).UnixMilli()}, key(2), []byte("x"))
	c.put(key(2).Of(kv.ItemSet, "expires with its key"), "")
	c.put(key(3).Of(kv.ItemSet, "a"), "")
	c.put(key(3).Of(kv.ItemSet, "b"), "")
	for i, want := range []uint64{3, 3, 2, 2} {
		options := c.creation()
		options.Time = began.Add(time.Duration(i) * 30 * time.Minute)
		if m, err := v.Create(t.Context(), c, options); err != nil || m.Keys != want || c.read != len(c.records) {
			t.Fatalf("backup %d: %+v, %v after %d reads; want %d keys", i, m, err, c.read, want)
		}
	}
}

func TestOlderBackupDoesNotMixLists(t *testing.T) {
	c, v := newCluster("c"), openTempRepository(t)
	chunk := func(list int, name string) kv.Key { return key(list).Of(kv.ItemList, name) }
	for _, k := range []kv.Key{chunk(1, "a"), chunk(1, "b"), chunk(2, "a"), chunk(2, "b"), key(3), key(4), key(5), key(6)} {
		c.put(k, "old")
	}
	older := c.create(t, v)
	c.put(chunk(1, "a"), "intact")
	c.create(t, v)
	intact, _ := v.Backend.List(t.Context(), "packs/")
	c.put(chunk(1, "b"), "lost")
	c.put(chunk(2, "b"), "lost")
	c.remove(chunk(2, "a"))
	newer := c.create(t, v)
	all, err := v.Backend.List(t.Context(), "packs/")
	for _, f := range all {
		if !slices.ContainsFunc(intact, func(o repository.File) bool { return o.Name == f.Name }) {
			err = errors.Join(err, v.Remove(t.Context(), f.Name))
		}
	}
	if err != nil {
		t.Fatal(err)
	}
	target := newCluster("new")
	target.restore(t, v)
	got, err := v.Restore(t.Context(), repository.RestoreOptions{
		Manifest: older, Target: target, Into: space, Done: func(int) {}, Newer: []repository.NewerRestore{{Manifest: newer}}, OnlyLost: true,
	})
	failures := []repository.Failure{{Key: chunk(1, "b"), Err: repository.ErrMixedList}}
	if err != nil || got.Restored != 2 || !slices.Equal(got.Older, []kv.Key{key(2)}) || !slices.Equal(got.Failed, failures) {
		t.Errorf("got %+v, %v; want all of list 2, and a failure for list 1", got, err)
	}
}
