package antientropy

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/kv"
)

// distances holds the round-trip time to each peer, or 0 if it has not been measured.
type distances map[kv.NodeID]time.Duration

// lookUp returns the round-trip time to a distant peer, and 0 for any peer on the local network.
func (d distances) lookUp(id kv.NodeID) time.Duration {
	if deadline.IsDistant(d[id]) {
		return d[id]
	}
	return 0
}

// selectNearer returns the sources that are less than half as far away as the first one, nearest first. Smaller differences are
// ignored, because the order of the owners spreads the load evenly.
func (d distances) selectNearer(sources []kv.NodeID) (nearer []kv.NodeID) {
	for _, id := range sources {
		if d.lookUp(id) < d.lookUp(sources[0])/2 {
			nearer = append(nearer, id)
		}
	}
	slices.SortStableFunc(nearer, func(a, b kv.NodeID) int { return cmp.Compare(d.lookUp(a), d.lookUp(b)) })
	return nearer
}

func (x *Exchanger) isDistant(peer kv.NodeID) bool {
	return deadline.IsDistant(x.Peers.RoundTrip(peer))
}

// callTimeout returns the time limit for one call to a peer.
func (x *Exchanger) callTimeout(peer kv.NodeID) time.Duration {
	return deadline.AddDistance(x.Timeout, x.Peers.RoundTrip(peer))
}

// transferTimeout returns the time limit for one transfer of records from or to a peer.
func (x *Exchanger) transferTimeout(peer kv.NodeID) time.Duration {
	return transferTimeoutFactor * x.callTimeout(peer)
}

// tripCounter counts the round trips that a transfer makes one after another. Concurrent ones count once.
type tripCounter struct {
	mu    sync.Mutex
	trips int
}

// tripCounterKey is the context key of a transfer's *tripCounter.
type tripCounterKey struct{}

func (c *tripCounter) countTrips() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.trips
}

// BeginRoundTrip tells the exchange that a transfer is about to wait for the network. A [Mover] calls it with the transfer's
// context before each request, and calls end when the reply has arrived. It has no effect on other contexts.
func BeginRoundTrip(ctx context.Context) (end func()) {
	c, ok := ctx.Value(tripCounterKey{}).(*tripCounter)
	if !ok {
		return func() {}
	}
	before := c.countTrips()
	return func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.trips = max(c.trips, before+1)
	}
}
