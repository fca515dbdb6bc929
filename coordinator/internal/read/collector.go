package read

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

// collector makes the calls of a read and waits for them. Its [quorumRead] makes the decisions.
type collector struct {
	*Reader
	quorumRead

	// Calls that outlive the read still use ctx, key and inbox; these never change.
	ctx   context.Context //nolint:containedctx // of the one read
	inbox chan Reply
	own   message.FetchReply // this node's reply
	known atomic.Bool        // own is set, and does not change

	begun []time.Time // the start times of the calls that were made
	heard []Reply     // the buffer for replies
}

// acquireCollector returns an idle collector, or a new one.
func (c *Reader) acquireCollector(ctx context.Context) *collector {
	g, ok := c.collectors.Get().(*collector)
	if !ok {
		g = new(collector)
	}
	g.Reader, g.ctx = c, ctx
	return g
}

// growBuffers makes the buffers large enough for a reply from every node that may be called.
func (g *collector) growBuffers() {
	most := len(g.calls) + len(g.owners) + len(g.fallbacks)
	if cap(g.inbox) < most {
		g.inbox = make(chan Reply, most)
	}
	g.begun, g.Replies, g.collector = slices.Grow(g.begun, most), slices.Grow(g.heard, len(g.calls)), g
}

// release returns the collector for reuse. A collector with outstanding calls is not reused, because their callbacks
// still refer to it.
func (g *collector) release() {
	if g == nil || len(g.Replies) < len(g.begun) { // a read at the home has no collector
		return
	}
	c := g.Reader
	clear(g.Replies)
	*g = collector{inbox: g.inbox, begun: g.begun[:0], heard: g.Replies[:0]}
	c.collectors.Put(g)
}

// Collect reads a key from as many replicas as q needs, and from one more whenever a replica is late or fails. If
// q.Timeout is set, it fails only if a node knows newer layouts, which may name other replicas.
func (c *Reader) Collect(ctx context.Context, p quorum.Plan, q Request) (Result, error) {
	if q.Timeout != nil {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, q.Timeout(ctx))
		defer cancel()
	}
	if q.Under != nil {
		q.Under.Clock, q.Under.ByHome = c.Clock.Now(), q.LocalOnly
	}
	here := c.Locality(p.View)
	var owners []kv.NodeID
	if q.LocalOnly {
		p, q.Need, q.Hedge, q.Floor = p.RestrictTo(c.Self), quorum.One, message.HedgeOff, nil
		owners = []kv.NodeID{c.Self}
	} else {
		owners = c.ReadOrder(p, here)
	}
	if q.Epoch != 0 {
		c.DeferEarlierOwners(p, owners)
	}
	g := c.acquireCollector(ctx)
	asked := g.start(p, q, owners)
	if suspect := c.Latencies.PassOver(g.owners, asked, here.Class); suspect != 0 && q.Hedge == message.HedgeAuto {
		c.Probe(p, q.Key, suspect) //nolint:contextcheck // no request waits for a probe
	}
	c.HedgeBudget.Earn(g.Tally.Need())
	g.growBuffers()
	err := g.run()
	g.observeUnanswered()
	if q.Under != nil {
		c.ObserveClocks(g.Replies)
	}
	if q.Timeout != nil && message.NewerView(p, err) == nil {
		err = nil
	}
	return g.Result, err
}

func (g *collector) run() error {
	a := readTimers{hedgeEvery: g.hedgeDelay(), rescueEvery: fanout.ReplicaDelay(g.ctx)}
	g.sendPending()
	timer := g.AcquireTimer(a.start(time.Now()))
	defer g.ReleaseTimer(timer)
	var gone <-chan struct{} // see [fanout.Pool.WithTimeout]
	for {
		switch g.progress() {
		case quorum.Reached:
			return nil
		case quorum.Lost:
			return g.shortfallError(message.ShortfallCode(g.ctx))
		case quorum.Pending:
		}
		g.sendPending()
		select {
		case r := <-g.inbox:
			g.observeLatency(r)
			if err := g.handleReply(r); err != nil {
				return err
			}
		case <-timer.C:
			now := time.Now()
			if a.rescueDue(now) {
				g.rescueLate()
			} else {
				g.hedgeNow()
			}
			timer.Reset(a.advance(now, g.mayHedge()))
			gone = g.ctx.Done()
		case <-gone:
			if len(g.inbox) == 0 { // replies that arrived in time still count
				g.handleDeadline()
			}
		}
	}
}

// rescueLate handles overdue replies, and counts the additional calls.
func (g *collector) rescueLate() {
	before := len(g.calls)
	g.handleDelay()
	g.Counters.Rescues.Add(uint64(len(g.calls) - before))
}

// hedgeNow calls one more replica, if the hedge budget allows it.
func (g *collector) hedgeNow() {
	if g.mayHedge() && len(g.inbox) == 0 && g.HedgeBudget.Spend(1) {
		g.Counters.Hedges.Add(1)
		g.askNext()
	}
}

