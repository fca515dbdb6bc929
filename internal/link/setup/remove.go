package setup

import (
	"context"
	"errors"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// LinkChange is the result of removing or resyncing links.
type LinkChange struct {
	// Peers names the other clusters of the changed links.
	Peers []string `json:"peers"`
	// Unreached names the nodes of this cluster that will receive the change later.
	Unreached []string `json:"unreached,omitempty"`
	// PeerError says why the peer has not confirmed a removal.
	PeerError string `json:"peer_error,omitempty"`
}

// selectLink finds a link by its peer's name or its ID. peer may be empty if the bucket has only one link.
func (m *Manager) selectLink(ctx context.Context, name, peer string) (bucket.Link, error) {
	m.cfg.Cluster.SyncTable(ctx)
	matches := slices.DeleteFunc(slices.Clone(m.getEntry(name).Links()), func(l bucket.Link) bool {
		return peer != "" && peer != l.Peer && peer != l.ID.String()
	})
	switch {
	case len(matches) == 0:
		return bucket.Link{}, &kv.Error{Code: kv.CodeNotFound, Message: "bucket " + name + " has no such link: see starling link status"}
	case len(matches) > 1:
		return bucket.Link{}, newBadRequest("bucket %s has several links: give a peer or link ID from starling link status", name)
	}
	return matches[0], nil
}

const (
	// Drain waits for up to drainTimeout, but only for connectTimeout if the heartbeats fail.
	drainTimeout, connectTimeout = 30 * time.Second, 5 * time.Second
	// PollInterval separates the status requests of a wait for a link.
	PollInterval = 300 * time.Millisecond
	// WaitRounds is how often in a row such a wait must see all earlier changes delivered. A record that a fallback node hands
	// off during the first round is a new change on its replica.
	WaitRounds = 2
)

// Drain waits until a link has delivered all earlier writes in both directions. It does not wait for a link that never will,
// because it is inactive or was stopped by a rollback.
func (m *Manager) Drain(ctx context.Context, name, peer string) error {
	l, err := m.selectLink(ctx, name, peer)
	roundBegan, rounds := time.Now(), 0
	for began := time.Now(); err == nil && isActiveLink(l); err = deadline.Sleep(ctx, PollInterval) {
		age, s, limit := time.Since(roundBegan), m.findStatus(ctx, l.ID), connectTimeout
		if s.isConnected() {
			s.Incoming, limit = m.fetchPeerProgress(ctx, name, l), drainTimeout
		}
		if s.HasDelivered(age) {
			roundBegan, rounds = time.Now(), rounds+1
		}
		if rounds == WaitRounds || s.CheckRollback() != nil {
			return nil //nolint:nilerr // a rolled-back link sends nothing more, so waiting cannot help
		}
		if time.Since(began) > limit {
			return newRefusal("the link may have unsent writes: see starling link status --wait 10m, or add --force to leave them unsent")
		}
	}
	return err
}

// Remove removes a link without waiting for unsent writes. Unless isLocal is set, it asks the peer to remove the link too. That
// needs a verified heartbeat, because a clone would otherwise remove the link of its original.
func (m *Manager) Remove(ctx context.Context, name, peer string, isLocal bool) (LinkChange, error) {
	l, err := m.selectLink(ctx, name, peer)
	if err != nil {
		return LinkChange{}, err
	}
	mayAnnounce := m.findStatus(ctx, l.ID).isConnected()
	unreached, err := m.removeLink(ctx, name, l, false)
	change := LinkChange{Peers: []string{l.Peer}, Unreached: unreached}
	if err != nil || isLocal {
		return change, err
	}
	if !mayAnnounce {
		change.PeerError = "it was not asked, because the link was not connected"
	} else if err := m.announceRemoval(ctx, name, l); err != nil {
		change.PeerError = DescribeError(err)
	}
	return change, nil
}

func (m *Manager) announceRemoval(ctx context.Context, name string, l bucket.Link) error {
	_, err := m.sendNotice(ctx, name, l, notice{Removed: true}, noticeTimeout)
	if e, isReply := errors.AsType[*kv.Error](err); isReply && e.Code == kv.CodeNoAccess {
		return newRefusal("it does not accept the link's token, so it may have removed the link already")
	}
	return err
}

func (m *Manager) removeLink(ctx context.Context, name string, l bucket.Link, byPeer bool) (unreached []string, err error) {
	l.State = bucket.LinkRemoving
	u := bucket.Unlinking{At: m.getEntry(name).LastUnlinking().At.Next(m.cfg.Now()), Peer: l.Peer, ByPeer: byPeer}
	err = m.cfg.Cluster.ChangeTable(func(t bucket.Table) (bucket.Table, error) { return t.MergeLink(name, l).NoteUnlinking(name, u), nil })
	if err != nil {
		return nil, err
	}
	m.cfg.Log.Info("removing a link", zap.String("bucket", name), zap.String("peer", l.Peer), zap.Bool("by_peer", byPeer))
	return m.finishRemovals(ctx, name)
}

// finishRemovals drops the links of a bucket that all nodes know to be removed. A node that has missed a removal still
// exchanges records with the peer, so the others must keep the restrictions until then.
func (m *Manager) finishRemovals(ctx context.Context, name string) (unreached []string, err error) {
	for _, l := range m.getEntry(name).Links() {
		if l.State != bucket.LinkRemoving {
			continue
		}
		if unreached := m.cfg.Cluster.SyncTable(ctx); len(unreached) > 0 {
			return unreached, nil
		}
		if err := m.cfg.Cluster.ChangeTable(func(t bucket.Table) (bucket.Table, error) { return t.DropLink(name, l.ID), nil }); err != nil {
			return nil, err
		}
		unreached = m.cfg.Cluster.SyncTable(ctx)
	}
	return unreached, nil
}
