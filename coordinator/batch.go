package coordinator

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/internal/home"
	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/kv"
)

// Request is one query or mutation of a batch, with its result.
type Request struct {
	IsMutation bool // if set, the field Mutation holds the request; otherwise the field Query does
	Query      Query
	Mutation   Mutation

	QueryResult    QueryResult
	MutationResult MutationResult
	Err            error

	plan        quorum.Plan  // the replicas of the key, for a query
	need        int          // the number of replies that the query needs; 0 if it runs unbatched
	replies     []read.Reply // the usable replies to the query so far
	replyBuffer [2]read.Reply
	earlyHolder kv.NodeID // see [read.Votes]
	write       *home.Write
	isSent      bool // the batch waits for the first attempt of the write
}

// batch holds the state of one call of [Coordinator.Batch]. One goroutine sends all requests before it waits
// for any reply. All mutations for one node can thus travel in one call, which lets that
// node commit them together. A request that fails, is late or needs a second round trip continues in its own
// goroutine.
type batch struct {
	co *Coordinator

	ctx       context.Context  //nolint:containedctx // shared by all requests of the batch
	fetches   []*nodeFetch     // one for each node that the queries read from
	writes    *home.WriteBatch // nil if there are none
	unbatched sync.WaitGroup

	askedAt time.Time // when the fetches began
	isSlow  bool      // a reply took [fanout.VoteLifetime] or longer
}

// Batch runs up to 1024 requests concurrently, with the same results as Query and Mutate. Each Request must
// be fresh: it cannot be reused from an earlier call. The longest of the requests' timeouts applies to all.
func (c *Coordinator) Batch(ctx context.Context, all []*Request) {
	var timeout time.Duration
	for _, r := range all {
		timeout = max(timeout, cmp.Or(r.Query.Timeout, r.Mutation.Timeout, c.pool.Defaults.Timeout))
	}
	timeout = min(timeout, MaxTimeout)
	ctx, cancel := c.pool.WithTimeout(ctx, timeout)
	defer cancel()
	b := &batch{co: c, ctx: ctx}
	for _, r := range all {
		if r.IsMutation && !b.beginMutation(r) || !r.IsMutation && !b.addQuery(r, len(all)) { //nolint:contextcheck // probes outlive the request
			b.runUnbatched(r)
		}
	}
	if b.writes != nil {
		b.writes.Send(ctx)
	}
	if len(b.fetches) > 0 {
		b.fetchAll(timeout)
	}
	for _, r := range all {
		if r.need > 0 && !b.completeQuery(r) {
			b.runUnbatched(r)
		}
	}
	if b.writes != nil {
		b.finishMutations(all)
	}
	b.unbatched.Wait()
}

// runUnbatched runs a request outside the batch: it calls Query or Mutate in a new goroutine.
func (b *batch) runUnbatched(r *Request) {
	b.co.pool.SpawnOrRun(&b.unbatched, func() {
		if r.IsMutation {
			r.MutationResult, r.Err = b.co.Mutate(b.ctx, r.Mutation)
		} else {
			r.QueryResult, r.Err = b.co.Query(b.ctx, r.Query)
		}
	})
}

// beginMutation sends a mutation to the replica that orders its key's writes, and does not wait for the
// reply. It returns false if the mutation must run unbatched.
func (b *batch) beginMutation(r *Request) bool {
	if r.Mutation.Validate() != nil || b.co.pool.CheckClockSync() != nil {
		return false
	}
	p, entry, err := b.co.writer.Admit(r.Mutation.ToPut())
	if err != nil || !entry.HasHomes || p.CheckHome(&entry, b.co.pool.Defaults.N) != nil {
		return false
	}
	if b.writes == nil {
		b.writes = b.co.sequencer.NewWriteBatch()
	}
	if r.write, r.isSent = b.writes.Begin(b.ctx, &p); !r.isSent {
		b.co.pool.SpawnOrRun(&b.unbatched, func() { b.completeMutation(r) })
	}
	return true
}

