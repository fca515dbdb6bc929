package coordinator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"
	"golang.org/x/sync/singleflight"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// homes is what this node remembers as the home of partitions, for as long as it runs. It is
// safe for concurrent use.
type homes struct {
	mu    sync.Mutex
	terms map[ring.Partition]*term
	turns map[kv.Key]*keyTurn
	// known are keys that were learnt, by their hashes, with the number under which they were.
	// Most keys need no entry: their records name the home. If there are too many, the older half
	// is learnt again.
	known, older map[uint64]uint64

	taking singleflight.Group // of numbers
	lines  lines              // of programs
	came   atomic.Uint64      // requests

	senders    senders
	progress   atomic.Uint64 // see [Coordinator.Progress]
	largeSteps atomic.Int32  // under way: see [decision.markLarge]
	catchUps   catchUps
	upgrade    upgradeCheck
	reads      readBatches
}

// term is one period in which this node is the home of a partition.
type term struct {
	partition ring.Partition
	number    uint64 // the epoch
	begun     time.Time
	steps     atomic.Uint64 // the last step that a record was given

	mu      sync.Mutex
	buckets map[string]bucketInTerm
	logs    map[kv.Key]*groupLog
}

// nextStep returns the step of a new version. It is called in the store's serial order.
func (t *term) nextStep() uint64 { return t.steps.Add(1) }

// bucketInTerm is what a term knows of a bucket from its first request for it.
type bucketInTerm struct {
	equal leafSet // see [decision.compareLeaves]
	since time.Time
}

func (t *term) bucket(name string) (b bucketInTerm, known bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	b, known = t.buckets[name]
	return b, known
}

// keyTurn is of the requests at one key.
type keyTurn struct {
	places *semaphore.Weighted
	count  int // of requests, those that wait too; guarded by homes.mu
}

const (
	// wholeTurn are all places at a key: a request that needs it for itself takes them all.
	wholeTurn = 1 << 20
	maxKnown  = 1 << 15 // of each half
)

// seat is the places that a request holds at a key. The zero seat holds none.
type seat struct {
	key    kv.Key
	turn   *keyTurn
	places int64
}

// seats are those of a request: at its key, and beside other requests at the key of its group.
type seats struct{ own, group seat }

// enter takes the places of a request, and waits for them until ctx ends. Requests come in turn.
func (d *decision) enter(ctx context.Context) (seats, error) {
	return d.homes.enterBy(d.key, d.alone, func(t *keyTurn, places int64) bool {
		if t.places.TryAcquire(places) { // Acquire has ctx make its timer
			return true
		}
		defer d.awaitTurn() // all requests that waited for the group go on together, and queue for their keys
		return t.places.Acquire(ctx, places) == nil
	})
}

// tryEnter takes a place beside other requests, if that needs no waiting.
func (h *homes) tryEnter(key kv.Key) (s seats, ok bool) {
	s, err := h.enterBy(key, false, func(t *keyTurn, places int64) bool { return t.places.TryAcquire(places) })
	return s, err == nil
}

func (h *homes) enterBy(key kv.Key, alone bool, acquire func(*keyTurn, int64) bool) (s seats, err error) {
	if group, ok := key.Group(); ok && group != key {
		if s.group, err = h.sit(group, 1, acquire); err != nil {
			return seats{}, err
		}
	}
	places := int64(1)
	if alone {
		places = wholeTurn
	}
	if s.own, err = h.sit(key, places, acquire); err != nil {
		h.exit(s)
		return seats{}, err
	}
	return s, nil
}

func (h *homes) sit(key kv.Key, places int64, acquire func(*keyTurn, int64) bool) (seat, error) {
	t, crowded := h.join(key)
	if !crowded && acquire(t, places) {
		return seat{key, t, places}, nil
	}
	h.quit(key, t)
	if crowded {
		return seat{}, errCrowded
	}
	return seat{}, errNoTurn
}

// widen takes all other places at the key, and reports whether they were free.
func (s *seat) widen() bool {
	if !s.turn.places.TryAcquire(wholeTurn - s.places) {
		return false
	}
	s.places = wholeTurn
	return true
}

// exit gives the places back.
func (h *homes) exit(s seats) {
	for _, at := range [...]seat{s.own, s.group} {
		if at.turn != nil {
			at.turn.places.Release(at.places)
			h.quit(at.key, at.turn)
		}
	}
}

