package read

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/base/invariant"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/kv"
)

// collector does the I/O of one quorum read: it sends requests to replicas, runs the timers and receives the
// replies. The embedded [quorumRead] decides which replicas to ask, and when there are enough replies.
type collector struct {
	quorumRead

	rd *Reader

	// Calls to slow replicas may outlive the read. They use ctx, inbox and the key, so these must not change
	// until every call has ended.
	ctx    context.Context //nolint:containedctx // the collector serves one read at a time
	inbox  chan Reply
	own    message.FetchReply // this node's reply
	hasOwn atomic.Bool        // set after c.own is written; c.own is read-only from then on

	recorder *trace.Recorder
	callCtx  context.Context //nolint:containedctx // for the calls; differs from ctx only if the read is traced

	begun       []time.Time // the time at which each call was sent
	replyBuffer []Reply     // backing array for the list of replies; kept so that the next read need not allocate one
}

// acquireCollector returns an idle collector, or a new one.
func (rd *Reader) acquireCollector(ctx context.Context) *collector {
	c, ok := rd.collectors.Get().(*collector)
	if !ok {
		c = new(collector)
	}
	c.rd, c.ctx = rd, ctx
	return c
}

// growBuffers makes the buffers large enough for a reply from every node that may be called.
func (c *collector) growBuffers() {
	most := len(c.calls) + len(c.owners) + len(c.fallbacks)
	if cap(c.inbox) < most {
		c.inbox = make(chan Reply, most)
	}
	c.begun, c.Replies, c.collector = slices.Grow(c.begun, most), slices.Grow(c.replyBuffer, len(c.calls)), c
}

// release returns the collector for reuse. A collector with outstanding calls is not reused, because their callbacks
// still refer to it.
func (c *collector) release() {
	if c == nil || len(c.Replies) < len(c.begun) { // c may be nil: a result that came from the key's leader has no collector
		return
	}
	rd := c.rd
	clear(c.Replies)
	*c = collector{inbox: c.inbox, begun: c.begun[:0], replyBuffer: c.Replies[:0]}
	rd.collectors.Put(c)
}

// Collect reads a key from as many replicas as q needs. It calls another replica whenever one is late or
// fails.
//
// Setting q.Timeout makes the read best-effort: Collect returns whatever replies arrive in that time, however
// few. Such a read fails only if a node reports a newer ring layout, in which the key may have other
// replicas.
func (rd *Reader) Collect(ctx context.Context, p quorum.Plan, q Request) (Result, error) {
	if q.Timeout != nil {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, q.Timeout(ctx, rd.pool.LongestRoundTrip(p)))
		defer cancel()
	}
	if q.ItemQuery != nil {
		q.ItemQuery.Clock, q.ItemQuery.ByHome = rd.pool.Clock.Now(), q.LocalOnly
	}
	if q.AnyN {
		p = quorum.NewPartitionPlan(p.View, p.Partition, kv.MaxN)
	}
	locality := rd.pool.Locality(p.View)
	var owners []kv.NodeID
	if q.LocalOnly {
		p, q.Need, q.Hedge, q.Floor = p.RestrictTo(rd.pool.Self), quorum.One, message.HedgeOff, nil
		owners = []kv.NodeID{rd.pool.Self}
	} else {
		owners = rd.pool.ReadOrder(p, locality)
	}
	if q.Epoch != 0 {
		rd.pool.DeferEarlierOwners(p, owners)
	}
	rd.deferStalledSelf(q.Session, owners)
	c := rd.acquireCollector(ctx)
	asked := c.start(p, q, owners)
	if suspect := rd.pool.Latencies.NoteSkipped(c.owners, asked, locality.Class); suspect != 0 && q.Hedge == message.HedgeAuto {
		rd.Probe(p, q.Key, suspect) //nolint:contextcheck // no request waits for a probe
	}
	rd.pool.HedgeBudget.Earn(c.Tally.Need())
	c.growBuffers()
	c.beginRecording()
	err := c.awaitReplies(q.Linger > 0)
	c.observeUnanswered()
	c.endRecording(err)
	if q.ItemQuery != nil {
		rd.ObserveClocks(c.Replies)
	}
	if err != nil && c.mayLackQuorum() && message.NewerView(p, err) == nil {
		err = nil
	}
	return c.Result, err
}

