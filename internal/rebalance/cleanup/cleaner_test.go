package cleanup

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"reflect"
	"slices"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/base/budget"
	"github.com/starling-kv/starling/internal/base/budget/budgettest"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const self = kv.NodeID(1)

// fakeCluster is one node with scripted peers. It fails the test if a record is removed before all of its
// replicas have it on disk.
type fakeCluster struct {
	t *testing.T

	mu    sync.Mutex
	view  ring.View
	own   map[kv.Key]Record
	peers map[kv.NodeID]*peer
	calls int
	// overloaded is a budget that a test may give to the cleaner.
	overloaded *budget.Budget
	// distance is the round trip to every peer.
	distance time.Duration
	// before is called before records are removed, with no lock held.
	before func()

	counted uint64 // number of unowned records before the cleaner started
}

// peer is the simulated state of another node.
type peer struct {
	down, full bool
	holds      map[kv.Key]uint64 // record digests by key
	synced     map[kv.Key]uint64
}

// withCleaner calls fn while a cleaner runs on node 1, after the cluster has grown from three nodes to six.
// Node 1 still holds its old records. The other nodes hold the records that they own, not yet synced to disk.
func withCleaner(t *testing.T, keys int, fn func(w *fakeCluster, h *Cleaner)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		before := addLayout(t, ring.View{}, 1, 2, 3)
		w := &fakeCluster{
			t: t, view: retireOlder(t, addLayout(t, before, 1, 2, 3, 4, 5, 6)), own: make(map[kv.Key]Record), peers: make(map[kv.NodeID]*peer),
			before: func() {},
		}
		for id := self + 1; id <= 6; id++ {
			w.peers[id] = &peer{holds: make(map[kv.Key]uint64), synced: make(map[kv.Key]uint64)}
		}
		for i := range keys {
			r := Record{Key: kv.Key{Bucket: "b", Name: strconv.Itoa(i)}, Digest: uint64(i + 1), NMax: uint8(1 + i%3)}
			r.Partition = uint16(before.Partition(r.Key.Hash()))
			if before.Owns(self, ring.Partition(r.Partition), int(r.NMax)) {
				w.own[r.Key] = r
			}
			for _, id := range w.view.Owners(ring.Partition(r.Partition), int(r.NMax)) {
				if id != self {
					w.peers[id].holds[r.Key] = r.Digest
				}
			}
		}
		h := New(Config{
			Self: self, Local: w, Peers: w, Log: zap.NewNop(),
			View: func() ring.View { defer w.lock()(); return w.view },
		})
		w.counted, w.overloaded = h.Unowned(), budgettest.NewOverloaded(t)
		ctx, cancel := context.WithCancel(t.Context())
		var running sync.WaitGroup
		running.Go(func() {
			time.Sleep(time.Nanosecond) // virtual time passes only after fn has set up its faults
			h.Run(ctx)
		})
		fn(w, h)
		cancel()
		running.Wait()
	})
}

func (w *fakeCluster) lock() (unlock func()) {
	w.mu.Lock()
	return w.mu.Unlock
}

// update calls change with the lock held.
func (w *fakeCluster) update(change func()) {
	defer w.lock()()
	change()
}

// countRecords returns how many of the node's records it owns and how many it does not.
func (w *fakeCluster) countRecords() (owned, unowned int) {
	defer w.lock()()
	for _, r := range w.own {
		if w.view.Owns(self, ring.Partition(r.Partition), int(r.NMax)) {
			owned++
		} else {
			unowned++
		}
	}
	return owned, unowned
}

// Unowned records are removed once all replicas hold them, and owned records stay.
func TestUnownedRecordsAreRemoved(t *testing.T) {
	withCleaner(t, 1500, func(w *fakeCluster, h *Cleaner) {
		owned, _ := w.countRecords()
		time.Sleep(5 * time.Second)
		if left, still := w.countRecords(); left != owned || still != 0 {
			t.Errorf("%d of %d owned records remain, and %d unowned ones", left, owned, still)
		}
		if s := h.Stats(); s != (Stats{Dropped: w.counted}) || s.Dropped < batchLen {
			t.Errorf("stats are %+v, want %d dropped", s, w.counted)
		}
		w.update(func() { w.calls = 0 })
		time.Sleep(5 * time.Minute)
		if w.calls > 0 {
			t.Errorf("%d calls when there is nothing to do", w.calls)
		}
	})
}

