// Package syncer exchanges the messages of package tablesync between nodes.
package syncer

import (
	"context"
	"errors"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/base/broadcast"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/diagnostics/background"
	"github.com/starling-kv/starling/internal/tablesync"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/membership"
	"github.com/starling-kv/starling/ring"
)

// Syncer replicates a mergeable table, such as the bucket table, to all nodes. The node that updates the
// table sends it to all others. In addition, each node compares its table with another node's at startup and
// every few seconds.
type Syncer[T tablesync.Table[T]] struct {
	Cluster broadcast.Cluster
	Name    string // name of the table in log lines
	Local   *membership.SharedTable[T]
	Send    func(context.Context, kv.NodeID, tablesync.Message[T]) (tablesync.Message[T], error)
	Log     *zap.Logger
}

const (
	// Timeout limits how long this node waits for a live node when they exchange a table.
	Timeout = 2 * time.Second
	// Interval is how often a node syncs a table with one other node, chosen round-robin.
	Interval = 10 * time.Second
	// PollInterval is how often a node checks whether another has come back up. It syncs with that node immediately.
	PollInterval = time.Second
)

// Table returns this node's current copy of the table. It does not block.
func (s Syncer[T]) Table() T { return s.Local.Current() }

// Told merges the table that another node has sent, and replies with this node's digest and any entries that
// the sender lacks.
func (s Syncer[T]) Told(w tablesync.Message[T]) (tablesync.Message[T], error) {
	if err := s.Local.Learn(w.Table); err != nil {
		return tablesync.Message[T]{}, err
	}
	return tablesync.Reply(s.Local.Durable(), w), nil
}

// SyncWith exchanges the table with another node, so that both have stored the same contents.
func (s Syncer[T]) SyncWith(ctx context.Context, with kv.NodeID) error {
	known := s.Local.Durable()
	reply, err := s.Send(ctx, with, tablesync.Message[T]{Digest: known.Digest()})
	if err != nil {
		return err
	}
	if err := s.Local.Learn(reply.Table); err != nil {
		return err
	}
	known = s.Local.Durable()
	if known.Digest() == reply.Digest {
		return nil
	}
	reply, err = s.Send(ctx, with, tablesync.Message[T]{Digest: known.Digest(), Table: known})
	if err != nil {
		return err
	}
	return s.Local.Learn(reply.Table)
}

// Run syncs the table with the other nodes in round-robin order, until ctx is done.
func (s Syncer[T]) Run(ctx context.Context) {
	schedule := Schedule{Last: s.Cluster.ID()}
	for deadline.Sleep(ctx, PollInterval) == nil {
		m, due := schedule.NextPeer(s.Cluster.OtherNodes(), s.Cluster.Alive, time.Now())
		if !due {
			continue
		}
		if err := s.Local.Prune(); err != nil {
			s.Log.Debug("could not remove expired entries from a table", zap.String("of", s.Name), zap.Error(err))
		}
		callCtx, cancel := s.Cluster.WithTimeoutFor(ctx, m.ID, Timeout)
		if err := s.SyncWith(callCtx, m.ID); background.TableSync.ReportFor(s.Log, s.Name+" with "+m.Name, err) != nil {
			s.Log.Debug("could not sync a table", zap.String("of", s.Name), zap.String("with", m.Name), zap.Error(err))
		}
		cancel()
	}
}

// Schedule chooses the node with which a table is synced next.
type Schedule struct {
	Last kv.NodeID // the round-robin order continues after this node
	at   time.Time
	down map[kv.NodeID]bool // nodes that were down at the last check
}

// NextPeer returns the node to sync with, if a sync is due. A node that has just come back up goes first.
// Otherwise it picks the next node in round-robin order, once per Interval. others must be sorted by id.
func (r *Schedule) NextPeer(others []ring.Member, alive func(kv.NodeID) bool, now time.Time) (next ring.Member, due bool) {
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
	if now.Sub(r.at) < Interval {
		return next, false
	}
	next = others[0]
	if i := slices.IndexFunc(others, func(m ring.Member) bool { return m.ID > r.Last }); i >= 0 {
		next = others[i]
	}
	r.Last, r.at = next.ID, now
	return next, true
}

// Result lists the names of the nodes with which a table sync succeeded and failed.
type Result struct {
	Synced, Failed []string
	LiveNodeFailed bool // whether the sync failed with a node that appears to be alive
}

// SyncAll syncs the table with all other live nodes.
func (s Syncer[T]) SyncAll(ctx context.Context) (h Result) {
	for _, a := range broadcast.CallOthers(ctx, s.Cluster, Timeout, func(ctx context.Context, id kv.NodeID) (struct{}, error) {
		return struct{}{}, s.SyncWith(ctx, id)
	}) {
		if a.Err == nil {
			h.Synced = append(h.Synced, a.From.Name)
			continue
		}
		h.Failed, h.LiveNodeFailed = append(h.Failed, a.From.Name), h.LiveNodeFailed || !errors.Is(a.Err, broadcast.ErrNodeDown)
	}
	slices.Sort(h.Synced)
	slices.Sort(h.Failed)
	return h
}
