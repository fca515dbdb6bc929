package replica

import (
	"errors"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/memory"
)

// partition returns the partition of the test key.
func (r *testReplica) partition() uint16 { return r.slot(key).Partition }

func (r *testReplica) raiseTo(to uint64) {
	r.tb.Helper()
	if err := r.Raise(r.tb.Context(), r.partition(), to); err != nil {
		r.tb.Fatal(err)
	}
}

// staleNumber returns the garbage collection round that a StaleReapError reports, or zero for any other
// error.
func staleNumber(err error) uint64 {
	if stale, ok := errors.AsType[*message.StaleReapError](err); ok {
		return stale.Number
	}
	return 0
}

func TestNumbersAreDurable(t *testing.T) {
	r := newTestReplica(t, storage.Options{})
	if n := r.ReapNumber(r.partition()); n != 0 {
		t.Fatalf("initial reap number is %d, want 0", n)
	}
	for _, to := range []uint64{3, 2, 3, 300} {
		r.raiseTo(to)
	}
	r.disk.Crash(memory.LoseAll)
	r.open(storage.Options{})
	if n := r.ReapNumber(r.partition()); n != 300 {
		t.Errorf("reap number after a crash is %d, want 300", n)
	}
	if n := r.ReapNumber(r.partition() + 1); n != 0 {
		t.Errorf("reap number of another partition is %d, want 0", n)
	}
	if rec, n, err := r.Read(r.slot(key)); !rec.Absent() || n != 300 || err != nil {
		t.Errorf("read %v, %d, %v", rec, n, err)
	}
	if got, err := r.Fetch(message.FetchRequest{Fence: r.fence(), Key: key}); got.Reap != 300 || err != nil {
		t.Errorf("fetched %v, %v", got, err)
	}
}

// A fetch can name a newer round of tombstone garbage collection, and the replica then advances to that round
// before it reads. A replica that is still starting must not advance, and reports the round that it has.
func TestFetchAdoptsReapNumber(t *testing.T) {
	for _, unregistered := range []bool{false, true} {
		r := newTestReplica(t, storage.Options{})
		r.raiseTo(3)
		r.fake.set(func() { r.fake.unregistered = unregistered })
		for _, tt := range []struct{ asked, want uint64 }{{0, 3}, {2, 3}, {5, 5}} {
			if unregistered {
				tt.want = 3
			}
			got, err := r.Fetch(message.FetchRequest{Fence: r.fence(), Key: key, Reap: tt.asked})
			if err != nil || got.Reap != tt.want || r.ReapNumber(r.partition()) != tt.want {
				t.Errorf("unregistered %v, required reap number %d: %d, %v", unregistered, tt.asked, got.Reap, err)
			}
		}
	}
}

func TestDamagedNumber(t *testing.T) {
	r := newTestReplica(t, storage.Options{})
	done := make(chan error, 1)
	damage := func([]byte) ([]byte, error) { return []byte{1, 2}, nil }
	if err := r.store.SubmitMeta(r.reapNumbers.metaKey(r.partition()), damage, true, func(err error) { done <- err }); err != nil {
		t.Fatal(err)
	}
	if err := <-done; err != nil {
		t.Fatal(err)
	}
	if err := r.Raise(t.Context(), r.partition(), 9); err == nil {
		t.Error("Raise succeeded on a damaged number")
	}
	if _, err := New(Config{Store: r.store}); err == nil {
		t.Error("New succeeded with a damaged number")
	}
}

// Writes, hinted writes and repairs that carry an outdated tombstone garbage collection round are rejected
// and store nothing. The current round or a later one is accepted.
func TestStaleNumbersAreRefused(t *testing.T) {
	rec, _ := withValue(kv.Record{}, 1, "v", 3)
	for name, take := range map[string]func(r *testReplica, reap uint64) error{
		"store": func(r *testReplica, reap uint64) error { return r.put(message.StoreRequest{Reap: reap}, rec) },
		"hint": func(r *testReplica, reap uint64) error {
			return r.put(message.StoreRequest{Reap: reap, Target: 2}, rec)
		},
		"parcel": func(r *testReplica, reap uint64) error {
			return r.MergeParcels(t.Context(), r.view.Digest(), []kv.Parcel{{Key: key, Reap: reap, Record: kv.AppendRecord(nil, rec)}}, nil)[0]
		},
	} {
		t.Run(name, func(t *testing.T) {
			r := newTestReplica(t, storage.Options{})
			r.raiseTo(7)
			if err := take(r, 6); staleNumber(err) != 7 {
				t.Errorf("under 6: %v", err)
			}
			if got := r.fetch(true); !got.Absent() {
				t.Errorf("something was stored: %v", got)
			}
			for _, reap := range []uint64{7, 8} {
				if err := take(r, reap); err != nil {
					t.Errorf("under %d: %v", reap, err)
				}
			}
			if got := r.fetch(true); len(got.Live) != 1 || r.ReapNumber(r.partition()) != 7 {
				t.Errorf("holds %v, number %d", got, r.ReapNumber(r.partition()))
			}
		})
	}
}

