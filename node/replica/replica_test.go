package replica

import (
	"bytes"
	"errors"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"go.uber.org/goleak"
	"go.uber.org/zap"
	"pgregory.net/rapid"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/base/invariant"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/memory"
	"github.com/starling-kv/starling/ring"
	"github.com/starling-kv/starling/vclock"
)

func TestMain(m *testing.M) {
	invariant.EnableForTests()
	goleak.VerifyTestMain(m)
}

const self = kv.NodeID(1)

var key = kv.Key{Bucket: "b", Name: "k"}

// testReplica is a replica on an in-memory store, with hooks for tests.
type testReplica struct {
	*Replica
	tb     testing.TB
	disk   *memory.Disk
	engine engine.Engine
	view   ring.View
	fake   *fakeTracker
	// suspects lists the partition and Merkle tree leaf of every integrity check that the replica has
	// scheduled.
	suspects [][2]int
	// onViewRead, if set, is called each time the replica reads the ring view, with the number of reads so
	// far. It may replace the view.
	onViewRead func(nth int)
	viewReads  int
	isCold     bool // the next store gets a coldEngine
}

func newTestReplica(tb testing.TB, options storage.Options) *testReplica {
	tb.Helper()
	r := &testReplica{tb: tb, disk: memory.New(), view: viewOf(tb, 3, 1), fake: newFakeTracker()}
	r.open(options)
	return r
}

func (r *testReplica) open(o storage.Options) {
	r.tb.Helper()
	if r.engine = r.disk.Open(); r.isCold {
		r.engine = coldEngine{r.engine}
	}
	r.openStore(o)
}

// openStore starts the replica on r.engine.
func (r *testReplica) openStore(o storage.Options) {
	r.tb.Helper()
	random := rand.New(rand.NewPCG(1, uint64(r.viewReads)))
	clock := time.Unix(1, 0)
	o.Random, o.Now = random.Uint64, func() time.Time {
		clock = clock.Add(time.Second)
		return clock
	}
	store, err := storage.Open(r.engine, o)
	if err != nil {
		r.tb.Fatal(err)
	}
	r.tb.Cleanup(func() { _ = store.Close() })
	r.Replica, err = New(Config{
		Self: self, Store: store, View: r.currentView, PendingView: func() ring.View { return r.view },
		Sync: true, Tracker: r.fake, Clock: kv.NewClock(time.Now), Log: zap.NewNop(),
		ScheduleCheck: func(partition uint16, leaf uint8) { r.suspects = append(r.suspects, [2]int{int(partition), int(leaf)}) },
	})
	if err != nil {
		r.tb.Fatal(err)
	}
}

func (r *testReplica) currentView() ring.View {
	if r.viewReads++; r.onViewRead != nil {
		r.onViewRead(r.viewReads)
	}
	return r.view
}

// viewOf returns a ring view that has one layout, with the given number of nodes and version.
func viewOf(tb testing.TB, size int, version uint64) ring.View {
	tb.Helper()
	v, err := ring.View{}.With(layoutOf(tb, size, version, nil))
	if err != nil {
		tb.Fatal(err)
	}
	return v
}

func layoutOf(tb testing.TB, size int, version uint64, prev *ring.Layout) *ring.Layout {
	tb.Helper()
	members := make([]ring.Member, size)
	for i := range members {
		name := string(rune('a' + i))
		members[i] = ring.Member{ID: kv.NodeID(i + 1), Name: name, Address: name + ":1", Weight: 1}
	}
	l, err := ring.Compute(ring.ClusterID{7}, version, members, 16, prev)
	if err != nil {
		tb.Fatal(err)
	}
	return l
}

// keyOwned returns a key for which this node is the nth replica, counting from 0.
func (r *testReplica) keyOwned(nth int) kv.Key {
	l := r.view.Active()[0]
	for i := range 1000 {
		k := kv.Key{Bucket: "b", Name: string(rune('a' + i))}
		if l.Owners(l.Partition(k.Hash()))[nth] == self {
			return k
		}
	}
	r.tb.Fatal("no such key")
	return kv.Key{}
}

