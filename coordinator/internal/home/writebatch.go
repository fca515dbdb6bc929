package home

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/kv"
)

// PutAtHome sends a validated write to its key's home (leader replica), and waits for the reply.
func (sq *Sequencer) PutAtHome(ctx context.Context, p message.Put, b bucket.Entry) (done message.PutResult, err error) {
	if err := p.CheckHome(&b, sq.pool.Defaults.N); err != nil {
		return done, err
	}
	ctx, cancel := sq.pool.WithTimeout(ctx, p.Timeout)
	defer cancel()
	batch := sq.NewWriteBatch()
	p.Options = sq.pool.ResolveN(p.Key.Bucket, &b, p.Options) // the write may have been admitted before the bucket had homes
	w, _ := batch.Begin(ctx, &p)
	batch.Send(ctx)
	batch.Await(ctx)
	return w.Finish(ctx)
}

// WriteBatch sends the first attempts of writes to their homes, and waits for all of them with one timer and one
// wakeup. Only a write whose first attempt fails or is late needs a [homeCall], which then takes that attempt over.
type WriteBatch struct {
	sq    *Sequencer
	begun time.Time
	open  atomic.Int32  // the attempts without a reply, plus 1 until Await is called
	done  chan struct{} // closed by the last reply
	last  *Write        // the write whose reply has closed done
	calls []homeWrites
}

// homeWrites are the writes of a batch whose home is the same other node.
type homeWrites struct {
	home   kv.NodeID
	writes []*Write
}

// NewWriteBatch returns an empty batch, for use by one goroutine.
func (sq *Sequencer) NewWriteBatch() *WriteBatch {
	b := &WriteBatch{sq: sq, begun: time.Now(), done: make(chan struct{})}
	b.open.Store(1)
	return b
}

// Write is a write on its way to its key's home, the replica that orders the key's writes.
type Write struct {
	requestID

	batch *WriteBatch

	// These fields describe the first attempt.
	request message.ForwardRequest
	retry   message.RetryInfo
	plan    quorum.Plan
	owners  []kv.NodeID // the order of homes, of which the first has got the attempt; nil if none was sent
	arrival uint64

	mu       sync.Mutex
	hasEnded bool
	result   message.PutResult
	err      error
	deliver  func(message.PutResult, error) // set once a homeCall waits for the reply
}

// Begin starts the first attempt of a write, unless that would block. The caller must call [WriteBatch.Send], and then
// [Write.Finish].
func (b *WriteBatch) Begin(ctx context.Context, p *message.Put) (w *Write, isSent bool) {
	sq := b.sq
	w = &Write{batch: b, requestID: sq.beginRequest(p.Key, p.WriteID, p.FirstAttempt)}
	w.request.Put = *p
	w.request.Put.WriteID = w.id
	pl, err := p.BuildPlan(sq.pool.Cluster.View(), p.Key)
	if err != nil || ctx.Err() != nil {
		return w, false
	}
	w.plan, w.arrival = pl, sq.noteArrival()
	rec := trace.From(ctx)
	fanout.NoteWritePlan(rec, &w.plan, p.Key, p.W)
	owners := sq.homeOrder(w.plan)
	if len(owners) == 0 {
		return w, false
	}
	w.retry = message.RetryInfo{
		MayHaveRun: !w.isIssued() && !p.FirstAttempt, NoRedirect: sq.pool.AvoidsAnyOwner(w.plan), EndedBefore: sq.ids.oldestOpen(),
		Ticket: w.ticket, IsOnlySender: w.isOnlySender,
	}
	sq.addressRequest(&w.request, &w.plan, &w.retry)
	b.open.Add(1)
	if owners[0] != sq.pool.Self {
		b.queueWrite(owners[0], w)
	} else if !sq.TryServeForward(ctx, w.request, w.handleReply) {
		b.open.Add(-1)
		return w, false
	}
	markHome(rec, owners[0])
	w.owners = owners
	return w, true
}

func (b *WriteBatch) queueWrite(home kv.NodeID, w *Write) {
	at := slices.IndexFunc(b.calls, func(c homeWrites) bool { return c.home == home })
	if at < 0 {
		at, b.calls = len(b.calls), append(b.calls, homeWrites{home: home})
	}
	b.calls[at].writes = append(b.calls[at].writes, w)
}

