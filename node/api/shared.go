package api

import (
	"context"
	"sync"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

var _ coordinator.SharingRoom = (*Exchange)(nil)

// sharedValues are the large values that responses are sending. Clients that download the same version at the same time
// share one copy, which is dropped with the last of their responses. This is not a cache: every request still asks the
// replicas which version is current. Each response counts the whole value against [Limits.HeldBytes], which thereby also
// limits what slow clients can keep in socket buffers.
//
// The zero value is ready, and safe for concurrent use.
type sharedValues struct {
	mu   sync.Mutex
	byID map[valueID]*sharedValue
}

// valueID identifies bytes that never change.
type valueID struct {
	key              kv.Key
	dot              vclock.Dot
	length, checksum uint64
}

type sharedValue struct {
	id      valueID
	users   int           // guarded by sharedValues.mu
	fetched chan struct{} // closed once data is final
	data    []byte        // nil: the fetch failed
}

// acquire returns the entry of a value, and reports whether it is new. The caller must fetch a new entry's value.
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

// sharePatience is how long a request waits for another request's fetch before it starts its own. The other request may
// have a longer timeout, and be waiting for a replica that hangs.
const sharePatience = 250 * time.Millisecond

// Share implements [coordinator.SharingRoom].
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
	patience := sharePatience
	if deadline, ok := ctx.Deadline(); ok {
		patience = min(patience, time.Until(deadline)/2)
	}
	timer := time.NewTimer(patience)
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