// Distant replicas confirm a batch concurrently, and waiting for them does not lengthen the pause on a busy node.
func TestDistantReplicas(t *testing.T) {
	const roundTrip = 80 * time.Millisecond
	withCleaner(t, 1500, func(w *fakeCluster, h *Cleaner) {
		w.update(func() { w.distance, h.Budget = roundTrip, w.overloaded })
		time.Sleep(time.Duration(w.counted/batchLen+1)*confirmTrips*roundTrip + time.Millisecond)
		if _, unowned := w.countRecords(); unowned != 0 {
			t.Errorf("%d of %d unowned records remain", unowned, w.counted)
		}
	})
}

func TestIdleNodeRemovesLargeBatches(t *testing.T) {
	const roundTrip = 80 * time.Millisecond
	withCleaner(t, 5000, func(w *fakeCluster, _ *Cleaner) {
		w.update(func() { w.distance = roundTrip })
		time.Sleep(time.Duration(w.counted/idleBatchLen+1)*confirmTrips*roundTrip + time.Millisecond)
		if _, unowned := w.countRecords(); unowned != 0 || w.counted < 4*batchLen {
			t.Errorf("%d of %d unowned records remain", unowned, w.counted)
		}
	})
}

// A replica that lacks some records must fetch them before this node removes them, even if this node is busy.
func TestReplicaLacksRecords(t *testing.T) {
	withCleaner(t, 1500, func(w *fakeCluster, h *Cleaner) {
		w.update(func() {
			h.Budget = w.overloaded
			clear(w.peers[4].holds)
			for k := range w.peers[5].holds {
				w.peers[5].holds[k]++ // the replica has a different version
			}
		})
		time.Sleep(10 * time.Second)
		if _, unowned := w.countRecords(); unowned != 0 {
			t.Errorf("%d unowned records remain", unowned)
		}
	})
}

// Records stay while one of their replicas is down or full, and do not block the removal of other records.
func TestReplicaUnavailable(t *testing.T) {
	for name, is := range map[string]func(p *peer, still bool){
		"down": func(p *peer, still bool) { p.down = still },
		"full": func(p *peer, still bool) { p.full = still },
	} {
		t.Run(name, func(t *testing.T) {
			withCleaner(t, 1500, func(w *fakeCluster, _ *Cleaner) {
				w.update(func() { is(w.peers[2], true); clear(w.peers[2].holds) })
				_, before := w.countRecords()
				time.Sleep(time.Minute)
				if _, unowned := w.countRecords(); unowned == 0 || unowned > before/2+before/4 {
					t.Errorf("%d of %d unowned records remain", unowned, before)
				}
				w.update(func() { is(w.peers[2], false) })
				time.Sleep(time.Minute)
				if _, unowned := w.countRecords(); unowned != 0 {
					t.Errorf("%d unowned records remain", unowned)
				}
			})
		})
	}
}

// No record may be removed if the ring layout changes after the replicas have confirmed that they hold it.
func TestViewChanges(t *testing.T) {
	withCleaner(t, 1500, func(w *fakeCluster, _ *Cleaner) {
		next := addLayout(t, w.view, 1, 2, 3)
		w.update(func() { w.before = func() { w.update(func() { w.view = next }) } })
		owned, unowned := w.countRecords()
		time.Sleep(time.Minute)
		if now, still := w.countRecords(); now+still != owned+unowned {
			t.Errorf("%d of %d records are left", now+still, owned+unowned)
		}
	})
}

// TestRecordChanges modifies records just before the Cleaner removes them. The Cleaner must keep each
// modified record until the replicas have the new version.
func TestRecordChanges(t *testing.T) {
	withCleaner(t, 300, func(w *fakeCluster, _ *Cleaner) {
		changes := 3
		w.update(func() {
			w.before = func() {
				defer w.lock()()
				if changes--; changes < 0 {
					return
				}
				for k, r := range w.own {
					r.Digest += 1000
					w.own[k] = r
				}
			}
		})
		time.Sleep(3 * initialInterval)
		if _, unowned := w.countRecords(); unowned == 0 {
			t.Error("records were removed although they had changed")
		}
		time.Sleep(time.Minute)
		if _, unowned := w.countRecords(); unowned != 0 {
			t.Errorf("%d unowned records remain", unowned)
		}
	})
}

// The following methods implement Local and Peers.