func (r *testReplica) fence() message.Fence { return message.Fence{Digest: r.view.Digest()} }

func (r *testReplica) put(req message.StoreRequest, rec kv.Record) error {
	if req.Fence.Digest == 0 {
		req.Fence = r.fence()
	}
	if req.Key == (kv.Key{}) {
		req.Key = key
	}
	req.Record = kv.AppendRecord(nil, rec)
	done := make(chan error, 2)
	r.Store(req, func(err error) { done <- err })
	return <-done
}

func (r *testReplica) fetch(fallback bool) kv.Record {
	r.tb.Helper()
	got, err := r.Fetch(message.FetchRequest{Fence: r.fence(), Key: key, Fallback: fallback})
	if err != nil || !got.InSync {
		r.tb.Fatal(got, err)
	}
	return got.Record
}

// slotState is the input of an AssignRequest's Decide function, reduced to a single record.
type slotState struct {
	message.SlotState

	Record kv.Record
}

// decideOne adapts a function on one record to the Decide function of an AssignRequest.
func decideOne(
	slot kv.Slot, decide func(slotState) (kv.Record, []kv.Blob, error),
) func(message.SlotState) ([]message.RecordChange, error) {
	return func(at message.SlotState) ([]message.RecordChange, error) {
		next, blobs, err := decide(slotState{at, at.Records[0]})
		if err != nil {
			return nil, err
		}
		return []message.RecordChange{{Slot: slot, Record: next, Blobs: blobs}}, nil
	}
}

// assign runs decide on the test key, and returns the error from Assign or from the commit.
func (r *testReplica) assign(decide func(old slotState) (kv.Record, []kv.Blob, error)) error {
	done := make(chan error, 2)
	err := r.Assign(message.AssignRequest{
		Slots: []kv.Slot{r.slot(key)}, Fence: r.view.Digest(), Decide: decideOne(r.slot(key), decide), Done: func(err error) { done <- err },
	})
	if err != nil {
		return err
	}
	return <-done
}

// withValue returns the record base with the string s added as a concurrent sibling written by actor. It also
// returns s as a blob, the form in which large values are stored outside the record.
func withValue(base kv.Record, actor vclock.Actor, s string, n uint8) (kv.Record, kv.Blob) {
	v := kv.Sibling{Kind: kv.KindValue, N: n, Length: uint64(len(s)), Checksum: kv.Checksum([]byte(s)), Inline: []byte(s)}
	if len(s) > kv.InlineLimit {
		v.External, v.Inline = true, nil
	}
	base.Mine = kv.Mine{}
	next, dot := base.Put(v, nil, 1, func() vclock.Actor { return actor }, time.Time{})
	next.Mine = kv.Mine{}
	return next, kv.Blob{Dot: dot, Data: []byte(s)}
}

func inlineValues(r kv.Record) []string {
	list := make([]string, 0, len(r.Live))
	for _, v := range r.Live {
		list = append(list, string(v.Value.Inline))
	}
	slices.Sort(list)
	return list
}

func TestStoreMerges(t *testing.T) {
	r := newTestReplica(t, storage.Options{})
	a, _ := withValue(kv.Record{}, 1, "a", 3)
	b, _ := withValue(kv.Record{}, 2, "b", 3)
	for range 2 {
		for _, rec := range []kv.Record{a, b} {
			if err := r.put(message.StoreRequest{}, rec); err != nil {
				t.Fatal(err)
			}
		}
	}
	if got := inlineValues(r.fetch(false)); !slices.Equal(got, []string{"a", "b"}) {
		t.Errorf("holds %q", got)
	}
	if rec := r.fetch(false); rec.Mine != (kv.Mine{}) || rec.NMax != 3 {
		t.Errorf("fetched %+v", rec)
	}
	if err := r.put(message.StoreRequest{}, kv.Record{NMax: 3}); err != nil {
		t.Error(err)
	}
	done := make(chan error, 1)
	r.Store(message.StoreRequest{Fence: r.fence(), Key: key, Record: []byte{9}}, func(err error) { done <- err })
	if err := <-done; err == nil {
		t.Error("an invalid record was accepted")
	}
}