// awaitReplies waits for the replies that the read needs. If lingers is set, it then gives the other replicas time to reply.
func (c *collector) awaitReplies(lingers bool) error {
	if err := c.collectReplies(); err != nil {
		return err
	}
	if invariant.Enabled {
		c.assertQuorum()
	}
	if lingers {
		return c.awaitRemaining()
	}
	return nil
}

// LimitToPrompt returns q as a best-effort read that ends as soon as healthy replicas would have replied. It leaves out
// the nodes that have just been silent for that long.
func (rd *Reader) LimitToPrompt(p quorum.Plan, q Request) Request {
	q = q.BestEffort()
	patient, delay := q.Timeout, rd.pool.Latencies.PromptDelay(p.Groups[0])
	q.Timeout = func(ctx context.Context, roundTrip time.Duration) time.Duration {
		return min(patient(ctx, roundTrip), delay+2*roundTrip)
	}
	q.Excluded = slices.Concat(q.Excluded, rd.pool.Latencies.ListSilent(rd.pool.Self))
	return q
}

// collectReplies calls r replicas, and merges their replies. It prefers this node and then the fastest, and takes last those that gossip
// suspects. A replica that fails is replaced immediately, with sloppy=true also by a fallback node. If one is slower than usual, the read
// hedges: it asks one more, within a budget of 5% of all calls. After a longer silence, it asks all the others regardless of that budget.
// It also asks them if the first r replies lack a write that the client has seen. Replies that arrive after
// the read has ended are ignored.
func (c *collector) collectReplies() error {
	timers := readTimers{hedgeEvery: c.hedgeDelay(), rescueEvery: fanout.ReplicaDelay(c.ctx, c.rd.pool.LongestRoundTrip(c.Plan))}
	if c.StopIfUnsettled && len(c.calls) > 0 && c.calls[0].node == c.rd.pool.Self {
		if c.sendNext(); c.isOwnReplyUnsettled() {
			c.Replies = append(c.Replies, <-c.inbox)
			return errUnsettled
		}
	}
	c.sendPending()
	timer := c.rd.pool.AcquireTimer(timers.start(time.Now()))
	defer c.rd.pool.ReleaseTimer(timer)
	// ctxDone stays nil until the timer above first fires. Fast reads thus never call ctx.Done, which
	// allocates.
	var ctxDone <-chan struct{}
	for {
		switch c.progress() {
		case quorum.Reached:
			return nil
		case quorum.Lost:
			return c.shortfallError(message.ShortfallCode(c.ctx))
		case quorum.Pending:
		}
		c.sendPending()
		select {
		case r := <-c.inbox:
			c.observeLatency(r)
			if err := c.handleReply(r); err != nil {
				return err
			}
		case <-timer.C:
			now := time.Now()
			if timers.rescueDue(now) {
				c.rescueLate()
			} else {
				c.hedgeNow()
			}
			c.markHedges()
			timer.Reset(timers.advance(now, c.mayHedge()))
			ctxDone = c.ctx.Done()
		case <-ctxDone:
			if len(c.inbox) == 0 { // handle the replies already received before giving up on the others
				c.handleDeadline()
			}
		}
	}
}

// awaitRemaining merges the replies that arrive within [Request.Linger].
func (c *collector) awaitRemaining() error {
	timer := c.rd.pool.AcquireTimer(c.Linger)
	defer c.rd.pool.ReleaseTimer(timer)
	isAwaited := func(a fetchCall) bool { return !c.Tally.HasReplied(a.owner) && c.rd.pool.Cluster.Alive(a.node) }
	for len(c.inbox) > 0 || slices.ContainsFunc(c.calls, isAwaited) {
		select {
		case r := <-c.inbox:
			c.observeLatency(r)
			if err := c.handleReply(r); err != nil {
				return err
			}
		case <-timer.C:
			return nil
		}
	}
	return nil
}

