package storage_test

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/memory"
)

// slowSync is an engine that takes a second to sync, beside commits or as a part of them.
type slowSync struct {
	engine.Engine

	syncs int
	err   error
	hang  time.Duration // added to that second
}

func (e *slowSync) Commit(b *engine.Batch, sync bool) error {
	if sync {
		return e.BeginSync()()
	}
	return e.Engine.Commit(b, false)
}

func (e *slowSync) BeginSync() func() error {
	return func() error {
		e.syncs++
		time.Sleep(time.Second + e.hang)
		return e.err
	}
}

// TestSyncAside asks for a sync among updates that need none, and the other way round.
func TestSyncAside(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		eng := &slowSync{Engine: memory.New().Open()}
		s, err := storage.Open(eng, options(1))
		if err != nil {
			t.Fatal(err)
		}
		mint := minter()
		took := func(name string, sync bool) time.Duration {
			began := time.Now()
			mustSubmit(t, s, slot(name), sync, put(mint, []byte("x"), all))
			return time.Since(began)
		}
		if took("first", true) != time.Second || took("second", false) != 0 {
			t.Error("want the first update synced, and the second one not")
		}
		for range 2 {
			synced := make(chan time.Duration)
			go func() { synced <- took("synced", true) }()
			synctest.Wait()
			if waited := took("beside", false); waited != 0 {
				t.Errorf("an update that asks for no sync waited %v for one", waited)
			}
			if waited := <-synced; waited != time.Second {
				t.Errorf("an update was synced after %v", waited)
			}
		}
		go func() { _ = submit(s, slot("last"), true, put(mint, []byte("x"), all)) }()
		synctest.Wait()
		if err := s.Close(); err != nil {
			t.Error(err)
		}
	})
}

func TestSyncAsideFails(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		eng := &slowSync{Engine: memory.New().Open()}
		s, err := storage.Open(eng, options(1))
		if err != nil {
			t.Fatal(err)
		}
		mint := minter()
		mustSubmit(t, s, slot("plain"), false, put(mint, []byte("x"), all))
		eng.err = errDisk
		answers := make(chan error, 2)
		for _, name := range []string{"one", "two"} { // the second one waits for the sync after
			go func() { answers <- submit(s, slot(name), true, put(mint, []byte("x"), all)) }()
			synctest.Wait()
		}
		for range 2 {
			wantError(t, "an update that was not synced", <-answers, storage.ErrFailed)
		}
		wantError(t, "a later update", submit(s, slot("later"), false, same), storage.ErrFailed)
		if err := s.Close(); err != nil && !errors.Is(err, errDisk) {
			t.Error(err)
		}
	})
}

// Stalled grows while a sync hangs, also one that runs beside commits. It stays 0 on a disk that is always slow.
func TestStalled(t *testing.T) {
	for _, aside := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			eng := &slowSync{Engine: memory.New().Open()}
			s, err := storage.Open(eng, options(1))
			if err != nil {
				t.Fatal(err)
			}
			defer s.Close()
			mint := minter()
			for i, c := range []struct{ hang, after, want time.Duration }{
				{0, 900 * time.Millisecond, 0},
				{0, 900 * time.Millisecond, 0},
				{time.Minute, 5 * time.Second, 3 * time.Second},
			} {
				if eng.hang = c.hang; aside {
					mustSubmit(t, s, slot("unsynced"), false, put(mint, []byte("x"), all))
				}
				synced := make(chan error)
				go func() { synced <- submit(s, slot("synced"), true, put(mint, []byte("x"), all)) }()
				time.Sleep(c.after)
				if got := s.Stalled(); got != c.want {
					t.Errorf("aside %v, sync %d: stalled for %v, want %v", aside, i, got, c.want)
				}
				if err := <-synced; err != nil {
					t.Fatal(err)
				}
			}
			time.Sleep(time.Minute)
			if got := s.Stalled(); got != 0 {
				t.Errorf("aside %v: an idle store is stalled for %v", aside, got)
			}
		})
	}
}
