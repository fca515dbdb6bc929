package readrepair

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/diagnostics/repairlog"
	"github.com/starling-kv/starling/kv"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// world is a fake cluster that stores records in memory and serves the Repairer's requests.
type world struct {
	*Repairer

	mu          sync.Mutex
	holds       map[kv.NodeID]map[kv.Key]kv.Record
	surveys     []survey
	inFlight    map[kv.Key]int // number of calls in progress, per key
	maxInFlight int            // highest number of keys with calls in progress at the same time
	slow        time.Duration  // duration of every call
	distance    time.Duration  // the measured round trip
	failing     error          // if set, Survey returns this error
	busy        kv.NodeID      // this node rejects all repair requests
}

type survey struct {
	key kv.Key
	n   int
	at  time.Duration
}

var begin = time.Date(2000, 1, 1, 0, 0, 0, 0, time.UTC)

func withRepairer(t *testing.T, fn func(w *world)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		w := &world{holds: make(map[kv.NodeID]map[kv.Key]kv.Record), inFlight: make(map[kv.Key]int)}
		for id := kv.NodeID(1); id < 6; id++ {
			w.holds[id] = make(map[kv.Key]kv.Record)
		}
		w.Repairer = New(Config{Owners: w, Peers: w, Log: zap.NewNop(), RepairLog: repairlog.New(1, kv.NodeID.String)})
		ctx, cancel := context.WithCancel(t.Context())
		ended := make(chan struct{})
		go func() {
			w.Run(ctx)
			close(ended)
		}()
		fn(w)
		cancel()
		<-ended
	})
}

func key(i int) kv.Key { return kv.Key{Bucket: "b", Name: fmt.Sprintf("k%d", i)} }

// locked calls fn with w.mu held.
func (w *world) locked(fn func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	fn()
}

// beginCall records a call in progress for k, and sleeps for w.slow. It panics if two calls for the same key
// overlap.
func (w *world) beginCall(k kv.Key) (endCall func()) {
	w.locked(func() {
		w.inFlight[k]++
		w.maxInFlight = max(w.maxInFlight, len(w.inFlight))
		if w.inFlight[k] > 1 {
			panic("two repairs of one key at once")
		}
	})
	time.Sleep(w.slow)
	return func() { w.locked(func() { delete(w.inFlight, k) }) }
}

func (w *world) Survey(ctx context.Context, k kv.Key, n int) ([]Reply, error) {
	if _, ok := ctx.Deadline(); !ok {
		return nil, errors.New("no deadline")
	}
	defer w.beginCall(k)()
	w.mu.Lock()
	defer w.mu.Unlock()
	w.surveys = append(w.surveys, survey{k, n, time.Since(begin)})
	if w.failing != nil {
		return nil, w.failing
	}
	var replies []Reply
	for id := range kv.NodeID(n) {
		replies = append(replies, Reply{From: id + 1, Record: w.holds[id+1][k], InSync: true})
	}
	return replies, ctx.Err()
}

func (w *world) RoundTripAcross() time.Duration { return w.distance }

func (w *world) RequestRepair(ctx context.Context, to, from kv.NodeID, keys []kv.Key, fallback bool) ([]bool, int, time.Duration, error) {
	if _, ok := ctx.Deadline(); !ok || fallback || len(keys) != 1 {
		return nil, 0, 0, errors.New("unexpected request")
	}
	defer w.beginCall(keys[0])()
	w.mu.Lock()
	defer w.mu.Unlock()
	if to == w.busy {
		return []bool{false}, 0, time.Second, nil
	}
	w.holds[to][keys[0]] = w.holds[to][keys[0]].Merge(w.holds[from][keys[0]])
	return []bool{true}, 10, 0, ctx.Err()
}

func (w *world) takeSurveys() []survey {
	w.mu.Lock()
	defer w.mu.Unlock()
	list := w.surveys
	w.surveys = nil
	return list
}

func (w *world) expect(t *testing.T, want Stats) {
	t.Helper()
	if got := w.Stats(); got != want {
		t.Errorf("%+v, want %+v", got, want)
	}
}