// finishMutations collects the results of the batched mutations. A mutation that is late or needs more work
// finishes in its own goroutine.
func (b *batch) finishMutations(all []*Request) {
	b.writes.Await(b.ctx)
	for _, r := range all {
		if !r.isSent {
			continue
		}
		if done := r.write.Peek(); done != nil && !mayEmptyKey(r.Mutation, toMutationResult(*done)) {
			b.completeMutation(r)
		} else {
			b.co.pool.SpawnOrRun(&b.unbatched, func() { b.completeMutation(r) })
		}
	}
}

func (b *batch) completeMutation(r *Request) {
	done, err := r.write.Finish(b.ctx)
	r.MutationResult, r.Err = b.co.finishMutation(b.ctx, r.Mutation, toMutationResult(done), err)
}

// nodeFetch is one message that reads many keys of a batch from one node. With a separate message for each
// key, a pipelined GET would cost 1.5 times as much.
//
// A query that needs r replies is sent to exactly r nodes. If one of them does not reply, the query runs
// again outside the batch.
type nodeFetch struct {
	to       kv.NodeID
	queries  []*Request
	requests message.FetchRequests
	pending  read.PendingFetch
}

// addQuery adds a query to the batched read requests for its key's replicas. It returns false if the query
// must run unbatched. size is the number of requests in the batch.
func (b *batch) addQuery(r *Request, size int) bool {
	q := r.Query
	err := b.co.reader.PrepareQuery(&q)
	if err != nil || len(q.Ranges) > 0 || q.R.ByZone() {
		return false
	}
	p, err := q.BuildPlan(b.co.pool.Cluster.View(), q.Key)
	if err != nil || p.CheckCount("r", q.R) != nil {
		return false
	}
	here := b.co.pool.Locality(p.View)
	owners, need := b.co.pool.ReadOrder(p, here), p.RepliesNeeded(q.R)
	if len(p.Groups) > 1 || len(owners) < need {
		return false
	}
	if len(b.fetches) == 0 {
		if suspect := b.co.pool.Latencies.NoteSkipped(owners[need:], owners[:need], here.Class); suspect != 0 {
			b.co.reader.Probe(p, q.Key, suspect)
		}
	}
	fanout.NoteReadPlan(trace.From(b.ctx), &p, q.Key, q.R)
	r.Query.Atomic = q.Atomic
	r.Query.Counts, r.plan, r.need, r.replies = q.Counts, p, need, r.replyBuffer[:0]
	query := q.BuildItemQuery()
	query.Clock = b.co.pool.Clock.Now()
	for _, id := range owners[:need] {
		at := slices.IndexFunc(b.fetches, func(f *nodeFetch) bool { return f.to == id })
		if at < 0 {
			at = len(b.fetches)
			b.fetches = append(b.fetches, &nodeFetch{to: id, queries: make([]*Request, 0, size), requests: make(message.FetchRequests, 0, size)})
		}
		f := b.fetches[at]
		req := message.FetchRequest{Fence: message.FenceOf(p), Key: q.Key, ItemQuery: query}
		f.queries, f.requests = append(f.queries, r), append(f.requests, message.ConditionalFetch{FetchRequest: req})
	}
	return true
}

// fetchAll sends the fetches, and collects the replies that are not late.
func (b *batch) fetchAll(timeout time.Duration) {
	self := b.co.pool.Self
	b.askedAt = time.Now()
	for _, f := range b.fetches {
		b.co.pool.HedgeBudget.Earn(len(f.queries))
	}
	if at := slices.IndexFunc(b.fetches, func(f *nodeFetch) bool { return f.to == self }); at >= 0 {
		// Handle the local reply first if it is ready. The remote requests can then carry digests of the
		// local records, and a replica with an identical record need not send it.
		f := b.fetches[at]
		if f.pending = b.co.reader.BeginFetch(b.ctx, self, timeout, f.requests); f.pending.HasEnded() {
			b.awaitReplies(f)
			b.fetches = slices.Delete(b.fetches, at, at+1)
		}
	}
	for _, f := range b.fetches {
		if f.to == self {
			continue
		}
		for i, r := range f.queries {
			if len(r.replies) > 0 {
				f.requests[i].KnownDigest = f.requests[i].DigestToOffer(&r.replies[0].FetchReply)
			}
		}
		f.pending = b.co.reader.BeginFetch(b.ctx, f.to, timeout, f.requests)
	}
	for _, f := range b.fetches {
		b.awaitReplies(f)
	}
}

