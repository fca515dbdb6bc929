package watch

import (
	"context"
	"slices"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// fakeStore is a [Store] with one bucket, in which each key has one value.
type fakeStore struct {
	mu      sync.Mutex
	names   []string // key names in sorted order
	expires map[string]int64
	news    []kv.News
	lost    kv.Moment // simulates an overflowed change log: Changes has forgotten everything up to this sequence number
	changed chan struct{}
	touched map[string][]int64 // times at which each key was reported as changed by Touch
	sweeps  int
	calls   int
}

func newFakeStore() *fakeStore {
	return &fakeStore{expires: make(map[string]int64), changed: make(chan struct{}), touched: make(map[string][]int64)}
}

// put writes a key. A TTL of 0 means none.
func (s *fakeStore) put(name string, ttl time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.write(name, ttl)
}

func (s *fakeStore) write(name string, ttl time.Duration) {
	if i, found := slices.BinarySearch(s.names, name); !found {
		s.names = slices.Insert(s.names, i, name)
	}
	if s.expires[name] = 0; ttl != 0 {
		s.expires[name] = time.Now().Add(ttl).UnixMilli()
	}
	s.report(name)
}

func (s *fakeStore) report(name string) {
	s.news = append(s.news, kv.News{Key: kv.Key{Bucket: "b", Name: name}})
	close(s.changed)
	s.changed = make(chan struct{})
}

func (s *fakeStore) Changes(ctx context.Context, req ChangesRequest) (ChangesReply, error) {
	ctx, cancel := context.WithTimeout(ctx, req.Wait)
	defer cancel()
	for {
		s.mu.Lock()
		s.calls++
		r, changed := ChangesReply{Until: start + kv.Moment(len(s.news)), Complete: req.Since == 0 || req.Since >= s.lost}, s.changed
		if req.Since != 0 && r.Complete {
			r.Changes = s.news[req.Since-start:]
		}
		s.mu.Unlock()
		if r.Until != req.Since {
			return r, nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return r, nil
		}
	}
}

func (*fakeStore) Scan(context.Context, ScanRequest) (ScanReply, error) {
	return ScanReply{}, errUnavailable
}
func (*fakeStore) Now() time.Time { return time.Now() }

func (s *fakeStore) record(name string) (r kv.Record) {
	r.Live = []kv.Version{{Dot: vclock.Dot{Actor: 1, Counter: 1}, Value: kv.Sibling{Kind: kv.KindValue, Expires: s.expires[name]}}}
	return r
}

func (s *fakeStore) Record(key kv.Key) (kv.Record, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.record(key.Name), nil
}

func (s *fakeStore) ListRecords(_, after string, limit int, fn func(string, kv.Record)) (more bool, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.calls++; after == "" {
		s.sweeps++
	}
	first, _ := slices.BinarySearch(s.names, after+"\x00")
	rest := s.names[first:]
	for _, name := range rest[:min(limit, len(rest))] {
		fn(name, s.record(name))
	}
	return len(rest) > limit, nil
}

func (s *fakeStore) Touch(_ context.Context, keys []kv.Key) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, key := range keys {
		s.touched[key.Name] = append(s.touched[key.Name], time.Now().UnixMilli())
		s.report(key.Name)
	}
	return nil
}

// checkTouches checks that Touch was called for each expired key on time, and for no other key. The last
// argument is the maximum number of calls per key.
func (s *fakeStore) checkTouches(t *testing.T, most int) {
	t.Helper()
	s.mu.Lock()
	defer s.mu.Unlock()
	for name, expires := range s.expires {
		touches, expired := s.touched[name], expires != 0 && expires < time.Now().UnixMilli()
		if expired != (len(touches) > 0) || len(touches) > most || expired && (touches[0] < expires || touches[0] > expires+1000) {
			t.Fatalf("key %s expires at %d, and was touched at %v", name, expires, touches)
		}
	}
}

// runSmallTracker runs an expiry tracker with a small queue for the duration d. It calls the given function
// after each step of the tracker.
func runSmallTracker(t *testing.T, s *fakeStore, d time.Duration, between func()) {
	t.Helper()
	const limit = 400 * expiryOverhead
	tracker := newExpiryTracker(s, nil, "b", limit)
	tracker.yield = func() {}
	for began := time.Now(); time.Since(began) < d; between() {
		if err := tracker.doWork(t.Context()); err != nil {
			t.Fatal(err)
		}
		if n := len(tracker.queue.byName); n*expiryOverhead > limit {
			t.Fatalf("the queue holds %d keys", n)
		}
	}
}

func TestMoreExpiriesThanTheQueueHolds(t *testing.T) {
	const keys = 4000
	for _, tt := range []struct {
		name            string
		spacing         time.Duration
		touches, sweeps int
	}{
		{"spread out", 100 * time.Millisecond, 1, 30},
		// The keys do not all fit into the expiry queue, so the tracker lists the bucket again. It then finds
		// some keys a second time, so allow each key's expiry to be reported twice.
		{"all at the same time", 0, 2, 3},
	} {
		t.Run(tt.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newFakeStore()
				for i := range keys {
					s.put(strconv.Itoa(i), time.Minute+time.Duration(i)*tt.spacing)
				}
				runSmallTracker(t, s, 10*time.Minute, func() {})
				s.checkTouches(t, tt.touches)
				if s.sweeps > tt.sweeps {
					t.Errorf("%d sweeps, want at most %d", s.sweeps, tt.sweeps)
				}
			})
		})
	}
}

func TestTrackerFollowsChangedTTLs(t *testing.T) {
	for _, overflow := range []bool{false, true} { // if true, the store's list of recent changes overflows
		synctest.Test(t, func(t *testing.T) {
			s := newFakeStore()
			for _, name := range []string{"same", "extended", "shortened", "far"} {
				s.put(name, time.Minute)
			}
			s.put("removed", time.Minute)
			began, changed := time.Now(), false
			runSmallTracker(t, s, 5*time.Minute, func() {
				if changed || time.Since(began) < 10*time.Second {
					return
				}
				changed = true
				s.put("shortened", time.Second)
				s.put("new", time.Second)
				if overflow {
					s.lost = start + kv.Moment(len(s.news))
					return
				}
				s.put("extended", 2*time.Minute)
				s.put("far", time.Hour)
				s.put("removed", 0)
			})
			s.checkTouches(t, 1)
		})
	}
}

func TestNoWorkWhileNobodyWatches(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newFakeStore()
		w := New(new(cluster), nil, s, new(PendingLogs), nil)
		defer w.Close()
		callsInAnHour := func() int {
			synctest.Wait()
			before := s.calls
			s.put("k", time.Second)
			time.Sleep(time.Hour)
			synctest.Wait()
			return s.calls - before
		}
		if n := callsInAnHour(); n != 0 {
			t.Errorf("%d calls before the first watcher", n)
		}
		if _, err := w.Changes(t.Context(), ChangesRequest{Bucket: "b"}); err != nil {
			t.Fatal(err)
		}
		time.Sleep(trackingTime + 2*time.Second)
		if n := callsInAnHour(); n != 0 || len(w.requested) != 0 {
			t.Errorf("%d calls and %d trackers after the last watcher", n, len(w.requested))
		}
		if len(s.touched["k"]) != 1 {
			t.Errorf("the key that expired before the watcher came was touched %d times", len(s.touched["k"]))
		}
	})
}
