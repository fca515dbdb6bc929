package node

import (
	"context"
	"errors"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/notify"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
	"github.com/starling-kv/starling/ring"
)

// rivals looks for nodes that half of the members or fewer took out of the cluster. They
// may run beyond a cut and have taken out this one, and then nobody of them calls. Once
// the cut has healed, this node must hear whether it is the one to end.
type rivals struct {
	*Core

	woken chan struct{}
}

func newRivals(c *Core) *rivals {
	r := &rivals{Core: c, woken: make(chan struct{}, 1)}
	r.wake() // they may be known from before the start
	return r
}

func (r *rivals) wake() { notify.Set(r.woken) }

// errRival refuses to learn what a side of a cut knows that does not go on.
var errRival = errors.New("the two nodes have removed each other, and the other one has to end")

const (
	seekEvery   = 5 * time.Second
	seekTimeout = 2 * time.Second
)

// Run looks for rivals, one after the other, until ctx ends.
func (r *rivals) Run(ctx context.Context) {
	var known []kv.NodeID
	moved := make(map[kv.NodeID]bool) // others listen where these did
	var timer <-chan time.Time
	for {
		select {
		case <-r.woken:
			if now := r.removed(); !slices.Equal(now, known) {
				known, timer = now, time.After(seekEvery)
			}
			continue
		case <-timer:
		case <-ctx.Done():
			return
		}
		timer = nil
		for _, id := range known {
			if moved[id] = moved[id] || r.seek(ctx, id); !moved[id] {
				timer = time.After(seekEvery)
			}
		}
	}
}

func (r *rivals) removed() []kv.NodeID {
	_, prospect := layouts{r.Core}.known()
	ids := make([]kv.NodeID, len(prospect.Few))
	for i, removal := range prospect.Few {
		ids[i] = removal.ID
	}
	return ids
}

// seek calls a node, and reports whether another one answers in its place.
func (r *rivals) seek(ctx context.Context, id kv.NodeID) (moved bool) {
	ctx, cancel := context.WithTimeout(ctx, seekTimeout)
	defer cancel()
	err := r.turnedAway(ctx, id, r.client.Reachable(ctx, id))
	refused, ok := errors.AsType[*transport.HandshakeError](err)
	return ok && refused.Reason == transport.ReasonWrongNode
}

// contest is called when a node says that it and a few others took this one out. Either
// this one is gone, or they are: see [ring.Prospect.Yields].
func (c *Core) contest(ctx context.Context, teller kv.NodeID, by []kv.NodeID) error {
	known := c.prospects.Durable()
	if known.Yields(teller, by) { // this node may be the last of its side to hear what that decided
		c.repairs.steward.Ask(ctx, c.prospects.Present().Members())
		known = c.prospects.Durable()
	}
	if known.Yields(teller, by) {
		return c.prospects.Learn(ring.Prospect{Gone: []kv.NodeID{c.id}})
	}
	if known.IsGone(teller) {
		return nil
	}
	c.world.Log.Warn("a smaller side of the cluster had removed this node: the nodes of that side are gone, and come back as new ones",
		zap.Stringer("node", teller), zap.Int("nodes", len(by)))
	return c.prospects.Learn(known.Disown(teller, by))
}

// repent forgets what the former node of the data directory knew of layouts, if its side
// of a cut had removed others: it may have been the one that ended, and this is a new node
// of theirs.
func (c *Core) repent() error {
	stored, err := fact{c.facts(), factProspect}.Load()
	if err != nil || len(stored) == 0 {
		return err
	}
	known, err := ring.DecodeProspect(stored)
	if err != nil || len(known.Few) == 0 {
		return nil //nolint:nilerr // who opens the prospects says what is wrong with them
	}
	if err := c.facts().Update(func([]byte) ([]byte, error) { return nil, nil }); err != nil {
		return err
	}
	return fact{c.facts(), factProspect}.Update(func([]byte) ([]byte, error) { return known.Repented(c.opts.Renewed).Append(nil), nil })
}
