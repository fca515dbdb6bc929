package setup

import (
	"context"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// Resync makes the active links of a bucket offer all records again, in both directions. It fails if a peer has not confirmed,
// because only the peer can refill what this cluster has lost. It also ends a pause of this cluster, but not one of the peer.
func (m *Manager) Resync(ctx context.Context, name string) (change LinkChange, failure error) {
	for _, l := range m.getEntry(name).Links() {
		if l.State != bucket.LinkActive {
			continue
		}
		if err := m.findStatus(ctx, l.ID).CheckRollback(); err != nil {
			failure = err
			continue
		}
		if err := m.resumeLinks(ctx, name); err != nil {
			return change, err
		}
		unreached, err := m.countResync(ctx, name, l.ID)
		if err != nil {
			return change, err
		}
		change.Peers, change.Unreached = append(change.Peers, l.Peer), unreached
		if _, err := m.sendNotice(ctx, name, l, notice{Resync: true}, noticeTimeout); err != nil {
			failure = newRefusal("%s has not confirmed that it sends again (%s): repeat the command", l.Peer, DescribeError(err))
		}
	}
	if len(change.Peers) == 0 && failure == nil {
		return change, &kv.Error{Code: kv.CodeNotFound, Message: "bucket " + name + " has no active link: see starling link status"}
	}
	return change, failure
}

// countResync voids the positions of this cluster's nodes.
func (m *Manager) countResync(ctx context.Context, name string, id bucket.LinkID) (unreached []string, err error) {
	m.cfg.Cluster.SyncTable(ctx)
	err = m.cfg.Cluster.ChangeTable(func(t bucket.Table) (bucket.Table, error) {
		e, _ := t.Get(name)
		l, exists := e.FindLink(id)
		if !exists {
			return t, errSuperseded
		}
		l.Resyncs++
		return t.MergeLink(name, l), nil
	})
	return m.cfg.Cluster.SyncTable(ctx), err
}
