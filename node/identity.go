package node

import (
	"context"
	"errors"
	"fmt"

	"github.com/starling-kv/starling/internal/recovery"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
	"github.com/starling-kv/starling/ring"
)

// turnedAway says in the words of the keeper that a member refused to talk to this
// process, and not only now.
func (c *Core) turnedAway(ctx context.Context, by kv.NodeID, err error) error {
	refused, ok := errors.AsType[*transport.HandshakeError](err)
	switch {
	case !ok || !refused.Remote:
		return err
	case refused.Reason == transport.ReasonRemoved && refused.Proven:
		return errors.Join(err, c.contest(ctx, by, refused.By))
	case refused.Reason == transport.ReasonGone && refused.Proven:
		if unstored := c.prospects.Learn(ring.Prospect{Gone: []kv.NodeID{c.id}}); unstored != nil {
			c.world.Quit(errGone)
		}
		return err
	case refused.Reason == transport.ReasonNotAdmitted:
		return fmt.Errorf("%w, says node %v", recovery.ErrReplaced, by)
	case refused.Reason == transport.ReasonOtherProcess:
		return fmt.Errorf("%w, says node %v: %s", recovery.ErrOtherProcess, by, refused.Text)
	}
	return err
}

// Hello is what this node says of itself to another, its name excepted.
func (c *Core) Hello() transport.Hello {
	id, _ := c.views.Cluster()
	return transport.Hello{
		Cluster: id, Node: c.id, Start: c.store.Starts(), View: c.views.Durable().Digest(),
		Process: c.ledger.Start().Nonce, Tenure: uint64(c.ledger.Tenure()),
	}
}

// Admit refuses a node that is gone for good, or whose data directory was replaced by
// another one. It is asked before anything is said on a connection, at either end.
func (c *Core) Admit(h transport.Hello) error {
	if by := c.prospects.RemovedBy(h.Node); len(by) > 0 {
		return &transport.RemovedError{By: by}
	}
	if c.prospects.Gone(h.Node) {
		return errGone
	}
	if c.ledger.Replaced(h.Node, recovery.Tenure(h.Tenure)) {
		return errReplaced
	}
	return nil
}

var errReplaced = errors.New("its data directory was replaced: another one took its place with --rejoin-empty, and has the node's data now")
