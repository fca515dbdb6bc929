package coordinator

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/kv"
)

// fetchAside asks nodes at once, for no request: nobody waits for the answers. It calls done with
// all of them, in the order of the nodes, unless the coordinator has closed. done must return at once.
func (c *Reader) fetchAside(nodes []kv.NodeID, req FetchRequest, timeout time.Duration, done func([]Reply)) {
	if len(nodes) == 0 || !c.BeginWork() {
		return
	}
	ctx, cancel := context.WithTimeout(c.Lifetime, timeout)
	replies := make([]Reply, len(nodes))
	var open atomic.Int64
	open.Store(int64(len(nodes)))
	begun := time.Now()
	finish := func() {
		done(replies)
		cancel()
		c.EndWork()
	}
	for i, id := range nodes {
		c.Replicas.Fetch(ctx, id, req, func(got FetchReply, err error) {
			replies[i] = Reply{FetchReply: got, From: id, Owner: id, took: time.Since(begun), Err: err}
			if open.Add(-1) == 0 {
				finish()
			}
		})
	}
}

// Probe asks a node that reads avoid because it is slow, so that it is seen when
// it has recovered. No request waits for it: only how long it takes counts.
func (c *Reader) Probe(p Plan, key kv.Key, id kv.NodeID) {
	if !c.HedgeBudget.Spend(1) {
		return
	}
	c.Counters.Probes.Add(1)
	c.fetchAside([]kv.NodeID{id}, FetchRequest{Fence: FenceOf(p), Key: key}, MaxRescueDelay, func(replies []Reply) {
		c.Latencies.Observe(id, replies[0].took, replies[0].Err == nil)
	})
}

// PeerLatencies returns the 98th percentile of the time that each node takes to
// answer a read, as this node believes it to be: at least 10 microseconds and at
// most 100 milliseconds.
func (c *Pool) PeerLatencies() map[kv.NodeID]time.Duration { return c.Latencies.snapshot() }