func (w *fakeCluster) Count(partition uint16, below uint8) (n uint64) {
	defer w.lock()()
	for _, r := range w.own {
		if r.Partition == partition && r.NMax < below {
			n++
		}
	}
	return n
}

func (w *fakeCluster) Scan(partition uint16, after kv.Key, fn func(kv.Key, kv.Record, uint64) error) error {
	unlock := w.lock()
	list := slices.SortedFunc(maps.Values(w.own), func(a, b Record) int { return cmp.Compare(a.Key.Name, b.Key.Name) })
	unlock()
	for _, r := range list {
		if r.Partition != partition || r.Key.Name <= after.Name {
			continue
		}
		if err := fn(r.Key, kv.Record{NMax: r.NMax}, r.Digest); err != nil {
			return err
		}
	}
	return nil
}

func (w *fakeCluster) Remove(_ context.Context, view uint64, records []Record) (removed int, err error) {
	w.before()
	defer w.lock()()
	if w.view.Digest() != view {
		return 0, errors.New("another view")
	}
	for _, r := range records {
		if w.own[r.Key] != r {
			continue
		}
		for _, id := range w.view.Owners(ring.Partition(r.Partition), int(r.NMax)) {
			if id == self || w.peers[id].synced[r.Key] != r.Digest {
				w.t.Errorf("%v was removed before node %v had it on disk", r.Key, id)
			}
		}
		delete(w.own, r.Key)
		removed++
	}
	return removed, nil
}

func (w *fakeCluster) Connected(id kv.NodeID) bool {
	defer w.lock()()
	return !w.peers[id].down
}

func (w *fakeCluster) RoundTrip(kv.NodeID) time.Duration {
	defer w.lock()()
	return w.distance
}

func (w *fakeCluster) Holds(_ context.Context, to kv.NodeID, view uint64, records []Record) ([]bool, error) {
	time.Sleep(w.RoundTrip(to))
	defer w.lock()()
	w.calls++
	if w.view.Digest() != view {
		return nil, errors.New("another view")
	}
	held := make([]bool, len(records))
	for i, r := range records {
		held[i] = w.peers[to].holds[r.Key] == r.Digest
	}
	return held, nil
}

func (w *fakeCluster) Take(_ context.Context, to kv.NodeID, keys []kv.Key) ([]bool, error) {
	time.Sleep(2 * w.RoundTrip(to))
	defer w.lock()()
	w.calls++
	p := w.peers[to]
	if p.full {
		return make([]bool, len(keys)), nil
	}
	for _, k := range keys {
		p.holds[k] = w.own[k].Digest
	}
	p.synced = maps.Clone(p.holds)
	return slices.Repeat([]bool{true}, len(keys)), nil
}

// Cleanup never pauses on a node without clients. On an overloaded node, it works for an eighth to a quarter of the time.
func TestCleanupFollowsTheBudget(t *testing.T) {
	const work = 10 * time.Millisecond
	for _, hasClients := range []bool{false, true} {
		withCleaner(t, 12_000, func(w *fakeCluster, h *Cleaner) {
			least, most := work, work
			var starts []time.Time
			w.update(func() {
				if hasClients {
					h.Budget, least, most = w.overloaded, 4*work, 8*work
				}
				w.before = func() {
					w.update(func() { starts = append(starts, time.Now()) })
					time.Sleep(work)
				}
			})
			time.Sleep(time.Minute)
			defer w.lock()()
			if gap := starts[1].Sub(starts[0]); gap < least || gap > most {
				t.Errorf("a batch took %v, want %v to %v", gap, least, most)
			}
		})
	}
}

const partitions = 64

// addLayout returns v with a new ring layout of the given members. The older layouts stay active.
func addLayout(t *testing.T, v ring.View, ids ...kv.NodeID) ring.View {
	t.Helper()
	members := make([]ring.Member, len(ids))
	for i, id := range ids {
		members[i] = ring.Member{ID: id, Name: "n" + id.String(), Address: id.String() + ":1", Weight: 1}
	}
	next, err := ring.Compute(ring.ClusterID{1}, 1, members, partitions, nil)
	if v.Newest() != nil {
		next, err = v.Succeed(members)
	}
	if err == nil {
		v, err = v.With(next)
	}
	if err != nil {
		t.Fatal(err)
	}
	return v
}

