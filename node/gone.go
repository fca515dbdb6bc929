package node

import (
	"fmt"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/internal/notify"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/badgerengine"
	"github.com/starling-kv/starling/node/transport"
)

// A node that left the layouts, was removed, or was proposed in vain is gone for good: its
// process ends, and its directory goes on as that of a new node.

var errGone = fmt.Errorf("%w: it left the cluster or was removed, or its joining was cancelled", transport.ErrGone)

// renew opens a data directory whose node is gone for good as that of a new one.
func (n *Node) renew(options badgerengine.Options, store storage.Options) error {
	former := n.dir.Identity().Node
	if err := n.dir.Renew(random); err != nil {
		return err
	}
	n.log.Warn("the data directory is of a node that is gone for good: it becomes that of a new one, and what it holds goes into quarantine",
		zap.Stringer("former", former), zap.Stringer("id", n.dir.Identity().Node))
	return n.openCore(options, store)
}

// resolve returns where a node listens. A node that is gone is called no more, unless it is
// one of the [rivals]: another node may listen at its address.
func (n *Node) resolve(id kv.NodeID) (address string, ok bool) {
	if n.Prospects().Gone(id) && len(n.Prospects().RemovedBy(id)) == 0 {
		return "", false
	}
	address, ok = n.gossip.Resolve(id)
	// The member whose lost directory this node replaces is still known at this node's address.
	return address, ok && address != n.peerAt
}

// farewell is how long a node that is gone for good has to hear of it, and to answer
// what it was asked.
const farewell = 2 * time.Second

// partWithGone ends the connections of nodes that are gone for good. A node that has not
// heard that it is gone learns it when it connects again.
func (n *Node) partWithGone() {
	more := make(chan struct{}, 1)
	n.Prospects().OnChange(func() {
		notify.Set(more)
	})
	for {
		select {
		case <-more:
		case <-n.running.Done():
			return
		}
		if deadline.Sleep(n.running, farewell) == nil {
			n.tcp.Review()
		}
	}
}
