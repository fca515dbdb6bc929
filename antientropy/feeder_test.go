package antientropy

import (
	"context"
	"errors"
	"slices"
	"strconv"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// feederHarness runs a Feeder in a two-node cluster that node 3 is joining.
type feederHarness struct {
	*Feeder

	t       *testing.T
	now     atomic.Pointer[ring.View]
	fetched []kv.Key // keys that node 3 was asked to pull
	err     error
}

func withFeeder(t *testing.T, fn func(n *feederHarness, two, proposed, three ring.View)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		two := viewOf(t, layoutOf(t, 1, nil, 8, 2))
		next := nextLayout(t, two, 3)
		three, err := two.With(next)
		if err != nil {
			t.Fatal(err)
		}
		n := &feederHarness{t: t}
		n.now.Store(&two)
		view := func() ring.View { return *n.now.Load() }
		n.Feeder = NewFeeder(view, distances{}.lookUp, func(_ context.Context, to kv.NodeID, keys []kv.Key) error {
			if to != 3 {
				t.Errorf("node %v received keys, want only node 3", to)
			}
			if n.err == nil {
				n.fetched = append(n.fetched, keys...)
			}
			return n.err
		})
		ctx, stop := context.WithCancel(t.Context())
		defer stop()
		go n.Run(ctx)
		fn(n, two, two.Ahead(ring.Prospect{Proposed: next}), three)
		stop()
		synctest.Wait()
	})
}

// write tells the Feeder that the keys with numbers in [from, to) have changed, and waits until it has sent
// them.
func (n *feederHarness) write(partition uint16, from, to int) {
	for i := from; i < to; i++ {
		n.NoteChange(partition, kv.Key{Name: strconv.Itoa(i)})
	}
	_ = deadline.Sleep(n.t.Context(), 2*feedInterval)
	synctest.Wait()
}

// TestFeeder checks that a joining node receives the changed keys of the partitions that it copies, each at
// most once per interval. It must receive nothing before its ring layout is proposed, or after that layout
// becomes active.
func TestFeeder(t *testing.T) {
	withFeeder(t, func(n *feederHarness, _, proposed, three ring.View) {
		n.write(0, 0, 5)
		n.AddFollower(3, 0)
		n.write(0, 0, 5)
		if len(n.fetched) > 0 {
			t.Errorf("%d keys were sent without a proposed layout", len(n.fetched))
		}
		n.now.Store(&proposed)
		n.AddFollower(3, 0)
		n.AddFollower(2, 1) // node 2 already owns this partition, so the Feeder must not send it keys
		n.write(1, 0, 5)
		n.NoteChange(0, kv.Key{Name: "7"})
		n.write(0, 7, 9)
		if want := []kv.Key{{Name: "7"}, {Name: "8"}}; !slices.Equal(n.fetched, want) {
			t.Errorf("sent %v, want %v", n.fetched, want)
		}
		n.now.Store(&three)
		n.write(0, 0, 5)
		n.write(0, 0, 5)
		if n.KeysSent() != 2 || n.active.Load() {
			t.Errorf("%d keys sent, want 2; still active after the change: %t", n.KeysSent(), n.active.Load())
		}
	})
}

// TestFeederIsBounded checks that the Feeder drops keys when its queue is full or a request fails. Regular
// anti-entropy finds those keys later.
func TestFeederIsBounded(t *testing.T) {
	withFeeder(t, func(n *feederHarness, _, proposed, _ ring.View) {
		n.now.Store(&proposed)
		n.AddFollower(3, 0)
		n.write(0, 0, 2*maxQueuedKeys)
		if len(n.fetched) != maxQueuedKeys {
			t.Errorf("%d keys sent, want %d", len(n.fetched), maxQueuedKeys)
		}
		n.err = errors.New("node is down")
		n.write(0, 0, 5)
		n.err, n.fetched = nil, nil
		n.write(0, 5, 6)
		if len(n.fetched) != 1 {
			t.Errorf("%d keys sent, want the newest", len(n.fetched))
		}
	})
}