// Send sends each of the other homes its writes.
func (b *WriteBatch) Send(ctx context.Context) {
	for _, c := range b.calls {
		requests := make([]*message.ForwardRequest, len(c.writes))
		for i, w := range c.writes {
			requests[i] = &w.request
		}
		b.sq.pool.Counters.Forwards.Add(uint64(len(requests)))
		b.sq.pool.Replicas.ForwardAll(ctx, c.home, requests, func(i int, result message.PutResult, err error) {
			w := c.writes[i]
			if full, isBehind := message.FullFence(w.plan, err); isBehind {
				w.request.Fence = full
				b.sq.pool.Replicas.Forward(ctx, c.home, w.request, w.handleReply)
				return
			}
			w.handleReply(result, err)
		})
	}
}

// addressRequest fills in the fields of req that differ between attempts.
func (sq *Sequencer) addressRequest(req *message.ForwardRequest, pl *quorum.Plan, retry *message.RetryInfo) {
	req.Fence, req.Factors, req.Clock = message.FenceOf(*pl), pl.Factors, sq.pool.Clock.Now()
	req.IsFirstAttempt, req.Retry = !retry.MayHaveRun, retry
}

func (w *Write) handleReply(result message.PutResult, err error) {
	w.mu.Lock()
	w.hasEnded, w.result, w.err = true, result, err
	deliver := w.deliver
	w.mu.Unlock()
	if deliver != nil {
		deliver(result, err)
	}
	if w.batch.open.Add(-1) == 0 {
		w.batch.last = w
		close(w.batch.done)
	}
}

// Await returns when all first attempts have ended, or when it is time to watch their homes for failure.
func (b *WriteBatch) Await(ctx context.Context) {
	if b.open.Add(-1) == 0 {
		return
	}
	timer := b.sq.pool.AcquireTimer(fanout.HomeDelay(ctx) - time.Since(b.begun))
	defer b.sq.pool.ReleaseTimer(timer)
	select {
	case <-b.done:
		trace.From(ctx).EndWait(trace.StageHome, b.last.owners[0], b.begun)
	case <-timer.C:
	}
}

// Peek returns the result of the first attempt if that has succeeded, and otherwise nil. After a success,
// [Write.Finish] does not block.
func (w *Write) Peek() *message.PutResult {
	w.mu.Lock()
	defer w.mu.Unlock()
	if !w.hasEnded || w.err != nil {
		return nil
	}
	return &w.result
}

// Finish waits until the key's home has replied, or no replica is left to fail over to.
func (w *Write) Finish(ctx context.Context) (message.PutResult, error) {
	defer w.batch.sq.ids.endRequest(&w.requestID)
	if result := w.Peek(); result != nil {
		return *result, nil
	}
	return w.runCall(ctx)
}

func (w *Write) runCall(ctx context.Context) (done message.PutResult, err error) {
	sq, put, call, need := w.batch.sq, w.request.Put, w.newCall(), 0
	if w.isIssued() {
		put.WriteID = kv.WriteID{}
	}
	err = sq.pool.RunWithPlan(ctx, put.Key, put.Options, func(pl quorum.Plan) error {
		if call.started {
			pl = w.plan
		}
		need = pl.RepliesNeeded(put.W)
		done, err = call.run(ctx, pl)
		return err
	})
	if err != nil {
		err = sq.pool.CountFailure(message.FinishError(call.markInDoubt(err), put, need))
	}
	return done, err
}

// newCall returns a call that continues the write from its first attempt, if that was sent.
func (w *Write) newCall() *homeCall[message.PutResult] {
	sq, put := w.batch.sq, &w.request.Put
	call := &homeCall[message.PutResult]{sq: sq, requestID: w.requestID, isFirstAttempt: put.FirstAttempt}
	call.send = func(
		ctx context.Context, pl quorum.Plan, to kv.NodeID, _ kv.WriteID, retry message.RetryInfo, done func(message.PutResult, error),
	) {
		req := &message.ForwardRequest{Put: *put}
		sq.addressRequest(req, &pl, &retry)
		sq.sendWrite(ctx, pl, to, req, done)
	}
	if w.owners == nil {
		return call
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.deliver = call.adoptAttempt(w.owners, w.batch.begun, w.arrival); w.hasEnded {
		w.deliver(w.result, w.err)
	}
	return call
}
