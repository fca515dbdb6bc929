package home

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"
	"golang.org/x/sync/singleflight"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/internal/write"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/base/keytable"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// homeState is the in-memory state that this node keeps as the home (leader replica) of keys. It is safe for
// concurrent use.
type homeState struct {
	mu    sync.Mutex
	terms map[ring.Partition]*term
	// takeovers outlasts the terms: see [Sequencer.ListUnstableHomes].
	takeovers map[ring.Partition]takeoverHistory
	// caughtUp and caughtUpOlder cache which keys this node, as leader, has already brought up to date from a
	// quorum. They map a key's hash to the leadership term in which that happened: see [homeRequest.hashWithN]. A key
	// that was written in the current term needs no entry, because its record shows the term.
	//
	// When caughtUp is full, it replaces caughtUpOlder. An evicted key is just read from a quorum again.
	caughtUp, caughtUpOlder map[uint64]uint64

	flights    singleflight.Group // deduplicates concurrent calls of beginTerm, and concurrent Merkle tree comparisons
	locks      keytable.Table[kv.Key, *semaphore.Weighted]
	procedures procedureQueues
	arrivals   atomic.Uint64 // numbers requests in their order of arrival
	sweeps     atomic.Int32  // number of goroutines that free the items of deleted keys
	swept      sync.Map      // maps each key that those goroutines may still change to the time of its cut

	senders  senders
	progress atomic.Uint64 // number of quorum reads and writes completed: see [Sequencer.Progress]
	catchUps catchUps
	lagging  laggingPartitions
	reads    readBatches
	journals journalTable
}

// term is one period in which this node is the leader of a partition, and so orders its writes.
type term struct {
	partition ring.Partition
	epoch     uint64 // number of the term; later terms have higher epochs
	begun     time.Time
	steps     atomic.Uint64 // last sequence number issued; a record's version is the pair (epoch, sequence number)
	view      ring.View     // the layouts under which the term was last used; guarded by homeState.mu

	mu      sync.Mutex
	buckets map[string]bucketInTerm
	logs    map[kv.Key]*groupLog
	// committed has the hashes of log records that this term is known to have committed: see expiry.go.
	committed map[uint64]bool
}

// nextStep returns the next sequence number of this term, for a new version of a record. It is called inside
// the store's serialized updates.
func (t *term) nextStep() uint64 { return t.steps.Add(1) }

// bucketInTerm holds what a partition's leader learns about a bucket when it first serves that bucket in its
// term.
type bucketInTerm struct {
	equal leafSet // Merkle leaves on which this node matched a quorum; its copies of their keys are up to date
	n     int     // the replication factor of that quorum
	since time.Time
	// The home has caught up with the keys up to the name comparedUpTo, or with all keys: see keycount.go.
	comparedUpTo string
	comparedAll  bool
}

func (t *term) bucketState(name string) (b bucketInTerm, known bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	b, known = t.buckets[name]
	return b, known
}

// currentTerm returns this node's term as the leader of a partition. It begins a new term if the node has
// none, or knows that another node has taken over since.
func (h *homeState) currentTerm(ctx context.Context, sq *Sequencer, pl quorum.Plan) (*term, error) {
	p := pl.Partition
	knownEpoch := sq.pool.Local.HomeEpoch(uint16(p))
	if t := h.findTerm(p, knownEpoch); t != nil {
		return t, nil
	}
	if h.justDeposed(p, knownEpoch, sq.pool.LongestRoundTrip(pl)) && sq.reachesEarlierOwner(pl) {
		return nil, errRivals
	}
	span := trace.From(ctx).Begin(trace.Event{Kind: trace.KindWait, Text: "become the home: store a new epoch"})
	defer span.End(nil)
	defer trace.From(ctx).EndWait(trace.StageDisk, 0, time.Now())
	taken := h.flights.DoChan(fmt.Sprint(p), func() (any, error) { return h.beginTerm(sq.pool.Lifetime, sq, p) })
	got, err := receiveFrom(ctx, sq, sq.pool.Self, taken)
	if errors.Is(err, errUnresponsive) {
		err = write.ErrSlowDisk
	}
	t, _ := got.Val.(*term) // safe: beginTerm always returns a *term
	return t, cmp.Or(err, got.Err)
}

// findTerm returns this node's term as the leader of a partition if that term has the given epoch, and
// otherwise nil.
func (h *homeState) findTerm(p ring.Partition, epoch uint64) *term {
	h.mu.Lock()
	defer h.mu.Unlock()
	if t := h.terms[p]; t != nil && t.epoch == epoch {
		return t
	}
	return nil
}

// resumeTerm returns this node's term as the home of a partition, or nil if it has none.
//
// A term remembers which keys the local store has in full, but a node drops records when a new layout moves them
// away. So a change of the layouts ends the term, unless this node has been the first replica throughout.
func (sq *Sequencer) resumeTerm(p ring.Partition) *term {
	h, epoch, view := &sq.homes, sq.pool.Local.HomeEpoch(uint16(p)), sq.pool.Cluster.View()
	h.mu.Lock()
	defer h.mu.Unlock()
	t := h.terms[p]
	switch {
	case t == nil || t.epoch != epoch:
		return nil
	case t.view.Digest() == view.Digest():
	case stayedFirst(sq.pool.Self, p, t.view, view):
		t.view = view
	default:
		delete(h.terms, p)
		return nil
	}
	return t
}

