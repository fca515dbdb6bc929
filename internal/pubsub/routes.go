package pubsub

import (
	"sync"
	"time"

	"github.com/starling-kv/starling/kv"
)

// Routes holds the promises that other nodes have made to this one. The zero value is ready, and safe for concurrent use.
type Routes struct {
	mu     sync.Mutex
	byNode map[kv.NodeID]*promise
}

// CanSkip reports whether a node has promised that it has no subscriber for any of the channels.
func (r *Routes) CanSkip(node kv.NodeID, channels *Filter) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	p := r.byNode[node]
	return p != nil && time.Now().Before(p.until) && !p.wanted.overlaps(channels)
}

// BeginRenewal must be called before a node is asked for a promise. It returns the function that accepts the reply,
// or nil if the node's last promise is still valid.
func (r *Routes) BeginRenewal(node kv.NodeID) (accept func(wanted Filter)) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.byNode == nil {
		r.byNode = make(map[kv.NodeID]*promise)
	}
	if r.byNode[node] == nil {
		r.byNode[node] = new(promise)
	}
	p, asked := r.byNode[node], time.Now()
	if asked.Before(p.until) {
		return nil
	}
	return func(wanted Filter) {
		r.mu.Lock()
		defer r.mu.Unlock()
		// If a revocation has overtaken the reply, p is no longer in the map, and this has no effect.
		*p = promise{wanted: wanted, until: asked.Add(PromiseLifetime)}
	}
}

// Revoke ends a node's promises, including those that are still on their way.
func (r *Routes) Revoke(node kv.NodeID) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.byNode, node)
}
