package rebalance

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// LocalNode gives a [Syncer] access to the layouts and status of this node. Implementations must be safe for
// concurrent use.
type LocalNode interface {
	// Known returns the active and proposed ring layouts that the node has stored on disk.
	Known() (ring.View, ring.Prospect)
	// Learn merges a peer's v and p into the node's state, and stores the result on disk before it returns.
	Learn(from kv.NodeID, v ring.View, p ring.Prospect) error
	// Status returns the node's rebalancing status.
	Status() Status
	// Ready reports whether the node has done its part for the next step of the current topology change.
	Ready() bool
}

const (
	// layoutRequestTimeout is how long a node waits for a ring layout that it has requested from a peer
	// before it requests the layout again.
	layoutRequestTimeout = 500 * time.Millisecond
	// maxSyncRounds limits the number of messages that one call of Sync sends.
	maxSyncRounds = 16
	// initialBackoff is how long Sync pauses before it retries, when a missing ring layout is already on its
	// way from another peer. The pause doubles with each retry.
	initialBackoff = 5 * time.Millisecond
)

var errNotConverged = errors.New("the peer's layouts have not converged with this node's yet")

// Syncer brings the layouts known to this node and to its peers into agreement. Layouts can be large, so
// nodes first exchange hashes, and a node that lacks a layout requests it only once. A Syncer is safe for
// concurrent use.
type Syncer struct {
	LocalNode

	mu          sync.Mutex
	lastRequest layoutRequest
}

// NewSyncer returns a Syncer for the given node.
func NewSyncer(h LocalNode) *Syncer { return &Syncer{LocalNode: h} }

// Sync exchanges messages with a peer until both nodes know the same layouts, and returns the peer's status.
// send delivers one message to the peer and returns its reply.
func (c *Syncer) Sync(
	ctx context.Context, to kv.NodeID, send func(context.Context, kv.NodeID, SyncMessage) (Reply, error),
) (Status, error) {
	msg, pause := c.localState().summary(), initialBackoff
	for round := range maxSyncRounds {
		msg.Ready = c.Ready()
		reply, err := send(ctx, to, msg)
		if err != nil {
			return Status{}, err
		}
		if err := c.mergeMessage(to, reply.Message); err != nil {
			return Status{}, err
		}
		own := c.localState()
		if own.matchesDigests(reply.Message) {
			return reply.Status, nil
		}
		msg = own.summary()
		if reply.Message.WantsState {
			msg = own.deltaFor(reply.Message)
		}
		msg.WantsState, msg.Missing = c.shouldRequest(own, reply.Message)
		if round < 2 && (msg.WantsState || reply.Message.WantsState) {
			continue
		}
		// The missing layout is in transit from a third node, so wait for it.
		select {
		case <-time.After(pause):
			pause *= 2
		case <-ctx.Done():
			return Status{}, ctx.Err()
		}
	}
	return Status{}, errNotConverged
}

// Handle merges a peer's message into the local state and returns the reply.
func (c *Syncer) Handle(from kv.NodeID, w SyncMessage) (Reply, error) {
	if err := c.mergeMessage(from, w); err != nil {
		return Reply{}, err
	}
	own, status := c.localState(), c.Status()
	reply := Reply{status, own.summary()}
	if w.WantsState && !own.matchesDigests(w) {
		reply.Message = own.deltaFor(w)
	}
	reply.Message.WantsState, reply.Message.Missing = c.shouldRequest(own, w)
	return reply, nil
}

func (c *Syncer) localState() layoutState {
	v, p := c.Known()
	return layoutState{v, p}
}

func (c *Syncer) mergeMessage(from kv.NodeID, w SyncMessage) error {
	received, err := c.localState().decodeMessage(w)
	if err != nil || received.isEmpty() {
		return err
	}
	return c.Learn(from, received.view, received.prospect)
}

// shouldRequest reports whether to ask a peer for its topology state, given the peer's message (theirs). It
// also returns the ring layouts to request.
func (c *Syncer) shouldRequest(own layoutState, theirs SyncMessage) (bool, []ring.Hash) {
	lacks := own.missingLayouts(theirs)
	c.mu.Lock()
	defer c.mu.Unlock()
	if own.matchesDigests(theirs) || len(lacks) > 0 && !c.lastRequest.tryStart(lacks[0], time.Now()) {
		return false, nil
	}
	return true, lacks
}

// layoutRequest records the ring layout that this node most recently requested from a peer.
type layoutRequest struct {
	layout ring.Hash
	at     time.Time
}

