package core

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/notify"
	"github.com/starling-kv/starling/internal/recovery"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
	"github.com/starling-kv/starling/ring"
)

// A node that left the layouts, was removed, or was proposed in vain is gone for good: its
// process ends, and its directory goes on as that of a new node.

var errGone = fmt.Errorf("%w: it left the cluster or was removed, or its joining was cancelled", transport.ErrGone)

// handleRejection says in the words of the keeper that a member refused to talk to this
// process, and not only now.
func (c *Core) handleRejection(ctx context.Context, by kv.NodeID, err error) error {
	refused, ok := errors.AsType[*transport.HandshakeError](err)
	switch {
	case !ok || !refused.Remote:
		return err
	case refused.Reason == transport.ReasonRemoved && refused.Proven:
		return errors.Join(err, c.resolveMutualRemoval(ctx, by, refused.By))
	case refused.Reason == transport.ReasonGone && refused.Proven:
		if unstored := c.pendingLayouts.Learn(ring.Prospect{Gone: []kv.NodeID{c.id}}); unstored != nil {
			c.world.Quit(errGone)
		}
		return err
	case refused.Reason == transport.ReasonNotAdmitted:
		return fmt.Errorf("%w, says node %v", recovery.ErrReplaced, by)
	case refused.Reason == transport.ReasonOtherProcess:
		return fmt.Errorf("%w, says node %v: %s", recovery.ErrOtherProcess, by, refused.Text)
	}
	return err
}

// Hello is what this node says of itself to another, its name excepted.
func (c *Core) Hello() transport.Hello {
	id, _ := c.views.Cluster()
	return transport.Hello{
		Cluster: id, Node: c.id, Start: c.store.Starts(), View: c.views.Durable().Digest(),
		Process: c.ledger.Start().Nonce, Tenure: uint64(c.ledger.Tenure()),
	}
}

// Admit refuses a node that is gone for good, or whose data directory was replaced by
// another one. It is asked before anything is said on a connection, at either end.
func (c *Core) Admit(h transport.Hello) error {
	if by := c.pendingLayouts.RemovedBy(h.Node); len(by) > 0 {
		return &transport.RemovedError{By: by}
	}
	if c.pendingLayouts.Gone(h.Node) {
		return errGone
	}
	if c.ledger.Replaced(h.Node, recovery.Tenure(h.Tenure)) {
		return errReplaced
	}
	return nil
}

var errReplaced = errors.New("its data directory was replaced: another one took its place with --rejoin-empty, and has the node's data now")

func (c *Core) quitIfGone() {
	if c.pendingLayouts.Gone(c.id) {
		c.world.Quit(errGone)
	}
}

// A node that is no member takes requests for the members, and holds nothing.

// quarantineIfNotJoining puts into quarantine what a node holds that was to be a member, and is not
// to be one any more. Others reap deletes without it from now on: if it joined later with
// what it had copied, deleted values would be back.
func (c *Core) quarantineIfNotJoining() {
	ahead := c.pendingLayouts.Ahead()
	if _, member := ahead.Member(c.id); member || c.pendingLayouts.Gone(c.id) || !c.holdsRecords(ahead.Partitions()) || c.ledger.Stats().Pending {
		return
	}
	c.world.Log.Info("this node is not to be a member any more: what it has copied goes into quarantine")
	if err := c.ledger.Renew(); err != nil {
		c.world.Log.Error("what was copied cannot be put into quarantine", zap.Error(err))
	}
}

// holdsRecords reports whether there are records in any of the partitions.
func (c *Core) holdsRecords(partitions int) bool {
	for p := range partitions {
		if c.store.CountBelow(uint16(p), kv.MaxN+1) > 0 {
			return true
		}
	}
	return false
}

// rivalFinder looks for nodes that half of the members or fewer took out of the cluster. They
// may run beyond a cut and have taken out this one, and then nobody of them calls. Once
// the cut has healed, this node must hear whether it is the one to end.
type rivalFinder struct {
	*Core

	wakeup chan struct{}
}

