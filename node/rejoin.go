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

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/internal/recovery"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/membership"
	"github.com/starling-kv/starling/node/storage/datadir"
	"github.com/starling-kv/starling/node/transport"
	"github.com/starling-kv/starling/ring"
)

// ErrHolderAlive means that another running node has this node's name. That node is known through gossip, but
// has not joined the ring. Gossip takes a while to notice a stopped node, so a later retry may succeed.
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

// takeOverError tells the caller to restart this node under the id of a lost member. An empty node normally
// replaces the member of the same name by joining with a new id. If that is impossible, the node stops with
// this error, and [Node.Rejoin] stores the member's id in the data directory.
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
// If RejoinEmpty is set and the data directory was empty, Rejoin returns nil. The caller should then start
// the node again with the same configuration. The node replaces the member of the same name in one of two
// ways:
//
//   - If the members can change the ring layout, the node joins with a new id.
//   - Otherwise the node takes over the member's id. The cluster then knows that the member's data is lost,
//     and reads do not count the node until it has caught up from the other replicas.
//
// If the name belongs to a live node that is not a member, the error matches [ErrHolderAlive]. A standby that was
// promoted must start again too, so Rejoin returns nil. Any other error is returned unchanged.
func (n *Node) Rejoin(failed error) error {
	takeOver, mustTakeOver := errors.AsType[*takeOverError](failed)
	conflict, ok := errors.AsType[*membership.IdentityError](failed)
	switch {
	case errors.Is(failed, errPromoted):
		return n.closeErr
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

// mayShareName reports whether the node may start although a member already has its name. Names are normally
// unique. The exception is an empty node that replaces a member whose disk was lost (RejoinEmpty): the two
// share a name until the replacement is complete.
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

// shouldShareName reports whether this node should start as the replacement for a member that has the same
// name. That is the case if the replacement has already begun, or if RejoinEmpty is set and the store is
// empty.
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
	// replaceTimeout limits how long a node with an empty data directory tries to join as a new member in
	// place of a lost one. Joining needs the other members to be up and to agree. After the timeout, the node
	// takes over the lost member's id instead, which needs no change to the ring.
	replaceTimeout = 10 * time.Second
)

// chooseReplaceMode decides how this node should replace a lost member. self is this node's id, and down is
// how long the member has been down. The node can wait, join under its own id, or take over the member's id.
// For a takeover, chooseReplaceMode also returns the reason.
//
// Joining changes the ring layout. That needs a majority of the members, and completes only when all other
// members are up. So a takeover is chosen if joining would stall: if another member is down, or if a
// rebalancing is waiting for the lost member.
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

func (s *replacer) run(ctx context.Context) {
	for deadline.Sleep(ctx, replacePollInterval) == nil {
		if _, member := s.Views().Current().Member(s.ID()); member {
			return
		}
		if err := s.tryReplace(ctx); err != nil {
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
	// Asking the other nodes for their status may bring newer ring layouts, so look up the lost member again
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
