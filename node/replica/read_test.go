package replica

import (
	"bytes"
	"errors"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/ring"
	"github.com/starling-kv/starling/vclock"
)

// fakeTracker is a SyncTracker that reports a healthy node, registered with the cluster and caught up, until
// a test changes it.
type fakeTracker struct {
	mu           sync.Mutex
	unregistered bool
	behind       bool
	unsynced     int         // number of calls to BeforeUnsynced
	unsyncedErr  error       // error that BeforeUnsynced returns
	lastOwners   []kv.NodeID // the owners argument of the last call to InSync
	suspects     map[leafID]bool
}

type leafID struct {
	partition uint16
	leaf      uint8
}

func newFakeTracker() *fakeTracker { return &fakeTracker{suspects: make(map[leafID]bool)} }

func (l *fakeTracker) set(change func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	change()
}

func (l *fakeTracker) Registered() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return !l.unregistered
}

func (l *fakeTracker) InSync(_ uint16, owners []kv.NodeID) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.lastOwners = slices.Clone(owners)
	return !l.behind
}

func (l *fakeTracker) IsSuspect(partition uint16, leaf uint8) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.suspects[leafID{partition, leaf}]
}

func (l *fakeTracker) SuspectCount() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.suspects)
}

func (l *fakeTracker) MarkSuspect(partition uint16, leaf uint8) {
	l.set(func() { l.suspects[leafID{partition, leaf}] = true })
}

func (l *fakeTracker) BeforeUnsynced() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.unsynced++
	return l.unsyncedErr
}

// slot returns the storage address of this node's own record of key.
func (r *testReplica) slot(key kv.Key) kv.Slot { return slotOf(r.view, key, 0) }

// isNotReady reports whether err is the retryable error of a node that is still starting.
func isNotReady(err error) bool {
	e, ok := errors.AsType[*kv.Error](err)
	return ok && e.Code == kv.CodeNotReady && e.Outcome == kv.NotApplied && e.RetryAfter > 0
}

// Until the cluster has acknowledged a node's startup, the node cannot be sure that its disk is current. It
// must refuse writes, and mark its read replies as not counting toward a quorum.
func TestUnregistered(t *testing.T) {
	r := newTestReplica(t, storage.Options{})
	rec, _ := withValue(kv.Record{}, 1, "v", 3)
	if err := r.put(message.StoreRequest{}, rec); err != nil {
		t.Fatal(err)
	}
	r.fake.set(func() { r.fake.unregistered = true })
	for name, err := range map[string]error{
		"store":  r.put(message.StoreRequest{}, rec),
		"hint":   r.put(message.StoreRequest{Target: 2}, rec),
		"assign": r.assign(nil),
		"raise":  r.Raise(t.Context(), r.slot(key).Partition, 1),
		"merge":  r.MergeParcels(t.Context(), r.view.Digest(), []kv.Parcel{{Key: key}}, nil)[0],
	} {
		if !isNotReady(err) {
			t.Errorf("%s: %v", name, err)
		}
	}
	got, err := r.Fetch(message.FetchRequest{Fence: r.fence(), Key: key})
	if err != nil || got.InSync || got.Record.Absent() {
		t.Errorf("fetched %+v, %v", got, err)
	}
	if r.Capacity() != 0 {
		t.Errorf("capacity is %d, want 0", r.Capacity())
	}
}

func TestFetchReportsSyncState(t *testing.T) {
	absent := kv.Key{Bucket: "b", Name: "absent"}
	for _, tt := range []struct {
		name   string
		key    kv.Key
		change func(r *testReplica)
		inSync bool
	}{
		{"in sync", key, func(*testReplica) {}, true},
		{"absent key", absent, func(*testReplica) {}, true},
		{"catching up", key, func(r *testReplica) { r.fake.behind = true }, false},
		{"the leaf is suspect", key, func(r *testReplica) { r.fake.MarkSuspect(r.slot(key).Partition, key.Leaf()) }, false},
		{"another leaf is suspect", key, func(r *testReplica) { r.fake.MarkSuspect(r.slot(key).Partition, key.Leaf()+1) }, true},
		{"other partition is suspect", key, func(r *testReplica) { r.fake.MarkSuspect(r.slot(key).Partition+1, key.Leaf()) }, true},
	} {
		t.Run(tt.name, func(t *testing.T) {
			r := newTestReplica(t, storage.Options{})
			rec, _ := withValue(kv.Record{}, 1, "v", 3)
			if err := r.put(message.StoreRequest{}, rec); err != nil {
				t.Fatal(err)
			}
			tt.change(r)
			got, err := r.Fetch(message.FetchRequest{Fence: r.fence(), Key: tt.key})
			if err != nil || got.InSync != tt.inSync || got.Record.Absent() != (tt.key == absent) {
				t.Errorf("%+v, %v", got, err)
			}
		})
	}
}

// A node counts as in sync only if it has caught up with all owners in all active ring layouts, because a
// record may have been written with a larger n than the read uses.
func TestSyncStateCoversAllOwners(t *testing.T) {
	r := newTestReplica(t, storage.Options{})
	r.view = viewOf(t, 6, 1)
	before := r.view.Active()[0]
	next, err := r.view.With(layoutOf(t, 4, 2, before))
	if err != nil {
		t.Fatal(err)
	}
	for name, v := range map[string]ring.View{"one layout": r.view, "two": next} {
		r.view = v
		if _, err := r.Fetch(message.FetchRequest{Fence: r.fence(), Key: key}); err != nil {
			t.Fatal(err)
		}
		var want []kv.NodeID
		for _, l := range v.Active() {
			for _, id := range l.Owners(l.Partition(key.Hash())) {
				if !slices.Contains(want, id) {
					want = append(want, id)
				}
			}
		}
		if !slices.Equal(r.fake.lastOwners, want) {
			t.Errorf("%s: checked against owners %v, want %v", name, r.fake.lastOwners, want)
		}
	}
}

