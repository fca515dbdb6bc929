// Package broadcast calls many nodes concurrently, and collects all their replies.
package broadcast

import (
	"context"
	"errors"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// Cluster is one node's knowledge of the others. Its methods must be safe for concurrent use and must not block.
type Cluster interface {
	// ID returns the id of this node.
	ID() kv.NodeID
	// OtherNodes returns the other members, joining nodes and live nodes, sorted by id.
	OtherNodes() []ring.Member
	// Alive reports whether the failure detector considers a node alive.
	Alive(id kv.NodeID) bool
	// WithTimeoutFor extends the timeout for a node nearby according to the given node's distance.
	WithTimeoutFor(ctx context.Context, id kv.NodeID, nearby time.Duration) (context.Context, context.CancelFunc)
}

// maxConcurrentCalls limits how many nodes CallMembers calls at the same time. The calls mostly wait for the network.
const maxConcurrentCalls = 128

// ErrNodeDown is the error for a node that was not called because the failure detector considers it down.
var ErrNodeDown = errors.New("the node appears to be down")

// Reply is the result of a call to one other node: a value or an error.
type Reply[T any] struct {
	From  ring.Member
	Value T
	Err   error
}

// CallOthers runs call concurrently for every other live node, each with the deadline of [Cluster.WithTimeoutFor].
// It returns a reply for every other node, sorted by id. A node that is considered down is not called, and its
// reply holds an error.
func CallOthers[T any](
	ctx context.Context, c Cluster, timeout time.Duration, call func(context.Context, kv.NodeID) (T, error),
) []Reply[T] {
	return CallMembers(c.OtherNodes(), func(id kv.NodeID) (none T, err error) {
		if !c.Alive(id) {
			return none, ErrNodeDown
		}
		ctx, cancel := c.WithTimeoutFor(ctx, id, timeout)
		defer cancel()
		return call(ctx, id)
	})
}

// CallMembers runs call concurrently for the members, so that their round trips do not add up. The replies are
// in the order of the members.
func CallMembers[T any](members []ring.Member, call func(kv.NodeID) (T, error)) []Reply[T] {
	replies := make([]Reply[T], len(members))
	var group errgroup.Group
	group.SetLimit(maxConcurrentCalls)
	for i, m := range members {
		replies[i].From = m
		group.Go(func() error {
			replies[i].Value, replies[i].Err = call(m.ID)
			return nil
		})
	}
	_ = group.Wait() // the goroutines always return nil
	return replies
}

// MemberIDs returns the ids of the members of a view.
func MemberIDs(v ring.View) []kv.NodeID {
	members := v.Members()
	ids := make([]kv.NodeID, len(members))
	for i, m := range members {
		ids[i] = m.ID
	}
	return ids
}
