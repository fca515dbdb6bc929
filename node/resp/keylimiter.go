package resp

import (
	"context"
	"math"
	"sync"
	"time"

	"github.com/starling-kv/starling/kv"
)

// Programs on a key run one after the other. A node has a few of them under way, so that the
// owner always has the next at hand. The others wait here, and do not count as requests
// meanwhile: they take no place from those on other keys, neither at this node nor at the owner.
const (
	maxBlockedAttempts = 16               // of blocked clients, for one key
	maxQueuedPerKey    = 1000             // for one key
	maxAdmittedPerKey  = 64               // of these, commands that count all the same: others came with them
	keyQueueTimeout    = 10 * time.Second // longer than most clients wait
)

// keyLimiter are the keys on which programs are under way. The zero turns is ready, and safe for
// concurrent use.
type keyLimiter struct {
	mu   sync.Mutex
	keys map[kv.Key]*keyQueue
}

// keyQueue is what the programs on a key wait for: a place among those under way.
type keyQueue struct {
	permits         chan struct{}
	total, admitted int // that wait or are under way; guarded by turns.mu
}

// joinQueue returns nil if so many wait already. The first to join a key sets the number of its places.
func (t *keyLimiter) joinQueue(key kv.Key, places int, inside bool, most int) *keyQueue {
	t.mu.Lock()
	defer t.mu.Unlock()
	at := t.keys[key]
	if at == nil {
		if t.keys == nil {
			t.keys = make(map[kv.Key]*keyQueue)
		}
		at = &keyQueue{permits: make(chan struct{}, places)}
		t.keys[key] = at
	}
	if at.total >= most || inside && at.admitted >= maxAdmittedPerKey {
		return nil
	}
	at.total++
	if inside {
		at.admitted++
	}
	return at
}

func (t *keyLimiter) leaveQueue(key kv.Key, at *keyQueue, inside bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if inside {
		at.admitted--
	}
	if at.total--; at.total == 0 {
		delete(t.keys, key)
	}
}

// limitAttempt has a client look for something under a key once few others do. Clients that wait for such a turn are
// no requests, and take no turns from others.
func (t *keyLimiter) limitAttempt(ctx context.Context, key kv.Key, look func() error) error {
	at := t.joinQueue(key, maxBlockedAttempts, false, math.MaxInt)
	defer t.leaveQueue(key, at, false)
	select {
	case at.permits <- struct{}{}:
	case <-ctx.Done():
		return ctx.Err()
	}
	defer func() { <-at.permits }()
	return look()
}

// withKeyPermit sends a program on a key by send, once it may be.
func (c *call) withKeyPermit(key kv.Key, send func() error) error {
	turns, inside := &c.server.keyLimiter, c.admitted
	at := turns.joinQueue(key, c.server.Programs.ProgramsPerKey(), inside, maxQueuedPerKey)
	if at == nil {
		return busyKeyError("too many scripts and commands wait for their turn at the key")
	}
	defer turns.leaveQueue(key, at, inside)
	select {
	case at.permits <- struct{}{}:
	default: // hardly ever
		if err := c.awaitPermit(at); err != nil {
			return err
		}
	}
	defer func() { <-at.permits }()
	return send()
}

// awaitPermit takes a place once there is one. The command does not count as a request meanwhile,
// unless others came with it.
func (c *call) awaitPermit(at *keyQueue) error {
	if !c.admitted {
		c.server.Leave()
		c.leftAdmission = true
	}
	timer := time.NewTimer(keyQueueTimeout)
	defer timer.Stop()
	select {
	case at.permits <- struct{}{}:
	case <-timer.C:
		return busyKeyError("the turn of the command did not come in time")
	case <-c.Ctx.Done():
		return c.Ctx.Err()
	}
	if c.admitted {
		return nil
	}
	err := c.server.awaitAdmission()
	if c.leftAdmission = err != nil; err != nil {
		<-at.permits
	}
	return err
}

func busyKeyError(why string) error {
	return &kv.Error{
		Code: kv.CodeOverloaded, Outcome: kv.NotApplied, RetryAfter: time.Second,
		Message: why + ", nothing was done: try again, or spread the load over several keys",
	}
}
