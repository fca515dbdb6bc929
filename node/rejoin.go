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

// ErrHolderAlive means that this node's name is in use by another node that is not a member and still appears
// to be alive. That node may have been stopped only a moment ago.
var ErrHolderAlive = errors.New("another node with this name still appears to be alive: the name becomes free once that node is down")

// quitWithRemedy makes [Node.Wait] return the given error, which says why the other nodes reject this
// process. It adds advice for the operator to the error.
func (n *Node) quitWithRemedy(why error) {
	remedy := "stop the other process first; if %s is a copy of its data directory, start this node with an empty directory and another name"
	if errors.Is(why, recovery.ErrReplaced) {
		remedy = "%s can never be used for this node again: start the node with the newer directory, " +
			"or, if that is lost too, with an empty one and --rejoin-empty"
	}
	if errors.Is(why, transport.ErrGone) {
		remedy = "after a restart it is a new node: the records in %s go to quarantine, and starling cluster join adds it to the cluster"
	}
	n.gossip.Yield(fmt.Errorf("node %s is exiting: %w; "+remedy, n.cfg.Name, why, n.cfg.Dir))
}

// takeOverError is the error with which an empty node stops if it cannot replace the lost member of the same
// name under its own id. [Node.Rejoin] then gives the node that member's id, to use after a restart.
type takeOverError struct {
	id  kv.NodeID
	why string
}

func (e *takeOverError) Error() string {
	return fmt.Sprintf("this node takes over the id of node %s, whose data directory was lost: %s", e.id, e.why)
}

// Rejoin prepares a restart after the node has stopped because another node has its name. failed is the error
// from [Node.Wait], and n must have been closed.
//
// Rejoin returns nil if the node can be started again with the same configuration. That requires an empty
// data directory and RejoinEmpty. The node then replaces the member of the same name: under its own new id if
// the members can change the layout, and otherwise under the member's id. In that case the cluster knows that
// the member's data is lost, and reads do not count the node until it has caught up from the other replicas.
//
// If the name belongs to a live node that is not a member, the error matches [ErrHolderAlive]. Any other
// error is returned unchanged.
func (n *Node) Rejoin(failed error) error {
	takeOver, mustTakeOver := errors.AsType[*takeOverError](failed)
	conflict, ok := errors.AsType[*membership.IdentityError](failed)
	switch {
	case !mustTakeOver && (!n.cfg.RejoinEmpty || !ok || conflict.ID == conflict.HeldBy):
		return failed
	case !n.wasEmpty:
		return fmt.Errorf("%w: %s is not empty, and only an empty directory can replace a lost one", failed, n.cfg.Dir)
	case !mustTakeOver && conflict.Alive:
		return fmt.Errorf("%w: %w", ErrHolderAlive, failed)
	case !mustTakeOver && n.cfg.mayShareName():
		n.log.Info("the data directory is empty: this node will replace the member of the same name", zap.Stringer("member", conflict.HeldBy))
		return nil
	case !mustTakeOver:
		takeOver = &takeOverError{conflict.HeldBy, "its name is too long for two nodes to share it"}
	}
	dir, err := datadir.Open(n.cfg.Dir, n.cfg.Name, randomUint64)
	if err != nil {
		return err
	}
	n.log.Info("the data directory was empty: this node takes over the id of the member of the same name and fetches its data",
		zap.Stringer("id", takeOver.id), zap.String("why", takeOver.why))
	return errors.Join(dir.TakeOver(takeOver.id), dir.Close())
}

// mayShareName reports whether the configuration allows the node to use a member's name until it has replaced
// that member.
func (c Config) mayShareName() bool {
	return c.RejoinEmpty && len(c.Name) <= membership.MaxSharedNameLen
}

// findNamesake returns the other member that has the same name as this node. It ignores removed members.
func (n *Node) findNamesake() (ring.Member, bool) {
	for _, m := range n.PendingLayouts().ActiveView().Members() {
		if m.Name == n.cfg.Name && m.ID != n.ID() {
			return m, true
		}
	}
	return ring.Member{}, false
}

// isMemberOrJoining reports whether this node is a cluster member, or is in a proposed ring layout that would
// make it one.
func (n *Node) isMemberOrJoining() bool {
	_, is := n.PendingLayouts().PendingView().Member(n.ID())
	return is
}

// shouldShareName reports whether this node starts under a name that a member also has. It does so if it is
// already replacing that member, or if RejoinEmpty is set and the store is empty.
func (n *Node) shouldShareName() (bool, error) {
	_, taken := n.findNamesake()
	switch {
	case !taken || len(n.cfg.Name) > membership.MaxSharedNameLen:
		return false, nil
	case n.isMemberOrJoining():
		return true, nil
	case !n.cfg.RejoinEmpty:
		return false, nil
	}
	return n.Store().Empty()
}

// replaceMode is the way in which a node with an empty data directory replaces the lost member of the same
// name.
type replaceMode uint8

const (
	// replaceLater means to wait before replacing the lost member, because some members may still be
	// starting, or because another replacement goes first.
	replaceLater replaceMode = iota
	// replaceWithNewID means that the node joins with its own id, and the ring layout changes to put it in
	// the lost member's place.
	replaceWithNewID
	// takeOverID means that the node restarts with the lost member's id, so the ring layout does not change.
	takeOverID
)

