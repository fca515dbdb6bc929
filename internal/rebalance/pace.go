package rebalance

import (
	"sync"
	"time"

	"github.com/starling-kv/starling/kv"
)

// intervalPerMember is how much each member adds to the polling interval, so that the leader's message rate
// does not grow with the size of the cluster.
const perCall = 10 * time.Millisecond

// pollInterval returns how long to wait before polling members again. The interval grows with the time for
// which the change has been stalled. This delays nothing, because a member notifies the leader when it
// becomes ready.
func pause(members int, still time.Duration) time.Duration {
	return min(max(turnEvery, time.Duration(members)*perCall, still/32), restEvery)
}

// waitSet holds the blocking members that have not yet reported that they are ready. It is safe for
// concurrent use.
type roll struct {
	mu   sync.Mutex
	left map[kv.NodeID]bool
}

// reset replaces the contents of the set with the given blockers.
func (r *roll) call(waits []Obstacle) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.left = make(map[kv.NodeID]bool, len(waits))
	for _, w := range waits {
		r.left[w.Node] = true
	}
}

// remove deletes a member from the set, and reports whether it was the last one.
func (r *roll) strike(id kv.NodeID) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.left[id] {
		return false
	}
	delete(r.left, id)
	return len(r.left) == 0
}
