package node

import (
	"errors"
	"fmt"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/recovery"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/membership"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/transport"
	"github.com/starling-kv/starling/ring"
)

// ErrHolderAlive says that another node has the name of this one, is no member, and
// still seems to be running: it may have been stopped a moment ago.
var ErrHolderAlive = errors.New("the node that has the name still seems to be alive: its name is free once it is down")

// yield ends this process, which the other nodes do not take for the node.
func (n *Node) yield(why error) {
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
	over, goesOn := errors.AsType[*takeOverError](failed)
	taken, ok := errors.AsType[*membership.IdentityError](failed)
	switch {
	case !goesOn && (!n.cfg.RejoinEmpty || !ok || taken.ID == taken.HeldBy):
		return failed
	case !n.wasEmpty:
		return fmt.Errorf("%w: %s is not empty, and only an empty directory can take the place of another", failed, n.cfg.Dir)
	case !goesOn && taken.Alive:
		return fmt.Errorf("%w: %w", ErrHolderAlive, failed)
	case !goesOn && n.cfg.sharesName():
		n.log.Info("the data directory is empty: this node is to replace the member of its name", zap.Stringer("member", taken.HeldBy))
		return nil
	case !goesOn:
		over = &takeOverError{taken.HeldBy, "its name is too long for two nodes to share it"}
	}
	dir, err := storage.OpenDir(n.cfg.Dir, n.cfg.Name, random)
	if err != nil {
		return err
	}
	n.log.Info("the data directory was empty: this node goes on as the member of its name, and fetches what it lost",
		zap.Stringer("id", over.id), zap.String("why", over.why))
	return errors.Join(dir.TakeOver(over.id), dir.Close())
}

// sharesName reports whether the node may have a name that a member has, until it has
// replaced that one.
func (c Config) sharesName() bool { return c.RejoinEmpty && len(c.Name) <= membership.MaxShared }

// namesake returns the member that has the name of this node, and is another one. Who is
// gone for good is none.
func (n *Node) namesake() (ring.Member, bool) {
	for _, m := range n.Prospects().Present().Members() {
		if m.Name == n.cfg.Name && m.ID != n.ID() {
			return m, true
		}
	}
	return ring.Member{}, false
}

// comes reports whether this node is a member, or is to be one.
func (n *Node) comes() bool {
	_, is := n.Prospects().Ahead().Member(n.ID())
	return is
}

// sharing reports whether this node goes by a name that a member has: it is about to
// replace that one, or its data directory is empty and allows that.
func (n *Node) sharing() (bool, error) {
	_, taken := n.namesake()
	switch {
	case !taken || len(n.cfg.Name) > membership.MaxShared:
		return false, nil
	case n.comes():
		return true, nil
	case !n.cfg.RejoinEmpty:
		return false, nil
	}
	return n.Store().Empty()
}
