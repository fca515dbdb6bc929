package replica

import (
	"errors"
	"testing"
	"testing/synctest"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/memory"
	"github.com/starling-kv/starling/vclock"
)

// fakeHomeBuckets is a HomeBuckets in which either all buckets are linearizable or none is.
type fakeHomeBuckets struct {
	all   bool
	noted int
}

func (h *fakeHomeBuckets) HasHomes(string) bool { return h.all }

func (h *fakeHomeBuckets) EnableHomes(string) error {
	h.all = true
	h.noted++
	return nil
}

// rejectedEpoch returns the epoch in a StaleHomeError, or zero for any other error.
func rejectedEpoch(err error) uint64 {
	if stale, ok := errors.AsType[*message.StaleHomeError](err); ok {
		return stale.Epoch
	}
	return 0
}

// homeRequests returns two requests, "read" and "write", as the leader of a linearizable key would send them.
func homeRequests(rec kv.Record) map[string]func(r *testReplica, home uint64) error {
	return map[string]func(r *testReplica, home uint64) error{
		"read": func(r *testReplica, home uint64) error {
			_, err := r.Fetch(message.FetchRequest{Fence: r.fence(), Key: key, Epoch: home})
			return err
		},
		"write": func(r *testReplica, home uint64) error { return r.put(message.StoreRequest{Epoch: home}, rec) },
	}
}

// Once a replica has replied to the leader of a linearizable key, it must reject earlier leaders, even after
// a crash that loses unsynced data.
func TestOlderHomesAreRejected(t *testing.T) {
	rec, _ := withValue(kv.Record{}, 1, "v", 3)
	for name, request := range homeRequests(rec) {
		for later, again := range homeRequests(rec) {
			r := newTestReplica(t, storage.Options{})
			r.homeBuckets = &fakeHomeBuckets{all: true}
			if err := request(r, 7); err != nil {
				t.Fatalf("%s for home 7: %v", name, err)
			}
			r.disk.Crash(memory.LoseAll)
			r.open(storage.Options{})
			r.homeBuckets = &fakeHomeBuckets{all: true}
			if err := again(r, 6); rejectedEpoch(err) != 7 {
				t.Errorf("after a %s for home 7 and a crash, a %s for home 6 returns %v", name, later, err)
			}
			if err := again(r, 7); err != nil {
				t.Errorf("a %s for home 7 after a %s: %v", later, name, err)
			}
		}
	}
}

// Only linearizable buckets have leaders. So once a replica has received a request from a leader, it must
// reject writes to that bucket that bypass the leader.
func TestWritesWithoutHomeAreRejected(t *testing.T) {
	rec, _ := withValue(kv.Record{}, 1, "v", 3)
	r, table := newTestReplica(t, storage.Options{}), &fakeHomeBuckets{}
	r.homeBuckets = table
	if err := r.put(message.StoreRequest{}, rec); err != nil {
		t.Fatalf("write before homes are enabled: %v", err)
	}
	if err := homeRequests(rec)["read"](r, 7); err != nil || table.noted != 1 {
		t.Fatalf("a read for a home: %v, noted %d times", err, table.noted)
	}
	if r.HomesLearnedAt(key.Bucket).IsZero() || !r.HomesLearnedAt("other").IsZero() {
		t.Error("the replica must remember when it learned of the homes, for this bucket only")
	}
	write := func(slotState) (kv.Record, []kv.Blob, error) { return rec, nil, nil }
	for name, err := range map[string]error{"store": r.put(message.StoreRequest{}, rec), "assign": r.assign(write)} {
		if !errors.Is(err, errNoHome) || !message.NotRun(err) {
			t.Errorf("%s without a home epoch: got %v, want errNoHome", name, err)
		}
	}
}

// Two kinds of reader must wait for the writes that are still in the store's queue:
//
//   - A new leader (home) of a key, when it first reads from the bucket.
//   - A replica that has lost its disk and copies data from this node.
func TestReadersWaitForAcceptedWrites(t *testing.T) {
	rec, _ := withValue(kv.Record{}, 1, "v", 3)
	for name, prepare := range map[string]func(*testing.T, *testReplica) error{
		"a home":               func(_ *testing.T, r *testReplica) error { return homeRequests(rec)["read"](r, 7) },
		"a recovering replica": func(t *testing.T, r *testReplica) error { t.Helper(); return r.RaiseHomeEpochs(t.Context(), nil) },
	} {
		synctest.Test(t, func(t *testing.T) {
			r := newTestReplica(t, storage.Options{})
			r.homeBuckets = &fakeHomeBuckets{}
			// Store the leader's term number beforehand, so that its read need not wait for that disk write.
			// This is realistic, because all buckets in a partition share one term number.
			if err := r.RaiseHomeEpoch(t.Context(), r.partition(), 7); err != nil {
				t.Fatal(err)
			}
			proceed, errs := make(chan struct{}), make(chan error, 2)
			go func() {
				errs <- r.assign(func(slotState) (kv.Record, []kv.Blob, error) {
					<-proceed
					return rec, nil, nil
				})
			}()
			synctest.Wait()
			go func() { errs <- prepare(t, r) }()
			if synctest.Wait(); len(errs) > 0 {
				t.Errorf("%s did not wait for the write", name)
			}
			close(proceed)
			if err := errors.Join(<-errs, <-errs); err != nil {
				t.Errorf("%s: %v", name, err)
			}
		})
	}
}

