package node

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/membership"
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

// neighbours are the nodes as gossip knows them. It implements [Others].
type neighbours struct{ *membership.Gossip }

// Met implements [Others].
func (n neighbours) Met(v ring.View) (met []ring.Member) {
	for _, p := range n.Peers() {
		if _, member := v.Member(p.ID); member || p.State == membership.Alive && p.Cluster == v.Cluster() {
			met = append(met, ring.Member{ID: p.ID, Name: p.Name, Address: p.PeerAddress, Zone: p.Zone, Weight: p.Weight})
		}
	}
	return met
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