// retireOlder returns v with only its newest ring layout still active.
func retireOlder(t *testing.T, v ring.View) ring.View {
	t.Helper()
	for _, l := range v.Active()[1:] {
		var err error
		if v, err = v.Retire(l.Hash()); err != nil {
			t.Fatal(err)
		}
	}
	return v
}

func TestIsStableMember(t *testing.T) {
	three := addLayout(t, ring.View{}, 1, 2, 3)
	both := addLayout(t, three, 1, 2, 4)
	proposal := ring.Prospect{Proposed: both.Newest()}
	for name, c := range map[string]struct {
		view ring.View
		self kv.NodeID
		want bool
	}{
		"one layout":                           {three, 1, true},
		"no layout":                            {ring.View{}, 1, false},
		"not a member":                         {three, 4, false},
		"two layouts":                          {both, 1, false},
		"a layout is proposed":                 {three.Ahead(proposal), 1, false},
		"a member is gone":                     {three.Ahead(ring.Prospect{Gone: []kv.NodeID{3}}), 1, false},
		"after the change":                     {retireOlder(t, both), 1, true},
		"the node that left, after the change": {retireOlder(t, both), 3, false},
		"a non-member is gone":                 {three.Ahead(ring.Prospect{Gone: []kv.NodeID{9}}), 1, true},
	} {
		if got := isStableMember(c.view, c.self); got != c.want {
			t.Errorf("%s: isStableMember = %v", name, got)
		}
	}
}

func TestIsLeaving(t *testing.T) {
	three := addLayout(t, ring.View{}, 1, 2, 3)
	both := addLayout(t, three, 1, 2, 4)
	for name, c := range map[string]struct {
		view ring.View
		self kv.NodeID
		want bool
	}{
		"stays":                {both, 1, false},
		"joins":                {both, 4, false},
		"leaves":               {both, 3, true},
		"is proposed to leave": {three.Ahead(ring.Prospect{Proposed: both.Newest()}), 3, true},
		"has left":             {retireOlder(t, both), 3, false},
		"there is no layout":   {ring.View{}, 1, false},
		"nothing changes":      {three, 3, false},
	} {
		if got := IsLeaving(c.view, c.self); got != c.want {
			t.Errorf("%s: IsLeaving = %v", name, got)
		}
	}
}

func TestMinOwnedN(t *testing.T) {
	v := addLayout(t, ring.View{}, 1, 2, 3)
	for p := range ring.Partition(partitions) {
		for i, id := range v.Owners(p, kv.MaxN) {
			if got := minOwnedN(v, id, p); int(got) != i+1 {
				t.Errorf("minOwnedN of replica %d = %d", i, got)
			}
		}
		if got := minOwnedN(v, 4, p); got <= kv.MaxN {
			t.Errorf("a non-member owns records with NMax %d", got)
		}
	}
}

// Each record is sent to all of its replicas, and is confirmed only when all of them hold it.
func TestBallot(t *testing.T) {
	v := addLayout(t, ring.View{}, 1, 2, 3)
	first := v.Owners(0, 3)
	batch := []Record{{Partition: 0, NMax: 1}, {Partition: 0, NMax: 3}, {Partition: partitions, NMax: 3}}
	all := groupByReplica(v, batch)
	if want := []replicaQuery{{first[0], []int{0, 1}}, {first[1], []int{1}}, {first[2], []int{1}}}; !reflect.DeepEqual(all, want) {
		t.Fatalf("queries are %v, want %v", all, want)
	}
	yes, no := []bool{true, true}, []bool{true, false}
	for name, c := range map[string]struct {
		answers [][]bool // one reply per replica; nil if it did not reply
		want    []Record
	}{
		"no replica replies":               {[][]bool{nil, nil, nil}, nil},
		"all replicas hold all records":    {[][]bool{yes, yes, yes}, batch[:2]},
		"the first replica lacks a record": {[][]bool{no, yes, yes}, batch[:1]},
		"the last replica does not reply":  {[][]bool{yes, yes, nil}, batch[:1]},
		"the last replica lacks a record":  {[][]bool{yes, yes, {false}}, batch[:1]},
	} {
		votes := newBallot(all, len(batch))
		for i, held := range c.answers {
			if held != nil {
				votes.addReply(all[i], held)
			}
		}
		if got := votes.confirmedRecords(batch); !reflect.DeepEqual(got, c.want) {
			t.Errorf("%s: confirmed %v, want %v", name, got, c.want)
		}
	}
}
