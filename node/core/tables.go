package core

import (
	"context"
	"errors"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/internal/tablesync"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/membership"
	"github.com/starling-kv/starling/ring"
)

// tableSyncer keeps a table that merges the same on all nodes. The node that changes the table
// tells all others. Besides, each node compares its table with that of another node, at its
// start and every few seconds from then on.
type tableSyncer[T tablesync.Table[T]] struct {
	*Core

	name  string // the table is of
	table *membership.Shared[T]
	send  func(context.Context, kv.NodeID, tablesync.Word[T]) (tablesync.Word[T], error)
}

const (
	// syncTimeout bounds how long a change waits for a node that seems alive.
	syncTimeout = 2 * time.Second
	// syncInterval is between two comparisons with other nodes. Who is back, or was out of
	// reach, is noticed after livenessPollInterval, and comes at once.
	syncInterval, livenessPollInterval = 10 * time.Second, time.Second
)

// knowsTables reports whether this node has heard what the others know. One that has just
// come to the cluster has not.
func (c *Core) knowsTables() bool {
	if !c.tablesUnknown.Load() {
		return true
	}
	if !c.admission.Ready() && !c.isFounder() {
		return false
	}
	c.tablesUnknown.Store(false)
	return true
}

// isFounder reports whether this node was there when its cluster was made: nobody can have
// changed a table before, unless the node has lost its disk since.
func (c *Core) isFounder() bool {
	newest := c.views.Current().Newest()
	if newest == nil || newest.Version() > 1 || c.opts.Emptied {
		return false
	}
	_, member := newest.Member(c.id)
	return member
}

// Table returns what this node knows, at once.
func (s tableSyncer[T]) Table() T { return s.table.Current() }

// Told implements [peer.Told].
func (s tableSyncer[T]) Told(w tablesync.Word[T]) (tablesync.Word[T], error) {
	if err := s.table.Learn(w.Table); err != nil {
		return tablesync.Word[T]{}, err
	}
	return tablesync.Answer(s.table.Durable(), w), nil
}

// syncWith has another node and this one know the same, durably.
func (s tableSyncer[T]) syncWith(ctx context.Context, with kv.NodeID) error {
	known := s.table.Durable()
	reply, err := s.send(ctx, with, tablesync.Word[T]{Digest: known.Digest()})
	if err != nil {
		return err
	}
	if err := s.table.Learn(reply.Table); err != nil {
		return err
	}
	known = s.table.Durable()
	if known.Digest() == reply.Digest {
		return nil
	}
	reply, err = s.send(ctx, with, tablesync.Word[T]{Digest: known.Digest(), Table: known})
	if err != nil {
		return err
	}
	return s.table.Learn(reply.Table)
}

// Run compares what this node knows with one other node after the other, until ctx ends.
func (s tableSyncer[T]) Run(ctx context.Context) {
	schedule := syncSchedule{last: s.id}
	for deadline.Sleep(ctx, livenessPollInterval) == nil {
		m, due := schedule.nextPeer(s.otherNodes(), s.discovery.Alive, time.Now())
		if !due {
			continue
		}
		if err := s.table.Tidy(); err != nil {
			s.world.Log.Debug("a table was not tidied", zap.String("of", s.name), zap.Error(err))
		}
		callCtx, cancel := context.WithTimeout(ctx, syncTimeout)
		if err := s.syncWith(callCtx, m.ID); err != nil {
			s.world.Log.Debug("a table was not compared", zap.String("of", s.name), zap.String("with", m.Name), zap.Error(err))
		}
		cancel()
	}
}

// syncSchedule says with whom a node compares next.
type syncSchedule struct {
	last kv.NodeID
	at   time.Time
	down map[kv.NodeID]bool // who was not alive when the node looked last
}

// nextPeer returns who is next of the others, which come by their ids: whoever is back, else the
// one after the last, if it is time.
func (r *syncSchedule) nextPeer(others []ring.Member, alive func(kv.NodeID) bool, now time.Time) (next ring.Member, due bool) {
	if len(others) == 0 {
		return next, false
	}
	down := make(map[kv.NodeID]bool)
	for _, m := range others {
		switch {
		case !alive(m.ID):
			down[m.ID] = true
		case r.down[m.ID] && !due:
			next, due = m, true
		case r.down[m.ID]:
			down[m.ID] = true // its turn comes when the node looks again
		}
	}
	r.down = down
	if due {
		return next, true
	}
	if now.Sub(r.at) < syncInterval {
		return next, false
	}
	next = others[0]
	if i := slices.IndexFunc(others, func(m ring.Member) bool { return m.ID > r.last }); i >= 0 {
		next = others[i]
	}
	r.last, r.at = next.ID, now
	return next, true
}

// syncResult says which of the other nodes have heard of something, by their names.
type syncResult struct {
	synced, failed []string
	liveNodeFailed bool // some of the unheard are alive
}

// syncAll has all others that are alive know what this node does.
func (s tableSyncer[T]) syncAll(ctx context.Context) (h syncResult) {
	for _, a := range CallOthers(ctx, s.Core, syncTimeout, func(ctx context.Context, id kv.NodeID) (struct{}, error) {
		return struct{}{}, s.syncWith(ctx, id)
	}) {
		if a.Err == nil {
			h.synced = append(h.synced, a.From.Name)
			continue
		}
		h.failed, h.liveNodeFailed = append(h.failed, a.From.Name), h.liveNodeFailed || !errors.Is(a.Err, errNodeDown)
	}
	slices.Sort(h.synced)
	slices.Sort(h.failed)
	return h
}

// syncBeforeUpdate has this node hear what the others know, so that a change goes on behind that.
func (s tableSyncer[T]) syncBeforeUpdate(ctx context.Context) (syncResult, error) {
	if s.pendingLayouts.Ahead().Newest() == nil {
		return syncResult{}, &kv.Error{
			Code: kv.CodeNotReady, Outcome: kv.NotApplied,
			Message: "this node does not belong to a cluster yet: ask another, or see /readyz?verbose",
		}
	}
	return s.syncAll(ctx), nil
}

// TableStatus describes how current the node's bucket and access tables are, shortly after its start.
type TableStatus struct {
	Known       bool // the node has received the tables at some time, or founded the cluster
	Synced      bool // the node has synced the tables with at least one member since its start
	OthersAlive bool // at least one other node appears to be alive
}

// TableStatus reports how current the node's bucket and access tables are.
func (c *Core) TableStatus() TableStatus {
	return TableStatus{
		Known: c.knowsTables(), Synced: c.admission.tablesSynced.Load(),
		OthersAlive: slices.ContainsFunc(c.otherNodes(), func(m ring.Member) bool { return c.discovery.Alive(m.ID) }),
	}
}
