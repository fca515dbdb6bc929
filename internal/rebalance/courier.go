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

// Holder is a node that knows layouts. It is safe for concurrent use.
type Holder interface {
	// Known returns what the node knows durably.
	Known() (ring.View, ring.Prospect)
	// Learn makes the node know more, durably before it returns.
	Learn(v ring.View, p ring.Prospect) error
	// Status returns how far the node is.
	Status() Status
	// Ready reports whether the change under way need not wait for the node any more.
	Ready() bool
}

const (
	// lostAfter is how long a layout may be on its way before it is asked for again.
	lostAfter = 500 * time.Millisecond
	// mostWords bounds what one node says to another until both know the same.
	mostWords = 16
	// firstPause is before another look at what is on its way; each is twice the last.
	firstPause = 5 * time.Millisecond
)

var errApart = errors.New("the node and this one do not know the same of the layouts yet")

// Courier brings a node and others to know the same. Layouts may be large. So nodes tell
// each other which ones they hold, and whoever lacks one asks for it once. A Courier is
// safe for concurrent use.
type Courier struct {
	Holder

	mu     sync.Mutex
	coming coming
}

// NewCourier returns the courier of a node.
func NewCourier(h Holder) *Courier { return &Courier{Holder: h} }

// Consult makes this node and another one know the same, and returns how far the other
// is. tell carries a word there, and the answer back.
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
		select { // what one of the two lacks comes from another node
		case <-time.After(pause):
			pause *= 2
		case <-ctx.Done():
			return Status{}, ctx.Err()
		}
	}
	return Status{}, errApart
}

// Told learns what another node says, and answers.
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

// wants says whether to ask the teller of a word for what it knows, and for which layouts.
func (c *Courier) wants(own knowledge, theirs Word) (bool, []ring.Hash) {
	lacks := own.lacks(theirs)
	c.mu.Lock()
	defer c.mu.Unlock()
	if own.same(theirs) || len(lacks) > 0 && !c.coming.ask(lacks[0], time.Now()) {
		return false, nil
	}
	return true, lacks
}

// coming is the layout that a node has asked for last.
type coming struct {
	layout ring.Hash
	at     time.Time
}

// ask reports whether to ask for a layout: not while it is on its way.
func (c *coming) ask(layout ring.Hash, now time.Time) bool {
	if layout == c.layout && now.Sub(c.at) < lostAfter {
		return false
	}
	*c = coming{layout, now}
	return true
}

// knowledge is what a node knows of the layouts.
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

// lacks returns the layouts that the teller of a word holds and this node does not know.
func (k knowledge) lacks(w Word) []ring.Hash {
	return slices.DeleteFunc(append(slices.Clone(w.Active), w.Proposed), func(h ring.Hash) bool {
		return h == ring.Hash{} || h == k.proposed() || k.view.Knows(h)
	})
}

// word says what the node knows, and tells none of it.
func (k knowledge) word() Word {
	w := Word{ViewDigest: k.view.Digest(), ProspectDigest: k.prospect.Digest(), Proposed: k.proposed()}
	for _, l := range k.view.Active() {
		w.Active = append(w.Active, l.Hash())
	}
	return w
}

// answer tells the teller of a word what it does not know, with the layouts that it lacks.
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

// hear returns what a word tells, with the layouts that it only names.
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
