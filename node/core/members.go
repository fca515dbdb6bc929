package core

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/base/broadcast"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// Discovery tells a core which other nodes exist and which of them are alive. Its methods must be safe for
// concurrent use and must not block.
type Discovery interface {
	// Alive reports whether the failure detector considers a node alive.
	Alive(id kv.NodeID) bool
	// KnownNodes returns the members in v that discovery has ever seen, and the live nodes of the same
	// cluster that are not members. Each entry holds what that node has announced about itself.
	KnownNodes(v ring.View) []ring.Member
}

// allNodes returns every node that may serve requests, sorted by id: members, joining nodes, and other live
// nodes. If gossip has never seen a member, that member's details come from the ring layouts.
func (c *Core) allNodes() []ring.Member {
	ahead := c.pendingLayouts.PendingView()
	all := slices.Concat(c.discovery.KnownNodes(ahead), ahead.Members())
	slices.SortStableFunc(all, func(x, y ring.Member) int { return cmp.Compare(x.ID, y.ID) })
	return slices.CompactFunc(all, func(x, y ring.Member) bool { return x.ID == y.ID })
}

// otherNodes returns allNodes without this node.
func (c *Core) otherNodes() []ring.Member {
	return slices.DeleteFunc(c.allNodes(), func(m ring.Member) bool { return m.ID == c.id })
}

// Reply is the result of a call to one other node: a value or an error.
type Reply[T any] = broadcast.Reply[T]

// CallOthers runs call concurrently for every other live node. See [broadcast.CallOthers].
func CallOthers[T any](ctx context.Context, c *Core, timeout time.Duration, call func(context.Context, kv.NodeID) (T, error)) []Reply[T] {
	return broadcast.CallOthers(ctx, protocolAdapter{c}, timeout, call)
}

// WithTimeoutFor returns a context for calling a node. Its timeout is the one for a node nearby, extended
// according to the node's distance.
func (c *Core) WithTimeoutFor(ctx context.Context, id kv.NodeID, nearby time.Duration) (context.Context, context.CancelFunc) {
	return context.WithTimeout(ctx, deadline.AddDistance(nearby, c.RoundTrip(id)))
}

// RoundTrip returns the network's round-trip time to a node, or 0 if it has not been measured.
func (c *Core) RoundTrip(id kv.NodeID) time.Duration { return c.client.RoundTrip(id) }

// LongestRoundTrip returns the round-trip time to the most distant member.
func (c *Core) LongestRoundTrip() (longest time.Duration) {
	for _, m := range c.views.Current().Members() {
		longest = max(longest, c.RoundTrip(m.ID))
	}
	return longest
}

// NodeName returns the name of a member or a joining node. For any other node it returns the id as text.
func (c *Core) NodeName(id kv.NodeID) string {
	for _, v := range []ring.View{c.views.Current(), c.pendingLayouts.PendingView()} {
		if m, ok := v.Member(id); ok {
			return m.Name
		}
	}
	return id.String()
}
