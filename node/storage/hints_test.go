package storage_test

import (
	"bytes"
	"context"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/hints"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/memory"
)

// fakePeer is the only other node. It cannot be reached until it is marked as up.
type fakePeer struct {
	mu       sync.Mutex
	up       bool
	received map[kv.Key]int
}

func (a *fakePeer) Connected(kv.NodeID) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.up
}

func (*fakePeer) RoundTrip(kv.NodeID) time.Duration { return 0 }

func (a *fakePeer) RequestRepair(_ context.Context, _, _ kv.NodeID, keys []kv.Key, _ bool) ([]bool, int, time.Duration, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	held := make([]bool, len(keys))
	for i, k := range keys {
		held[i] = true
		a.received[k]++
	}
	return held, 100, 0, nil
}

func (a *fakePeer) Owners(uint16, int) []kv.NodeID { return []kv.NodeID{1, 9} }

func (a *fakePeer) Digest() uint64 { return 1 }

// startHintReplay runs the hint log and replayer of node 1 on a store, until stop is called.
func startHintReplay(t *testing.T, s *storage.Store, a *fakePeer) (l *hints.Log, r *hints.Replayer, stop func()) {
	t.Helper()
	l = hints.NewLog(hints.LogConfig{Store: s, MarkDivergent: func(kv.NodeID, uint16) {}, Now: time.Now, Log: zap.NewNop()})
	r = hints.NewReplayer(hints.ReplayConfig{
		Self: 1, Hints: l, Store: s, Fallback: s, Peers: a, Ownership: a, Now: time.Now,
		Random: rand.New(rand.NewPCG(1, 1)).Uint64, Log: zap.NewNop(),
	})
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	running.Go(func() { l.Run(ctx) })
	running.Go(func() { r.Run(ctx) })
	return l, r, func() {
		cancel()
		running.Wait()
	}
}

// The store meets the needs of package hints: hints survive a restart, are counted, and stay until they are
// delivered.
func TestHintsOverTheStore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const n = 500
		disk, mint, other := memory.New(), minter(), &fakePeer{received: make(map[kv.Key]int)}
		s := open(t, disk, options(1))
		l, _, stop := startHintReplay(t, s, other)
		for i := range n {
			at := slot(strconv.Itoa(i))
			mustSubmit(t, s, at, false, put(mint, []byte("x"), replaceAll))
			l.Missed(9, at.Partition, at.Key)
			l.Missed(9, at.Partition, at.Key)
			mustSubmit(t, s, hint(9, "copy"+strconv.Itoa(i)), false, put(mint, []byte("x"), replaceAll))
		}
		stop()
		if err := s.Close(); err != nil {
			t.Fatal(err)
		}
		s = open(t, disk, options(2))
		_, r, stop := startHintReplay(t, s, other)
		time.Sleep(10 * time.Second)
		if owed := r.Stats().Backlogs; len(owed) != 1 || owed[0].Missed.Count != n || owed[0].Fallback.Count != n {
			t.Errorf("wrong hint backlog after the restart: %+v", owed)
		}
		other.mu.Lock()
		other.up = true
		other.mu.Unlock()
		time.Sleep(10 * time.Second)
		if owed := r.Stats().Backlogs; len(owed) > 0 {
			t.Errorf("hints are still pending: %+v", owed)
		}
		stop()
		if len(other.received) != 2*n {
			t.Errorf("the peer received %d keys, want all", len(other.received))
		}
		for _, targets := range []func() ([]kv.NodeID, error){s.MissedTargets, s.HintTargets} {
			if left, err := targets(); err != nil || len(left) > 0 {
				t.Errorf("hints are left for %v, %v", left, err)
			}
		}
	})
}

// editMissed adds and removes missed-write entries, and checks which ones were removed.
func editMissed(tb testing.TB, s *storage.Store, add, remove []storage.Missed, want ...bool) {
	tb.Helper()
	done := make(chan error, 1)
	var got []bool
	if err := s.SubmitMissed(add, remove, func(removed []bool, err error) { got = removed; done <- err }); err != nil {
		tb.Fatal(err)
	}
	if err := <-done; err != nil {
		tb.Fatal(err)
	}
	if !slices.Equal(got, want) {
		tb.Errorf("edits of %v and %v removed %v, want %v", add, remove, got, want)
	}
}

func missedOf(tb testing.TB, s *storage.Store, target kv.NodeID) []storage.Missed {
	tb.Helper()
	var all []storage.Missed
	if err := s.ScanMissed(target, func(m storage.Missed) error { all = append(all, m); return nil }); err != nil {
		tb.Fatal(err)
	}
	return all
}