// A node that is catching up after losing its disk cannot tell the current leader of a linearizable key from
// a former one. It must therefore reject writes from all leaders.
func TestStaleReplicaRejectsHomeWrites(t *testing.T) {
	rec, _ := withValue(kv.Record{}, 1, "v", 3)
	r := newTestReplica(t, storage.Options{})
	r.fake.set(func() { r.fake.behind = true })
	if err := r.put(message.StoreRequest{Epoch: 7}, rec); !isNotReady(err) {
		t.Errorf("a write for a home: %v", err)
	}
	if err := r.put(message.StoreRequest{}, rec); err != nil {
		t.Errorf("a write without a home: %v", err)
	}
}

// If the leader of a linearizable key fails to commit a write locally, other replicas may still have stored
// that write. The leader's data may then be stale, so its term must end.
func TestFailedCommitEndsTheHome(t *testing.T) {
	r := newTestReplica(t, storage.Options{})
	if err := r.RaiseHomeEpoch(t.Context(), r.partition(), 7); err != nil {
		t.Fatal(err)
	}
	r.disk.FailCommit(1, errors.New("input/output error"))
	rec, _ := withValue(kv.Record{}, 1, "v", 3)
	done := make(chan error, 1)
	err := r.Assign(message.AssignRequest{
		Epoch: 7, Slots: []kv.Slot{r.slot(key)}, Fence: r.view.Digest(), Done: func(err error) { done <- err },
		Decide: decideOne(r.slot(key), func(slotState) (kv.Record, []kv.Blob, error) { return rec, nil, nil }),
	})
	if err != nil {
		t.Fatal(err)
	}
	if err := <-done; err == nil {
		t.Fatal("the commit did not fail")
	}
	if n := r.HomeEpoch(r.partition()); n <= 7 {
		t.Errorf("the latest home is %d after home 7 failed to commit", n)
	}
}

// A linearizable record carries the term number (epoch) of the leader that wrote it. A replica that receives
// the record through a repair must reject earlier leaders from then on.
func TestMergedRecordRaisesHomeEpoch(t *testing.T) {
	rec, _ := withValue(kv.Record{}, 1, "v", 3)
	r := newTestReplica(t, storage.Options{})
	parcel := kv.Parcel{Key: key, Record: kv.AppendRecord(nil, rec.By(7, 1, kv.Record{}, nil))}
	if err := r.MergeParcels(t.Context(), r.view.Digest(), []kv.Parcel{parcel}, nil)[0]; err != nil {
		t.Fatal(err)
	}
	for name, request := range homeRequests(rec.By(6, 1, kv.Record{}, nil)) {
		if err := request(r, 6); rejectedEpoch(err) != 7 {
			t.Errorf("a %s for home 6 after merging a record of home 7: %v", name, err)
		}
	}
}

// MayHaveReceipts must return true once a key has a receipt, which is a record that detects retried
// increments. After a wrong false, the key's new leader would not fetch the receipts from the other replicas.
func TestMayHaveReceipts(t *testing.T) {
	r := newTestReplica(t, storage.Options{})
	own := slotOf(r.view, key, 0)
	if r.MayHaveReceipts(own) {
		t.Error("an empty store may have receipts")
	}
	by := kv.Author{N: 3, Stamp: 1, Mint: func() vclock.Actor { return 1 }}
	receipt := kv.Record{}.Receive(kv.Increment{Dot: vclock.Dot{Actor: 2, Counter: 1}, Amount: kv.Number{Whole: 1}}, by)
	if err := r.put(message.StoreRequest{Key: key.Receipt(kv.WriteID{1})}, receipt); err != nil {
		t.Fatal(err)
	}
	if !r.MayHaveReceipts(own) {
		t.Error("the stored receipt was overlooked")
	}
}
