package message

import (
	"errors"
	"sync"
	"time"

	"github.com/starling-kv/starling/kv"
)

// LeaseTime is how long a replica grants a lease on a key. If the holder dies, other scripts and commands
// that need the lease wait that long.
const LeaseTime = 2 * time.Second

// MaxLeasePause is the longest pause before a node requests a lease again after a refusal.
const MaxLeasePause = 64 * time.Millisecond

// LeaseRequest asks a replica to grant or release the lease on a key. In a bucket that is not linearizable, a
// node must hold that lease to run a procedure (a script or command) on the key.
type LeaseRequest struct {
	Fence Fence
	Key   kv.Key
	ID    uint64 // identifies the lease; never zero, and higher for each lease of a process
	// Holder identifies the requesting process. A replica grants a process a new lease even while that
	// process's previous lease is on record, because the release message may just be late. That is safe,
	// because a process never uses two leases on one key at once.
	Holder  uint64
	Release bool // release the lease instead of acquiring it
}

// ErrLeased is returned by a replica that cannot grant the key's lease, usually because another node has it.
var ErrLeased = errors.New("another node is running a procedure on the key")

// LeaseTable holds the leases that one replica has granted. It is safe for concurrent use. The zero value
// grants leases immediately.
type LeaseTable struct {
	mu      sync.Mutex
	granted map[kv.Key]grant
	swept   int // size of the map just after expired leases were last removed from it
	// NotBefore is the earliest time to grant a lease. All leases from before the node's restart have expired
	// by then.
	NotBefore time.Time
}

type grant struct {
	id, holder uint64 // both are zero if nobody holds the lease
	until      time.Time
	// For fairness, the lease is reserved for the process that was refused most recently, so that the current
	// holder cannot keep renewing it. next is that process, and refusedAt is the time of the refusal.
	next      uint64
	refusedAt time.Time
}

func (g grant) isHeld(now time.Time) bool { return g.id != 0 && now.Before(g.until) }

// reservationTime is how long a lease stays reserved for a process whose request was refused. A process that
// still wants the lease retries within that time.
const reservationTime = 4 * MaxLeasePause

// Handle grants or releases a lease. It returns [ErrLeased] if the lease is held by, or reserved for, another
// process, or if the time is before NotBefore. It also does so while the same process holds a lease with a higher ID.
func (l *LeaseTable) Handle(req LeaseRequest, now time.Time) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	held := l.granted[req.Key]
	reserved := held.next != 0 && now.Sub(held.refusedAt) < reservationTime
	switch {
	case req.Release:
		l.releaseGrant(req, held, reserved)
		return nil
	case now.Before(l.NotBefore):
		return ErrLeased
	case held.isHeld(now) && held.holder != req.Holder:
		held.next, held.refusedAt = req.Holder, now
		l.granted[req.Key] = held
		return ErrLeased
	case held.isHeld(now) && held.id == req.ID: // a renewal, which keeps the reservation
		held.until = now.Add(LeaseTime)
		l.granted[req.Key] = held
		return nil
	case held.isHeld(now) && req.ID < held.id:
		// This is a late request for a lease that the holder has given up. If it took the place of the current lease,
		// its release would free the key while that lease is in use.
		return ErrLeased
	case reserved && held.next != req.Holder:
		return ErrLeased
	}
	if l.granted == nil {
		l.granted = make(map[kv.Key]grant)
	}
	l.granted[req.Key] = grant{id: req.ID, holder: req.Holder, until: now.Add(LeaseTime)}
	l.dropExpired(now)
	return nil
}

func (l *LeaseTable) releaseGrant(req LeaseRequest, held grant, isReserved bool) {
	switch {
	case held.id != req.ID: // this lease has already been released or replaced
	case isReserved:
		held.id, held.holder = 0, 0
		l.granted[req.Key] = held
	default:
		delete(l.granted, req.Key)
	}
}

// dropExpired removes expired leases whenever the table has doubled in size.
func (l *LeaseTable) dropExpired(now time.Time) {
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
