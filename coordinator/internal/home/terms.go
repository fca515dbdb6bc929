package home

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/singleflight"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/internal/write"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// homeState is the in-memory state of this node as a home. It is safe for concurrent use.
type homeState struct {
	mu    sync.Mutex
	terms map[ring.Partition]*term
	locks map[kv.Key]*keyLock
	// caughtUp and caughtUpOlder map the hashes of keys to the epoch in which this node merged them from a
	// quorum. Most keys need no entry, because their records carry the epoch. When caughtUp is full it
	// replaces caughtUpOlder, and the home catches up again with the keys that it has forgotten.
	caughtUp, caughtUpOlder map[uint64]uint64

	flights    singleflight.Group // lets concurrent requests share the start of a term, or a comparison of leaves
	procedures procedureQueues
	arrivals   atomic.Uint64 // numbers requests in their order of arrival

	senders  senders
	progress atomic.Uint64 // number of quorum reads and writes completed: see [Sequencer.Progress]
	catchUps catchUps
	upgrade  upgradeCheck
	reads    readBatches
}

// term is one period in which this node is the home of a partition.
type term struct {
	partition ring.Partition
	epoch     uint64 // number of the term; later terms have higher epochs
	begun     time.Time
	steps     atomic.Uint64 // last step number that was used in a record's version

	mu      sync.Mutex
	buckets map[string]bucketInTerm
	logs    map[kv.Key]*groupLog
}

// nextStep returns the step number for a new version of a record. It is called in the store's serial order.
func (t *term) nextStep() uint64 { return t.steps.Add(1) }

// bucketInTerm holds what a home learns about a bucket when it first serves that bucket in a term.
type bucketInTerm struct {
	equal leafSet // Merkle leaves that were equal on a quorum, whose keys need no catch-up
	since time.Time
}

func (t *term) bucketState(name string) (b bucketInTerm, known bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	b, known = t.buckets[name]
	return b, known
}

// currentTerm returns this node's term as the home of a partition. It begins a new one if the node has
// none, or knows of a later home.
func (h *homeState) currentTerm(ctx context.Context, sq *Sequencer, pl quorum.Plan) (*term, error) {
	p := pl.Partition
	knownEpoch := sq.Local.HomeEpoch(uint16(p))
	if t := h.findTerm(p, knownEpoch); t != nil {
		return t, nil
	}
	if h.justDeposed(p, knownEpoch) && sq.reachesEarlierOwner(pl) {
		return nil, errRivals
	}
	taken := h.flights.DoChan(fmt.Sprint(p), func() (any, error) { return h.beginTerm(sq.Lifetime, sq, p) })
	got, err := receiveFrom(ctx, sq, sq.Self, taken)
	if errors.Is(err, errUnresponsive) {
		err = write.ErrSlowDisk
	}
	t, _ := got.Val.(*term) // beginTerm returns no other type
	return t, cmp.Or(err, got.Err)
}

// findTerm returns this node's term as the home of a partition if that term has the given epoch, and
// otherwise nil.
func (h *homeState) findTerm(p ring.Partition, epoch uint64) *term {
	h.mu.Lock()
	defer h.mu.Unlock()
	if t := h.terms[p]; t != nil && t.epoch == epoch {
		return t
	}
	return nil
}

// justDeposed reports whether this node was deposed right after it began its term, and forgets the term. The
// node that deposed it is alive in that case. If both began new terms they would keep deposing each other,
// while requests time out at both.
func (h *homeState) justDeposed(p ring.Partition, knownEpoch uint64) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	t, had := h.terms[p]
	if !had || t.epoch >= knownEpoch { // another request may have begun a term since knownEpoch was read
		return false
	}
	delete(h.terms, p)
	return time.Since(t.begun) < fanout.HomeDiskTimeout
}

// beginTerm makes this node the home of a partition. The lower 32 bits of the new epoch are random, so that
// no other node takes the same epoch.
func (h *homeState) beginTerm(ctx context.Context, sq *Sequencer, p ring.Partition) (*term, error) {
	if t := h.findTerm(p, sq.Local.HomeEpoch(uint16(p))); t != nil { // another request has just begun a term
		return t, nil
	}
	next := (sq.Local.HomeEpoch(uint16(p))>>32+1)<<32 | sq.Random()&math.MaxUint32
	if err := sq.Local.RaiseHomeEpoch(ctx, uint16(p), next); err != nil {
		return nil, err
	}
	t := &term{partition: p, epoch: next, begun: time.Now(), buckets: make(map[string]bucketInTerm), logs: make(map[kv.Key]*groupLog)}
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.terms == nil {
		h.terms = make(map[ring.Partition]*term)
	}
	h.terms[p] = t
	sq.Counters.Homes.Add(1)
	return t, nil
}

// endTerm ends this node's term as the home of a partition, if the term has the given epoch.
func (h *homeState) endTerm(p ring.Partition, epoch uint64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if t := h.terms[p]; t != nil && t.epoch == epoch {
		delete(h.terms, p)
	}
}

// markCaughtUp records that this node has caught up with a key in the given epoch.
func (h *homeState) markCaughtUp(key kv.Key, epoch uint64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if len(h.caughtUp) >= maxCaughtUp {
		h.caughtUp, h.caughtUpOlder = nil, h.caughtUp
	}
	if h.caughtUp == nil {
		h.caughtUp = make(map[uint64]uint64)
	}
	h.caughtUp[key.Hash()] = epoch
}

// isGroupCaughtUp reports whether this node has caught up with the log record of key. The log record of a key
// outside any group is the key's own record, which is covered by [homeState.isCaughtUp].
func (h *homeState) isGroupCaughtUp(t *term, key kv.Key) bool {
	log := key.Log()
	return log == key || h.isCaughtUp(t, log)
}

// isCaughtUp reports whether this node remembers that it has merged a key from a quorum during the term t, or
// knows that it need not.
func (h *homeState) isCaughtUp(t *term, key kv.Key) bool {
	if b, _ := t.bucketState(key.Bucket); b.equal.has(key.Leaf()) {
		return true
	}
	hash := key.Hash()
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.caughtUp[hash] == t.epoch || h.caughtUpOlder[hash] == t.epoch
}

// ActiveEpoch returns the epoch in which this node writes as the home of a partition. It returns 0 if the node
// is not the home, or has not written in its term yet. A home catches up before it writes, so a quorum refuses
// all earlier epochs by then.
func (sq *Sequencer) ActiveEpoch(partition uint16) uint64 {
	t := sq.homes.findTerm(ring.Partition(partition), sq.Local.HomeEpoch(partition))
	if t == nil || t.steps.Load() == 0 {
		return 0
	}
	return t.epoch
}