// rescueLate calls further nodes because replies are overdue, and adds those calls to the statistics.
func (c *collector) rescueLate() {
	before := len(c.calls)
	c.handleDelay()
	c.rd.pool.Counters.Rescues.Add(uint64(len(c.calls) - before))
}

// hedgeNow calls one more replica, if the budget for hedged reads allows it.
func (c *collector) hedgeNow() {
	if c.mayHedge() && len(c.inbox) == 0 && c.rd.pool.HedgeBudget.Spend(1) {
		c.rd.pool.Counters.Hedges.Add(1)
		c.callNext()
	}
}

// hedgeDelay returns how long to wait before calling an extra replica: the longest
// [fanout.Latencies.HedgeDelay] among the replicas that are called first.
func (c *collector) hedgeDelay() time.Duration {
	longest := fanout.HedgeFloor
	for _, a := range c.calls {
		if a.node != c.rd.pool.Self {
			longest = max(longest, c.rd.pool.Latencies.HedgeDelay(a.node))
		}
	}
	return longest
}

// sendPending sends a read request to each node that was chosen for this read but has not been contacted yet.
func (c *collector) sendPending() {
	for len(c.begun) < len(c.calls) {
		c.sendNext()
	}
}

// sendNext sends a read request to the next node that was chosen for this read.
func (c *collector) sendNext() {
	a, begun := c.calls[len(c.begun)], time.Now()
	c.begun = append(c.begun, begun)
	if slices.Contains(c.Excluded, a.node) {
		c.deliverReply(a, begun, message.FetchReply{}, errExcluded)
		return
	}
	if a.node != a.owner {
		fanout.MarkFallback(c.recorder, a.node, a.owner)
	}
	c.rd.pool.Replicas.Fetch(c.callCtx, a.node, c.buildRequest(a, message.FenceOf(c.Plan)), func(got message.FetchReply, err error) {
		full, again := message.FullFence(c.Plan, err)
		if !again {
			c.deliverReply(a, begun, got, err)
			return
		}
		deliver := func(got message.FetchReply, err error) { c.deliverReply(a, begun, got, err) }
		c.rd.pool.Replicas.Fetch(c.callCtx, a.node, c.buildRequest(a, full), deliver)
	})
}

func (c *collector) buildRequest(a fetchCall, f message.Fence) message.FetchRequest {
	req := message.FetchRequest{
		Fence: f, Key: c.Key, Fallback: c.WithHints || a.node != a.owner, Reap: c.Reap,
		ItemQuery: c.ItemQuery.ForNode(a.node == c.rd.pool.Self), Epoch: c.Epoch, Session: c.Session,
	}
	if c.hasOwn.Load() {
		req.KnownDigest = req.DigestToOffer(&c.own)
	}
	return req
}

func (c *collector) deliverReply(a fetchCall, begun time.Time, got message.FetchReply, err error) {
	switch {
	case err != nil:
	case a.node == c.rd.pool.Self:
		c.own = got
		c.hasOwn.Store(true)
	case got.Same:
		got.Record = c.own.Record
	}
	c.inbox <- Reply{From: a.node, Owner: a.owner, FetchReply: got, took: time.Since(begun), Err: err}
}

// observeLatency updates a node's latency estimate from its reply.
func (c *collector) observeLatency(r Reply) {
	if r.Err != nil && c.ctx.Err() == nil {
		r.took = max(r.took, fanout.HedgeCap+c.rd.pool.RoundTrip(r.From)) // a quick failure must not make the node look fast
	}
	c.rd.pool.Latencies.Observe(r.From, r.took, r.Err == nil)
}

// observeUnanswered updates the latency estimates of the nodes that had not replied when the read ended. Their replies
// are ignored.
func (c *collector) observeUnanswered() {
	for i, begun := range c.begun {
		if id := c.calls[i].node; !slices.ContainsFunc(c.Replies, func(r Reply) bool { return r.From == id }) {
			c.rd.pool.Latencies.Observe(id, time.Since(begun), false)
		}
	}
}