// A replica holds the merge of all writes, in whatever order they arrive. When the replica's own writes come
// back from other nodes, they must not count as [Replica.ReusedDots].
func TestStoreIsTheMerge(t *testing.T) {
	rapid.Check(t, func(rt *rapid.T) {
		r := newTestReplica(t, storage.Options{})
		sent := []kv.Record{{}}
		var want kv.Record
		for range rapid.IntRange(1, 12).Draw(rt, "steps") {
			rec := rapid.SampledFrom(sent).Draw(rt, "of")
			switch rapid.IntRange(0, 2).Draw(rt, "step") {
			case 0: // another node writes
				actor := vclock.Actor(rapid.Uint64Range(1, 4).Draw(rt, "actor"))
				next, _ := withValue(want.Merge(rec), actor, "v", uint8(rapid.IntRange(3, 5).Draw(rt, "n")))
				sent = append(sent, next)
			case 1: // a write arrives at this replica
				if err := r.put(message.StoreRequest{}, rec); err != nil && rec.NMax > 0 {
					rt.Fatal(err)
				}
				if rec.NMax > 0 {
					want = want.Merge(rec)
				}
			case 2: // this replica writes
				err := r.assign(func(old slotState) (kv.Record, []kv.Blob, error) {
					mint := func() vclock.Actor { return 9 }
					next, _ := old.Record.Put(kv.Sibling{Kind: kv.KindTombstone, N: 3}, old.Record.Clock, old.Session, mint, time.Time{})
					want = want.Merge(next)
					return next, nil, nil
				})
				if err != nil {
					rt.Fatal(err)
				}
			}
			if got := r.fetch(false); !bytes.Equal(kv.AppendRecord(nil, got), kv.AppendRecord(nil, want)) {
				rt.Fatalf("holds\n%+v\nwant\n%+v", got, want)
			}
		}
		if r.ReusedDots() > 0 {
			rt.Fatal("a dot was wrongly reported as reused")
		}
	})
}

func TestStoreAsksForValues(t *testing.T) {
	r := newTestReplica(t, storage.Options{})
	big := string(bytes.Repeat([]byte("big"), kv.InlineLimit))
	a, blob := withValue(kv.Record{}, 1, big, 3)
	err := r.put(message.StoreRequest{}, a)
	var missing *message.MissingBlobsError
	if !errors.As(err, &missing) || !slices.Equal(missing.Dots, []vclock.Dot{blob.Dot}) {
		t.Fatalf("without the value: %v", err)
	}
	if !r.fetch(false).Absent() {
		t.Error("something was stored")
	}
	if err := r.put(message.StoreRequest{Blobs: []kv.Blob{{Dot: blob.Dot, Data: []byte("other")}}}, a); err == nil {
		t.Error("a value with a wrong checksum was accepted")
	}
	if err := r.put(message.StoreRequest{Blobs: []kv.Blob{blob}}, a); err != nil {
		t.Fatal(err)
	}
	// The replica has the large value now. A later record that still refers to it can be sent without its
	// bytes.
	b, _ := withValue(a, 2, "small", 3)
	if err := r.put(message.StoreRequest{}, b); err != nil {
		t.Error(err)
	}
	req := message.ValueRequest{Fence: r.fence(), Key: key, Dot: blob.Dot, Length: uint64(len(big)), Checksum: kv.Checksum([]byte(big))}
	got, err := r.Value(req)
	if err != nil || string(got) != big {
		t.Errorf("%d bytes, %v", len(got), err)
	}
	if got, err := r.ValueOf(key, 0, b.Live[0]); err != nil || string(got) != big {
		t.Errorf("%d bytes, %v", len(got), err)
	}
	if got, err := r.ValueOf(key, 0, b.Live[1]); err != nil || string(got) != "small" {
		t.Errorf("%q, %v", got, err)
	}
	// Once a tombstone has replaced the large value, the replica neither stores the value nor asks for it.
	c, _ := a.Put(kv.Sibling{Kind: kv.KindTombstone, N: 3}, a.Clock, 1, func() vclock.Actor { return 3 }, time.Time{})
	if err := r.put(message.StoreRequest{}, c); err != nil {
		t.Error(err)
	}
	if _, err := r.Value(req); err == nil {
		t.Error("the value is still there")
	}
	if err := r.put(message.StoreRequest{}, a); err != nil {
		t.Errorf("a late copy of the old record: %v", err)
	}
}

