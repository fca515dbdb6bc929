package setup

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/link"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// This file pauses the links of a bucket that has lost most replicas of a partition. See "Lost replicas" in ../DESIGN.md.

var errUndecided = errors.New("cannot tell yet whether the linked bucket has lost most of its replicas: start all nodes, and wait")

func (m *Manager) isPaused(name string) bool {
	return slices.ContainsFunc(m.getEntry(name).Links(), bucket.Link.IsPaused)
}

// ReviewReplicas pauses a bucket's links if a partition has lost most of its replicas. It fails if it cannot tell. Call it
// after this node has merged from the other replicas, because a node serves merges only once it has noticed its own loss.
// For a bucket without links, it sends no message.
func (m *Manager) ReviewReplicas(ctx context.Context, name string) error {
	if !m.getEntry(name).IsLinked() {
		return nil
	}
	c, err := m.takeCensus(ctx, name)
	switch {
	case err != nil:
		return err
	case c.hasLostMajority():
		return m.pauseLinks(ctx, name)
	case c.mayHaveLostMajority() && !m.isPaused(name): // rule await-silent
		return errUndecided
	}
	return nil
}

// census lists the nodes that may have acknowledged a tombstone, and cannot supply it.
type census struct {
	view                   ring.View
	factors                []int // each n that the bucket is changing between
	wiped, removed, silent []kv.NodeID
	damaged                map[uint16][]kv.NodeID // the nodes that have lost records only in some partitions
}

func (m *Manager) takeCensus(ctx context.Context, name string) (census, error) {
	c := census{view: m.cfg.Cluster.View(), factors: listFactors(m.getEntry(name), m.cfg.DefaultN), removed: m.cfg.Cluster.ListGone()}
	c.damaged = make(map[uint16][]kv.NodeID)
	replies := m.cfg.Cluster.CallAll(ctx, statusTimeout, encodeJSON(nodeRequest{Bucket: name}))
	// A node that has reviewed its loss does not report it, but has stored any pause before.
	unreached := m.cfg.Cluster.SyncTable(ctx) // rule share-pause
	for _, reply := range replies {
		_, isMember := c.view.Member(reply.ID)
		switch result, err := reply.decodeResult(); {
		case !isMember:
		case err != nil || slices.Contains(unreached, reply.Node):
			c.silent = append(c.silent, reply.ID)
		case result.View != c.view.Digest(): // in an outdated view, a node that has left with a handoff looks like a removed one
			return c, errUndecided
		case result.IsPaused && !m.isPaused(name): // the node may have lost its disk, and with it the pause, before the sync
			return c, errUndecided
		case result.HasLostDisk:
			c.wiped = append(c.wiped, reply.ID)
		default:
			for _, p := range result.Damaged {
				c.damaged[p] = append(c.damaged[p], reply.ID)
			}
		}
	}
	return c, nil
}

func (c census) hasLostMajority() bool { return c.includesMajority(slices.Concat(c.wiped, c.removed)) }

// mayHaveLostMajority assumes that the silent nodes have lost their disks. A topology change need not wait for absent members,
// though. The removed replicas of their partitions stay in the layout, so their own review will count those.
func (c census) mayHaveLostMajority() bool {
	isExcused := func(id kv.NodeID) bool { return len(c.wiped)+len(c.damaged) == 0 && c.view.Newest().IsAbsent(id) }
	return c.includesMajority(slices.Concat(c.wiped, c.removed, slices.DeleteFunc(slices.Clone(c.silent), isExcused)))
}

// includesMajority reports whether the nodes and the damaged ones include most replicas of some partition. Only the oldest
// layouts count, because every majority read needs them until the replicas of the newer ones have merged from them.
func (c census) includesMajority(nodes []kv.NodeID) bool {
	for _, layout := range c.view.Roots() {
		for p := range layout.Partitions() {
			owners, lost := layout.Owners(ring.Partition(p)), slices.Concat(nodes, c.damaged[uint16(p)])
			if slices.ContainsFunc(c.factors, func(n int) bool { return isMajorityOf(lost, owners[:min(n, len(owners))]) }) {
				return true
			}
		}
	}
	return false
}

func isMajorityOf(nodes, owners []kv.NodeID) bool {
	count := 0
	for _, id := range owners {
		if slices.Contains(nodes, id) {
			count++
		}
	}
	return 2*count > len(owners)
}

// pauseLinks renews an existing pause too, because a resync that this node has missed may have ended it.
func (m *Manager) pauseLinks(ctx context.Context, name string) error {
	m.cfg.Log.Info("pausing the links of a bucket", zap.String("bucket", name), zap.Error(link.ErrPaused))
	return m.changeLinks(ctx, name, func(l *bucket.Link) { l.Paused = l.Paused.Next(m.cfg.Now()) })
}

func (m *Manager) resumeLinks(ctx context.Context, name string) error {
	if m.cfg.Cluster.SyncTable(ctx); !m.isPaused(name) {
		return nil
	}
	return m.changeLinks(ctx, name, func(l *bucket.Link) { l.Resumed = l.Paused })
}

func (m *Manager) changeLinks(ctx context.Context, name string, change func(*bucket.Link)) error {
	err := m.cfg.Cluster.ChangeTable(func(t bucket.Table) (bucket.Table, error) {
		e, _ := t.Get(name)
		for _, l := range e.Links() {
			change(&l)
			t = t.MergeLink(name, l)
		}
		return t, nil
	})
	m.cfg.Cluster.SyncTable(ctx)
	return err
}

// mergeRound identifies this node's merges for one step of a topology change. A data loss makes the node repeat them.
type mergeRound struct{ pendingView, losses uint64 }

// HasReviewedChange reports whether links allow the topology change with the given pending view to go on. Once the old layout
// is retired, nothing shows which replicas were lost, and their successors form a majority by themselves.
func (m *Manager) HasReviewedChange(pendingView uint64) bool {
	if len(m.cfg.Cluster.Table().Linked()) == 0 || len(m.cfg.Cluster.View().Active()) <= 1 {
		return true
	}
	losses, _ := m.cfg.Losses.CountLosses()
	reviewed := m.reviewedRound.Load()
	return reviewed != nil && *reviewed == mergeRound{pendingView, losses}
}

func (m *Manager) reviewChange(ctx context.Context) (err error) {
	losses, _ := m.cfg.Losses.CountLosses()
	pendingView := m.cfg.Cluster.PendingView().Digest()
	if m.HasReviewedChange(pendingView) || !m.cfg.Cluster.HasMerged(pendingView) { // rule merge-first
		return nil
	}
	for _, name := range m.cfg.Cluster.Table().Linked() {
		err = cmp.Or(err, m.ReviewReplicas(ctx, name))
	}
	if err == nil {
		m.reviewedRound.Store(&mergeRound{pendingView, losses})
	}
	return err
}
