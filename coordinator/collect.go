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
	*Coordinator
	quorumRead

	// Calls that outlive the read still use ctx, key and inbox; these never change.
	ctx   context.Context //nolint:containedctx // of the one read
	inbox chan reply
	own   FetchReply  // what this node holds
	known atomic.Bool // own is set, and does not change

	begun []time.Time // of the asks, those that were made
	heard []reply     // room for the replies
}

// collector returns one for the next read.
func (c *Coordinator) collector(ctx context.Context) *collector {
	g, ok := c.collectors.Get().(*collector)
	if !ok {
		g = new(collector)
	}
	g.Coordinator, g.ctx = c, ctx
	return g
}

// makeRoom makes room for the answers of all who may be asked.
func (g *collector) makeRoom() {
	most := len(g.asks) + len(g.owners) + len(g.standIns)
	if cap(g.inbox) < most {
		g.inbox = make(chan reply, most)
	}
	g.begun, g.replies, g.by = slices.Grow(g.begun, most), slices.Grow(g.heard, len(g.asks)), g
}

// free has another read use the collector, once nobody looks at the findings any more. One with calls
// that have not answered is left to these.
func (g *collector) free() {
	if g == nil || len(g.replies) < len(g.begun) { // a read at the home has no collector
		return
	}
	c := g.Coordinator
	clear(g.replies)
	*g = collector{inbox: g.inbox, begun: g.begun[:0], heard: g.replies[:0]}
	c.collectors.Put(g)
}

// collect reads the owners of a key: as many as are needed, one more when one is
// late or fails. With q.patience it fails only where a node knows newer layouts: these may
// name others who can tell.
func (c *Coordinator) collect(ctx context.Context, p plan, q query) (findings, error) {
	if q.patience != nil {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, q.patience(ctx))
		defer cancel()
	}
	if q.under != nil {
		q.under.Clock, q.under.ByHome = c.Clock.Now(), q.own
	}
	here := c.here(p.view)
	var owners []kv.NodeID
	if q.own {
		p, q.need, q.hedge, q.floor = p.only(c.Self), One, HedgeOff, nil
		owners = []kv.NodeID{c.Self}
	} else {
		owners = c.readOrder(p, here)
	}
	if q.home != 0 {
		c.deferEarlierOwners(p, owners)
	}
	g := c.collector(ctx)
	asked := g.start(p, q, owners)
	if suspect := c.latencies.passOver(g.owners, asked, here.class); suspect != 0 && q.hedge == HedgeAuto {
		c.probe(p, q.key, suspect) //nolint:contextcheck // no request waits for a probe
	}
	c.hedges.earn(g.tally.Need())
	g.makeRoom()
	err := g.run()
	g.giveUp()
	if q.under != nil {
		c.hearAll(g.replies)
	}
	if q.patience != nil && p.newer(err) == nil {
		err = nil
	}
	return g.findings, err
}

// readOrder lists the owners as they are best asked: this node, then the fastest,
// those of its zone preferred; those that seem dead come last.
func (c *Coordinator) readOrder(p plan, here place) []kv.NodeID {
	owners := slices.DeleteFunc(p.owners(max(p.n, p.wide)), p.down)
	c.latencies.order(owners, here.class)
	return owners
}

// deferEarlierOwners moves the owners that precede this node in the layout to the end of a read order. This node is
// the home only because they have failed, which its own measurements may not show yet.
func (c *Coordinator) deferEarlierOwners(p plan, order []kv.NodeID) {
	layout := p.view.Owners(p.partition, p.n)
	earlier := layout[:max(slices.Index(layout, c.Self), 0)]
	rank := func(id kv.NodeID) int {
		if slices.Contains(earlier, id) || c.outOfReach(id) {
			return 1
		}
		return 0
	}
	if len(earlier) > 0 {
		slices.SortStableFunc(order, func(a, b kv.NodeID) int { return rank(a) - rank(b) })
	}
}