// A node stores only the keys that it owns, and hinted copies for nodes that own the key. It rejects other
// records, because no read would find them.
func TestStoreOfUnownedKey(t *testing.T) {
	r := newTestReplica(t, storage.Options{})
	r.view = viewOf(t, 4, 1)
	k := r.keyOwned(3)
	rec, _ := withValue(kv.Record{}, 1, "v", 3)
	owner := r.view.Active()[0].Owners(r.view.Active()[0].Partition(k.Hash()))[0]
	for _, tt := range []struct {
		name   string
		target kv.NodeID
		n      uint8
		taken  bool
	}{
		{"not owned", 0, 3, false},
		{"owned because the record has a larger n", 0, 4, true},
		{"for an owner", owner, 3, true},
		{"for a node that does not own the key", self, 3, false},
		{"for an unknown node", 99, 3, false},
	} {
		rec.NMax = tt.n
		err := r.put(message.StoreRequest{Key: k, Target: tt.target}, rec)
		if (err == nil) != tt.taken || err != nil && !errors.Is(err, message.ErrNotOwner) {
			t.Errorf("%s: %v", tt.name, err)
		}
	}
}

func TestHints(t *testing.T) {
	r := newTestReplica(t, storage.Options{})
	own, _ := withValue(kv.Record{}, 1, "own", 3)
	for2, _ := withValue(kv.Record{}, 2, "for 2", 3)
	big := string(bytes.Repeat([]byte("big"), kv.InlineLimit))
	for3, blob := withValue(for2, 3, big, 3)
	for target, rec := range map[kv.NodeID]kv.Record{0: own, 2: for2, 3: for3} {
		if err := r.put(message.StoreRequest{Target: target, Blobs: []kv.Blob{blob}}, rec); err != nil {
			t.Fatal(err)
		}
	}
	if got := inlineValues(r.fetch(false)); !slices.Equal(got, []string{"own"}) {
		t.Errorf("own record holds %q", got)
	}
	if got := inlineValues(r.fetch(true)); !slices.Equal(got, []string{"", "for 2", "own"}) {
		t.Errorf("with fallback copies, the record holds %q", got)
	}
	req := message.ValueRequest{Fence: r.fence(), Key: key, Dot: blob.Dot, Length: uint64(len(big)), Checksum: kv.Checksum([]byte(big))}
	if _, err := r.Value(req); err == nil {
		t.Error("a fallback copy's value was returned for a regular read")
	}
	req.Fallback = true
	if got, err := r.Value(req); err != nil || string(got) != big {
		t.Errorf("%d bytes, %v", len(got), err)
	}
	held, hints, err := r.Inspect(key)
	if err != nil || !slices.Equal(inlineValues(held), []string{"own"}) || len(hints) != 2 || len(hints[3].Live) != 2 {
		t.Errorf("%v, %v, %v", held, hints, err)
	}
	if got, err := r.ValueOf(key, 3, for3.Live[1]); err != nil || string(got) != big {
		t.Errorf("%d bytes, %v", len(got), err)
	}
}