// awaitReplies adds a node's replies to their queries. If the node is late, they are retried outside the batch, on all replicas.
func (b *batch) awaitReplies(f *nodeFetch) {
	replies, isLate := f.pending.Await(b.ctx)
	if isLate {
		for _, r := range f.queries {
			r.Query.Hedge = HedgeAll
		}
	}
	if len(replies) == 0 {
		return
	}
	var earlyHolder kv.NodeID
	if f.pending.FindEndTime().Sub(b.askedAt) < fanout.VoteLifetime {
		earlyHolder = f.to
	} else {
		b.isSlow = true
	}
	for i := range replies {
		r, got := f.queries[i], &replies[i]
		if got.Same && len(r.replies) > 0 {
			got.Record = r.replies[0].Record
		}
		if got.InSync && !got.HasExternalValues() {
			r.replies = append(r.replies, read.Reply{FetchReply: *got, From: f.to, Owner: f.to})
			r.earlyHolder = cmp.Or(r.earlyHolder, earlyHolder)
		}
	}
}

// completeQuery sets the result of a query. It returns false if the query needs further reads, and must run
// unbatched.
func (b *batch) completeQuery(r *Request) bool {
	if len(r.replies) < r.need {
		return false
	}
	found := read.Result{Plan: r.plan, Items: r.Query.Items}
	differ := len(r.Query.Items) > 0
	for i := range r.replies {
		reply := &r.replies[i]
		if found.Replies = r.replies[:i+1]; i == 0 || !reply.Same || reply.Reap != r.replies[0].Reap {
			found.Merge(*reply)
			differ = differ || i > 0
		}
	}
	if b.co.reader.ObserveClocks(found.Replies); r.Query.Atomic && !found.IsSettled(r.Query.Key, b.co.pool.Clock) {
		return false
	}
	if b.co.reader.MayHaveDuplicates(r.Query.Key, &found) {
		return false
	}
	if b.isSlow && r.Query.Atomic {
		votes := read.Votes{Key: r.Query.Key, Need: quorum.Exactly(r.need), AskedAt: b.askedAt, EarlyHolder: r.earlyHolder}
		if b.co.reader.NeedsConfirmation(votes, &found) {
			b.confirmQuery(r, votes, found, differ)
			return true
		}
	}
	return b.setQueryResult(r, &found, differ)
}

// confirmQuery completes a slow query in a new goroutine, once its replicas have confirmed their replies.
func (b *batch) confirmQuery(r *Request, votes read.Votes, found read.Result, differ bool) {
	found.Tally = r.plan.NewTally(votes.Need)
	for i := range r.replies {
		found.Tally.Yes(r.replies[i].From)
	}
	b.co.pool.SpawnOrRun(&b.unbatched, func() {
		if !b.co.reader.ConfirmCommit(b.ctx, votes, &found) || !b.setQueryResult(r, &found, differ) {
			r.QueryResult, r.Err = b.co.Query(b.ctx, r.Query)
		}
	})
}

// setQueryResult builds the result of a query from its merged replies. It returns false if the query needs further reads.
func (b *batch) setQueryResult(r *Request, found *read.Result, differ bool) bool {
	r.QueryResult, r.Err = b.co.reader.BuildQueryResult(b.ctx, r.plan, r.Query, *found)
	if r.Err == nil && r.Query.Kinds && !r.QueryResult.HasData() {
		if slices.ContainsFunc(r.QueryResult.Counts, func(n read.KindCount) bool { return !n.Known && !n.NonEmpty }) {
			return false
		}
		r.QueryResult.Kinds, r.Err = b.co.reader.ListKinds(b.ctx, r.Query, r.QueryResult.Counts)
	}
	r.Err = message.WithoutOutcome(r.Err)
	if differ {
		b.co.reader.RequestRepairs(b.ctx, *found, r.Query.Key)
	}
	return true
}