// FetchNow must serve a read immediately if it can. Only if the read would block may it tell the caller to
// use Fetch instead.
func TestFetchNow(t *testing.T) {
	r := newTestReplica(t, storage.Options{})
	rec, _ := withValue(kv.Record{}, 1, "v", 3)
	if err := r.put(message.StoreRequest{}, rec); err != nil {
		t.Fatal(err)
	}
	r.open(storage.Options{}) // reopening clears the store's in-memory knowledge of which keys never existed
	neighbor := r.keyInSameLeaf(key)
	elsewhere := kv.Key{Bucket: "b", Name: "elsewhere"}
	for _, tt := range []struct {
		name   string
		req    message.FetchRequest
		behind bool
		waits  bool
	}{
		{"found", message.FetchRequest{Key: key}, false, false},
		{"not found, in a leaf that may have lost it", message.FetchRequest{Key: neighbor}, false, true},
		{"not found, and known never to have existed", message.FetchRequest{Key: neighbor}, false, false},
		{"a higher reap number is required", message.FetchRequest{Key: key, Reap: 1}, false, true},
		{"not found, in an empty leaf", message.FetchRequest{Key: elsewhere}, false, false},
		{"not found, while catching up", message.FetchRequest{Key: neighbor}, true, false},
		{"not found, as a fallback node", message.FetchRequest{Key: neighbor, Fallback: true}, false, false},
	} {
		r.fake.set(func() { r.fake.behind = tt.behind })
		tt.req.Fence = r.fence()
		got, waits, err := r.FetchNow(tt.req)
		if err != nil || waits != tt.waits || !waits && got.InSync == tt.behind {
			t.Errorf("%s: %+v, waits %v, %v", tt.name, got, waits, err)
		}
		if got, err := r.Fetch(tt.req); err != nil || got.InSync == tt.behind || got.Reap < tt.req.Reap {
			t.Errorf("%s: %+v, %v", tt.name, got, err)
		}
	}
	r.fake.set(func() { r.fake.behind = false })
	held, err := r.Fetch(message.FetchRequest{Fence: r.fence(), Key: key})
	if err != nil || held.Same || held.Digest != kv.Digest(key, kv.AppendRecord(nil, held.Record)) {
		t.Errorf("%+v, %v", held, err)
	}
	for known, same := range map[uint64]bool{held.Digest: true, held.Digest + 1: false} {
		got, waits, err := r.FetchNow(message.FetchRequest{Fence: r.fence(), Key: key, KnownDigest: known})
		if err != nil || waits || got.Same != same || got.Record.Absent() != same || !got.InSync {
			t.Errorf("same digest %v: %+v, waits %v, %v", same, got, waits, err)
		}
	}
}

// Reading a damaged large value schedules an integrity check, and storing another node's copy restores the
// value.
func TestLostValue(t *testing.T) {
	r := newTestReplica(t, storage.Options{})
	big := bytes.Repeat([]byte("big"), kv.InlineLimit)
	rec, blob := withValue(kv.Record{}, 1, string(big), 3)
	if err := r.put(message.StoreRequest{Blobs: []kv.Blob{blob}}, rec); err != nil {
		t.Fatal(err)
	}
	req := message.ValueRequest{Fence: r.fence(), Key: key, Dot: blob.Dot, Length: uint64(len(big)), Checksum: kv.Checksum(big)}
	other := req
	other.Dot.Counter++
	if _, err := r.Value(other); !errors.Is(err, storage.ErrNotFound) || len(r.suspects) > 0 {
		t.Errorf("a value that was never stored: %v, suspects %v", err, r.suspects)
	}
	r.disk.Flip("v", 0, 777)
	if _, err := r.Value(req); !errors.Is(err, storage.ErrCorrupt) {
		t.Errorf("a damaged value: %v", err)
	}
	if want := [2]int{int(r.partition()), int(key.Leaf())}; len(r.suspects) != 1 || r.suspects[0] != want {
		t.Errorf("suspects %v, want %v", r.suspects, want)
	}
	if r.fake.IsSuspect(r.partition(), key.Leaf()) {
		t.Error("a damaged value marked the whole leaf as suspect")
	}
	if err := r.RepairValue(t.Context(), key, rec.Live[0], big[1:]); err == nil {
		t.Error("a value with a wrong checksum was accepted")
	}
	if err := r.RepairValue(t.Context(), key, rec.Live[0], big); err != nil {
		t.Fatal(err)
	}
	if got, err := r.Value(req); err != nil || !bytes.Equal(got, big) {
		t.Errorf("%d bytes, %v", len(got), err)
	}

	// Repairing a value that has since been replaced has no effect.
	next, _ := rec.Put(kv.Sibling{Kind: kv.KindTombstone, N: 3}, rec.Clock, 1, func() vclock.Actor { return 3 }, time.Time{})
	if err := r.put(message.StoreRequest{}, next); err != nil {
		t.Fatal(err)
	}
	if err := r.RepairValue(t.Context(), key, rec.Live[0], big); err != nil {
		t.Error(err)
	}
	if got := r.fetch(false); len(got.Live) != 1 || got.Live[0].Value.Kind != kv.KindTombstone {
		t.Errorf("the old value came back: %v", got)
	}
	if _, err := r.Value(req); !errors.Is(err, storage.ErrNotFound) || len(r.suspects) != 1 {
		t.Errorf("a value that was replaced: %v, suspects %v", err, r.suspects)
	}
}
