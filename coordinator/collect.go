package coordinator

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/kv"
)

// collector makes the calls of a read and waits for them; a [quorumRead] decides.
type collector struct {
	*Reader
	quorumRead

	// Calls that outlive the read still use ctx, key and inbox; these never change.
	ctx   context.Context //nolint:containedctx // of the one read
	inbox chan Reply
	own   FetchReply  // what this node holds
	known atomic.Bool // own is set, and does not change

	begun []time.Time // of the asks, those that were made
	heard []Reply     // room for the replies
}

// acquireCollector returns one for the next read.
func (c *Reader) acquireCollector(ctx context.Context) *collector {
	g, ok := c.collectors.Get().(*collector)
	if !ok {
		g = new(collector)
	}
	g.Reader, g.ctx = c, ctx
	return g
}

// growBuffers makes room for the answers of all who may be asked.
func (g *collector) growBuffers() {
	most := len(g.calls) + len(g.owners) + len(g.fallbacks)
	if cap(g.inbox) < most {
		g.inbox = make(chan Reply, most)
	}
	g.begun, g.Replies, g.collector = slices.Grow(g.begun, most), slices.Grow(g.heard, len(g.calls)), g
}

// release has another read use the collector, once nobody looks at the findings any more. One with calls
// that have not answered is left to these.
func (g *collector) release() {
	if g == nil || len(g.Replies) < len(g.begun) { // a read at the home has no collector
		return
	}
	c := g.Reader
	clear(g.Replies)
	*g = collector{inbox: g.inbox, begun: g.begun[:0], heard: g.Replies[:0]}
	c.collectors.Put(g)
}

// Collect reads the owners of a key: as many as are needed, one more when one is
// late or fails. With q.patience it fails only where a node knows newer layouts: these may
// name others who can tell.
func (c *Reader) Collect(ctx context.Context, p Plan, q ReadRequest) (ReadResult, error) {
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
		p, q.Need, q.Hedge, q.Floor = p.RestrictTo(c.Self), One, HedgeOff, nil
		owners = []kv.NodeID{c.Self}
	} else {
		owners = c.ReadOrder(p, here)
	}
	if q.Epoch != 0 {
		c.DeferEarlierOwners(p, owners)
	}
	g := c.acquireCollector(ctx)
	asked := g.start(p, q, owners)
	if suspect := c.Latencies.PassOver(g.owners, asked, here.Class); suspect != 0 && q.Hedge == HedgeAuto {
		c.Probe(p, q.Key, suspect) //nolint:contextcheck // no request waits for a probe
	}
	c.HedgeBudget.Earn(g.Tally.Need())
	g.growBuffers()
	err := g.run()
	g.observeUnanswered()
	if q.Under != nil {
		c.ObserveClocks(g.Replies)
	}
	if q.Timeout != nil && NewerView(p, err) == nil {
		err = nil
	}
	return g.ReadResult, err
}

// ReadOrder lists the owners as they are best asked: this node, then the fastest,
// those of its zone preferred; those that seem dead come last.
func (c *Pool) ReadOrder(p Plan, here Locality) []kv.NodeID {
	owners := slices.DeleteFunc(p.Owners(max(p.N, p.MaxN)), p.IsDown)
	c.Latencies.Sort(owners, here.Class)
	return owners
}

// DeferEarlierOwners moves the owners that precede this node in the layout to the end of a read order. This node is
// the home only because they have failed, which its own measurements may not show yet.
func (c *Pool) DeferEarlierOwners(p Plan, order []kv.NodeID) {
	layout := p.View.Owners(p.Partition, p.N)
	earlier := layout[:max(slices.Index(layout, c.Self), 0)]
	rank := func(id kv.NodeID) int {
		if slices.Contains(earlier, id) || c.IsUnreachable(id) {
			return 1
		}
		return 0
	}
	if len(earlier) > 0 {
		slices.SortStableFunc(order, func(a, b kv.NodeID) int { return rank(a) - rank(b) })
	}
}

