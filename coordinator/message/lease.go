package message

import (
	"errors"
	"sync"
	"time"

	"github.com/starling-kv/starling/kv"
)

// LeaseTime is how long a replica grants a lease. If the holder dies, other programs on the key wait that long.
const LeaseTime = 2 * time.Second

// MaxLeasePause is the longest pause before a node asks for a lease again.
const MaxLeasePause = 64 * time.Millisecond

// LeaseRequest asks a replica for the lease of a key, or returns the lease.
type LeaseRequest struct {
	Fence Fence
	Key   kv.Key
	ID    uint64 // identifies the lease; random, and never zero
	// Holder identifies the requesting process. A process runs its own programs on a key one at a time, so it may get a
	// new lease while it is still returning the previous one.
	Holder uint64
	Ends   bool // the lease is returned
}

// ErrLeased is the refusal of a replica that has granted the lease to another node.
var ErrLeased = errors.New("another node runs a program on the key")

// Leases is the table of leases that one replica has granted. It is safe for concurrent use. The zero value grants
// leases immediately.
type Leases struct {
	mu      sync.Mutex
	granted map[kv.Key]grant
	swept   int // the size of the table after expired leases were last dropped
	// From is the earliest time to grant a lease. All leases from before the node's restart have expired by then.
	From time.Time
}

type grant struct {
	id, holder uint64 // zero: nobody has it
	until      time.Time
	// next is the holder that was refused last, at the time asked. It has priority over the current holder.
	next  uint64
	asked time.Time
}

// nextWaits is how long a lease is reserved for a holder that was refused. That holder asks again sooner.
const nextWaits = 4 * MaxLeasePause

// Answer grants a lease unless another node holds it, or takes a lease back.
func (l *Leases) Answer(req LeaseRequest, now time.Time) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	held := l.granted[req.Key]
	waits := held.next != 0 && now.Sub(held.asked) < nextWaits
	switch {
	case req.Ends && held.id != req.ID: // it has ended already
		return nil
	case req.Ends && !waits:
		delete(l.granted, req.Key)
		return nil
	case req.Ends:
		held.id, held.holder = 0, 0
		l.granted[req.Key] = held
		return nil
	case now.Before(l.From):
		return ErrLeased
	case held.id != 0 && held.holder != req.Holder && now.Before(held.until):
		held.next, held.asked = req.Holder, now
		l.granted[req.Key] = held
		return ErrLeased
	case waits && held.next != req.Holder:
		return ErrLeased
	}
	if l.granted == nil {
		l.granted = make(map[kv.Key]grant)
	}
	l.granted[req.Key] = grant{id: req.ID, holder: req.Holder, until: now.Add(LeaseTime)}
	l.dropExpired(now)
	return nil
}

// dropExpired removes expired leases whenever the table has doubled in size.
func (l *Leases) dropExpired(now time.Time) {
	if len(l.granted) < 2*l.swept+64 {
		return
	}
	for key, g := range l.granted {
		if !now.Before(g.until) {
			delete(l.granted, key)
		}
	}
	l.swept = len(l.granted)
}
