package session

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

const (
	// MarkLifetime is how long after its request a mark may be used. All releases must agree on it.
	MarkLifetime = 8 * time.Second
	// markMemory is how long the issuer of a mark assumes that it is in use. The margin allows for clock drift.
	markMemory = MarkLifetime + time.Second
)

// Node gives a [Tracker] access to the local node. Only the methods with a context may block.
type Node interface {
	View() ring.View
	// Digest identifies the view and the buckets' properties. Two nodes run a round only if their digests are equal.
	Digest() uint64
	// Epoch returns a number that changes with the view and the buckets' properties, and when the node restarts or loses
	// data. It is 0 while the node can take part in no round, as during rebalancing.
	Epoch() uint64
	// IsIntact reports whether the node is in sync for all keys of a partition.
	IsIntact(partition uint16) bool
	// SyncChanges returns the sequence number of the latest change, once all readable changes are on disk and in the
	// Merkle trees.
	SyncChanges(ctx context.Context) (kv.Moment, error)
	// MergeFrom merges a peer's records, and returns the partitions in which it has missed none.
	MergeFrom(ctx context.Context, peer kv.NodeID, partitions []uint16) []uint16
}

// Tracker holds one node's marks and reports, and the clock with which it serves sessions. It is safe for concurrent use.
type Tracker struct {
	self    kv.NodeID
	node    Node
	clock   *kv.Clock
	started time.Time
	wake    chan struct{}

	mu         sync.Mutex
	evidence   *evidence
	handshakes map[kv.NodeID]uint64 // counted, so that a round can tell whether its peer may have restarted
	informed   map[kv.NodeID]bool   // the nodes that have dropped the marks of this node's earlier processes
	floor      kv.HLC               // the latest mark that this node has issued
	floorUntil time.Time
	heldUntil  map[kv.NodeID]time.Time // until when each peer may use a mark of this process
	ownDemand  demand
	peerDemand demand
}

// NewTracker returns a tracker. It proves nothing until [Tracker.Run] is called.
func NewTracker(self kv.NodeID, node Node, clock *kv.Clock) *Tracker {
	return &Tracker{
		self: self, node: node, clock: clock, started: time.Now(), wake: make(chan struct{}, 1), evidence: newEvidence(self, 0),
		handshakes: make(map[kv.NodeID]uint64), informed: map[kv.NodeID]bool{self: true}, heldUntil: make(map[kv.NodeID]time.Time),
	}
}

var errJustStarted = &kv.Error{
	Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
	Message: "the node has just started and has not reached all members, so it cannot serve sessions for a few seconds: try again",
}

// ReadClock returns the time with which this node acknowledges the data that it holds now.
func (t *Tracker) ReadClock() (kv.HLC, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.hasForgottenMarks() {
		return 0, errJustStarted
	}
	return max(t.clock.Now(), t.currentFloor()), nil
}

func (t *Tracker) currentFloor() kv.HLC {
	if time.Until(t.floorUntil) > 0 {
		return t.floor
	}
	return 0
}

// hasForgottenMarks reports whether a member may still use a mark of one of this node's earlier processes.
func (t *Tracker) hasForgottenMarks() bool {
	isUninformed := func(m ring.Member) bool { return !t.informed[m.ID] }
	return time.Since(t.started) < markMemory && slices.ContainsFunc(t.node.View().Members(), isUninformed)
}

// HasLiveMarks reports whether another node may still use a mark of this one.
func (t *Tracker) HasLiveMarks() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.currentFloor() != 0 || t.hasForgottenMarks()
}

// MayHoldMark reports whether a peer may still use a mark of this node, or of one of its earlier processes.
func (t *Tracker) MayHoldMark(peer kv.NodeID) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return time.Until(t.heldUntil[peer]) > 0 || (time.Since(t.started) < markMemory && !t.informed[peer])
}

// NoteHandshake drops a peer's mark, because the peer may be a new process with an earlier clock.
func (t *Tracker) NoteHandshake(peer kv.NodeID) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.handshakes[peer]++
	delete(t.evidence.marks, peer)
}

// NoteInformed records that a peer has replied to this process, and has therefore called [Tracker.NoteHandshake].
func (t *Tracker) NoteInformed(peer kv.NodeID) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.informed[peer] = true
}

// useEvidence calls use with the marks and reports of the current epoch, and with t.mu held.
func (t *Tracker) useEvidence(use func(*evidence)) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if epoch := t.node.Epoch(); epoch != t.evidence.epoch {
		t.evidence = newEvidence(t.self, epoch)
	}
	use(t.evidence)
}

// FindCaughtUpTime returns a time such that this node has every write that was on a majority of the replicas before it,
// or 0. It must be called before the record is read.
func (t *Tracker) FindCaughtUpTime(partition uint16, replicas []kv.NodeID) (at kv.HLC) {
	t.useEvidence(func(e *evidence) { at = e.findCaughtUpTime(partition, replicas, time.Now()) })
	return at
}

// FindSettledTime returns a time by which a majority of the replicas had this node's change with the given sequence
// number, or 0. A missing record has the number 0.
func (t *Tracker) FindSettledTime(partition uint16, replicas []kv.NodeID, change kv.Moment) (at kv.HLC) {
	t.useEvidence(func(e *evidence) { at = e.findSettledTime(partition, replicas, change) })
	return at
}

// ServeMark returns this node's mark for a peer.
func (t *Tracker) ServeMark(ctx context.Context, from kv.NodeID, req MarkRequest) (m Mark, err error) {
	t.noteDemand(&t.peerDemand, int(req.N))
	if m.Epoch = t.node.Epoch(); m.Epoch == 0 || req.View != t.node.Digest() {
		return Mark{}, nil
	}
	m.Partitions = t.listIntactPartitions(from, kv.MaxN)
	if m.Time = t.issueMarkTime(from); m.Time == 0 {
		return Mark{}, nil
	}
	m.Sequence, err = t.node.SyncChanges(ctx)
	return m, err
}

// issueMarkTime returns the time for a new mark, or 0 if the clock has been set back below an earlier one. Repeating
// that mark's time would keep a wrong clock's reading alive forever.
func (t *Tracker) issueMarkTime(to kv.NodeID) kv.HLC {
	t.mu.Lock()
	defer t.mu.Unlock()
	now := kv.Instant(t.clock.Now().Time().UnixMilli())
	if now < t.currentFloor() {
		return 0
	}
	t.floor, t.floorUntil = now, time.Now().Add(markMemory)
	t.heldUntil[to] = t.floorUntil
	return now
}

// ServeReport stores a peer's report. If it returns false, the mark has become invalid, and the peer must not keep it.
func (t *Tracker) ServeReport(from kv.NodeID, r Report) (accepted bool) {
	now, err := t.ReadClock()
	r.Time = max(r.Time, now)
	t.useEvidence(func(e *evidence) {
		if accepted = err == nil && e.epoch != 0 && e.epoch == r.Epoch; accepted {
			e.addReport(from, r)
		}
	})
	return accepted
}

// listIntactPartitions returns the partitions in which this node is in sync, and is one of n replicas along with peer.
func (t *Tracker) listIntactPartitions(peer kv.NodeID, n int) (shared []uint16) {
	v := t.node.View()
	for p := range v.Partitions() {
		if v.Owns(t.self, ring.Partition(p), n) && v.Owns(peer, ring.Partition(p), n) && t.node.IsIntact(uint16(p)) {
			shared = append(shared, uint16(p))
		}
	}
	return shared
}
