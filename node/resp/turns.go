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
	looksAtOnce  = 16               // of blocked clients, for one key
	mostWaiting  = 1000             // for one key
	mostInside   = 64               // of these, commands that count all the same: others came with them
	turnPatience = 10 * time.Second // longer than most clients wait
)

// turns are the keys on which programs are under way. The zero turns is ready, and safe for
// concurrent use.
type turns struct {
	mu   sync.Mutex
	keys map[kv.Key]*turn
}

// turn is what the programs on a key wait for: a place among those under way.
type turn struct {
	places      chan struct{}
	all, inside int // that wait or are under way; guarded by turns.mu
}

// join returns nil if so many wait already. The first to join a key sets the number of its places.
func (t *turns) join(key kv.Key, places int, inside bool, most int) *turn {
	t.mu.Lock()
	defer t.mu.Unlock()
	at := t.keys[key]
	if at == nil {
		if t.keys == nil {
			t.keys = make(map[kv.Key]*turn)
		}
		at = &turn{places: make(chan struct{}, places)}
		t.keys[key] = at
	}
	if at.all >= most || inside && at.inside >= mostInside {
		return nil
	}
	at.all++
	if inside {
		at.inside++
	}
	return at
}

func (t *turns) leave(key kv.Key, at *turn, inside bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if inside {
		at.inside--
	}
	if at.all--; at.all == 0 {
		delete(t.keys, key)
	}
}

// patiently has a client look for something under a key once few others do. Clients that wait for such a turn are
// no requests, and take no turns from others.
func (t *turns) patiently(ctx context.Context, key kv.Key, look func() error) error {
	at := t.join(key, looksAtOnce, false, math.MaxInt)
	defer t.leave(key, at, false)
	select {
	case at.places <- struct{}{}:
	case <-ctx.Done():
		return ctx.Err()
	}
	defer func() { <-at.places }()
	return look()
}

// inTurn sends a program on a key by send, once it may be.
func (c *call) inTurn(key kv.Key, send func() error) error {
	turns, inside := &c.server.turns, c.entered
	at := turns.join(key, c.server.Programs.ProgramsPerKey(), inside, mostWaiting)
	if at == nil {
		return errManyWait("too many scripts and commands wait for their turn at the key")
	}
	defer turns.leave(key, at, inside)
	select {
	case at.places <- struct{}{}:
	default: // hardly ever
		if err := c.awaitTurn(at); err != nil {
			return err
		}
	}
	defer func() { <-at.places }()
	return send()
}

// awaitTurn takes a place once there is one. The command does not count as a request meanwhile,
// unless others came with it.
func (c *call) awaitTurn(at *turn) error {
	if !c.entered {
		c.server.Leave()
		c.outside = true
	}
	timer := time.NewTimer(turnPatience)
	defer timer.Stop()
	select {
	case at.places <- struct{}{}:
	case <-timer.C:
		return errManyWait("the turn of the command did not come in time")
	case <-c.ctx.Done():
		return c.ctx.Err()
	}
	if c.entered {
		return nil
	}
	err := c.server.enter()
	if c.outside = err != nil; err != nil {
		<-at.places
	}
	return err
}

func errManyWait(why string) error {
	return &kv.Error{
		Code: kv.CodeOverloaded, Outcome: kv.NotApplied, RetryAfter: time.Second,
		Message: why + ", nothing was done: try again, or spread the load over several keys",
	}
}