// readTimers schedules the extra requests that a read sends when replicas are slow. After a short delay, the
// read asks one more replica if a rate limit allows it (a hedge). After a long delay, it asks every node that
// could help (a rescue). One timer serves both deadlines, so that their order is deterministic.
type readTimers struct {
	hedgeEvery, rescueEvery time.Duration
	hedge, rescue           time.Time
}

// start sets the two deadlines at which a slow read asks additional nodes. It returns the time until the
// earlier one.
func (t *readTimers) start(now time.Time) time.Duration {
	t.rescue = now.Add(t.rescueEvery)
	t.hedge = now.Add(t.hedgeEvery)
	return min(t.hedgeEvery, t.rescueEvery)
}

func (t *readTimers) rescueDue(now time.Time) bool { return !now.Before(t.rescue) }

// advance renews each deadline for asking additional nodes that has passed, and returns the time until the
// next one. If hedges is false, it ignores the deadline for hedged requests.
func (t *readTimers) advance(now time.Time, hedges bool) time.Duration {
	if t.rescueDue(now) {
		t.rescue = now.Add(t.rescueEvery)
	}
	if !hedges {
		return t.rescue.Sub(now)
	}
	if !now.Before(t.hedge) {
		t.hedge = now.Add(t.hedgeEvery)
	}
	return min(t.hedge.Sub(now), t.rescue.Sub(now))
}

// fetchFrom reads a key from one node. It gives up after [fanout.RescueDelay], so that a silent node leaves time for another attempt.
func (rd *Reader) fetchFrom(ctx context.Context, p quorum.Plan, id kv.NodeID, req message.FetchRequest) (message.FetchReply, error) {
	ctx, cancel := context.WithTimeout(ctx, fanout.RescueDelay(ctx, rd.pool.RoundTrip(id)))
	defer cancel()
	return fanout.Call(p, func(f message.Fence) (message.FetchReply, error) {
		req.Fence = f
		calls := fanout.NewCalls[kv.NodeID, message.FetchReply](rd.pool, 1)
		rd.pool.Replicas.Fetch(ctx, id, req, calls.Expect(id))
		select {
		case got := <-calls.Results:
			return got.Value, got.Err
		case <-ctx.Done(): // a read of the local store ignores ctx
			return message.FetchReply{}, quorum.ErrNoReply
		}
	})
}

// fetchInBackground fetches from nodes concurrently, in the background. It calls done with all replies, in the order of the
// nodes, unless the pool is closed. done must not block.
func (rd *Reader) fetchInBackground(nodes []kv.NodeID, req message.FetchRequest, timeout time.Duration, done func([]Reply)) {
	if len(nodes) == 0 || !rd.pool.BeginWork() {
		return
	}
	ctx, cancel := context.WithTimeout(rd.pool.Lifetime, timeout)
	replies := make([]Reply, len(nodes))
	var open atomic.Int64
	open.Store(int64(len(nodes)))
	begun := time.Now()
	finish := func() {
		done(replies)
		cancel()
		rd.pool.EndWork()
	}
	for i, id := range nodes {
		rd.pool.Replicas.Fetch(ctx, id, req, func(got message.FetchReply, err error) {
			replies[i] = Reply{FetchReply: got, From: id, Owner: id, took: time.Since(begun), Err: err}
			if open.Add(-1) == 0 {
				finish()
			}
		})
	}
}

// Probe measures the latency of a node that reads avoid, to notice when it has recovered. No request waits for it.
func (rd *Reader) Probe(p quorum.Plan, key kv.Key, id kv.NodeID) {
	if !rd.pool.HedgeBudget.Spend(1) {
		return
	}
	rd.pool.Counters.Probes.Add(1)
	req := message.FetchRequest{Fence: message.FenceOf(p), Key: key}
	rd.fetchInBackground([]kv.NodeID{id}, req, fanout.MaxRescueDelay+rd.pool.RoundTrip(id), func(replies []Reply) {
		rd.pool.Latencies.Observe(id, replies[0].took, replies[0].Err == nil)
	})
}
