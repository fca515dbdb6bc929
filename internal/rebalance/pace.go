package rebalance

import (
	"sync"
	"time"

	"github.com/starling-kv/starling/kv"
)

// intervalPerMember is how much each member adds to the polling interval, so that the leader's message rate
// does not grow with the size of the cluster.
const intervalPerMember = 10 * time.Millisecond

// pollInterval returns how long to wait before polling members again. The interval grows with the time for
// which the change has been stalled. This delays nothing, because a member notifies the leader when it
// becomes ready.
func pollInterval(members int, stalled time.Duration) time.Duration {
	return min(max(selfCheckInterval, time.Duration(members)*intervalPerMember, stalled/32), idleInterval)
}

// waitSet holds the blocking members that have not yet reported that they are ready. It is safe for
// concurrent use.
type waitSet struct {
	mu      sync.Mutex
	waiting map[kv.NodeID]bool
}

// reset replaces the contents of the set with the given blockers.
func (r *waitSet) reset(blockers []Blocker) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.waiting = make(map[kv.NodeID]bool, len(blockers))
	for _, w := range blockers {
		r.waiting[w.Node] = true
	}
}

// remove deletes a member from the set, and reports whether it was the last one.
func (r *waitSet) remove(id kv.NodeID) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.waiting[id] {
		return false
	}
	delete(r.waiting, id)
	return len(r.waiting) == 0
}