const (
	replacePollInterval = time.Second
	// replaceTimeout is how long an empty node tries to replace a lost member by joining with its own id.
	// During that time it waits for other members to start, or to accept the replacement. Afterwards it takes
	// over the lost member's id instead.
	replaceTimeout = 10 * time.Second
)

// chooseReplaceMode decides how this node, whose id is self, replaces a member that has been down for the
// given time. It can join with its own id, which changes the ring layout, or take over the member's id. In
// the second case the function also returns why the layout cannot change.
//
// A layout change needs a majority of the members, and completes only when all other members are up. So if
// another member is down, or a rebalancing is waiting for the lost member, taking over the id serves clients
// sooner.
func chooseReplaceMode(k rebalance.ClusterState, self kv.NodeID, lost ring.Member, down time.Duration) (mode replaceMode, why string) {
	if n := surveyedNode(k, lost.ID); n.Status != nil {
		return replaceLater, "" // the member has replied, so it is not down despite what gossip says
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
		return takeOverID, "another rebalancing is in progress"
	case otherDown != "" && down < replaceTimeout:
		return replaceLater, ""
	case otherDown != "":
		return takeOverID, otherDown + " is down, too"
	case 2*responding <= len(members):
		return takeOverID, fmt.Sprintf("only %d of %d members respond, and a replacement needs a majority", responding, len(members))
	}
	return replaceWithNewID, ""
}

// surveyedNode returns a node's entry in the collected cluster state k, or a zero entry if it has none.
func surveyedNode(k rebalance.ClusterState, id kv.NodeID) (n rebalance.Node) {
	if at := slices.IndexFunc(k.All, func(n rebalance.Node) bool { return n.ID == id }); at >= 0 {
		n = k.All[at]
	}
	return n
}

// replacementFor returns the id of the new node that is about to replace the given member, or 0 if there is
// none.
func replacementFor(k rebalance.ClusterState, m ring.Member) kv.NodeID {
	for _, n := range k.All {
		if n.Name == m.Name && n.ID != m.ID && n.Status != nil && n.Status.WantsToJoin {
			return n.ID
		}
	}
	return 0
}

// replacer makes this node replace the member of the same name, once that member is down. It runs until the
// node is a member.
type replacer struct {
	changeService

	downSince    time.Time // when the member was first seen down; zero if it is not down
	refusedSince time.Time // when the members first rejected the replacement; zero if they have not
	lastLogged   string    // the last message that logOnce has logged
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

// tryReplace makes one attempt to replace the lost member with this node. It returns a [takeOverError] if the
// node must restart with that member's id.
func (s *replacer) tryReplace(ctx context.Context) error {
	if _, down := s.findLostMember(); !down {
		return nil
	}
	// Querying the other nodes also updates this node's ring layouts, so look up the lost member again
	// afterward.
	known := s.Survey(ctx)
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
		s.logOnce("the members have not accepted the replacement yet", zap.Error(err))
		if s.refusedSince.IsZero() {
			s.refusedSince = time.Now()
		}
		if time.Since(s.refusedSince) > replaceTimeout {
			mode, why = takeOverID, "the members rejected the replacement: "+err.Error()
		}
	}
	if mode == takeOverID && ctx.Err() == nil {
		return &takeOverError{lost.ID, why}
	}
	return nil
}

// findLostMember returns the member that this node is to replace, and whether that member is down.
func (s *replacer) findLostMember() (ring.Member, bool) {
	m, shared := s.findNamesake()
	if !shared || s.isMemberOrJoining() {
		return m, false
	}
	// A node that sees no other node cannot know whether the member is alive.
	if s.gossip.Alive(m.ID) || s.gossip.Alone() {
		s.downSince = time.Time{}
		s.logOnce("waiting until the other nodes see that the member of the same name is down", zap.Stringer("member", m.ID))
		return m, false
	}
	if s.downSince.IsZero() {
		s.downSince = time.Now()
	}
	return m, true
}

// requestReplacement asks a live member to replace the lost member with this node. It does nothing if the
// live member can still reach the lost one.
func (s *replacer) requestReplacement(ctx context.Context, known rebalance.ClusterState, lost ring.Member) error {
	at := slices.IndexFunc(known.All, func(n rebalance.Node) bool {
		_, member := known.View.Member(n.ID)
		return member && n.Status != nil
	})
	if at < 0 {
		return nil // no member replied to the status request, so try again later
	}
	target := "/change?" + url.Values{"order": {string(rebalance.KindReplace)}, "nodes": {lost.Name}}.Encode()
	var plan rebalance.Plan
	if err := s.callAdminAPI(ctx, known.All[at].ID, http.MethodGet, target, &plan); err != nil {
		return err
	}
	if !slices.Contains(plan.Lost, lost.Name) {
		s.logOnce("another member can still reach the member of the same name", zap.String("member", known.All[at].Name))
		return nil
	}
	s.log.Info("replacing the lost member of the same name with this node", zap.Stringer("lost", lost.ID), zap.String("plan", plan.Title))
	return s.callAdminAPI(ctx, known.All[at].ID, http.MethodPost, target+"&basis="+plan.Basis, nil)
}

// logOnce logs a message unless it is the same as the previous one.
func (s *replacer) logOnce(message string, fields ...zap.Field) {
	if message != s.lastLogged {
		s.lastLogged = message
		s.log.Info(message, fields...)
	}
}
