package core

import (
	"slices"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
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

// checkJoined refuses an update of a table if the node has not joined a cluster.
func (c *Core) checkJoined() error {
	if c.pendingLayouts.PendingView().Newest() == nil {
		return &kv.Error{
			Code: kv.CodeNotReady, Outcome: kv.NotApplied,
			Message: "this node has not joined a cluster yet: use another node, or see /readyz?verbose",
		}
	}
	return nil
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