// A request made under a different ring layout is rejected on arrival. A write is checked again at commit
// time, because the layout may change in between.
func TestFence(t *testing.T) {
	old, next := viewOf(t, 3, 1), viewOf(t, 3, 2)
	rec, blob := withValue(kv.Record{}, 1, "v", 3)
	for _, changeAt := range []int{1, 2} { // the layout changes before the request arrives (1), or just before it commits (2)
		r := newTestReplica(t, storage.Options{})
		fence := message.Fence{Digest: old.Digest()}
		calls := map[string]func() error{
			"store": func() error { return r.put(message.StoreRequest{Fence: fence}, rec) },
		}
		if changeAt == 1 {
			calls["fetch"] = func() error {
				_, err := r.Fetch(message.FetchRequest{Fence: fence, Key: key})
				return err
			}
			calls["value"] = func() error {
				_, err := r.Value(message.ValueRequest{Fence: fence, Key: key, Dot: blob.Dot})
				return err
			}
			calls["assign"] = func() error {
				done := make(chan error, 2)
				err := r.Assign(message.AssignRequest{
					Slots: []kv.Slot{slotOf(old, key, 0)}, Fence: old.Digest(), Done: func(err error) { done <- err },
					Decide: decideOne(slotOf(old, key, 0), func(slotState) (kv.Record, []kv.Blob, error) {
						t.Error("Decide ran under a different view")
						return rec, nil, nil
					}),
				})
				if err != nil {
					return err
				}
				return <-done
			}
		}
		for name, call := range calls {
			r.view, r.viewReads = old, 0
			r.onViewRead = func(nth int) {
				if nth >= changeAt {
					r.view = next
				}
			}
			var stale *message.StaleViewError
			if err := call(); !errors.As(err, &stale) || stale.View.Digest() != next.Digest() {
				t.Errorf("%s, view changed at read %d: %v", name, changeAt, err)
			}
		}
		r.onViewRead = nil
		if !r.fetch(false).Absent() {
			t.Error("something was stored under another view")
		}
	}
}

func TestAssign(t *testing.T) {
	r := newTestReplica(t, storage.Options{})
	decide := func(s string) func(old slotState) (kv.Record, []kv.Blob, error) {
		return func(old slotState) (kv.Record, []kv.Blob, error) {
			next, _ := old.Record.Put(kv.Sibling{Kind: kv.KindValue, N: 3, Length: 1, Checksum: kv.Checksum([]byte(s)), Inline: []byte(s)},
				nil, old.Session, func() vclock.Actor { return 7 }, time.Time{})
			return next, nil, nil
		}
	}
	for _, s := range []string{"a", "b"} {
		if err := r.assign(decide(s)); err != nil {
			t.Fatal(err)
		}
	}
	if got := r.fetch(false); !slices.Equal(inlineValues(got), []string{"a", "b"}) || got.Clock.Counter(7) != 2 {
		t.Errorf("holds %+v", got)
	}
	refusal := errors.New("no")
	err := r.assign(func(old slotState) (kv.Record, []kv.Blob, error) { return old.Record, nil, refusal })
	if !errors.Is(err, refusal) {
		t.Errorf("got %v, want the error from Decide", err)
	}
	err = r.assign(func(old slotState) (kv.Record, []kv.Blob, error) { return old.Record, nil, nil })
	if err != nil {
		t.Errorf("nothing to change: %v", err)
	}
}

// A write's dot (version id) may have reached other replicas even if the local commit failed, so it must not
// be assigned again.
func TestDotsAreNotAssignedTwice(t *testing.T) {
	for name, fail := range map[string]struct {
		blobs []kv.Blob
		plan  func(*memory.Disk)
	}{
		"the commit fails":     {nil, func(d *memory.Disk) { d.FailCommit(1, errors.New("input/output error")) }},
		"the disk is full":     {nil, func(d *memory.Disk) { d.SetCapacity(1) }},
		"the value is invalid": {[]kv.Blob{{Dot: vclock.Dot{Actor: 1, Counter: 1}, Data: []byte("other")}}, func(*memory.Disk) {}},
	} {
		t.Run(name, func(t *testing.T) {
			r := newTestReplica(t, storage.Options{})
			minted := vclock.Actor(0)
			var sessions []uint64
			write := func(blobs []kv.Blob) error {
				return r.assign(func(old slotState) (kv.Record, []kv.Blob, error) {
					sessions = append(sessions, old.Session)
					s := kv.Sibling{Kind: kv.KindValue, N: 3, Inline: []byte{}}
					if blobs != nil {
						s = kv.Sibling{Kind: kv.KindValue, N: 3, Length: 1, External: true}
					}
					next, _ := old.Record.Put(s, nil, old.Session, func() vclock.Actor { minted++; return minted }, time.Time{})
					return next, blobs, nil
				})
			}
			fail.plan(r.disk)
			if err := write(fail.blobs); err == nil {
				t.Fatal("the write succeeded, want an error")
			}
			r.disk.SetCapacity(0)
			if err := write(nil); err == nil && sessions[0] == sessions[1] {
				t.Error("the next write reuses the session of the failed one")
			}
		})
	}
}