func TestMissed(t *testing.T) {
	s := open(t, memory.New(), options(1))
	missed := func(target kv.NodeID, name string, since int64) storage.Missed {
		return storage.Missed{Target: target, Partition: 3, Key: slot(name).Key, Since: time.UnixMilli(since)}
	}
	editMissed(t, s, []storage.Missed{missed(9, "a", 20), missed(2, "a", 10), missed(9, "a", 30)}, nil)
	seen := missedOf(t, s, 9)
	if len(seen) != 1 || seen[0].Since.UnixMilli() != 30 || seen[0].Key != slot("a").Key {
		t.Fatalf("missed %+v", seen)
	}
	if targets, err := s.MissedTargets(); err != nil || len(targets) != 2 || targets[0] != 2 || targets[1] != 9 {
		t.Errorf("targets %v, %v, want 2 and 9", targets, err)
	}
	editMissed(t, s, []storage.Missed{missed(9, "a", 30)}, nil)
	editMissed(t, s, nil, seen, false)
	if left := missedOf(t, s, 9); len(left) != 1 || left[0].Edition == seen[0].Edition {
		t.Errorf("removing an old edition affected the newer entry: %+v", left)
	}
	editMissed(t, s, nil, append(missedOf(t, s, 9), seen...), true, false)
	seen = missedOf(t, s, 2)
	editMissed(t, s, []storage.Missed{missed(2, "a", 10)}, append(seen, seen...), false, false)
	editMissed(t, s, nil, missedOf(t, s, 2), true)
	if targets, err := s.MissedTargets(); err != nil || len(targets) != 0 {
		t.Errorf("targets %v, %v, want none", targets, err)
	}
	for _, target := range []kv.NodeID{0, kv.Quarantine} {
		err := s.SubmitMissed([]storage.Missed{missed(target, "a", 1)}, nil, func([]bool, error) {})
		wantError(t, "submit", err, storage.ErrBadKey)
	}
}

// DropHint deletes a hint record only if it is unchanged.
func TestDropHint(t *testing.T) {
	s, mint := open(t, memory.New(), options(1)), minter()
	at := hint(5, "a")
	big := bytes.Repeat([]byte("x"), 2*kv.InlineLimit)
	mustSubmit(t, s, at, false, put(mint, big, replaceAll))
	drop := func(r kv.Record) kv.Record {
		done := make(chan error, 1)
		if err := s.DropHint(at, kv.Digest(at.Key, kv.AppendRecord(nil, r)), func(err error) { done <- err }); err != nil {
			t.Fatal(err)
		}
		if err := <-done; err != nil {
			t.Fatal(err)
		}
		left, err := s.Get(at)
		if err != nil {
			t.Fatal(err)
		}
		return left
	}
	before, err := s.Get(at)
	if err != nil {
		t.Fatal(err)
	}
	mustSubmit(t, s, at, false, put(mint, big, replaceAll))
	after := drop(before)
	if after.Absent() {
		t.Error("the hint was dropped although it had changed")
	}
	if left := drop(after); !left.Absent() {
		t.Errorf("the hint was not dropped: %+v", left)
	}
	drop(kv.Record{})
	if targets, err := s.HintTargets(); err != nil || len(targets) != 0 {
		t.Errorf("targets %v, %v, want none", targets, err)
	}
}

func TestHintTargets(t *testing.T) {
	s, mint := open(t, memory.New(), options(1)), minter()
	for _, target := range []kv.NodeID{5, 1, kv.Quarantine, 1 << 63, kv.Quarantine - 1} {
		for _, name := range []string{"a", "b"} {
			mustSubmit(t, s, hint(target, name), false, put(mint, []byte("x"), replaceAll))
		}
	}
	got, err := s.HintTargets()
	if want := []kv.NodeID{1, 5, 1 << 63, kv.Quarantine - 1}; err != nil || !slices.Equal(got, want) {
		t.Errorf("targets %v, %v, want %v", got, err, want)
	}
}

func TestScanHints(t *testing.T) {
	s, mint := open(t, memory.New(), options(1)), minter()
	for _, at := range []kv.Slot{hint(7, "b"), hint(8, "a"), hint(7, "a"), slot("c")} {
		mustSubmit(t, s, at, false, put(mint, []byte("x"), replaceAll))
	}
	var got []kv.Slot
	err := s.ScanHints(7, func(at kv.Slot, _ kv.Record) error { got = append(got, at); return nil })
	if want := []kv.Slot{hint(7, "a"), hint(7, "b")}; err != nil || !slices.Equal(got, want) {
		t.Errorf("hints %+v, %v, want %+v", got, err, want)
	}
}