// blockStore blocks the store's commit goroutine until release is called. Updates submitted meanwhile are
// then committed in one batch.
func (r *testReplica) blockStore() (release func()) {
	begun, end := make(chan bool), make(chan bool)
	ended := make(chan error, 1)
	go func() {
		ended <- r.assign(func(old slotState) (kv.Record, []kv.Blob, error) {
			close(begun)
			<-end
			return old.Record, nil, nil
		})
	}()
	<-begun
	return func() {
		close(end)
		if err := <-ended; err != nil {
			r.tb.Error(err)
		}
	}
}

// Round 5 of tombstone garbage collection begins, and two writes are queued behind it in the same commit
// batch:
//
//   - A record that another node sent during round 4 must already be rejected.
//   - A write that this node coordinates (Assign) must wait for the next batch. It sends the round number to
//     other nodes, and may do so only once that number is on disk.
func TestNumbersInOneRound(t *testing.T) {
	r := newTestReplica(t, storage.Options{})
	rec, _ := withValue(kv.Record{}, 1, "v", 3)
	release := r.blockStore()
	raised, stored, assigned, looked := make(chan error, 1), make(chan error, 1), make(chan error, 1), make(chan error, 1)
	var seen []uint64
	if err := r.reapNumbers.submitRaise(r.partition(), 5, func(err error) { raised <- err }); err != nil {
		t.Fatal(err)
	}
	late := message.StoreRequest{Fence: r.fence(), Key: key, Reap: 4, Record: kv.AppendRecord(nil, rec)}
	r.Store(late, func(err error) { stored <- err })
	look := func(*storage.Tx) error {
		_, leaves, err := r.Read(r.slot(key))
		seen = append(seen, r.ReapNumber(r.partition()), leaves)
		return err
	}
	if err := r.store.SubmitStep(storage.Step{Run: look, Done: func(err error) { looked <- err }}); err != nil {
		t.Fatal(err)
	}
	err := r.Assign(message.AssignRequest{
		Slots: []kv.Slot{r.slot(key)}, Fence: r.view.Digest(), Done: func(err error) { assigned <- err },
		Decide: decideOne(r.slot(key), func(old slotState) (kv.Record, []kv.Blob, error) {
			seen = append(seen, old.Reap, r.ReapNumber(r.partition()))
			return old.Record, nil, nil
		}),
	})
	if err != nil {
		t.Fatal(err)
	}
	release()
	if err := errors.Join(<-raised, <-looked, <-assigned); err != nil {
		t.Error(err)
	}
	if err := <-stored; staleNumber(err) != 5 {
		t.Errorf("store after the raise: got %v, want StaleReapError", err)
	}
	if !slices.Equal(seen, []uint64{5, 0, 5, 5}) {
		t.Errorf("known and stored number in the same round, then Assign's and known number: got %v, want [5 0 5 5]", seen)
	}
}

// If storing a new garbage collection round number fails, the number in memory is rolled back.
func TestNumberThatIsNotStored(t *testing.T) {
	r := newTestReplica(t, storage.Options{})
	r.raiseTo(3)
	r.disk.SetCapacity(1)
	if err := r.Raise(t.Context(), r.partition(), 4); err == nil {
		t.Fatal("stored on a full disk")
	}
	r.disk.SetCapacity(0)
	if n, settled := r.reapNumbers.getKnown(r.partition()); n != 3 || !settled {
		t.Errorf("%d, settled %v", n, settled)
	}
	r.raiseTo(4)
}

// However beginRaise and finishRaise are interleaved, a partitionNumber's value in memory is never below its
// value on disk. The two are equal when no commit is pending.
func TestNumbersSettle(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		n := numberTable{byPartition: make(map[uint16]partitionNumber)}
		var pending []uint64
		var highest uint64
		for range rapid.IntRange(1, 20).Draw(t, "steps") {
			if len(pending) == 0 || rapid.Bool().Draw(t, "learn") {
				to := n.get(1).known + rapid.Uint64Range(1, 3).Draw(t, "more")
				n.beginRaise(1, to)
				pending = append(pending, to)
			} else {
				var err error
				if rapid.Bool().Draw(t, "fails") {
					err = errors.New("input/output error")
				} else {
					highest = max(highest, pending[0])
				}
				n.finishRaise(1, pending[0], err)
				pending = pending[1:]
			}
			known, settled := n.getKnown(1)
			stored := n.getStored(1)
			if stored != highest || known < stored || len(pending) == 0 && !settled {
				t.Fatalf("known %d, stored %d, highest %d, pending %v", known, stored, highest, pending)
			}
			if err := n.checkReap(1, known); err != nil || known > 0 && staleNumber(n.checkReap(1, known-1)) != known {
				t.Fatalf("check under %d: %v", known, err)
			}
		}
	})
}