// TestRepair checks that enqueuing a key repeatedly causes only one delayed read of its replicas, and that
// every stale replica is repaired.
func TestRepair(t *testing.T) {
	withRepairer(t, func(w *world) {
		w.locked(func() {
			w.holds[1][key(1)] = recordOf(1)
			w.holds[3][key(1)] = recordOf(2)
		})
		for range 10 {
			w.Enqueue(key(1), 3)
			time.Sleep(recheckDelay / 20)
		}
		if len(w.takeSurveys()) > 0 {
			t.Error("the replicas were read before recheckDelay had passed")
		}
		time.Sleep(recheckDelay)
		if got := w.takeSurveys(); len(got) != 1 || got[0] != (survey{key(1), 3, recheckDelay}) {
			t.Errorf("surveys: %v", got)
		}
		synctest.Wait()
		for id := kv.NodeID(1); id < 4; id++ {
			if !w.holds[id][key(1)].Covers(recordOf(1, 2)) {
				t.Errorf("node %d is behind", id)
			}
		}
		w.expect(t, Stats{Surveys: 1, Behind: 3, Repaired: 3})
		w.Enqueue(key(1), 3) // all replicas are up to date now, so this must repair nothing
		time.Sleep(2 * recheckDelay)
		w.expect(t, Stats{Surveys: 2, Behind: 3, Repaired: 3})
		if got, _ := w.cfg.RepairLog.Entries(); len(got) != 3 || got[0].Key != "k1" || len(got[0].Sources) == 0 {
			t.Errorf("the repair log has %+v, want an entry for each stale replica", got)
		}
	})
}

// TestRepairOfWideRecord checks that a record is repaired on all of its replicas, even if the read used a
// smaller n.
func TestRepairOfWideRecord(t *testing.T) {
	withRepairer(t, func(w *world) {
		w.locked(func() {
			r := recordOf(1)
			r.NMax = 5
			w.holds[2][key(1)] = r
		})
		w.Enqueue(key(1), 2)
		w.Enqueue(key(1), 3)
		w.Enqueue(key(1), 1)
		time.Sleep(time.Second)
		if got := w.takeSurveys(); len(got) != 2 || got[0].n != 3 || got[1].n != 5 {
			t.Errorf("surveys: %v", got)
		}
		w.expect(t, Stats{Surveys: 1, Behind: 4, Repaired: 4})
	})
}

// TestSingleFlight checks that a key reported during its repair is repaired again afterwards, but never
// concurrently. Different keys are repaired in parallel, up to the worker limit.
func TestSingleFlight(t *testing.T) {
	withRepairer(t, func(w *world) {
		w.locked(func() { w.slow = time.Second })
		for range 20 {
			for i := range 2 * workers {
				w.Enqueue(key(i), 3)
			}
			time.Sleep(recheckDelay)
		}
		time.Sleep(time.Minute)
		synctest.Wait()
		if n := len(w.takeSurveys()); n < 2*workers || n > 6*workers || w.maxInFlight != workers {
			t.Errorf("%d surveys of %d keys, %d at once", n, 2*workers, w.maxInFlight)
		}
		if len(w.keys) > 0 {
			t.Errorf("%d keys are remembered", len(w.keys))
		}
	})
}

// TestQueueIsBounded checks that keys are dropped when the queue is full, and that the caller never blocks.
func TestQueueIsBounded(t *testing.T) {
	withRepairer(t, func(w *world) {
		for i := range queueLen + 5 {
			w.Enqueue(key(i), 3)
		}
		if took := time.Since(begin); took > 0 {
			t.Errorf("took %v", took)
		}
		w.expect(t, Stats{Waiting: queueLen, Dropped: 5})
		time.Sleep(time.Second)
		w.expect(t, Stats{Dropped: 5, Surveys: queueLen})
	})
}

// TestRepairFails checks that failures are counted and not retried.
func TestRepairFails(t *testing.T) {
	withRepairer(t, func(w *world) {
		w.locked(func() { w.failing = errors.New("no layout") })
		w.Enqueue(key(1), 3)
		time.Sleep(time.Second)
		w.expect(t, Stats{Surveys: 1, Failed: 1})
		w.locked(func() {
			w.failing, w.busy = nil, 2
			w.holds[1][key(1)] = recordOf(1)
		})
		w.Enqueue(key(1), 3)
		time.Sleep(time.Second)
		w.expect(t, Stats{Surveys: 2, Behind: 2, Repaired: 1, Failed: 2})
	})
}

// TestRepairEnds checks that Run cancels the repairs in progress and waits for them before it returns.
func TestRepairEnds(t *testing.T) {
	withRepairer(t, func(w *world) {
		w.locked(func() { w.slow = time.Minute })
		for i := range 2 * workers {
			w.Enqueue(key(i), 3)
		}
		time.Sleep(time.Second)
	})
}

func TestRepairWaitsForDistantReplicas(t *testing.T) {
	withRepairer(t, func(w *world) {
		w.locked(func() {
			w.distance, w.slow = time.Second, repairTimeout+time.Second
			w.holds[1][key(1)] = recordOf(1)
		})
		w.Enqueue(key(1), 3)
		time.Sleep(time.Minute)
		w.expect(t, Stats{Surveys: 1, Behind: 2, Repaired: 2})
	})
}