// If a peer sends a write that carries this node's version vector id (actor) but that this node never made, a
// copy of its disk must be running. The replica must report that and stop using the id.
func TestReusedDots(t *testing.T) {
	r := newTestReplica(t, storage.Options{})
	var mine kv.Mine
	write := func() {
		err := r.assign(func(old slotState) (kv.Record, []kv.Blob, error) {
			next, _ := old.Record.Put(kv.Sibling{Kind: kv.KindTombstone, N: 3}, nil, old.Session, func() vclock.Actor { return 7 }, time.Time{})
			mine = next.Mine
			return next, nil, nil
		})
		if err != nil {
			t.Fatal(err)
		}
	}
	write()
	twin, _ := withValue(r.fetch(false), mine.Actor, "from the copy", 3)
	if err := r.put(message.StoreRequest{}, twin); err != nil {
		t.Fatal(err)
	}
	if n := r.ReusedDots(); n != 1 {
		t.Errorf("%d reused dots, want 1", n)
	}
	own, _, err := r.Inspect(key)
	if err != nil || own.Mine != (kv.Mine{}) || len(own.Live) != 2 {
		t.Errorf("holds %+v, %v", own, err)
	}
}

func TestDurability(t *testing.T) {
	rec, _ := withValue(kv.Record{}, 1, "v", 3)
	for _, tt := range []struct {
		sync   bool
		choice message.Durability
		kept   bool
	}{
		{true, message.DurabilityDefault, true},
		{true, message.DurabilityAsync, false},
		{false, message.DurabilityDefault, false},
		{false, message.DurabilitySync, true},
	} {
		r := newTestReplica(t, storage.Options{})
		r.sync = tt.sync
		if err := r.put(message.StoreRequest{Durability: tt.choice}, rec); err != nil {
			t.Fatal(err)
		}
		r.disk.Crash(memory.LoseAll)
		r.open(storage.Options{})
		if kept := !r.fetch(false).Absent(); kept != tt.kept {
			t.Errorf("default sync %v, durability %v: kept %v", tt.sync, tt.choice, kept)
		}
	}
}

// A nearly full disk still accepts deletes, both local and replicated, because they eventually free space.
func TestDeletesOnAFullDisk(t *testing.T) {
	free := uint64(1 << 30)
	r := newTestReplica(t, storage.Options{Free: func() (uint64, error) { return free, nil }, LowWater: 1 << 20, SpaceBytes: 1})
	value, _ := withValue(kv.Record{}, 1, "v", 3)
	if err := r.put(message.StoreRequest{}, value); err != nil {
		t.Fatal(err)
	}
	free = 3 << 18
	deleted, _ := value.Put(kv.Sibling{Kind: kv.KindTombstone, N: 3}, value.Clock, 1, func() vclock.Actor { return 3 }, time.Time{})
	deleted.Mine = kv.Mine{}
	by := kv.Author{N: 3, Stamp: 7, Mint: func() vclock.Actor { return 3 }}
	ending, _ := value.Expire(time.Now().Add(time.Hour).UnixMilli(), by)
	ending.Mine = kv.Mine{}
	more, _ := withValue(value, 2, "w", 3)
	partly, _ := more.Put(kv.Sibling{Kind: kv.KindTombstone, N: 3, Stamp: 7}, value.Clock, 1, by.Mint, time.Time{})
	partly.Mine = kv.Mine{}
	done := make(chan error, 1)
	for what, rec := range map[string]kv.Record{
		"a delete": deleted, "an expiry": ending, "a delete that leaves a value": partly, "a value": more,
	} {
		removes := what != "a value"
		err := r.put(message.StoreRequest{}, rec)
		if err == nil != removes {
			t.Errorf("from another node, %s: %v", what, err)
		}
		err = r.Assign(message.AssignRequest{
			Slots: []kv.Slot{slotOf(r.view, key, 0)}, Fence: r.view.Digest(), Removes: removes, Done: func(err error) { done <- err },
			Decide: decideOne(slotOf(r.view, key, 0), func(old slotState) (kv.Record, []kv.Blob, error) { return old.Record, nil, nil }),
		})
		if err == nil {
			err = <-done
		}
		if err == nil != removes {
			t.Errorf("local write, %s: %v", what, err)
		}
	}
}

