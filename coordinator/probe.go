package coordinator

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/kv"
)

// fetchAside asks nodes at once, for no request: nobody waits for the answers. It calls done with
// all of them, in the order of the nodes, unless the coordinator has closed. done must return at once.
func (c *Coordinator) fetchAside(nodes []kv.NodeID, req FetchRequest, timeout time.Duration, done func([]reply)) {
	if len(nodes) == 0 || !c.begin() {
		return
	}
	ctx, cancel := context.WithTimeout(c.base, timeout)
	replies := make([]reply, len(nodes))
	var open atomic.Int64
	open.Store(int64(len(nodes)))
	begun := time.Now()
	finish := func() {
		done(replies)
		cancel()
		c.running.Done()
	}
	for i, id := range nodes {
		c.Replicas.Fetch(ctx, id, req, func(got FetchReply, err error) {
			replies[i] = reply{FetchReply: got, from: id, owner: id, took: time.Since(begun), err: err}
			if open.Add(-1) == 0 {
				finish()
			}
		})
	}
}

// probe asks a node that reads avoid because it is slow, so that it is seen when
// it has recovered. No request waits for it: only how long it takes counts.
func (c *Coordinator) probe(p plan, key kv.Key, id kv.NodeID) {
	if !c.hedges.spend(1) {
		return
	}
	c.stats.probes.Add(1)
	c.fetchAside([]kv.NodeID{id}, FetchRequest{Fence: p.fence(), Key: key}, lateAfter, func(replies []reply) {
		c.latencies.observe(id, replies[0].took, replies[0].err == nil)
	})
}

// PeerLatencies returns the 98th percentile of the time that each node takes to
// answer a read, as this node believes it to be: at least 10 microseconds and at
// most 100 milliseconds.
func (c *Coordinator) PeerLatencies() map[kv.NodeID]time.Duration { return c.latencies.believed() }
