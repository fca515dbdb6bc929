package node

import (
	"context"
	"sync"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/kv"
)

// A bucket with [kv.GroupSlot] may be created only if no member runs release 0.3. Redis clients create one with their
// first command, perhaps while a member is down. So a node asks the members early, and remembers their replies.

// upgradedMembers is the set of members that ran a later release than 0.3 when they last replied. The zero value is
// empty, and safe for concurrent use.
type upgradedMembers struct{ ids sync.Map }

func (u *upgradedMembers) has(id kv.NodeID) bool {
	_, has := u.ids.Load(id)
	return has
}

// askRelease reports whether a member runs a later release than 0.3, and whether it knows that all do. If the member
// cannot be reached, its last reply counts.
func (c *Core) askRelease(ctx context.Context, member kv.NodeID) (upgraded, all bool, err error) {
	upgraded, all, err = c.client.Takes(ctx, member, kv.SchemaLarge)
	switch {
	case err != nil && c.upgraded.has(member):
		return true, false, nil
	case upgraded:
		c.upgraded.ids.Store(member, true)
	case err == nil:
		c.upgraded.ids.Delete(member)
	}
	return upgraded, all, err
}

// knowsAllUpgraded reports whether this node's disk shows that no member runs release 0.3.
func (c *Core) knowsAllUpgraded() bool {
	return c.store.Takes(kv.SchemaLarge) || c.properties.Current().HasSlots()
}

// allowSlots returns nil if all members can store a bucket with [kv.GroupSlot], and [bucket.ErrOldMember] if one cannot.
// Any other error means that this is not known.
func (c *Core) allowSlots(ctx context.Context) error {
	old := false
	err := c.allCan(ctx, ability{
		what: "new buckets whose names end in " + kv.GroupSlot, taken: c.knowsAllUpgraded,
		take: func() error { return nil }, // the bucket itself is the record
		ask: func(ctx context.Context, member kv.NodeID) (able, taken bool, err error) {
			able, taken, err = c.askRelease(ctx, member)
			old = old || err == nil && !able
			return able, taken, err
		},
	})
	if err != nil && old {
		return bucket.ErrOldMember
	}
	return err
}

// LearnReleases asks members for their release, until the disk shows that all are upgraded or ctx ends.
func (c *Core) LearnReleases(ctx context.Context) {
	for !c.knowsAllUpgraded() && deadline.Sleep(ctx, returnPoll) == nil {
		CallOthers(ctx, c, askWithin, func(ctx context.Context, id kv.NodeID) (upgraded bool, err error) {
			if upgraded = c.upgraded.has(id); !upgraded {
				upgraded, _, err = c.askRelease(ctx, id)
			}
			return upgraded, err
		})
	}
}

// IsUpgraded reports whether a member ran a later release than 0.3 when it last replied to this node.
func (c *Core) IsUpgraded(member kv.NodeID) bool { return c.upgraded.has(member) }