// join counts a request at a key.
func (h *homes) join(key kv.Key) (t *keyTurn, crowded bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	t = h.turns[key]
	if t == nil {
		if h.turns == nil {
			h.turns = make(map[kv.Key]*keyTurn)
		}
		t = &keyTurn{places: semaphore.NewWeighted(wholeTurn)}
		h.turns[key] = t
	}
	t.count++
	most := maxQueue
	if group, ok := key.Group(); ok && group == key {
		most = wholeTurn / 2 // requests at other keys, which have bounds of their own
	}
	return t, t.count > most
}

func (h *homes) quit(key kv.Key, t *keyTurn) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if t.count--; t.count == 0 {
		delete(h.turns, key)
	}
}

// currentTerm returns this node's term as the home of a partition. It begins a new one if the node has
// none, or has heard of a later home.
func (h *homes) currentTerm(ctx context.Context, c *Coordinator, pl plan) (*term, error) {
	p := pl.partition
	heard := c.Local.HomeNumber(uint16(p))
	if t := h.present(p, heard); t != nil {
		return t, nil
	}
	if h.justDeposed(p, heard) && c.reachesEarlierOwner(pl) {
		return nil, errRivals
	}
	taken := h.taking.DoChan(fmt.Sprint(p), func() (any, error) { return h.begin(c.base, c, p) })
	got, err := receiveFrom(ctx, c, c.Self, taken)
	if errors.Is(err, errUnresponsive) {
		err = errSlowDisk
	}
	t, _ := got.Val.(*term) // begin returns nothing else
	return t, cmp.Or(err, got.Err)
}

// present returns this node's term as the home of a partition, if that has the given number. Otherwise it returns nil.
func (h *homes) present(p ring.Partition, number uint64) *term {
	h.mu.Lock()
	defer h.mu.Unlock()
	if t := h.terms[p]; t != nil && t.number == number {
		return t
	}
	return nil
}

// justDeposed reports whether this node lost its number right after taking it, and forgets the number. The rival is
// alive then: if both took new numbers they would depose each other, while requests wait at both and give up on them.
func (h *homes) justDeposed(p ring.Partition, heard uint64) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	t, had := h.terms[p]
	if !had || t.number >= heard { // another request may have taken a number since heard was read
		return false
	}
	delete(h.terms, p)
	return time.Since(t.begun) < homePatience
}

// begin makes this node the home of a partition, under a number that no other node takes: its
// lower half is random.
func (h *homes) begin(ctx context.Context, c *Coordinator, p ring.Partition) (*term, error) {
	if t := h.present(p, c.Local.HomeNumber(uint16(p))); t != nil { // another request has just begun one
		return t, nil
	}
	next := (c.Local.HomeNumber(uint16(p))>>32+1)<<32 | c.Random()&math.MaxUint32
	if err := c.Local.RaiseHome(ctx, uint16(p), next); err != nil {
		return nil, err
	}
	t := &term{partition: p, number: next, begun: time.Now(), buckets: make(map[string]bucketInTerm), logs: make(map[kv.Key]*groupLog)}
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.terms == nil {
		h.terms = make(map[ring.Partition]*term)
	}
	h.terms[p] = t
	c.stats.homes.Add(1)
	return t, nil
}

// leave ends this node's time as the home of a partition under a number.
func (h *homes) leave(p ring.Partition, number uint64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if t := h.terms[p]; t != nil && t.number == number {
		delete(h.terms, p)
	}
}

// learn notes that this node holds under a number all that was answered about a key.
func (h *homes) learn(key kv.Key, number uint64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if len(h.known) >= maxKnown {
		h.known, h.older = nil, h.known
	}
	if h.known == nil {
		h.known = make(map[uint64]uint64)
	}
	h.known[key.Hash()] = number
}

// learntGroup reports whether this node has caught up with the log record of key. The log record of a key
// outside any group is the key's own record, which is covered by [homes.learnt].
func (h *homes) learntGroup(t *term, key kv.Key) bool {
	log := key.Log()
	return log == key || h.learnt(t, log)
}

// learnt reports whether this node remembers that it has caught up with a key in a term.
func (h *homes) learnt(t *term, key kv.Key) bool {
	if b, _ := t.bucket(key.Bucket); b.equal.has(key.Leaf()) {
		return true
	}
	hash := key.Hash()
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.known[hash] == t.number || h.older[hash] == t.number
}
