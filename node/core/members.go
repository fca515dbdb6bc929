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

// Others is what is believed of the other nodes. Its methods are safe for concurrent
// use and return at once.
type Others interface {
	// Alive reports whether a node seems alive.
	Alive(id kv.NodeID) bool
	// Met returns the members of the view that were ever met, and the other nodes of its
	// cluster that are alive, each as it describes itself.
	Met(v ring.View) []ring.Member
}

// everybody returns the nodes that take requests, by their ids: members, those to come
// included, and other nodes that are alive. Members that were never met are as the layouts
// describe them.
func (c *Core) everybody() []ring.Member {
	ahead := c.prospects.Ahead()
	all := slices.Concat(c.others.Met(ahead), ahead.Members())
	slices.SortStableFunc(all, func(x, y ring.Member) int { return cmp.Compare(x.ID, y.ID) })
	return slices.CompactFunc(all, func(x, y ring.Member) bool { return x.ID == y.ID })
}

// everybodyElse returns everybody but this node.
func (c *Core) everybodyElse() []ring.Member {
	return slices.DeleteFunc(c.everybody(), func(m ring.Member) bool { return m.ID == c.id })
}

// askedAtOnce is how many nodes are asked at the same time.
const askedAtOnce = 16

// errAway is the error of a node that does not seem alive, and so was not asked.
var errAway = errors.New("the node does not seem alive")

// Reply is what another node answered, or why it did not.
type Reply[T any] struct {
	From  ring.Member
	Value T
	Err   error
}

// CallOthers asks all other nodes that seem alive, within a time, and returns an answer for
// each other node, by their ids.
func CallOthers[T any](ctx context.Context, c *Core, within time.Duration, ask func(context.Context, kv.NodeID) (T, error)) []Reply[T] {
	ctx, cancel := context.WithTimeout(ctx, within)
	defer cancel()
	others := c.everybodyElse()
	answers := make([]Reply[T], len(others))
	var asking errgroup.Group
	asking.SetLimit(askedAtOnce)
	for i, m := range others {
		answers[i] = Reply[T]{From: m, Err: errAway}
		if c.others.Alive(m.ID) {
			asking.Go(func() error {
				answers[i].Value, answers[i].Err = ask(ctx, m.ID)
				return nil
			})
		}
	}
	_ = asking.Wait() // none fails
	return answers
}

// NodeName returns the name of a member, or the id of who is none.
func (c *Core) NodeName(id kv.NodeID) string {
	for _, v := range []ring.View{c.views.Current(), c.prospects.Ahead()} {
		if m, ok := v.Member(id); ok {
			return m.Name
		}
	}
	return id.String()
}

func idsOf(v ring.View) []kv.NodeID {
	members := v.Members()
	ids := make([]kv.NodeID, len(members))
	for i, m := range members {
		ids[i] = m.ID
	}
	return ids
}
