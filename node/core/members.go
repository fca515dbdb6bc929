package core

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// Discovery is what is believed of the other nodes. Its methods are safe for concurrent
// use and return at once.
type Discovery interface {
	// Alive reports whether a node seems alive.
	Alive(id kv.NodeID) bool
	// Met returns the members of the view that were ever met, and the other nodes of its
	// cluster that are alive, each as it describes itself.
	Met(v ring.View) []ring.Member
}

// allNodes returns the nodes that take requests, by their ids: members, those to come
// included, and other nodes that are alive. Members that were never met are as the layouts
// describe them.
func (c *Core) allNodes() []ring.Member {
	ahead := c.pendingLayouts.Ahead()
	all := slices.Concat(c.discovery.Met(ahead), ahead.Members())
	slices.SortStableFunc(all, func(x, y ring.Member) int { return cmp.Compare(x.ID, y.ID) })
	return slices.CompactFunc(all, func(x, y ring.Member) bool { return x.ID == y.ID })
}

// otherNodes returns everybody but this node.
func (c *Core) otherNodes() []ring.Member {
	return slices.DeleteFunc(c.allNodes(), func(m ring.Member) bool { return m.ID == c.id })
}

// maxConcurrentCalls is how many nodes are asked at the same time.
const maxConcurrentCalls = 16

// errNodeDown is the error of a node that does not seem alive, and so was not asked.
var errNodeDown = errors.New("the node does not seem alive")

// Reply is what another node answered, or why it did not.
type Reply[T any] struct {
	From  ring.Member
	Value T
	Err   error
}

// CallOthers asks all other nodes that seem alive, within a time, and returns an answer for
// each other node, by their ids.
func CallOthers[T any](ctx context.Context, c *Core, timeout time.Duration, call func(context.Context, kv.NodeID) (T, error)) []Reply[T] {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	others := c.otherNodes()
	replies := make([]Reply[T], len(others))
	var group errgroup.Group
	group.SetLimit(maxConcurrentCalls)
	for i, m := range others {
		replies[i] = Reply[T]{From: m, Err: errNodeDown}
		if c.discovery.Alive(m.ID) {
			group.Go(func() error {
				replies[i].Value, replies[i].Err = call(ctx, m.ID)
				return nil
			})
		}
	}
	_ = group.Wait() // none fails
	return replies
}

// NodeName returns the name of a member, or the id of who is none.
func (c *Core) NodeName(id kv.NodeID) string {
	for _, v := range []ring.View{c.views.Current(), c.pendingLayouts.Ahead()} {
		if m, ok := v.Member(id); ok {
			return m.Name
		}
	}
	return id.String()
}

func memberIDs(v ring.View) []kv.NodeID {
	members := v.Members()
	ids := make([]kv.NodeID, len(members))
	for i, m := range members {
		ids[i] = m.ID
	}
	return ids
}
