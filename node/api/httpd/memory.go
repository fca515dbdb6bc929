package httpd

import (
	"context"
	"sync"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// acquireMemory reserves n bytes of [Limits.HeldBytes], and reports whether it did. It never waits, because waiting requests would
// also occupy memory.
func (c *conn) acquireMemory(n int) bool {
	pool, limit := &c.server.memory, c.server.limits.HeldBytes
	switch {
	case !c.authorized: // the other half stays available to authorized clients
		return pool.AcquireIfFree(c.memory, n, limit/2)
	case n > limit: // this could never succeed otherwise, so accept it while nothing else is reserved
		return pool.AcquireIfFree(c.memory, n, n)
	}
	return pool.Acquire(c.memory, n, limit)
}

// unbudgetedBytes is how much memory each request may use without counting against the server's memory
// budget. Small requests thus succeed even while large ones exhaust the budget. The connection limit bounds
// the total.
const unbudgetedBytes = 8 << 10

// reserveMore reserves n more bytes of memory until the exchange ends. It fails if the budget is exhausted.
func (x *Exchange) reserveMore(n int) error {
	more := max(0, x.heldBytes+n-unbudgetedBytes) - max(0, x.heldBytes-unbudgetedBytes)
	if more > 0 && !x.conn.acquireMemory(more) {
		x.server.metrics.countRefusal(limitBytes)
		return Overloaded("the node has no memory left for request and response bodies")
	}
	x.heldBytes += n
	return nil
}

// Reserve implements [coordinator.MemoryBudget].
func (x *Exchange) Reserve(n int) error {
	if n <= x.reserved {
		return nil
	}
	if x.Header.IsGet() && x.IsTooLargeForCall(n) { // this usually spares the fetch of a large value
		return x.Decline()
	}
	if err := x.reserveMore(n - x.reserved); err != nil {
		return err
	}
	x.reserved = n
	return nil
}

var _ coordinator.SharingBudget = (*Exchange)(nil)

// sharedValues holds the large values that are being sent to clients. Clients that download the same version
// at the same time share one copy, which is dropped when the last of their responses ends. This is not a
// cache: every request still asks the replicas which version is current. Despite the sharing, each response
// counts the whole value against [Limits.HeldBytes], so that this limit also bounds the socket buffers of
// slow clients.
//
// The zero value is ready, and safe for concurrent use.
type sharedValues struct {
	mu   sync.Mutex
	byID map[valueID]*sharedValue
}

// valueID identifies one version of a value. The bytes of a version never change.
type valueID struct {
	key              kv.Key
	dot              vclock.Dot
	length, checksum uint64
}

type sharedValue struct {
	id      valueID
	users   int           // guarded by sharedValues.mu
	fetched chan struct{} // closed when the fetch has ended and the field data is set
	data    []byte        // nil if the fetch failed
}

// acquire returns the entry for a value, and reports whether it is new. If it is, the caller must fetch the
// value.
func (s *sharedValues) acquire(id valueID) (v *sharedValue, isNew bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if v = s.byID[id]; v == nil {
		if s.byID == nil {
			s.byID = map[valueID]*sharedValue{}
		}
		v, isNew = &sharedValue{id: id, fetched: make(chan struct{})}, true
		s.byID[id] = v
	}
	v.users++
	return v, isNew
}

func (s *sharedValues) release(v *sharedValue) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if v.users--; v.users == 0 {
		delete(s.byID, v.id)
	}
}

// shareTimeout is how long a request waits for another request's fetch of a value before it starts its own.
// The other request may have a longer timeout, and be waiting for a replica that hangs.
const shareTimeout = 250 * time.Millisecond

// Share returns the bytes of one version of a key's value, so that concurrent requests need only one copy.
// The first request calls fetch. Later requests wait up to shareTimeout for its result, and call fetch
// themselves if they get none. Share implements [coordinator.SharingBudget].
func (x *Exchange) Share(ctx context.Context, key kv.Key, version kv.Version, fetch func() ([]byte, error)) ([]byte, error) {
	v, isNew := x.server.shared.acquire(valueID{key, version.Dot, version.Value.Length, version.Value.Checksum})
	x.shared = append(x.shared, v)
	if isNew {
		defer close(v.fetched)
		data, err := fetch()
		if err == nil {
			v.data = data
		}
		return data, err
	}
	timeout := shareTimeout
	if deadline, ok := ctx.Deadline(); ok {
		timeout = min(timeout, time.Until(deadline)/2)
	}
	timer := time.NewTimer(timeout)
	defer timer.Stop()
	select {
	case <-v.fetched:
		if v.data != nil {
			return v.data, nil
		}
	case <-timer.C:
	}
	return fetch()
}
