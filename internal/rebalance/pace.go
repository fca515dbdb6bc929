package rebalance

import (
	"sync"
	"time"

	"github.com/starling-kv/starling/kv"
)

// perCall is the time that a leader has for each member that it asks, or that asks it:
// so a change costs it no more in a large cluster.
const perCall = 10 * time.Millisecond

// pause is how long to rest before some members are asked again: longer, the longer the
// change came no nearer to its end. Who becomes ready says so itself.
func pause(members int, still time.Duration) time.Duration {
	return min(max(turnEvery, time.Duration(members)*perCall, still/32), restEvery)
}

// roll is the members for whom a change waits, and that have not said since that they
// are ready. It is safe for concurrent use.
type roll struct {
	mu   sync.Mutex
	left map[kv.NodeID]bool
}

// call begins a new roll.
func (r *roll) call(waits []Obstacle) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.left = make(map[kv.NodeID]bool, len(waits))
	for _, w := range waits {
		r.left[w.Node] = true
	}
}

// strike takes a member off the roll, and reports whether it was the last one.
func (r *roll) strike(id kv.NodeID) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.left[id] {
		return false
	}
	delete(r.left, id)
	return len(r.left) == 0
}
