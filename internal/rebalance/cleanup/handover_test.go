package cleanup

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

const self = kv.NodeID(1)

// world is one node, and peers that do what the test says. It fails the test when a
// record goes that one of its owners does not hold on its disk.
type world struct {
	t *testing.T

	mu    sync.Mutex
	view  ring.View
	own   map[kv.Key]Record
	peers map[kv.NodeID]*peer
	calls int
	busy  bool
	// before is called before records are removed, holding no lock.
	before func()

	counted uint64 // what the handover said of the surplus before it ran
}

// peer is what another node is like.
type peer struct {
	away, full bool
	holds      map[kv.Key]uint64 // digests
	synced     map[kv.Key]uint64
}

// lives runs fn beside a handover, after the cluster of nodes 1 to 3 has grown to six.
// Each node holds what it owned before, and the new owners what they own, unsynced.
func lives(t *testing.T, keys int, fn func(w *world, h *Handover)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		before := follow(t, ring.View{}, 1, 2, 3)
		w := &world{
			t: t, view: retire(t, follow(t, before, 1, 2, 3, 4, 5, 6)), own: make(map[kv.Key]Record), peers: make(map[kv.NodeID]*peer),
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
			View:     func() ring.View { defer w.lock()(); return w.view },
			Pressure: func() bool { defer w.lock()(); return w.busy },
		})
		w.counted = h.Surplus()
		ctx, cancel := context.WithCancel(t.Context())
		var running sync.WaitGroup
		running.Go(func() { h.Run(ctx) })
		fn(w, h)
		cancel()
		running.Wait()
	})
}

func (w *world) lock() (unlock func()) {
	w.mu.Lock()
	return w.mu.Unlock
}

// set changes the world.
func (w *world) set(change func()) {
	defer w.lock()()
	change()
}

// owned counts the records that the node holds and owns, and surplus the others.
func (w *world) count() (owned, surplus int) {
	defer w.lock()()
	for _, r := range w.own {
		if w.view.Owns(self, ring.Partition(r.Partition), int(r.NMax)) {
			owned++
		} else {
			surplus++
		}
	}
	return owned, surplus
}

// Once all owners hold what the node owns no more, it goes, and nothing else does.
func TestSurplusGoes(t *testing.T) {
	lives(t, 1500, func(w *world, h *Handover) {
		owned, _ := w.count() // some may have gone by now
		time.Sleep(5 * time.Second)
		if left, still := w.count(); left != owned || still != 0 {
			t.Errorf("%d of %d records are left that it owns, and %d others", left, owned, still)
		}
		if s := h.Stats(); s != (Stats{Dropped: w.counted}) || s.Dropped < batchLen {
			t.Errorf("%+v, and %d were counted before", s, w.counted)
		}
		w.set(func() { w.calls = 0 })
		time.Sleep(5 * time.Minute)
		if w.calls > 0 {
			t.Errorf("%d calls when there is nothing to do", w.calls)
		}
	})
}

// What an owner lacks it fetches first, be the node busy or not.
func TestOwnerLacksRecords(t *testing.T) {
	lives(t, 1500, func(w *world, _ *Handover) {
		w.set(func() {
			w.busy = true
			clear(w.peers[4].holds)
			for k := range w.peers[5].holds {
				w.peers[5].holds[k]++ // an older or a newer one
			}
		})
		time.Sleep(10 * time.Second)
		if _, surplus := w.count(); surplus != 0 {
			t.Errorf("%d records stay", surplus)
		}
	})
}

// What an owner cannot take stays until it can, and keeps nothing else.
func TestOwnerAway(t *testing.T) {
	for name, is := range map[string]func(p *peer, still bool){
		"away": func(p *peer, still bool) { p.away = still },
		"full": func(p *peer, still bool) { p.full = still },
	} {
		t.Run(name, func(t *testing.T) {
			lives(t, 1500, func(w *world, _ *Handover) {
				w.set(func() { is(w.peers[2], true); clear(w.peers[2].holds) })
				_, before := w.count()
				time.Sleep(time.Minute)
				if _, surplus := w.count(); surplus == 0 || surplus > before/2+before/4 {
					t.Errorf("%d of %d records stay", surplus, before)
				}
				w.set(func() { is(w.peers[2], false) })
				time.Sleep(time.Minute)
				if _, surplus := w.count(); surplus != 0 {
					t.Errorf("%d records stay", surplus)
				}
			})
		})
	}
}

// Under another view than the one asked under, nothing goes.
func TestViewChanges(t *testing.T) {
	lives(t, 1500, func(w *world, _ *Handover) {
		next := follow(t, w.view, 1, 2, 3)
		w.set(func() { w.before = func() { w.set(func() { w.view = next }) } })
		owned, surplus := w.count()
		time.Sleep(time.Minute)
		if now, still := w.count(); now+still != owned+surplus {
			t.Errorf("%d of %d records are left", now+still, owned+surplus)
		}
	})
}

// What changed since the owners were asked stays until they have it.
func TestRecordChanges(t *testing.T) {
	lives(t, 300, func(w *world, _ *Handover) {
		changes := 3
		w.set(func() {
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
		time.Sleep(3 * soon)
		if _, surplus := w.count(); surplus == 0 {
			t.Error("records went that had changed")
		}
		time.Sleep(time.Minute)
		if _, surplus := w.count(); surplus != 0 {
			t.Errorf("%d records stay", surplus)
		}
	})
}

// What follows is the world as the handover knows it.

func (w *world) Count(partition uint16, below uint8) (n uint64) {
	defer w.lock()()
	for _, r := range w.own {
		if r.Partition == partition && r.NMax < below {
			n++
		}
	}
	return n
}

func (w *world) Scan(partition uint16, after kv.Key, fn func(kv.Key, kv.Record, uint64) error) error {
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

func (w *world) Remove(_ context.Context, view uint64, records []Record) (removed int, err error) {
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
				w.t.Errorf("%v goes before node %v holds it on its disk", r.Key, id)
			}
		}
		delete(w.own, r.Key)
		removed++
	}
	return removed, nil
}

func (w *world) Connected(id kv.NodeID) bool {
	defer w.lock()()
	return !w.peers[id].away
}

func (w *world) Holds(_ context.Context, to kv.NodeID, view uint64, records []Record) ([]bool, error) {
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

func (w *world) Take(_ context.Context, to kv.NodeID, keys []kv.Key) ([]bool, error) {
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

func TestRestAfter(t *testing.T) {
	for _, c := range []struct{ took, late, want time.Duration }{
		{time.Second, 0, 0},
		{10 * time.Millisecond, 1, 30 * time.Millisecond},
		{10 * time.Millisecond, muchLate, 100 * time.Millisecond},
		{time.Hour, muchLate, longestRest},
	} {
		if got := restAfter(c.took, c.late); got != c.want {
			t.Errorf("%v after %v, timers %v late; want %v", got, c.took, c.late, c.want)
		}
	}
}
