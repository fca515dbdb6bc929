// Package health holds the checks that a running node makes of itself and of the other members:
//
//   - [InboundProber] and [OutboundProber] find addresses that cannot be reached.
//   - [LossDetector] finds partitions whose data was lost on all replicas.
//   - [PauseMeter] finds periods in which the process did not run.
//   - [AgreementTracker] finds settings that differ between the members.
//
// Only the last one can refuse a request. The others inform operators and load balancers.
package health

import (
	"context"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/membership"
	"github.com/starling-kv/starling/node/transport"
)

// Cluster is this node's knowledge of the ring layouts and of the distance to other nodes.
type Cluster interface {
	ID() kv.NodeID
	Views() *membership.Views
	PendingLayouts() *membership.PendingLayouts
	WithTimeoutFor(ctx context.Context, id kv.NodeID, nearby time.Duration) (context.Context, context.CancelFunc)
}

// Network adds the connections to other nodes. The checks look them up on use, because the transport is created with their
// handlers, and so after them.
type Network interface {
	Cluster
	Gossip() *membership.Gossip
	Transport() *transport.TCP
}
