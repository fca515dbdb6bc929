package node

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/internal/recovery"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/membership"
	"github.com/starling-kv/starling/node/storage/datadir"
	"github.com/starling-kv/starling/node/transport"
	"github.com/starling-kv/starling/ring"
)

// ErrHolderAlive says that another node has the name of this one, is no member, and
// still seems to be running: it may have been stopped a moment ago.
var ErrHolderAlive = errors.New("the node that has the name still seems to be alive: its name is free once it is down")

// quitWithRemedy ends this process, which the other nodes do not take for the node.
func (n *Node) quitWithRemedy(why error) {
	remedy := "stop that one first; or, if %s is a copy of its data directory, start this node with an empty one and another name"
	if errors.Is(why, recovery.ErrReplaced) {
		remedy = "%s never serves as this node again: start the node with the later directory, " +
			"or, if that is lost too, with an empty one and --rejoin-empty"
	}
	if errors.Is(why, transport.ErrGone) {
		remedy = "started again it is a new node: what %s holds goes into quarantine, and starling cluster join has it join"
	}
	n.gossip.Yield(fmt.Errorf("node %s ends: %w; "+remedy, n.cfg.Name, why, n.cfg.Dir))
}

// takeOverError ends a node that cannot replace the member of its name: it is to go on as
// that member.
type takeOverError struct {
	id  kv.NodeID
	why string
}

func (e *takeOverError) Error() string {
	return fmt.Sprintf("this node goes on as node %s, whose data directory was lost: %s", e.id, e.why)
}

// Rejoin goes on after a node ended because its name belongs to another one, which failed
// says. It returns nil if the node can be started again, with the same configuration, since
// its data directory is empty and the configuration allows it to take the place of a member:
// under its new id, if the members can change the layout (see succession), else under that of
// the member. What its disk held is known to be gone then: it is not counted by readers
// until it has everything from the other owners.
//
// While the name is that of a live node that is no member, the error matches
// [ErrHolderAlive]. Any other error is returned as it is. n must have been closed.
func (n *Node) Rejoin(failed error) error {
	takeOver, mustTakeOver := errors.AsType[*takeOverError](failed)
	conflict, ok := errors.AsType[*membership.IdentityError](failed)
	switch {
	case !mustTakeOver && (!n.cfg.RejoinEmpty || !ok || conflict.ID == conflict.HeldBy):
		return failed
	case !n.wasEmpty:
		return fmt.Errorf("%w: %s is not empty, and only an empty directory can take the place of another", failed, n.cfg.Dir)
	case !mustTakeOver && conflict.Alive:
		return fmt.Errorf("%w: %w", ErrHolderAlive, failed)
	case !mustTakeOver && n.cfg.mayShareName():
		n.log.Info("the data directory is empty: this node is to replace the member of its name", zap.Stringer("member", conflict.HeldBy))
		return nil
	case !mustTakeOver:
		takeOver = &takeOverError{conflict.HeldBy, "its name is too long for two nodes to share it"}
	}
	dir, err := datadir.OpenDir(n.cfg.Dir, n.cfg.Name, randomUint64)
	if err != nil {
		return err
	}
	n.log.Info("the data directory was empty: this node goes on as the member of its name, and fetches what it lost",
		zap.Stringer("id", takeOver.id), zap.String("why", takeOver.why))
	return errors.Join(dir.TakeOver(takeOver.id), dir.Close())
}

// mayShareName reports whether the node may have a name that a member has, until it has
// replaced that one.
func (c Config) mayShareName() bool { return c.RejoinEmpty && len(c.Name) <= membership.MaxShared }

// findNamesake returns the member that has the name of this node, and is another one. Who is
// gone for good is none.
func (n *Node) findNamesake() (ring.Member, bool) {
	for _, m := range n.PendingLayouts().Present().Members() {
		if m.Name == n.cfg.Name && m.ID != n.ID() {
			return m, true
		}
	}
	return ring.Member{}, false
}

// isMemberOrJoining reports whether this node is a member, or is to be one.
func (n *Node) isMemberOrJoining() bool {
	_, is := n.PendingLayouts().Ahead().Member(n.ID())
	return is
}

// shouldShareName reports whether this node goes by a name that a member has: it is about to
// replace that one, or its data directory is empty and allows that.
func (n *Node) shouldShareName() (bool, error) {
	_, taken := n.findNamesake()
	switch {
	case !taken || len(n.cfg.Name) > membership.MaxShared:
		return false, nil
	case n.isMemberOrJoining():
		return true, nil
	case !n.cfg.RejoinEmpty:
		return false, nil
	}
	return n.Store().Empty()
}

// replaceMode is how a node whose data directory was empty comes to the place of the
// member of its name, which is down.
type replaceMode uint8

const (
	// replaceLater: some members may only be starting, or another node comes first.
	replaceLater replaceMode = iota
	// replaceWithNewID: the members replace the lost one by this node, under its own id.
	replaceWithNewID
	// takeOverID: the node goes on under the id of the lost one, and the layout stays as
	// it is.
	takeOverID
)

const (
	replacePollInterval = time.Second
	// replaceTimeout is how long others that are down may take to start, and members to
	// agree.
	replaceTimeout = 10 * time.Second
)

