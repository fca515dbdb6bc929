package core

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/base/notify"
	"github.com/starling-kv/starling/internal/recovery"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
	"github.com/starling-kv/starling/ring"
)

// errGone ends the process of a node that has left the cluster, was removed, or whose join was cancelled. The
// node's id is never used again, but its data directory can start as a new node.
var errGone = fmt.Errorf("%w: it left the cluster, was removed, or its join was cancelled", transport.ErrGone)

// handleRejection reacts when a member has permanently rejected this node's handshake. If the member proves
// that this node was removed from the cluster, handleRejection processes the removal. If another process or
// data directory has taken this node's place, it returns [recovery.ErrOtherProcess] or
// [recovery.ErrReplaced]. It returns other errors unchanged.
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
		return fmt.Errorf("%w, according to node %v", recovery.ErrReplaced, by)
	case refused.Reason == transport.ReasonOtherProcess:
		return fmt.Errorf("%w, according to node %v: %s", recovery.ErrOtherProcess, by, refused.Text)
	}
	return err
}

// Hello returns the handshake message that this node sends to others. The caller fills in the node's name.
func (c *Core) Hello() transport.Hello {
	id, _ := c.views.Cluster()
	return transport.Hello{
		Cluster: id, Node: c.id, Start: c.store.Starts(), View: c.views.Durable().Digest(),
		Process: c.ledger.Start().Nonce, Generation: uint64(c.ledger.Generation()), Release: release.Current,
	}
}

// Admit rejects a node that has left the cluster, or whose data directory was replaced by another. Both ends
// of a connection call it before they exchange any request.
func (c *Core) Admit(h transport.Hello) error {
	if by := c.pendingLayouts.RemovedBy(h.Node); len(by) > 0 {
		return &transport.RemovedError{By: by}
	}
	if c.pendingLayouts.IsGone(h.Node) {
		return errGone
	}
	if c.ledger.IsReplaced(h.Node, recovery.Generation(h.Generation)) {
		return errReplaced
	}
	c.ledger.NoteGeneration(h.Node, recovery.Generation(h.Generation))
	return nil
}

var errReplaced = errors.New("its data directory was replaced: another directory took over with --rejoin-empty and now holds its data")

func (c *Core) quitIfGone() {
	if c.pendingLayouts.IsGone(c.id) {
		c.world.Quit(errGone)
	}
}

// quarantineIfNotJoining moves all records to quarantine if the node fetched them for a join that was then
// cancelled.
//
// A node that is not a member may forward requests, but must hold no records. It takes no part in tombstone
// garbage collection, so its copies could bring deleted values back if it joined later.
func (c *Core) quarantineIfNotJoining() {
	ahead := c.pendingLayouts.PendingView()
	_, member := ahead.Member(c.id)
	if member || c.pendingLayouts.IsGone(c.id) || !c.holdsRecords(ahead.Partitions()) || c.ledger.Stats().QuarantinePending {
		return
	}
	c.world.Log.Info("this node's join was cancelled: moving the records that it copied to quarantine")
	if err := c.ledger.AdoptDirectory(); err != nil {
		c.world.Log.Error("could not move the copied records to quarantine", zap.Error(err))
	}
}

// holdsRecords reports whether the store has a record in any partition.
func (c *Core) holdsRecords(partitions int) bool {
	for p := range partitions {
		if c.store.CountBelow(uint16(p), kv.MaxN+1) > 0 {
			return true
		}
	}
	return false
}

// rivalFinder detects a split cluster. During a network partition, each side may force the removal of the
// other side's nodes, without a majority. The two sides would then never talk to each other again.
// rivalFinder therefore keeps contacting the nodes that were removed in this way, called rivals. When one
// responds, the two sides decide which of them must exit.
type rivalFinder struct {
	*Core

	wakeup chan struct{}
}

func newRivalFinder(c *Core) *rivalFinder {
	r := &rivalFinder{Core: c, wakeup: make(chan struct{}, 1)}
	// Make Run read the list of forcibly removed nodes when it starts: some may be stored from before a
	// restart.
	r.wake()
	return r
}

func (r *rivalFinder) wake() { notify.Set(r.wakeup) }

// errRival rejects ring layouts from the losing side of a network partition, after both sides have removed
// each other from the cluster.
var errRival = errors.New("the two nodes have removed each other, and the sender must exit")

const (
	rivalContactInterval = 5 * time.Second
	rivalContactTimeout  = 2 * time.Second
)

// Run periodically contacts each node that was removed without a majority, until ctx is done.
func (r *rivalFinder) Run(ctx context.Context) {
	var known []kv.NodeID
	moved := make(map[kv.NodeID]bool) // removed nodes whose address now belongs to a different node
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

// contactRival tries to connect to a node that was removed without a majority, in case it is still running.
// It returns true if the node's last known address now belongs to a different node.
func (r *rivalFinder) contactRival(ctx context.Context, id kv.NodeID) (moved bool) {
	ctx, cancel := r.WithTimeoutFor(ctx, id, rivalContactTimeout)
	defer cancel()
	err := r.handleRejection(ctx, id, r.client.Reachable(ctx, id))
	refused, ok := errors.AsType[*transport.HandshakeError](err)
	return ok && refused.Reason == transport.ReasonWrongNode
}

// resolveMutualRemoval handles the case that the two sides of a network partition have removed each other.
// rival is a node of the other side, and by lists the members that have removed this node. One side must
// leave the cluster, and [ring.Prospect.Yields] decides which.
func (c *Core) resolveMutualRemoval(ctx context.Context, rival kv.NodeID, by []kv.NodeID) error {
	known := c.pendingLayouts.Durable()
	// This node's side of the network partition seems to have lost, and would have to leave the cluster.
	// First sync with the other members on this side, which may know of removals that change the outcome.
	if known.Yields(rival, by) {
		c.repairs.rebalancer.Poll(ctx, c.pendingLayouts.ActiveView().Members())
		known = c.pendingLayouts.Durable()
	}
	if known.Yields(rival, by) {
		return c.pendingLayouts.Learn(ring.Prospect{Gone: []kv.NodeID{c.id}})
	}
	if known.IsGone(rival) {
		return nil
	}
	c.world.Log.Warn("a smaller part of the cluster had removed this node: its nodes are removed instead, and must rejoin as new nodes",
		zap.Stringer("node", rival), zap.Int("nodes", len(by)))
	return c.pendingLayouts.Learn(known.Disown(rival, by))
}

// forgetMinorityLayouts discards the stored ring layouts if they may come from the losing side of a network
// partition. It runs when a data directory is reused under a new node id. The layouts are suspect if they
// record that nodes were removed without a majority. The new node must learn the layouts of the surviving
// side instead.
func (c *Core) forgetMinorityLayouts() error {
	entry := metadataEntry{c.metadata(), metadataPendingLayout}
	stored, err := entry.Load()
	if err != nil || len(stored) == 0 {
		return err
	}
	known, err := ring.DecodeProspect(stored)
	if err != nil || len(known.Few) == 0 {
		return nil //nolint:nilerr // openViews decodes the same entry and reports the error
	}
	if err := c.metadata().Update(func([]byte) ([]byte, error) { return nil, nil }); err != nil {
		return err
	}
	return entry.Update(func([]byte) ([]byte, error) { return known.Repented(c.opts.FormerID).Append(nil), nil })
}