func (g *collector) run() error {
	a := readTimers{hedgeEvery: g.hedgeDelay(), rescueEvery: ReplicaDelay(g.ctx)}
	g.sendPending()
	timer := g.AcquireTimer(a.start(time.Now()))
	defer g.ReleaseTimer(timer)
	var gone <-chan struct{} // see within
	for {
		switch g.progress() {
		case Reached:
			return nil
		case Lost:
			return g.shortfallError(ShortfallCode(g.ctx))
		case Pending:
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
			if len(g.inbox) == 0 { // what came in time counts
				g.handleDeadline()
			}
		}
	}
}

// rescueLate tells the read that answers are late.
func (g *collector) rescueLate() {
	before := len(g.calls)
	g.handleDelay()
	g.Counters.Rescues.Add(uint64(len(g.calls) - before))
}

// hedgeNow asks one owner more, if the budget has room.
func (g *collector) hedgeNow() {
	if g.mayHedge() && len(g.inbox) == 0 && g.HedgeBudget.Spend(1) {
		g.Counters.Hedges.Add(1)
		g.askNext()
	}
}

// hedgeDelay is the longest that any of those asked first is worth waiting for.
func (g *collector) hedgeDelay() time.Duration {
	longest := HedgeFloor
	for _, a := range g.calls {
		if a.node != g.Self {
			longest = max(longest, g.Latencies.HedgeDelay(a.node))
		}
	}
	return longest
}

// sendPending makes the calls that were not made yet.
func (g *collector) sendPending() {
	for _, a := range g.calls[len(g.begun):] {
		begun := time.Now()
		g.begun = append(g.begun, begun)
		g.sendFetch(a, begun)
	}
}

func (g *collector) sendFetch(a fetchCall, begun time.Time) {
	g.Replicas.Fetch(g.ctx, a.node, g.buildRequest(a, FenceOf(g.Plan)), func(got FetchReply, err error) {
		full, again := FullFence(g.Plan, err)
		if !again {
			g.deliverReply(a, begun, got, err)
			return
		}
		g.Replicas.Fetch(g.ctx, a.node, g.buildRequest(a, full), func(got FetchReply, err error) { g.deliverReply(a, begun, got, err) })
	})
}

func (g *collector) buildRequest(a fetchCall, f Fence) FetchRequest {
	req := FetchRequest{
		Fence: f, Key: g.Key, StandIn: g.WithHints || a.node != a.owner, Reap: g.Reap, Under: g.Under.ForNode(a.node == g.Self), Home: g.Epoch,
	}
	if g.known.Load() {
		req.Known = req.DigestToOffer(&g.own)
	}
	return req
}

// DigestToOffer returns the digest of what this node holds, where the replica can answer without its record; else 0.
func (r FetchRequest) DigestToOffer(own *FetchReply) uint64 {
	if r.StandIn || r.Under != nil && !own.Record.Shows(0) {
		return 0
	}
	return own.Digest
}

func (g *collector) deliverReply(a fetchCall, begun time.Time, got FetchReply, err error) {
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

// observeLatency learns from an answer how fast the node is.
func (g *collector) observeLatency(r Reply) {
	if r.Err != nil && g.ctx.Err() == nil {
		r.took = max(r.took, HedgeCap) // to fail fast is not to be fast
	}
	g.Latencies.Observe(r.From, r.took, r.Err == nil)
}

// observeUnanswered learns from the nodes that are not waited for any more that they have
// not answered by now. Whatever they answer yet, nobody looks at it.
func (g *collector) observeUnanswered() {
	for i, begun := range g.begun {
		if id := g.calls[i].node; !slices.ContainsFunc(g.Replies, func(r Reply) bool { return r.From == id }) {
			g.Latencies.Observe(id, time.Since(begun), false)
		}
	}
}
