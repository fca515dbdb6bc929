package core

import (
	"context"
	"errors"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/internal/tablesync"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/membership"
	"github.com/starling-kv/starling/ring"
)

// spreading keeps a table that merges the same on all nodes. The node that changes the table
// tells all others. Besides, each node compares its table with that of another node, at its
// start and every few seconds from then on.
type spreading[T tablesync.Table[T]] struct {
	*Core

	what string // the table is of
	held *membership.Shared[T]
	send func(context.Context, kv.NodeID, tablesync.Word[T]) (tablesync.Word[T], error)
}

const (
	// tellTimeout bounds how long a change waits for a node that seems alive.
	tellTimeout = 2 * time.Second
	// compareEvery is between two comparisons with other nodes. Who is back, or was out of
	// reach, is noticed after returnPoll, and comes at once.
	compareEvery, returnPoll = 10 * time.Second, time.Second
)

// familiar reports whether this node has heard what the others know. One that has just
// come to the cluster has not.
func (c *Core) familiar() bool {
	if !c.unfamiliar.Load() {
		return true
	}
	if !c.admission.Ready() && !c.founded() {
		return false
	}
	c.unfamiliar.Store(false)
	return true
}

// founded reports whether this node was there when its cluster was made: nobody can have
// changed a table before, unless the node has lost its disk since.
func (c *Core) founded() bool {
	newest := c.views.Current().Newest()
	if newest == nil || newest.Version() > 1 || c.opts.Emptied {
		return false
	}
	_, member := newest.Member(c.id)
	return member
}

// Table returns what this node knows, at once.
func (s spreading[T]) Table() T { return s.held.Current() }

// Told implements [peer.Told].
func (s spreading[T]) Told(w tablesync.Word[T]) (tablesync.Word[T], error) {
	if err := s.held.Learn(w.Table); err != nil {
		return tablesync.Word[T]{}, err
	}
	return tablesync.Answer(s.held.Durable(), w), nil
}

// agree has another node and this one know the same, durably.
func (s spreading[T]) agree(ctx context.Context, with kv.NodeID) error {
	known := s.held.Durable()
	reply, err := s.send(ctx, with, tablesync.Word[T]{Digest: known.Digest()})
	if err != nil {
		return err
	}
	if err := s.held.Learn(reply.Table); err != nil {
		return err
	}
	known = s.held.Durable()
	if known.Digest() == reply.Digest {
		return nil
	}
	reply, err = s.send(ctx, with, tablesync.Word[T]{Digest: known.Digest(), Table: known})
	if err != nil {
		return err
	}
	return s.held.Learn(reply.Table)
}

// Run compares what this node knows with one other node after the other, until ctx ends.
func (s spreading[T]) Run(ctx context.Context) {
	next := rota{last: s.id}
	for deadline.Sleep(ctx, returnPoll) == nil {
		m, due := next.turn(s.everybodyElse(), s.others.Alive, time.Now())
		if !due {
			continue
		}
		if err := s.held.Tidy(); err != nil {
			s.world.Log.Debug("a table was not tidied", zap.String("of", s.what), zap.Error(err))
		}
		asking, cancel := context.WithTimeout(ctx, tellTimeout)
		if err := s.agree(asking, m.ID); err != nil {
			s.world.Log.Debug("a table was not compared", zap.String("of", s.what), zap.String("with", m.Name), zap.Error(err))
		}
		cancel()
	}
}

// rota says with whom a node compares next.
type rota struct {
	last kv.NodeID
	at   time.Time
	away map[kv.NodeID]bool // who was not alive when the node looked last
}

// turn returns who is next of the others, which come by their ids: whoever is back, else the
// one after the last, if it is time.
func (r *rota) turn(others []ring.Member, alive func(kv.NodeID) bool, now time.Time) (next ring.Member, due bool) {
	if len(others) == 0 {
		return next, false
	}
	away := make(map[kv.NodeID]bool)
	for _, m := range others {
		switch {
		case !alive(m.ID):
			away[m.ID] = true
		case r.away[m.ID] && !due:
			next, due = m, true
		case r.away[m.ID]:
			away[m.ID] = true // its turn comes when the node looks again
		}
	}
	r.away = away
	if due {
		return next, true
	}
	if now.Sub(r.at) < compareEvery {
		return next, false
	}
	next = others[0]
	if i := slices.IndexFunc(others, func(m ring.Member) bool { return m.ID > r.last }); i >= 0 {
		next = others[i]
	}
	r.last, r.at = next.ID, now
	return next, true
}

// hearing says which of the other nodes have heard of something, by their names.
type hearing struct {
	heard, unheard []string
	late           bool // some of the unheard are alive
}

// tell has all others that are alive know what this node does.
func (s spreading[T]) tell(ctx context.Context) (h hearing) {
	for _, a := range CallOthers(ctx, s.Core, tellTimeout, func(ctx context.Context, id kv.NodeID) (struct{}, error) {
		return struct{}{}, s.agree(ctx, id)
	}) {
		if a.Err == nil {
			h.heard = append(h.heard, a.From.Name)
			continue
		}
		h.unheard, h.late = append(h.unheard, a.From.Name), h.late || !errors.Is(a.Err, errAway)
	}
	slices.Sort(h.heard)
	slices.Sort(h.unheard)
	return h
}

// current has this node hear what the others know, so that a change goes on behind that.
func (s spreading[T]) current(ctx context.Context) (hearing, error) {
	if s.prospects.Ahead().Newest() == nil {
		return hearing{}, &kv.Error{
			Code: kv.CodeNotReady, Outcome: kv.NotApplied,
			Message: "this node does not belong to a cluster yet: ask another, or see /readyz?verbose",
		}
	}
	return s.tell(ctx), nil
}

// TableStatus describes how current the node's bucket and access tables are, shortly after its start.
type TableStatus struct {
	Known       bool // the node has received the tables at some time, or founded the cluster
	Synced      bool // the node has synced the tables with at least one member since its start
	OthersAlive bool // at least one other node appears to be alive
}

// TableStatus reports how current the node's bucket and access tables are.
func (c *Core) TableStatus() TableStatus {
	return TableStatus{
		Known: c.familiar(), Synced: c.admission.told.Load(),
		OthersAlive: slices.ContainsFunc(c.everybodyElse(), func(m ring.Member) bool { return c.others.Alive(m.ID) }),
	}
}