// tryStart records a request for a layout. It returns false if an earlier request for that layout is still in
// flight.
func (c *layoutRequest) tryStart(layout ring.Hash, now time.Time) bool {
	if layout == c.layout && now.Sub(c.at) < layoutRequestTimeout {
		return false
	}
	*c = layoutRequest{layout, now}
	return true
}

// layoutState holds the active and proposed ring layouts that a node knows.
type layoutState struct {
	view     ring.View
	prospect ring.Prospect
}

func (k layoutState) isEmpty() bool {
	return len(k.view.Active())+len(k.view.Retired()) == 0 && k.prospect.Equal(ring.Prospect{})
}

func (k layoutState) proposalHash() ring.Hash {
	if k.prospect.Proposed == nil {
		return ring.Hash{}
	}
	return k.prospect.Proposed.Hash()
}

func (k layoutState) matchesDigests(w SyncMessage) bool {
	return k.view.Digest() == w.ViewDigest && k.prospect.Digest() == w.ProspectDigest
}

// missingLayouts returns the hashes of the ring layouts that the sender of w has and this node lacks.
func (k layoutState) missingLayouts(w SyncMessage) []ring.Hash {
	return slices.DeleteFunc(append(slices.Clone(w.Active), w.Proposed), func(h ring.Hash) bool {
		return h == ring.Hash{} || h == k.proposalHash() || k.view.Knows(h)
	})
}

// summary returns a message with only the digests and hashes of the node's ring layouts, not the layouts
// themselves.
func (k layoutState) summary() SyncMessage {
	w := SyncMessage{ViewDigest: k.view.Digest(), ProspectDigest: k.prospect.Digest(), Proposed: k.proposalHash()}
	for _, l := range k.view.Active() {
		w.Active = append(w.Active, l.Hash())
	}
	return w
}

// deltaFor takes a peer's message (theirs), and returns a message with the topology state that the peer
// lacks, including the ring layouts that it requested.
func (k layoutState) deltaFor(theirs SyncMessage) SyncMessage {
	w := k.summary()
	has := func(h ring.Hash) bool { return !slices.Contains(theirs.Missing, h) }
	if h := theirs.Proposed; h != (ring.Hash{}) {
		switch {
		case slices.Contains(w.Active, h):
			w.Proposal = ProposalUpdate{Hash: h, Adopted: true}
		case w.Proposed == h:
			w.Proposal = ProposalUpdate{Hash: h, Pauses: k.prospect.Pauses}
		}
	}
	if theirs.ViewDigest != w.ViewDigest {
		// A peer that uses only retired layouts holds none of this node's, except as a proposal. It may have withdrawn one of
		// them, and would then not request it.
		outdated := k.hasRetiredAll(theirs.Active)
		w.View = k.view.Without(func(h ring.Hash) bool { return has(h) && (!outdated || h == theirs.Proposed) }).Append(nil)
	}
	if theirs.ProspectDigest != w.ProspectDigest {
		p := k.prospect
		if has(w.Proposed) {
			p.Proposed, p.Pauses = nil, 0
		}
		w.Prospect = p.Append(nil)
	}
	return w
}

// hasRetiredAll reports whether this node has retired all of a peer's active layouts, and there is at least one.
func (k layoutState) hasRetiredAll(active []ring.Hash) bool {
	return len(active) > 0 && !slices.ContainsFunc(active, func(h ring.Hash) bool { return !slices.Contains(k.view.Retired(), h) })
}

// decodeMessage returns the ring layouts that w carries. To save space, w may give only the hash of a
// layout that this node already has. The result then contains this node's copy of that layout.
func (k layoutState) decodeMessage(w SyncMessage) (received layoutState, err error) {
	if received.view, err = w.DecodeView(); err != nil {
		return layoutState{}, err
	}
	if received.prospect, err = w.DecodeProspect(); err != nil {
		return layoutState{}, err
	}
	for _, l := range k.view.Active() {
		if len(w.View) > 0 && slices.Contains(w.Active, l.Hash()) {
			if received.view, err = received.view.With(l); err != nil {
				return layoutState{}, err
			}
		}
	}
	switch {
	case w.Proposal.Hash == ring.Hash{} || w.Proposal.Hash != k.proposalHash():
	case w.Proposal.Adopted:
		received.view, err = received.view.With(k.prospect.Proposed)
	default:
		received.prospect = received.prospect.Merge(ring.Prospect{Proposed: k.prospect.Proposed, Pauses: w.Proposal.Pauses})
	}
	return received, err
}
