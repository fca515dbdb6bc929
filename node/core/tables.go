package core

import (
	"context"
	"errors"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/diagnostics/background"
	"github.com/starling-kv/starling/internal/tablesync"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/membership"
	"github.com/starling-kv/starling/ring"
)

// tableSyncer replicates a mergeable table, such as the bucket table, to all nodes. The node that updates the
// table sends it to all others. In addition, each node compares its table with another node's at startup and
// every few seconds.
type tableSyncer[T tablesync.Table[T]] struct {
	*Core

	name  string // name of the table in log lines
	table *membership.SharedTable[T]
	send  func(context.Context, kv.NodeID, tablesync.Message[T]) (tablesync.Message[T], error)
}

const (
	// syncTimeout limits how long this node waits for a live node when they exchange the bucket or access
	// table.
	syncTimeout = 2 * time.Second
	// Every syncInterval, a node syncs a table with one other node, chosen round-robin. It checks every
	// livenessPollInterval whether a node has come back up, and syncs with that node immediately.
	syncInterval, livenessPollInterval = 10 * time.Second, time.Second
)

// knowsTables reports whether this node has ever received the cluster's bucket and access tables. It is false
// for a node that has only just found the cluster.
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

// isFounder reports whether this node is a member of the cluster's first ring layout and has kept its disk.
// Such a node cannot have missed an earlier update of the bucket or access table.
func (c *Core) isFounder() bool {
	newest := c.views.Current().Newest()
	if newest == nil || newest.Version() > 1 || c.opts.Emptied {
		return false
	}
	_, member := newest.Member(c.id)
	return member
}

// Table returns this node's current copy of the table. It does not block.
func (s tableSyncer[T]) Table() T { return s.table.Current() }

// Told merges the table that another node has sent, and replies with this node's digest and any entries that
// the sender lacks.
func (s tableSyncer[T]) Told(w tablesync.Message[T]) (tablesync.Message[T], error) {
	if err := s.table.Learn(w.Table); err != nil {
		return tablesync.Message[T]{}, err
	}
	return tablesync.Reply(s.table.Durable(), w), nil
}

// syncWith exchanges the table with another node, so that both have stored the same contents.
func (s tableSyncer[T]) syncWith(ctx context.Context, with kv.NodeID) error {
	known := s.table.Durable()
	reply, err := s.send(ctx, with, tablesync.Message[T]{Digest: known.Digest()})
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
	reply, err = s.send(ctx, with, tablesync.Message[T]{Digest: known.Digest(), Table: known})
	if err != nil {
		return err
	}
	return s.table.Learn(reply.Table)
}

// Run syncs the table with the other nodes in round-robin order, until ctx is done.
func (s tableSyncer[T]) Run(ctx context.Context) {
	schedule := syncSchedule{last: s.id}
	for deadline.Sleep(ctx, livenessPollInterval) == nil {
		m, due := schedule.nextPeer(s.otherNodes(), s.discovery.Alive, time.Now())
		if !due {
			continue
		}
		if err := s.table.Prune(); err != nil {
			s.world.Log.Debug("could not remove expired entries from a table", zap.String("of", s.name), zap.Error(err))
		}
		callCtx, cancel := s.WithTimeoutFor(ctx, m.ID, syncTimeout)
		if err := s.syncWith(callCtx, m.ID); background.TableSync.ReportFor(s.world.Log, s.name+" with "+m.Name, err) != nil {
			s.world.Log.Debug("could not sync a table", zap.String("of", s.name), zap.String("with", m.Name), zap.Error(err))
		}
		cancel()
	}
}

// syncSchedule chooses the node with which a table is synced next.
type syncSchedule struct {
	last kv.NodeID
	at   time.Time
	down map[kv.NodeID]bool // nodes that were down at the last check
}

// nextPeer returns the node to sync with, if a sync is due. A node that has just come back up goes first.
// Otherwise it picks the next node in round-robin order, once per syncInterval. others must be sorted by id.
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
			// The peer m has come back up, but the loop has already chosen another peer. Keep m marked as
			// down, so that the next call notices its return and chooses it.
			down[m.ID] = true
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

// syncResult lists the names of the nodes with which a table sync succeeded and failed.
type syncResult struct {
	synced, failed []string
	liveNodeFailed bool // whether the sync failed with a node that appears to be alive
}

// syncAll syncs the table with all other live nodes.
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

// syncBeforeUpdate syncs the table with all live nodes, so that this node's next update supersedes their
// earlier ones. It fails if the node has not joined a cluster.
func (s tableSyncer[T]) syncBeforeUpdate(ctx context.Context) (syncResult, error) {
	if s.pendingLayouts.PendingView().Newest() == nil {
		return syncResult{}, &kv.Error{
			Code: kv.CodeNotReady, Outcome: kv.NotApplied,
			Message: "this node has not joined a cluster yet: use another node, or see /readyz?verbose",
		}
	}
	return s.syncAll(ctx), nil
}

// TableStatus describes whether the bucket and access tables of a recently started node are up to date.
type TableStatus struct {
	Known       bool // the node has received the bucket and access tables at some time, or founded the cluster
	Synced      bool // the node has synced the bucket and access tables with a member since startup
	OthersAlive bool // at least one other node appears to be alive
}

// TableStatus reports whether the node's bucket and access tables are up to date.
func (c *Core) TableStatus() TableStatus {
	return TableStatus{
		Known: c.knowsTables(), Synced: c.admission.tablesSynced.Load(),
		OthersAlive: slices.ContainsFunc(c.otherNodes(), func(m ring.Member) bool { return c.discovery.Alive(m.ID) }),
	}
}
