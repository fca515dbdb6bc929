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

// LeaseRequest asks an owner for the lease of a key, or gives it back.
type LeaseRequest struct {
	Fence Fence
	Key   kv.Key
	ID    uint64 // of the lease: random, never zero
	// Holder is the run of a node that asks: it has programs take turns by itself, and so
	// may have a new lease while its last one is still on its way back.
	Holder uint64
	Ends   bool // it is given back
}

// ErrLeased is why an owner grants no lease: another node has it.
var ErrLeased = errors.New("another node runs a program on the key")

// This file serves programs in buckets without homes.

// Leases is what one owner has granted. It is safe for concurrent use; the zero Leases
// grants at once.
type Leases struct {
	mu      sync.Mutex
	granted map[kv.Key]grant
	swept   int // how many there were after the last sweep
	// From is when the first may be granted: those that this node may have granted before
	// it restarted are over by then.
	From time.Time
}

type grant struct {
	id, holder uint64 // zero: nobody has it
	until      time.Time
	// next was refused last, at asked. It comes before the one who had the lease.
	next  uint64
	asked time.Time
}

// nextWaits is how long the lease is kept for who was refused it, who asks again sooner.
const nextWaits = 4 * MaxLeasePause

// Answer grants a lease unless another node has it, or takes it back.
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

// dropExpired drops what has ended, each time that there is twice as much as after the last.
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