// hedgeDelay returns the longest hedge delay among the replicas that are called first.
func (g *collector) hedgeDelay() time.Duration {
	longest := fanout.HedgeFloor
	for _, a := range g.calls {
		if a.node != g.Self {
			longest = max(longest, g.Latencies.HedgeDelay(a.node))
		}
	}
	return longest
}

// sendPending makes the calls that the read has listed since the last time.
func (g *collector) sendPending() {
	for _, a := range g.calls[len(g.begun):] {
		begun := time.Now()
		g.begun = append(g.begun, begun)
		g.sendFetch(a, begun)
	}
}

func (g *collector) sendFetch(a fetchCall, begun time.Time) {
	g.Replicas.Fetch(g.ctx, a.node, g.buildRequest(a, message.FenceOf(g.Plan)), func(got message.FetchReply, err error) {
		full, again := message.FullFence(g.Plan, err)
		if !again {
			g.deliverReply(a, begun, got, err)
			return
		}
		g.Replicas.Fetch(g.ctx, a.node, g.buildRequest(a, full), func(got message.FetchReply, err error) { g.deliverReply(a, begun, got, err) })
	})
}

func (g *collector) buildRequest(a fetchCall, f message.Fence) message.FetchRequest {
	req := message.FetchRequest{
		Fence: f, Key: g.Key, StandIn: g.WithHints || a.node != a.owner, Reap: g.Reap, Under: g.Under.ForNode(a.node == g.Self), Home: g.Epoch,
	}
	if g.known.Load() {
		req.Known = req.DigestToOffer(&g.own)
	}
	return req
}

func (g *collector) deliverReply(a fetchCall, begun time.Time, got message.FetchReply, err error) {
	switch {
	case err != nil:
	case a.node == g.Self:
		g.own = got
		g.known.Store(true)
	case got.Same:
		got.Record = g.own.Record
	}
	g.inbox <- Reply{From: a.node, Owner: a.owner, FetchReply: got, took: time.Since(begun), Err: err}
}

// observeLatency updates a node's latency estimate from its reply.
func (g *collector) observeLatency(r Reply) {
	if r.Err != nil && g.ctx.Err() == nil {
		r.took = max(r.took, fanout.HedgeCap) // a quick failure must not make the node look fast
	}
	g.Latencies.Observe(r.From, r.took, r.Err == nil)
}

// observeUnanswered updates the latency estimates of the nodes that had not replied when the read ended. Their replies
// are ignored.
func (g *collector) observeUnanswered() {
	for i, begun := range g.begun {
		if id := g.calls[i].node; !slices.ContainsFunc(g.Replies, func(r Reply) bool { return r.From == id }) {
			g.Latencies.Observe(id, time.Since(begun), false)
		}
	}
}

// readTimers holds the times at which a waiting read hedges or rescues. One timer serves both, so that their order is
// deterministic.
type readTimers struct {
	hedgeEvery, rescueEvery time.Duration
	hedge, rescue           time.Time
}

// start sets both times, and returns the delay until the earlier one.
func (a *readTimers) start(now time.Time) time.Duration {
	a.rescue = now.Add(a.rescueEvery)
	a.hedge = now.Add(a.hedgeEvery)
	return min(a.hedgeEvery, a.rescueEvery)
}

func (a *readTimers) rescueDue(now time.Time) bool { return !now.Before(a.rescue) }

// advance reschedules whatever was due, and returns the delay until the next event.
func (a *readTimers) advance(now time.Time, hedges bool) time.Duration {
	if a.rescueDue(now) {
		a.rescue = now.Add(a.rescueEvery)
	}
	if !hedges {
		return a.rescue.Sub(now)
	}
	if !now.Before(a.hedge) {
		a.hedge = now.Add(a.hedgeEvery)
	}
	return min(a.hedge.Sub(now), a.rescue.Sub(now))
}

// fetchAside fetches from nodes concurrently, in the background. It calls done with all replies, in the order of the
// nodes, unless the pool is closed. done must not block.
func (c *Reader) fetchAside(nodes []kv.NodeID, req message.FetchRequest, timeout time.Duration, done func([]Reply)) {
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
		c.Replicas.Fetch(ctx, id, req, func(got message.FetchReply, err error) {
			replies[i] = Reply{FetchReply: got, From: id, Owner: id, took: time.Since(begun), Err: err}
			if open.Add(-1) == 0 {
				finish()
			}
		})
	}
}

// Probe measures the latency of a node that reads avoid, to notice when it has recovered. No request waits for it.
func (c *Reader) Probe(p quorum.Plan, key kv.Key, id kv.NodeID) {
	if !c.HedgeBudget.Spend(1) {
		return
	}
	c.Counters.Probes.Add(1)
	c.fetchAside([]kv.NodeID{id}, message.FetchRequest{Fence: message.FenceOf(p), Key: key}, fanout.MaxRescueDelay, func(replies []Reply) {
		c.Latencies.Observe(id, replies[0].took, replies[0].Err == nil)
	})
}