func newRivalFinder(c *Core) *rivalFinder {
	r := &rivalFinder{Core: c, wakeup: make(chan struct{}, 1)}
	r.wake() // they may be known from before the start
	return r
}

func (r *rivalFinder) wake() { notify.Set(r.wakeup) }

// errRival refuses to learn what a side of a cut knows that does not go on.
var errRival = errors.New("the two nodes have removed each other, and the other one has to end")

const (
	rivalContactInterval = 5 * time.Second
	rivalContactTimeout  = 2 * time.Second
)

// Run looks for rivals, one after the other, until ctx ends.
func (r *rivalFinder) Run(ctx context.Context) {
	var known []kv.NodeID
	moved := make(map[kv.NodeID]bool) // others listen where these did
	var timer <-chan time.Time
	for {
		select {
		case <-r.wakeup:
			if now := r.removedByMinority(); !slices.Equal(now, known) {
				known, timer = now, time.After(rivalContactInterval)
			}
			continue
		case <-timer:
		case <-ctx.Done():
			return
		}
		timer = nil
		for _, id := range known {
			if moved[id] = moved[id] || r.contactRival(ctx, id); !moved[id] {
				timer = time.After(rivalContactInterval)
			}
		}
	}
}

func (r *rivalFinder) removedByMinority() []kv.NodeID {
	_, pending := layoutService{r.Core}.durableLayouts()
	ids := make([]kv.NodeID, len(pending.Few))
	for i, removal := range pending.Few {
		ids[i] = removal.ID
	}
	return ids
}

// contactRival calls a node, and reports whether another one answers in its place.
func (r *rivalFinder) contactRival(ctx context.Context, id kv.NodeID) (moved bool) {
	ctx, cancel := context.WithTimeout(ctx, rivalContactTimeout)
	defer cancel()
	err := r.handleRejection(ctx, id, r.client.Reachable(ctx, id))
	refused, ok := errors.AsType[*transport.HandshakeError](err)
	return ok && refused.Reason == transport.ReasonWrongNode
}

// resolveMutualRemoval is called when a node says that it and a few others took this one out. Either
// this one is gone, or they are: see [ring.Prospect.Yields].
func (c *Core) resolveMutualRemoval(ctx context.Context, rival kv.NodeID, by []kv.NodeID) error {
	known := c.pendingLayouts.Durable()
	if known.Yields(rival, by) { // this node may be the last of its side to hear what that decided
		c.repairs.rebalancer.Ask(ctx, c.pendingLayouts.Present().Members())
		known = c.pendingLayouts.Durable()
	}
	if known.Yields(rival, by) {
		return c.pendingLayouts.Learn(ring.Prospect{Gone: []kv.NodeID{c.id}})
	}
	if known.IsGone(rival) {
		return nil
	}
	c.world.Log.Warn("a smaller side of the cluster had removed this node: the nodes of that side are gone, and come back as new ones",
		zap.Stringer("node", rival), zap.Int("nodes", len(by)))
	return c.pendingLayouts.Learn(known.Disown(rival, by))
}

// forgetMinorityLayouts forgets what the former node of the data directory knew of layouts, if its side
// of a cut had removed others: it may have been the one that ended, and this is a new node
// of theirs.
func (c *Core) forgetMinorityLayouts() error {
	stored, err := metadataEntry{c.metadata(), metadataPendingLayout}.Load()
	if err != nil || len(stored) == 0 {
		return err
	}
	known, err := ring.DecodeProspect(stored)
	if err != nil || len(known.Few) == 0 {
		return nil //nolint:nilerr // who opens the prospects says what is wrong with them
	}
	if err := c.metadata().Update(func([]byte) ([]byte, error) { return nil, nil }); err != nil {
		return err
	}
	return metadataEntry{c.metadata(), metadataPendingLayout}.Update(func([]byte) ([]byte, error) { return known.Repented(c.opts.FormerID).Append(nil), nil })
}
