package storage_test

import (
	"context"
	"errors"
	"testing"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/keys"
	"github.com/starling-kv/starling/node/storage/memory"
)

func changedSince(t *testing.T, s *storage.Store, since kv.Moment) (names string) {
	t.Helper()
	for _, leaf := range s.ChangedLeaves(3, 0, since) {
		err := s.ScanChanges(3, leaf, "bucket", "", since, func(n kv.News) error {
			names += n.Key.Name
			return nil
		})
		if err != nil {
			t.Fatal(err)
		}
	}
	return names
}

// Each record carries the sequence number of its last change. These numbers must keep increasing across
// restarts. A change that is invisible to clients must not give the record a new number.
func TestSequenceNumbers(t *testing.T) {
	disk := memory.New()
	s := open(t, disk, options(1))
	put := func(name, value string, quiet bool) {
		t.Helper()
		mustSubmit(t, s, slot(name), true, func(kv.Record, uint64) (storage.Change, error) {
			return storage.Change{Record: mustRecord(value), Quiet: quiet}, nil
		})
	}
	put("a", "1", false)
	if err := s.EnableWatch(); err != nil {
		t.Fatal(err)
	}
	began := s.Sequence()
	if got := changedSince(t, s, 0) + changedSince(t, s, began); got != "a" {
		t.Errorf("changes since 0 and since watching began: %q, want only the existing record, once", got)
	}
	put("b", "1", false)
	first := s.Sequence()
	put("b", "2", true)
	put("c", "1", false)
	if got := changedSince(t, s, first); got != "c" {
		t.Errorf("changed since b: %q, want c", got)
	}
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	s = open(t, disk, options(2))
	closed := s.Sequence()
	put("a", "2", false)
	if a, b := changedSince(t, s, closed), changedSince(t, s, first); a != "a" || len(b) != 2 {
		t.Errorf("after a restart: %q and %q, want a, and a and c", a, b)
	}
}

// After a record is removed, RemovalHistory must report the sequence number of that record's last change,
// even after a restart. Other buckets and prefixes are affected only after a run of a release that keeps no marks for them.
func TestRemovalHistory(t *testing.T) {
	disk := memory.New()
	s := open(t, disk, options(1))
	if err := s.EnableWatch(); err != nil {
		t.Fatal(err)
	}
	at := slot("app/users:ann/notes/1")
	mustSubmit(t, s, at, true, func(kv.Record, uint64) (storage.Change, error) {
		return storage.Change{Record: mustRecord("v")}, nil
	})
	changed, bucket := s.Sequence(), at.Key.Bucket
	mustSubmit(t, s, at, true, func(kv.Record, uint64) (storage.Change, error) { return storage.Change{}, nil })
	for start, unrelated := range []kv.Moment{0, 0, 0, changed, changed} {
		wanted := map[[2]string]kv.Moment{{"unrelated", ""}: unrelated, {bucket, "bob/x"}: unrelated, {bucket, "app/users:bob/"}: unrelated}
		for end := range len(at.Key.Name) + 1 {
			wanted[[2]string{bucket, at.Key.Name[:end]}] = changed
		}
		for watched, want := range wanted {
			if floor, removed := s.RemovalHistory(watched[0], watched[1]); removed[3] != want || floor == 0 || floor > changed {
				t.Errorf("start %d, %q: floor %d, removed %v, want %d in partition 3", start, watched, floor, removed, want)
			}
		}
		starts := s.Starts()
		if err := s.Close(); err != nil {
			t.Fatal(err)
		}
		if start == 2 {
			countStartOfOldRelease(t, disk, starts+1)
		}
		s = open(t, disk, options(uint64(2+start)))
	}
}

// countStartOfOldRelease changes a disk as a start of release 0.4 would.
func countStartOfOldRelease(t *testing.T, disk *memory.Disk, starts uint64) {
	t.Helper()
	var b engine.Batch
	e, key := disk.Open(), keys.Address{Space: keys.SpaceStore, Name: "starts"}.Bytes()
	b.Set(key, keys.Seal(key, append(keys.NewEnvelope(2), byte(kv.SchemaTimes), byte(starts))))
	if err := errors.Join(e.Commit(&b, true), e.Close()); err != nil {
		t.Fatal(err)
	}
}