// A home's log record holds no data of its own, so only the home can say whether it may use the reserve.
func TestLogRecordOnAFullDisk(t *testing.T) {
	free := uint64(1 << 30)
	r := newTestReplica(t, storage.Options{Free: func() (uint64, error) { return free, nil }, LowWater: 1 << 20, SpaceBytes: 1})
	value, _ := withValue(kv.Record{}, 1, "v", 3)
	by := kv.Author{N: 3, Stamp: 7, Mint: func() vclock.Actor { return 3 }}
	writes := []kv.PendingWrite{{Key: key, Record: value, Encoded: kv.AppendRecord(nil, value)}}
	log, _ := kv.Record{NMax: 3}.By(7, 1, kv.Record{}, nil).WithPending(key, writes, by)
	log.Mine = kv.Mine{}
	if !log.Removes() {
		t.Fatal("the log record does not look like a removal")
	}
	free = 3 << 18
	if e, ok := errors.AsType[*kv.Error](r.put(message.StoreRequest{Epoch: 7}, log)); !ok || e.Code != kv.CodeDiskFull {
		t.Errorf("a push: %v, want disk_full", e)
	}
	if err := r.put(message.StoreRequest{Epoch: 7, Drains: true}, log); err != nil {
		t.Errorf("a pop: %v", err)
	}
}

func TestFullDiskAndQueue(t *testing.T) {
	rec, _ := withValue(kv.Record{}, 1, "v", 3)
	refused := func(err error, code kv.Code) {
		t.Helper()
		var e *kv.Error
		if !errors.As(err, &e) || e.Code != code || e.Outcome != kv.NotApplied || e.RetryAfter == 0 {
			t.Errorf("%v, want %s", err, code)
		}
	}
	free := uint64(1 << 30)
	full := newTestReplica(t, storage.Options{Free: func() (uint64, error) { return free, nil }, LowWater: 1 << 20})
	free = 1
	refused(full.put(message.StoreRequest{}, rec), kv.CodeDiskFull)
	refused(full.assign(nil), kv.CodeDiskFull)

	// The store's queue is limited in bytes as well as in the number of updates.
	busy := newTestReplica(t, storage.Options{QueueBytes: 1000})
	begun, release := make(chan bool), make(chan bool)
	go func() {
		_ = busy.assign(func(old slotState) (kv.Record, []kv.Blob, error) {
			close(begun)
			<-release
			return old.Record, nil, nil
		})
	}()
	<-begun
	queued := make(chan error, 2)
	blobs := []kv.Blob{{Dot: vclock.Dot{Actor: 1, Counter: 1}, Data: make([]byte, 600)}}
	for range 2 {
		busy.Store(message.StoreRequest{Fence: busy.fence(), Key: key, Record: kv.AppendRecord(nil, rec), Blobs: blobs},
			func(err error) { queued <- err })
	}
	refused(<-queued, kv.CodeOverloaded)
	refused(busy.Assign(message.AssignRequest{Slots: []kv.Slot{busy.slot(key)}, Fence: busy.view.Digest(), Size: 600}), kv.CodeOverloaded)
	close(release)
	if err := <-queued; err != nil {
		t.Error(err)
	}
}
