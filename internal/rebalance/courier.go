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
type Holder interface {
	// KnownLayouts returns the view and the pending layout that the node has stored on disk.
	Known() (ring.View, ring.Prospect)
	// Learn merges v and p into the node's state, and stores the result on disk before it returns.
	Learn(v ring.View, p ring.Prospect) error
	// Status returns the node's rebalancing status.
	Status() Status
	// Ready reports whether the node has done its part for the next step of the current topology change.
	Ready() bool
}

const (
	// layoutRequestTimeout is how long a node waits for a requested layout before it requests the layout
	// again.
	lostAfter = 500 * time.Millisecond
	// maxSyncRounds limits the number of messages that one call of Sync sends.
	mostWords = 16
	// initialBackoff is the first wait for a layout that is in transit. Each later wait is twice as long.
	firstPause = 5 * time.Millisecond
)

var errApart = errors.New("the node and this one do not know the same of the layouts yet")

// Syncer brings the layouts known to this node and to its peers into agreement. Layouts can be large, so
// nodes first exchange hashes, and a node that lacks a layout requests it only once. A Syncer is safe for
// concurrent use.
type Courier struct {
	Holder

	mu     sync.Mutex
	coming coming
}

// NewSyncer returns a Syncer for the given node.
func NewCourier(h Holder) *Courier { return &Courier{Holder: h} }

// Sync exchanges messages with a peer until both nodes know the same layouts, and returns the peer's status.
// send delivers one message to the peer and returns its reply.
func (c *Courier) Consult(
	ctx context.Context, to kv.NodeID, tell func(context.Context, kv.NodeID, Word) (Reply, error),
) (Status, error) {
	word, pause := c.known().word(), firstPause
	for round := range mostWords {
		word.Ready = c.Ready()
		reply, err := tell(ctx, to, word)
		if err != nil {
			return Status{}, err
		}
		if err := c.learn(reply.Knows); err != nil {
			return Status{}, err
		}
		own := c.known()
		if own.same(reply.Knows) {
			return reply.Status, nil
		}
		word = own.word()
		if reply.Knows.Wants {
			word = own.answer(reply.Knows)
		}
		word.Wants, word.Lacks = c.wants(own, reply.Knows)
		if round < 2 && (word.Wants || reply.Knows.Wants) {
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
	return Status{}, errApart
}

// Handle merges a peer's message into the local state and returns the reply.
func (c *Courier) Told(w Word) (Reply, error) {
	if err := c.learn(w); err != nil {
		return Reply{}, err
	}
	own, status := c.known(), c.Status()
	reply := Reply{status, own.word()}
	if w.Wants && !own.same(w) {
		reply.Knows = own.answer(w)
	}
	reply.Knows.Wants, reply.Knows.Lacks = c.wants(own, w)
	return reply, nil
}

func (c *Courier) known() knowledge {
	v, p := c.Known()
	return knowledge{v, p}
}

func (c *Courier) learn(w Word) error {
	said, err := c.known().hear(w)
	if err != nil || said.empty() {
		return err
	}
	return c.Learn(said.view, said.prospect)
}

// shouldRequest reports whether to request the state of the peer that sent theirs, and returns the layouts to
// request.
func (c *Courier) wants(own knowledge, theirs Word) (bool, []ring.Hash) {
	lacks := own.lacks(theirs)
	c.mu.Lock()
	defer c.mu.Unlock()
	if own.same(theirs) || len(lacks) > 0 && !c.coming.ask(lacks[0], time.Now()) {
		return false, nil
	}
	return true, lacks
}

// layoutRequest records the layout that this node requested most recently.
type coming struct {
	layout ring.Hash
	at     time.Time
}

// tryStart records a request for a layout. It returns false if an earlier request for that layout is still in
// flight.
func (c *coming) ask(layout ring.Hash, now time.Time) bool {
	if layout == c.layout && now.Sub(c.at) < lostAfter {
		return false
	}
	*c = coming{layout, now}
	return true
}

// layoutState holds the layouts that a node knows: its view and its pending layout.
type knowledge struct {
	view     ring.View
	prospect ring.Prospect
}

func (k knowledge) empty() bool {
	return len(k.view.Active())+len(k.view.Retired()) == 0 && k.prospect.Equal(ring.Prospect{})
}

func (k knowledge) proposed() ring.Hash {
	if k.prospect.Proposed == nil {
		return ring.Hash{}
	}
	return k.prospect.Proposed.Hash()
}

func (k knowledge) same(w Word) bool {
	return k.view.Digest() == w.ViewDigest && k.prospect.Digest() == w.ProspectDigest
}

// missingLayouts returns the layouts that the sender of w has and this node lacks.
func (k knowledge) lacks(w Word) []ring.Hash {
	return slices.DeleteFunc(append(slices.Clone(w.Active), w.Proposed), func(h ring.Hash) bool {
		return h == ring.Hash{} || h == k.proposed() || k.view.Knows(h)
	})
}

// summary returns a message with the digests and hashes of the state, but no layouts.
func (k knowledge) word() Word {
	w := Word{ViewDigest: k.view.Digest(), ProspectDigest: k.prospect.Digest(), Proposed: k.proposed()}
	for _, l := range k.view.Active() {
		w.Active = append(w.Active, l.Hash())
	}
	return w
}

// deltaFor returns a message with the parts of the state that the sender of theirs lacks, including the
// layouts that it requested.
func (k knowledge) answer(theirs Word) Word {
	w := k.word()
	has := func(h ring.Hash) bool { return !slices.Contains(theirs.Lacks, h) }
	if h := theirs.Proposed; h != (ring.Hash{}) {
		switch {
		case slices.Contains(w.Active, h):
			w.Verdict = Verdict{On: h, Adopted: true}
		case w.Proposed == h:
			w.Verdict = Verdict{On: h, Pauses: k.prospect.Pauses}
		}
	}
	if theirs.ViewDigest != w.ViewDigest {
		w.View = k.view.Without(has).Append(nil)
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

// decodeMessage returns the state that w carries. If w refers to this node's proposal by hash, the result
// includes that proposal.
func (k knowledge) hear(w Word) (said knowledge, err error) {
	if said.view, err = w.DecodeView(); err != nil {
		return knowledge{}, err
	}
	if said.prospect, err = w.DecodeProspect(); err != nil {
		return knowledge{}, err
	}
	switch {
	case w.Verdict.On == ring.Hash{} || w.Verdict.On != k.proposed():
	case w.Verdict.Adopted:
		said.view, err = said.view.With(k.prospect.Proposed)
	default:
		said.prospect = said.prospect.Merge(ring.Prospect{Proposed: k.prospect.Proposed, Pauses: w.Verdict.Pauses})
	}
	return said, err
}
