package coordinator

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/home"
	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
)

// Request is one query or mutation of a batch, with its result.
type Request struct {
	IsMutation bool // if set, the field Mutation holds the request; otherwise the field Query does
	Query      Query
	Mutation   Mutation

	QueryResult    QueryResult
	MutationResult MutationResult
	Err            error

	fetched read.RoundKey // unused if the query runs unbatched
	write   *home.Write
	isSent  bool // the batch waits for the first attempt of the write
}

// batch holds the state of one call of [Coordinator.Batch]. One goroutine sends all requests before it waits
// for any reply. All mutations for one node can thus travel in one call, which lets that
// node commit them together. A request that fails, is late or needs a second round trip continues in its own
// goroutine.
type batch struct {
	co *Coordinator

	ctx       context.Context //nolint:containedctx // shared by all requests of the batch
	queries   read.Round
	writes    *home.WriteBatch // nil if there are none
	unbatched sync.WaitGroup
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
	b := &batch{co: c, ctx: ctx, queries: c.reader.NewRound(len(all))}
	for _, r := range all {
		if r.IsMutation && !b.beginMutation(r) || !r.IsMutation && !b.addQuery(r) { //nolint:contextcheck // probes outlive the request
			b.runUnbatched(r)
		}
	}
	if b.writes != nil {
		b.writes.Send(ctx)
	}
	b.queries.Send(ctx, timeout)
	for b.queries.Await() {
	}
	for _, r := range all {
		if r.fetched.Need > 0 && !b.completeQuery(r) {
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

// addQuery adds a query to the batch's round. It returns false if the query must run unbatched.
func (b *batch) addQuery(r *Request) bool {
	q := r.Query
	if err := b.co.reader.PrepareQuery(&q); err != nil || len(q.Ranges) > 0 {
		return false
	}
	query := q.BuildItemQuery()
	query.Clock = b.co.pool.Clock.Now()
	if !b.queries.Add(trace.From(b.ctx), &r.fetched, q.Key, &q.Options, query, false) {
		return false
	}
	r.Query.Atomic, r.Query.Counts = q.Atomic, q.Counts
	return true
}

// completeQuery sets the result of a query. It returns false if the query needs further reads, and must run
// unbatched.
func (b *batch) completeQuery(r *Request) bool {
	if r.fetched.IsLate {
		r.Query.Hedge = HedgeAll
	}
	found := read.Result{Items: r.Query.Items}
	differ, ok := b.queries.MergeReplies(&r.fetched, r.Query.Key, r.Query.Atomic, &found)
	if !ok {
		return false
	}
	differ = differ || len(r.Query.Items) > 0
	if b.queries.IsSlow && r.Query.Atomic {
		need := quorum.Exactly(r.fetched.Need)
		votes := read.Votes{Key: r.Query.Key, Need: need, AskedAt: b.queries.AskedAt, EarlyHolder: r.fetched.EarlyHolder}
		if b.co.reader.NeedsConfirmation(votes, &found) {
			b.confirmQuery(r, votes, found, differ)
			return true
		}
	}
	return b.setQueryResult(r, &found, differ)
}

// confirmQuery completes a slow query in a new goroutine, once its replicas have confirmed their replies.
func (b *batch) confirmQuery(r *Request, votes read.Votes, found read.Result, differ bool) {
	found.Tally = found.Plan.NewTally(votes.Need)
	for i := range found.Replies {
		found.Tally.Yes(found.Replies[i].From)
	}
	b.co.pool.SpawnOrRun(&b.unbatched, func() {
		if !b.co.reader.ConfirmCommit(b.ctx, votes, &found) || !b.setQueryResult(r, &found, differ) {
			r.QueryResult, r.Err = b.co.Query(b.ctx, r.Query)
		}
	})
}

// setQueryResult builds the result of a query from its merged replies. It returns false if the query needs further reads.
func (b *batch) setQueryResult(r *Request, found *read.Result, differ bool) bool {
	r.QueryResult, r.Err = b.co.reader.BuildQueryResult(b.ctx, found.Plan, r.Query, *found)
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