// stayedFirst reports whether a node is the partition's first replica in a layout that is active in both views.
func stayedFirst(id kv.NodeID, p ring.Partition, before, after ring.View) bool {
	return slices.ContainsFunc(before.Active(), func(l *ring.Layout) bool {
		return l.Owners(p)[0] == id && slices.ContainsFunc(after.Active(), func(o *ring.Layout) bool { return o.Hash() == l.Hash() })
	})
}

// justDeposed reports whether another node took the partition's leadership from this node right after this
// node gained it. The other node is then clearly alive, so this node should yield. Otherwise the two would
// keep deposing each other while requests time out.
//
// knownEpoch is the newest leader's term number. If this node's own term is older, justDeposed also forgets
// that term.
func (h *homeState) justDeposed(p ring.Partition, knownEpoch uint64, roundTrip time.Duration) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	t, had := h.terms[p]
	if !had || t.epoch >= knownEpoch { // not deposed; a concurrent request may even have made this node the leader again
		return false
	}
	delete(h.terms, p)
	return time.Since(t.begun) < deadline.AddDistance(fanout.HomeDiskTimeout, roundTrip)
}

// beginTerm makes this node the leader of a partition under a new epoch. The lower 32 bits of the epoch are
// random, so that no other node takes the same one.
func (h *homeState) beginTerm(ctx context.Context, sq *Sequencer, p ring.Partition) (*term, error) {
	if t := h.findTerm(p, sq.pool.Local.HomeEpoch(uint16(p))); t != nil { // another request has just begun a term
		return t, nil
	}
	previous := sq.pool.Local.HomeEpoch(uint16(p))
	next := (previous>>32+1)<<32 | sq.pool.Random()&math.MaxUint32
	if err := sq.pool.Local.RaiseHomeEpoch(ctx, uint16(p), next); err != nil {
		return nil, err
	}
	t := &term{
		partition: p, epoch: next, begun: time.Now(), view: sq.pool.Cluster.View(),
		buckets: make(map[string]bucketInTerm), logs: make(map[kv.Key]*groupLog),
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.terms == nil {
		h.terms = make(map[ring.Partition]*term)
		h.takeovers = make(map[ring.Partition]takeoverHistory)
	}
	h.terms[p] = t
	h.takeovers[p] = h.takeovers[p].addTerm(previous, next, t.begun)
	sq.pool.Counters.Homes.Add(1)
	return t, nil
}

// endTerm ends this node's term as the leader of a partition, if the term has the given epoch.
func (h *homeState) endTerm(p ring.Partition, epoch uint64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if t := h.terms[p]; t != nil && t.epoch == epoch {
		delete(h.terms, p)
	}
}

// hashWithN identifies a catch-up with key under the bucket's current n. A catch-up under another n does not count:
//
//  1. A deposed home leaves an uncommitted write on a majority of the new replicas, but on none that this home has read.
//  2. This home computes a write without it, and that write is delayed.
//  3. The migration ends, and a read takes the first write as committed. The second then replaces it.
func (hr *homeRequest) hashWithN(key kv.Key) uint64 { return key.Hash() + uint64(hr.pl.N) }

// markCaughtUp records that this node has merged the request's key from a quorum during the request's term.
func (hr *homeRequest) markCaughtUp() {
	h, hash := &hr.sq.homes, hr.hashWithN(hr.key)
	h.mu.Lock()
	defer h.mu.Unlock()
	if len(h.caughtUp) >= maxCaughtUp {
		h.caughtUp, h.caughtUpOlder = nil, h.caughtUp
	}
	if h.caughtUp == nil {
		h.caughtUp = make(map[uint64]uint64)
	}
	h.caughtUp[hash] = hr.epoch
}

// isGroupCaughtUp reports whether this node has an up-to-date copy of the replicated log that the request's
// key shares with other keys. It always returns true if the log is stored in the key's own record, because
// the log is then checked along with the key.
func (hr *homeRequest) isGroupCaughtUp() bool {
	log := hr.key.Log()
	return log == hr.key || hr.isCaughtUp(log)
}

// isCaughtUp reports whether this node, as leader, knows that its copy of key is up to date. It knows that if
// it has compared the key with a quorum in its current term, either by reading the key or through Merkle
// trees.
func (hr *homeRequest) isCaughtUp(key kv.Key) bool {
	t, h := hr.term, &hr.sq.homes
	if b, _ := t.bucketState(key.Bucket); b.n == hr.pl.N && b.equal.has(key.Leaf()) && !hr.needsAllReceipts(key) {
		return true
	}
	hash := hr.hashWithN(key)
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.caughtUp[hash] == t.epoch || h.caughtUpOlder[hash] == t.epoch
}

// ActiveEpoch returns this node's term number as the leader of a partition. It returns 0 if the node is not
// the leader, or has not written anything in this term.
//
// A nonzero result means that a quorum refuses all earlier leaders, because a leader announces its term to a
// quorum before its first write.
func (sq *Sequencer) ActiveEpoch(partition uint16) uint64 {
	t := sq.homes.findTerm(ring.Partition(partition), sq.pool.Local.HomeEpoch(partition))
	if t == nil || t.steps.Load() == 0 {
		return 0
	}
	return t.epoch
}
