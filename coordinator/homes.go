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

// homeState is what this node remembers as the home of partitions, for as long as it runs. It is
// safe for concurrent use.
type homeState struct {
	mu    sync.Mutex
	terms map[ring.Partition]*term
	locks map[kv.Key]*keyLock
	// known are keys that were learnt, by their hashes, with the number under which they were.
	// Most keys need no entry: their records name the home. If there are too many, the older half
	// is learnt again.
	known, older map[uint64]uint64

	flights  singleflight.Group // of numbers
	programs programQueues      // of programs
	arrivals atomic.Uint64      // requests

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

func (t *term) bucketState(name string) (b bucketInTerm, known bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	b, known = t.buckets[name]
	return b, known
}

// keyLock is of the requests at one key.
type keyLock struct {
	sem   *semaphore.Weighted
	count int // of requests, those that wait too; guarded by homes.mu
}

const (
	// exclusiveWeight are all places at a key: a request that needs it for itself takes them all.
	exclusiveWeight = 1 << 20
	maxKnown        = 1 << 15 // of each half
)

// heldLock is the places that a request holds at a key. The zero seat holds none.
type heldLock struct {
	key    kv.Key
	lock   *keyLock
	weight int64
}

// heldLocks are those of a request: at its key, and beside other requests at the key of its group.
type heldLocks struct{ own, group heldLock }

// lock takes the places of a request, and waits for them until ctx ends. Requests come in turn.
func (d *decision) lock(ctx context.Context) (heldLocks, error) {
	return d.homes.lockWith(d.key, d.exclusive, func(t *keyLock, places int64) bool {
		if t.sem.TryAcquire(places) { // Acquire has ctx make its timer
			return true
		}
		defer d.awaitTurn() // all requests that waited for the group go on together, and queue for their keys
		return t.sem.Acquire(ctx, places) == nil
	})
}

// tryLock takes a place beside other requests, if that needs no waiting.
func (h *homeState) tryLock(key kv.Key) (s heldLocks, ok bool) {
	s, err := h.lockWith(key, false, func(t *keyLock, places int64) bool { return t.sem.TryAcquire(places) })
	return s, err == nil
}

func (h *homeState) lockWith(key kv.Key, alone bool, acquire func(*keyLock, int64) bool) (s heldLocks, err error) {
	if group, ok := key.Group(); ok && group != key {
		if s.group, err = h.lockKey(group, 1, acquire); err != nil {
			return heldLocks{}, err
		}
	}
	places := int64(1)
	if alone {
		places = exclusiveWeight
	}
	if s.own, err = h.lockKey(key, places, acquire); err != nil {
		h.unlock(s)
		return heldLocks{}, err
	}
	return s, nil
}

func (h *homeState) lockKey(key kv.Key, places int64, acquire func(*keyLock, int64) bool) (heldLock, error) {
	t, crowded := h.retainLock(key)
	if !crowded && acquire(t, places) {
		return heldLock{key, t, places}, nil
	}
	h.releaseLock(key, t)
	if crowded {
		return heldLock{}, ErrQueueFull
	}
	return heldLock{}, ErrQueueTimeout
}

// tryUpgrade takes all other places at the key, and reports whether they were free.
func (s *heldLock) tryUpgrade() bool {
	if !s.lock.sem.TryAcquire(exclusiveWeight - s.weight) {
		return false
	}
	s.weight = exclusiveWeight
	return true
}

// unlock gives the places back.
func (h *homeState) unlock(s heldLocks) {
	for _, at := range [...]heldLock{s.own, s.group} {
		if at.lock != nil {
			at.lock.sem.Release(at.weight)
			h.releaseLock(at.key, at.lock)
		}
	}
}

// retainLock counts a request at a key.
func (h *homeState) retainLock(key kv.Key) (t *keyLock, crowded bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	t = h.locks[key]
	if t == nil {
		if h.locks == nil {
			h.locks = make(map[kv.Key]*keyLock)
		}
		t = &keyLock{sem: semaphore.NewWeighted(exclusiveWeight)}
		h.locks[key] = t
	}
	t.count++
	most := MaxQueue
	if group, ok := key.Group(); ok && group == key {
		most = exclusiveWeight / 2 // requests at other keys, which have bounds of their own
	}
	return t, t.count > most
}

func (h *homeState) releaseLock(key kv.Key, t *keyLock) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if t.count--; t.count == 0 {
		delete(h.locks, key)
	}
}

// currentTerm returns this node's term as the home of a partition. It begins a new one if the node has
// none, or has heard of a later home.
func (h *homeState) currentTerm(ctx context.Context, c *Sequencer, pl Plan) (*term, error) {
	p := pl.Partition
	heard := c.Local.HomeNumber(uint16(p))
	if t := h.findTerm(p, heard); t != nil {
		return t, nil
	}
	if h.justDeposed(p, heard) && c.reachesEarlierOwner(pl) {
		return nil, errRivals
	}
	taken := h.flights.DoChan(fmt.Sprint(p), func() (any, error) { return h.beginTerm(c.Lifetime, c, p) })
	got, err := receiveFrom(ctx, c, c.Self, taken)
	if errors.Is(err, errUnresponsive) {
		err = ErrSlowDisk
	}
	t, _ := got.Val.(*term) // begin returns nothing else
	return t, cmp.Or(err, got.Err)
}

// findTerm returns this node's term as the home of a partition, if that has the given number. Otherwise it returns nil.
func (h *homeState) findTerm(p ring.Partition, number uint64) *term {
	h.mu.Lock()
	defer h.mu.Unlock()
	if t := h.terms[p]; t != nil && t.number == number {
		return t
	}
	return nil
}

// justDeposed reports whether this node lost its number right after taking it, and forgets the number. The rival is
// alive then: if both took new numbers they would depose each other, while requests wait at both and give up on them.
func (h *homeState) justDeposed(p ring.Partition, heard uint64) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	t, had := h.terms[p]
	if !had || t.number >= heard { // another request may have taken a number since heard was read
		return false
	}
	delete(h.terms, p)
	return time.Since(t.begun) < HomeDiskTimeout
}

// beginTerm makes this node the home of a partition, under a number that no other node takes: its
// lower half is random.
func (h *homeState) beginTerm(ctx context.Context, c *Sequencer, p ring.Partition) (*term, error) {
	if t := h.findTerm(p, c.Local.HomeNumber(uint16(p))); t != nil { // another request has just begun one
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
	c.Counters.Homes.Add(1)
	return t, nil
}

// endTerm ends this node's time as the home of a partition under a number.
func (h *homeState) endTerm(p ring.Partition, number uint64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if t := h.terms[p]; t != nil && t.number == number {
		delete(h.terms, p)
	}
}

// markCaughtUp notes that this node holds under a number all that was answered about a key.
func (h *homeState) markCaughtUp(key kv.Key, number uint64) {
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

// isGroupCaughtUp reports whether this node has caught up with the log record of key. The log record of a key
// outside any group is the key's own record, which is covered by [homeState.isCaughtUp].
func (h *homeState) isGroupCaughtUp(t *term, key kv.Key) bool {
	log := key.Log()
	return log == key || h.isCaughtUp(t, log)
}

// isCaughtUp reports whether this node remembers that it has caught up with a key in a term.
func (h *homeState) isCaughtUp(t *term, key kv.Key) bool {
	if b, _ := t.bucketState(key.Bucket); b.equal.has(key.Leaf()) {
		return true
	}
	hash := key.Hash()
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.known[hash] == t.number || h.older[hash] == t.number
}
