package node

import (
	"go.uber.org/zap"

	"github.com/starling-kv/starling/kv"
)

// A node that is no member takes requests for the members, and holds nothing.

// startOver puts into quarantine what a node holds that was to be a member, and is not
// to be one any more. Others reap deletes without it from now on: if it joined later with
// what it had copied, deleted values would be back.
func (c *Core) startOver() {
	ahead := c.prospects.Ahead()
	if _, member := ahead.Member(c.id); member || c.prospects.Gone(c.id) || !c.holds(ahead.Partitions()) || c.ledger.Stats().Pending {
		return
	}
	c.world.Log.Info("this node is not to be a member any more: what it has copied goes into quarantine")
	if err := c.ledger.Renew(); err != nil {
		c.world.Log.Error("what was copied cannot be put into quarantine", zap.Error(err))
	}
}

// holds reports whether there are records in any of the partitions.
func (c *Core) holds(partitions int) bool {
	for p := range partitions {
		if c.store.CountBelow(uint16(p), kv.MaxN+1) > 0 {
			return true
		}
	}
	return false
}

// wants reports whether this node is no member and joins by itself.
func (c *Core) wants() bool {
	ahead := c.prospects.Ahead()
	_, member := ahead.Member(c.id)
	return !member && !c.opts.JoinManual && ahead.Newest() != nil
}

// place says what a node that is ready is to the cluster whose id follows.
func (n *Node) place() string {
	_, member := n.Views().Current().Member(n.ID())
	switch {
	case member:
		return "ready, member of cluster "
	case n.shared && n.Options().JoinManual:
		return "ready, takes the place of the member of its name when an operator orders it: cluster "
	case n.shared:
		return "ready, takes the place of the member of its name once that is down: cluster "
	case n.Options().JoinManual:
		return "ready, joins when an operator orders it: cluster "
	}
	return "ready, joins once all members are up: cluster "
}