// A caller that passes each returned sequence number to the next call of Changes must miss no change. Once it
// has caught up, Changes must block until the next change.
func TestChanges(t *testing.T) {
	s := open(t, memory.New(), options(1))
	if err := s.EnableWatch(); err != nil {
		t.Fatal(err)
	}
	_, since, _, err := s.Changes(t.Context(), "bucket", 0)
	if err != nil {
		t.Fatal(err)
	}
	put := func(name string) {
		if err := submit(s, slot(name), false, func(kv.Record, uint64) (storage.Change, error) {
			return storage.Change{Record: mustRecord("v")}, nil
		}); err != nil {
			t.Error(err)
		}
	}
	done := make(chan struct{})
	go func() {
		defer close(done)
		put("a")
		put("b")
	}()
	got := ""
	for len(got) < 2 {
		changes, until, complete, err := s.Changes(t.Context(), "bucket", since)
		if err != nil || !complete {
			t.Fatal(err, complete)
		}
		for _, n := range changes {
			got += n.Key.Name //nolint:perfsprint // the string has only a few bytes
		}
		since = until
	}
	<-done
	ended, end := context.WithCancel(t.Context())
	end()
	if changes, _, complete, err := s.Changes(ended, "bucket", since); got != "ab" || len(changes) > 0 || !complete || err != nil {
		t.Errorf("got changes %q, then %v, %v, %v", got, changes, complete, err)
	}
	if _, _, complete, err := s.Changes(t.Context(), "bucket", 1); complete || err != nil {
		t.Errorf("changes since 1: complete = %v, %v; want incomplete", complete, err)
	}
}

// A watcher's scan skips a damaged record, and the change feed drops reports whose digest it has seen. A repair that
// restores the very same record must therefore be reported with another digest.
func TestRepairOfDamageIsReportedAsNewVersion(t *testing.T) {
	for name, isUnreadable := range map[string]bool{"the record is unreadable": true, "the record has vanished": false} {
		disk, at := memory.New(), slot("0")
		s := open(t, disk, options(1))
		if err := s.EnableWatch(); err != nil {
			t.Fatal(err)
		}
		_, since, _, err := s.Changes(t.Context(), "bucket", 0)
		if err != nil {
			t.Fatal(err)
		}
		store := func(c storage.Change) {
			done := make(chan error, 1)
			apply := func(kv.Record, uint64) (storage.Change, error) { return c, nil }
			if err := s.Submit(storage.Update{Slot: at, Repair: true, Apply: apply, Done: func(err error) { done <- err }}); err != nil {
				t.Fatal(err)
			}
			if err := <-done; err != nil {
				t.Fatal(err)
			}
		}
		store(storage.Change{Record: mustRecord("v")})
		if isUnreadable {
			damageRecord(t, s, disk, 0)
		} else {
			loseRecord(t, disk, at, []kv.Slot{at})
		}
		store(storage.Change{Record: mustRecord("v"), AfterDamage: !isUnreadable})
		changes, _, _, err := s.Changes(t.Context(), "bucket", since)
		if err != nil || len(changes) != 2 || changes[0].Digest == changes[1].Digest {
			t.Errorf("%s: got the changes %+v, %v; want two with different digests", name, changes, err)
		}
	}
}

// A new disk may receive records before any watcher contacts it. A watcher whose cursor is from the node's former disk
// must find them.
func TestFirstWatchAfterDiskReplacement(t *testing.T) {
	const formerStarts = 5
	s := open(t, memory.New(), options(1))
	if err := s.RaiseStarts(formerStarts + 1); err != nil {
		t.Fatal(err)
	}
	mustSubmit(t, s, slot("a"), true, func(kv.Record, uint64) (storage.Change, error) {
		return storage.Change{Record: mustRecord("1")}, nil
	})
	if err := s.EnableWatch(); err != nil {
		t.Fatal(err)
	}
	if got := changedSince(t, s, kv.FirstMoment(formerStarts)+100); got != "a" {
		t.Errorf("changed since the former disk: %q, want a", got)
	}
}