func (g *collector) run() error {
	a := alarms{hedgeEvery: g.hedgeDelay(), rescueEvery: early(g.ctx)}
	g.send()
	timer := g.timer(a.set(time.Now()))
	defer g.recycle(timer)
	var gone <-chan struct{} // see within
	for {
		switch g.progress() {
		case reached:
			return nil
		case lost:
			return g.unreached(unreachedCode(g.ctx))
		case pending:
		}
		g.send()
		select {
		case r := <-g.inbox:
			g.observe(r)
			if err := g.take(r); err != nil {
				return err
			}
		case <-timer.C:
			now := time.Now()
			if a.rescueDue(now) {
				g.rescue()
			} else {
				g.hedgeNow()
			}
			timer.Reset(a.next(now, g.mayHedge()))
			gone = g.ctx.Done()
		case <-gone:
			if len(g.inbox) == 0 { // what came in time counts
				g.end()
			}
		}
	}
}

// rescue tells the read that answers are late.
func (g *collector) rescue() {
	before := len(g.asks)
	g.late()
	g.stats.rescues.Add(uint64(len(g.asks) - before))
}

// hedgeNow asks one owner more, if the budget has room.
func (g *collector) hedgeNow() {
	if g.mayHedge() && len(g.inbox) == 0 && g.hedges.spend(1) {
		g.stats.hedges.Add(1)
		g.askNext()
	}
}

// hedgeDelay is the longest that any of those asked first is worth waiting for.
func (g *collector) hedgeDelay() time.Duration {
	longest := hedgeFloor
	for _, a := range g.asks {
		if a.node != g.Self {
			longest = max(longest, g.latencies.hedgeDelay(a.node))
		}
	}
	return longest
}

// send makes the calls that were not made yet.
func (g *collector) send() {
	for _, a := range g.asks[len(g.begun):] {
		begun := time.Now()
		g.begun = append(g.begun, begun)
		g.fetch(a, begun)
	}
}

func (g *collector) fetch(a ask, begun time.Time) {
	g.Replicas.Fetch(g.ctx, a.node, g.request(a, g.plan.fence()), func(got FetchReply, err error) {
		full, again := g.plan.fuller(err)
		if !again {
			g.answer(a, begun, got, err)
			return
		}
		g.Replicas.Fetch(g.ctx, a.node, g.request(a, full), func(got FetchReply, err error) { g.answer(a, begun, got, err) })
	})
}

func (g *collector) request(a ask, f Fence) FetchRequest {
	req := FetchRequest{
		Fence: f, Key: g.key, StandIn: g.kept || a.node != a.owner, Reap: g.reap, Under: g.under.asked(a.node == g.Self), Home: g.home,
	}
	if g.known.Load() {
		req.Known = req.known(&g.own)
	}
	return req
}

// known returns the digest of what this node holds, where the replica can answer without its record; else 0.
func (r FetchRequest) known(own *FetchReply) uint64 {
	if r.StandIn || r.Under != nil && !own.Record.Shows(0) {
		return 0
	}
	return own.Digest
}

func (g *collector) answer(a ask, begun time.Time, got FetchReply, err error) {
	switch {
	case err != nil:
	case a.node == g.Self:
		g.own = got
		g.known.Store(true)
	case got.Same:
		got.Record = g.own.Record
	}
	g.inbox <- reply{from: a.node, owner: a.owner, FetchReply: got, took: time.Since(begun), err: err}
}

// observe learns from an answer how fast the node is.
func (g *collector) observe(r reply) {
	if r.err != nil && g.ctx.Err() == nil {
		r.took = max(r.took, hedgeCap) // to fail fast is not to be fast
	}
	g.latencies.observe(r.from, r.took, r.err == nil)
}

// giveUp learns from the nodes that are not waited for any more that they have
// not answered by now. Whatever they answer yet, nobody looks at it.
func (g *collector) giveUp() {
	for i, begun := range g.begun {
		if id := g.asks[i].node; !slices.ContainsFunc(g.replies, func(r reply) bool { return r.from == id }) {
			g.latencies.observe(id, time.Since(begun), false)
		}
	}
}