// chooseReplaceMode decides how the node self comes to the place of a member that has been down
// for so long, and says why the members do not replace that one. It takes more than half of
// them, and waits for all others: while some are away, or another change waits for the lost
// member, clients are served sooner if the node goes on as that one.
func chooseReplaceMode(k rebalance.Known, self kv.NodeID, lost ring.Member, down time.Duration) (mode replaceMode, why string) {
	if n := surveyedNode(k, lost.ID); n.Status != nil {
		return replaceLater, "" // it is not down, whatever gossip says
	}
	members, responding, otherDown := k.View.Ahead(k.Prospect).Members(), 0, ""
	for _, m := range members {
		n, first := surveyedNode(k, m.ID), replacementFor(k, m)
		switch {
		case n.Status != nil:
			responding++
		case m.ID == lost.ID:
		case first == 0:
			otherDown = m.Name
		case first < self:
			return replaceLater, ""
		}
	}
	switch {
	case len(k.View.Ahead(k.Prospect).Active()) > 1:
		return takeOverID, "another change of the layout is under way"
	case otherDown != "" && down < replaceTimeout:
		return replaceLater, ""
	case otherDown != "":
		return takeOverID, otherDown + " is down, too"
	case 2*responding <= len(members):
		return takeOverID, fmt.Sprintf("%d of %d members answer, and more than half must agree to replace one", responding, len(members))
	}
	return replaceWithNewID, ""
}

// surveyedNode returns what is known of a node, which is nothing if it was not asked.
func surveyedNode(k rebalance.Known, id kv.NodeID) (n rebalance.Node) {
	if at := slices.IndexFunc(k.All, func(n rebalance.Node) bool { return n.ID == id }); at >= 0 {
		n = k.All[at]
	}
	return n
}

// replacementFor returns the node that is about to take the place of a member of its name, 0 if there
// is none.
func replacementFor(k rebalance.Known, m ring.Member) kv.NodeID {
	for _, n := range k.All {
		if n.Name == m.Name && n.ID != m.ID && n.Status != nil && n.Status.Wants {
			return n.ID
		}
	}
	return 0
}

// replacer has a node that shares its name with a member take the place of that one, once
// it is down. It goes on until the node is a member.
type replacer struct {
	changeService

	downSince    time.Time // since when the member is; zero: it is not, as far as is known
	refusedSince time.Time // since when the members refuse to replace it; zero: they do not
	lastLogged   string    // what was logged last
}

func (s *replacer) run() {
	for deadline.Sleep(s.running, replacePollInterval) == nil {
		if _, member := s.Views().Current().Member(s.ID()); member {
			return
		}
		if err := s.tryReplace(s.running); err != nil {
			s.gossip.Yield(err)
			return
		}
	}
}

// tryReplace does what is to be done for the moment. An error ends this node, which then goes on
// as the lost member.
func (s *replacer) tryReplace(ctx context.Context) error {
	if _, down := s.findLostMember(); !down {
		return nil
	}
	known := s.Survey(ctx) // all know the same then
	lost, down := s.findLostMember()
	if !down {
		return nil
	}
	mode, why := chooseReplaceMode(known, s.ID(), lost, time.Since(s.downSince))
	if mode == replaceWithNewID {
		err := s.requestReplacement(ctx, known, lost)
		if err == nil {
			s.refusedSince = time.Time{}
			return nil
		}
		s.logOnce("the members do not replace the lost one yet", zap.Error(err))
		if s.refusedSince.IsZero() {
			s.refusedSince = time.Now()
		}
		if time.Since(s.refusedSince) > replaceTimeout {
			mode, why = takeOverID, "the members do not replace it: "+err.Error()
		}
	}
	if mode == takeOverID && ctx.Err() == nil {
		return &takeOverError{lost.ID, why}
	}
	return nil
}

// findLostMember returns the member in whose place this node is to come, if that one is down.
func (s *replacer) findLostMember() (ring.Member, bool) {
	m, shared := s.findNamesake()
	if !shared || s.isMemberOrJoining() {
		return m, false
	}
	if s.gossip.Alive(m.ID) || s.gossip.Alone() { // no other node would know that the member is alive
		s.downSince = time.Time{}
		s.logOnce("waiting until the other nodes see that the member of this name is down", zap.Stringer("member", m.ID))
		return m, false
	}
	if s.downSince.IsZero() {
		s.downSince = time.Now()
	}
	return m, true
}

// requestReplacement has a member replace the lost one by this node, if that one does not answer it
// either.
func (s *replacer) requestReplacement(ctx context.Context, known rebalance.Known, lost ring.Member) error {
	at := slices.IndexFunc(known.All, func(n rebalance.Node) bool {
		_, member := known.View.Member(n.ID)
		return member && n.Status != nil
	})
	if at < 0 {
		return nil // it answered a moment ago
	}
	target := "/change?" + url.Values{"order": {string(rebalance.OrderReplace)}, "nodes": {lost.Name}}.Encode()
	var plan rebalance.Plan
	if err := s.callAdminAPI(ctx, known.All[at].ID, http.MethodGet, target, &plan); err != nil {
		return err
	}
	if !slices.Contains(plan.Lost, lost.Name) {
		s.logOnce("a member reaches the member of this name", zap.String("member", known.All[at].Name))
		return nil
	}
	s.log.Info("the members replace the lost member of this name by this node", zap.Stringer("lost", lost.ID), zap.String("plan", plan.Title))
	return s.callAdminAPI(ctx, known.All[at].ID, http.MethodPost, target+"&basis="+plan.Basis, nil)
}

// logOnce logs what is new.
func (s *replacer) logOnce(message string, fields ...zap.Field) {
	if message != s.lastLogged {
		s.lastLogged = message
		s.log.Info(message, fields...)
	}
}
