package node

import (
	"context"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// succession is how a node whose data directory was empty comes to the place of the
// member of its name, which is down.
type succession uint8

const (
	// succeedLater: some members may only be starting, or another node comes first.
	succeedLater succession = iota
	// succeedAnew: the members replace the lost one by this node, under its own id.
	succeedAnew
	// succeedAs: the node goes on under the id of the lost one, and the layout stays as
	// it is.
	succeedAs
)

const (
	succeedEvery = time.Second
	// succeedPatience is how long others that are down may take to start, and members to
	// agree.
	succeedPatience = 10 * time.Second
)

// succeeds decides how the node self comes to the place of a member that has been down
// for so long, and says why the members do not replace that one. It takes more than half of
// them, and waits for all others: while some are away, or another change waits for the lost
// member, clients are served sooner if the node goes on as that one.
func succeeds(k rebalance.Known, self kv.NodeID, lost ring.Member, down time.Duration) (how succession, why string) {
	if n := nodeOf(k, lost.ID); n.Status != nil {
		return succeedLater, "" // it is not down, whatever gossip says
	}
	members, answer, away := k.View.Ahead(k.Prospect).Members(), 0, ""
	for _, m := range members {
		n, first := nodeOf(k, m.ID), heir(k, m)
		switch {
		case n.Status != nil:
			answer++
		case m.ID == lost.ID:
		case first == 0:
			away = m.Name
		case first < self:
			return succeedLater, ""
		}
	}
	switch {
	case len(k.View.Ahead(k.Prospect).Active()) > 1:
		return succeedAs, "another change of the layout is under way"
	case away != "" && down < succeedPatience:
		return succeedLater, ""
	case away != "":
		return succeedAs, away + " is down, too"
	case 2*answer <= len(members):
		return succeedAs, fmt.Sprintf("%d of %d members answer, and more than half must agree to replace one", answer, len(members))
	}
	return succeedAnew, ""
}

// nodeOf returns what is known of a node, which is nothing if it was not asked.
func nodeOf(k rebalance.Known, id kv.NodeID) (n rebalance.Node) {
	if at := slices.IndexFunc(k.All, func(n rebalance.Node) bool { return n.ID == id }); at >= 0 {
		n = k.All[at]
	}
	return n
}

// heir returns the node that is about to take the place of a member of its name, 0 if there
// is none.
func heir(k rebalance.Known, m ring.Member) kv.NodeID {
	for _, n := range k.All {
		if n.Name == m.Name && n.ID != m.ID && n.Status != nil && n.Status.Wants {
			return n.ID
		}
	}
	return 0
}

// successor has a node that shares its name with a member take the place of that one, once
// it is down. It goes on until the node is a member.
type successor struct {
	orders

	down    time.Time // since when the member is; zero: it is not, as far as is known
	refused time.Time // since when the members refuse to replace it; zero: they do not
	said    string    // what was logged last
}

func (s *successor) run() {
	for deadline.Sleep(s.running, succeedEvery) == nil {
		if _, member := s.Views().Current().Member(s.ID()); member {
			return
		}
		if err := s.turn(s.running); err != nil {
			s.gossip.Yield(err)
			return
		}
	}
}

// turn does what is to be done for the moment. An error ends this node, which then goes on
// as the lost member.
func (s *successor) turn(ctx context.Context) error {
	if _, down := s.lost(); !down {
		return nil
	}
	known := s.Survey(ctx) // all know the same then
	lost, down := s.lost()
	if !down {
		return nil
	}
	how, why := succeeds(known, s.ID(), lost, time.Since(s.down))
	if how == succeedAnew {
		err := s.order(ctx, known, lost)
		if err == nil {
			s.refused = time.Time{}
			return nil
		}
		s.say("the members do not replace the lost one yet", zap.Error(err))
		if s.refused.IsZero() {
			s.refused = time.Now()
		}
		if time.Since(s.refused) > succeedPatience {
			how, why = succeedAs, "the members do not replace it: "+err.Error()
		}
	}
	if how == succeedAs && ctx.Err() == nil {
		return &takeOverError{lost.ID, why}
	}
	return nil
}

// lost returns the member in whose place this node is to come, if that one is down.
func (s *successor) lost() (ring.Member, bool) {
	m, shared := s.namesake()
	if !shared || s.comes() {
		return m, false
	}
	if s.gossip.Alive(m.ID) || s.gossip.Alone() { // no other node would know that the member is alive
		s.down = time.Time{}
		s.say("waiting until the other nodes see that the member of this name is down", zap.Stringer("member", m.ID))
		return m, false
	}
	if s.down.IsZero() {
		s.down = time.Now()
	}
	return m, true
}

// order has a member replace the lost one by this node, if that one does not answer it
// either.
func (s *successor) order(ctx context.Context, known rebalance.Known, lost ring.Member) error {
	at := slices.IndexFunc(known.All, func(n rebalance.Node) bool {
		_, member := known.View.Member(n.ID)
		return member && n.Status != nil
	})
	if at < 0 {
		return nil // it answered a moment ago
	}
	target := "/change?" + url.Values{"order": {string(rebalance.OrderReplace)}, "nodes": {lost.Name}}.Encode()
	var plan rebalance.Plan
	if err := s.askOperators(ctx, known.All[at].ID, http.MethodGet, target, &plan); err != nil {
		return err
	}
	if !slices.Contains(plan.Lost, lost.Name) {
		s.say("a member reaches the member of this name", zap.String("member", known.All[at].Name))
		return nil
	}
	s.log.Info("the members replace the lost member of this name by this node", zap.Stringer("lost", lost.ID), zap.String("plan", plan.Title))
	return s.askOperators(ctx, known.All[at].ID, http.MethodPost, target+"&basis="+plan.Basis, nil)
}

// say logs what is new.
func (s *successor) say(what string, fields ...zap.Field) {
	if what != s.said {
		s.said = what
		s.log.Info(what, fields...)
	}
}
