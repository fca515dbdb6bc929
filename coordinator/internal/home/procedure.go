package home

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/internal/procedure"
	"github.com/starling-kv/starling/coordinator/internal/write"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/base/shell"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/kv"
)

func explainNoHomes(bucket string) string {
	return "the request needs a bucket with homes: run " + shell.Command("starling bucket set %s --home", bucket)
}

// Run runs a procedure (a script or command) atomically at the home of its key, and returns its reply. The
// home runs the procedures on a key one at a time. The error is a [kv.Error].
func (sq *Sequencer) Run(ctx context.Context, p message.Procedure) (reply []byte, err error) {
	if p.Sloppy {
		return nil, message.BadRequest("sloppy=true is supported only for plain values: remove it from this request")
	}
	b, err := sq.pool.BucketOf(p.Key)
	if err != nil {
		return nil, err
	}
	if !b.HasHomes {
		return nil, message.BadRequest("%s", explainNoHomes(p.Key.Bucket))
	}
	if p.Options, err = sq.pool.ResolveOptions(p.Key, p.Options); err != nil {
		return nil, err
	}
	if err := sq.pool.CheckClockSync(); err != nil {
		return nil, err
	}
	c := &homeCall[[]byte]{sq: sq, requestID: sq.beginRequest(p.Key, p.ID, p.FirstAttempt), isFirstAttempt: p.FirstAttempt}
	defer c.releaseID()
	c.send = func(ctx context.Context, pl quorum.Plan, to kv.NodeID, id kv.WriteID, retry message.RetryInfo, done func([]byte, error)) {
		req := message.RunRequest{Clock: sq.pool.Clock.Now(), Procedure: p, Retry: &retry, Mode: message.RunAtHome, Origin: sq.originOf(&p)}
		req.Procedure.ID, req.Procedure.R, req.Procedure.W = id, pl.QuorumAtLeast(p.R), pl.QuorumAtLeast(p.W)
		sq.sendProcedure(ctx, pl, to, req, done)
	}
	// A large atomic change may outlast the timeout. So resend the request, under the same id, as long as the
	// key's leader is busy with a large change. When the leader is no longer busy, resend one last time: the
	// change may have finished just as the previous attempt timed out.
	for begun, again, large := time.Now(), true, false; again; {
		attempt, cancel := sq.pool.WithTimeout(ctx, p.Timeout)
		err = sq.pool.RunWithPlan(attempt, p.Key, p.Options, func(pl quorum.Plan) error {
			fanout.NoteWritePlan(trace.From(ctx), &pl, p.Key, pl.QuorumAtLeast(p.W))
			reply, err = c.run(attempt, pl)
			return err
		})
		if again = err != nil && attempt.Err() != nil && time.Since(begun) < message.MaxTimeout; again {
			wasLarge := large
			large = sq.homeHasLargeStep(ctx, p.Key)
			again = large || wasLarge
		}
		cancel()
	}
	reply = sq.ids.resolveReply(c.id, reply)
	if err = message.FinishError(c.markInDoubt(err), message.Put{Options: p.Options, Key: p.Key}, 0); err != nil {
		return sq.rerunIfEarly(ctx, p, sq.pool.CountFailure(err))
	}
	return reply, nil
}

// ProceduresPerKey returns how many scripts or commands this node should have in flight on one key.
//
// A higher limit lets the key's leader commit larger batches. But each request in flight may be retried, and
// a key remembers only [kv.MaxAnswers] replies for retries. So that number is divided among the cluster's
// members.
func (sq *Sequencer) ProceduresPerKey() int {
	members := max(len(sq.pool.Cluster.View().Members()), 1)
	return min(max(kv.MaxAnswers/members, minProceduresPerKey), maxBatch)
}

// minProceduresPerKey is how many scripts or commands a node may always have in flight on one key, however
// large the cluster is. Without this minimum, the per-node limit would shrink as the cluster grows, and
// throttle a busy key such as a job queue. Usually only a few nodes use such a key at one time.
const minProceduresPerKey = 16

func (sq *Sequencer) sendProcedure(ctx context.Context, pl quorum.Plan, to kv.NodeID, req message.RunRequest, done func([]byte, error)) {
	if to == sq.pool.Self {
		done(sq.runProcedure(ctx, pl, req))
		return
	}
	fanout.CallAsync(pl, func(f message.Fence, done func([]byte, error)) {
		req.Fence = f
		sq.pool.Replicas.Run(ctx, to, req, done)
	}, done)
}

// ServeRun runs a procedure (a script or command) that another node has sent to this one.
func (sq *Sequencer) ServeRun(ctx context.Context, req message.RunRequest) ([]byte, error) {
	if sq.pool.Lifetime.Err() != nil {
		return nil, fanout.ErrShuttingDown
	}
	v := sq.pool.Cluster.View()
	if v.Digest() != req.Fence.Digest {
		return nil, &message.StaleViewError{View: v}
	}
	b, err := sq.pool.BucketOf(req.Procedure.Key)
	if err != nil {
		return nil, err
	}
	// The sender may not know of a change of n yet. The key's home needs these quorums anyway.
	req.Procedure.Factors |= b.Factors
	pl, err := req.Procedure.BuildPlan(v, req.Procedure.Key)
	if err != nil {
		return nil, err
	}
	if !pl.MayCoordinate(sq.pool.Self) {
		return nil, message.ErrNotOwner
	}
	sq.pool.Clock.Hear(req.Clock)
	ctx, cancel := sq.pool.WithTimeout(ctx, fanout.ReplyTimeout(ctx))
	defer cancel()
	to := sq.pool.Self
	if b.HasHomes && req.Retry != nil {
		to = sq.chooseHome(pl, req.Retry)
	}
	reply, err := callHome(ctx, sq, to, func(to kv.NodeID, done func([]byte, error)) { sq.sendProcedure(ctx, pl, to, req, done) })
	return reply, message.FinishError(err, message.Put{Options: req.Procedure.Options, Key: req.Procedure.Key}, 0)
}

func (sq *Sequencer) runProcedure(ctx context.Context, pl quorum.Plan, req message.RunRequest) (reply []byte, err error) {
	p := req.Procedure
	if sq.runner == nil {
		return nil, &kv.Error{Code: kv.CodeNotReady, Outcome: kv.NotApplied, Message: "this node does not run scripts or other procedures"}
	}
	b, err := sq.pool.BucketOf(p.Key)
	if err != nil {
		return nil, err
	}
	switch {
	case !b.HasHomes && req.Mode == message.RunUnderLease:
		// This code makes the sender try the other replicas, of which a majority may still run release 0.8.
		return nil, &kv.Error{Code: kv.CodeNotReady, Outcome: kv.NotApplied, Message: explainNoHomes(p.Key.Bucket)}
	case !b.HasHomes:
		return nil, ErrNotHomedYet
	case isKeyCount(p.Body):
		return sq.countAsHome(ctx, pl, p.Key, string(p.Body[1:]), b.Policy())
	case isJournalStart(p.Body):
		return nil, sq.startJournalAsHome(ctx, pl, req)
	}
	return sq.queueProcedure(ctx, pl, req, b)
}

// maxBatch limits how many scripts or commands are committed together. A key remembers [kv.MaxAnswers]
// replies for retries. Those must cover two batches, because the replies of the previous batch may not have
// reached their senders yet.
const maxBatch = kv.MaxAnswers / 2

// queuedProcedure is a script or command that waits for its turn at its key's leader.
type queuedProcedure struct {
	message.Procedure

	since   kv.WriteID // the sender has finished all its requests with IDs lower than since, and will not retry them
	isRetry bool
	retry   *message.RetryInfo // may be nil
	isAlone bool               // a batch with this request was refused, so it must run without others
	mode    message.RunMode
	next    chan struct{} // closed when the reply is ready, or when it is this request's turn to run the key's queue
	done    bool
	reply   []byte
	err     error
	finish  func(context.Context) // completes the request's side effect (see [procedure.Effect]); nil if it has none

	memory memoryClaim // of the batch that this request runs

	origin     kv.NodeID // see [message.RunRequest.Origin]
	depositErr error     // why the origin did not accept a long reply; if set, the request is refused
}

// procedureQueues holds the waiting procedures (scripts or commands) of each key. A key has an entry as long
// as a procedure runs on it.
//
// Procedures on one key run one at a time, and each waits for a quorum. To share that wait, the first
// procedure of a queue runs those behind it too: each sees the changes of the earlier ones, and all are
// committed atomically. The zero value is ready, and safe for concurrent use.
type procedureQueues struct {
	mu    sync.Mutex
	byKey map[kv.Key][]*queuedProcedure
}

// joinQueue returns true if the key is idle, so that the procedure q may run immediately. Otherwise it
// appends q to the key's queue.
func (qs *procedureQueues) joinQueue(q *queuedProcedure) (first bool, err error) {
	qs.mu.Lock()
	defer qs.mu.Unlock()
	waiting, busy := qs.byKey[q.Key]
	switch {
	case !busy:
		if qs.byKey == nil {
			qs.byKey = make(map[kv.Key][]*queuedProcedure)
		}
		qs.byKey[q.Key] = nil
	case len(waiting) >= fanout.MaxQueue:
		return false, fanout.ErrQueueFull
	default:
		qs.byKey[q.Key] = append(waiting, q)
	}
	return !busy, nil
}

// awaitTurn waits until q has its reply or must run the next batch. It returns false if q has left the queue because ctx ended.
func (qs *procedureQueues) awaitTurn(ctx context.Context, q *queuedProcedure) bool {
	defer trace.From(ctx).EndWait(trace.StageKey, 0, time.Now())
	select {
	case <-q.next:
	case <-ctx.Done():
		if qs.leaveQueue(q) {
			return false
		}
		<-q.next // a batch is already running this request, so wait for it; the batch has its own deadline
	}
	return true
}

// leaveQueue removes a procedure from its queue, and reports whether it was still there.
func (qs *procedureQueues) leaveQueue(q *queuedProcedure) bool {
	qs.mu.Lock()
	defer qs.mu.Unlock()
	at := slices.Index(qs.byKey[q.Key], q)
	if at >= 0 {
		qs.byKey[q.Key] = slices.Delete(qs.byKey[q.Key], at, at+1)
	}
	return at >= 0
}

// takeBatch dequeues the procedures (scripts or commands) that can be committed together with the given one.
// The argument more limits their number.
func (qs *procedureQueues) takeBatch(first *queuedProcedure, more int) (batch []*queuedProcedure) {
	qs.mu.Lock()
	defer qs.mu.Unlock()
	rest := qs.byKey[first.Key][:0:0]
	for _, q := range qs.byKey[first.Key] {
		// Never batch two requests with the same id. The retry must run later, to find the original's stored
		// reply.
		same := func(o *queuedProcedure) bool { return !q.ID.IsZero() && o.ID == q.ID }
		if len(batch) < more && !first.isAlone && !q.isAlone && q.Options == first.Options && !same(first) && !slices.ContainsFunc(batch, same) {
			batch = append(batch, q)
		} else {
			rest = append(rest, q)
		}
	}
	qs.byKey[first.Key] = rest
	return batch
}

// handOver puts the unfinished procedures (scripts or commands) back at the front of the key's queue, and
// wakes the first one there to run the next batch.
func (qs *procedureQueues) handOver(key kv.Key, unfinished []*queuedProcedure) {
	qs.mu.Lock()
	defer qs.mu.Unlock()
	waiting := slices.Concat(unfinished, qs.byKey[key])
	if len(waiting) == 0 {
		delete(qs.byKey, key)
		return
	}
	qs.byKey[key] = waiting[1:]
	close(waiting[0].next)
}

// queueProcedure runs a script or command on this node, the key's leader, after those that arrived before it.
func (sq *Sequencer) queueProcedure(ctx context.Context, pl quorum.Plan, req message.RunRequest, b bucket.Entry) (reply []byte, err error) {
	if err := sq.checkFailover(&pl, req.Retry); err != nil {
		return nil, err
	}
	q := &queuedProcedure{Procedure: req.Procedure, retry: req.Retry, mode: req.Mode, origin: req.Origin, next: make(chan struct{})}
	if req.Retry != nil {
		q.since, q.isRetry = req.Retry.EndedBefore, req.Retry.MayHaveRun
	}
	sq.homes.senders.noteRequest(q.ID)
	first, err := sq.homes.procedures.joinQueue(q)
	if err != nil {
		return nil, sq.markBusy(err)
	}
	if !first && !sq.homes.procedures.awaitTurn(ctx, q) {
		return nil, fanout.ErrQueueTimeout
	}
	if !q.done {
		sq.runBatch(ctx, pl, q, b)
	}
	if q.finish != nil {
		q.finish(ctx)
	}
	return q.reply, q.err
}

// runBatch runs a procedure (a script or command) and those that have queued up behind it. The batch has its
// own timeout, because it must go on if the first procedure's sender gives up.
func (sq *Sequencer) runBatch(ctx context.Context, pl quorum.Plan, first *queuedProcedure, b bucket.Entry) {
	ctx, cancel := sq.pool.WithFreshTimeout(ctx, sq.pool.Defaults.Timeout)
	defer cancel()
	all := []*queuedProcedure{first}
	run := func(hr *homeRequest) error {
		// A unique index checks only the end state of a step, so one procedure of a batch could see another's duplicate.
		if len(all) == 1 && len(b.EnforcedIndexes()) == 0 {
			all = append(all, sq.homes.procedures.takeBatch(first, maxBatch-1)...)
		}
		return hr.runProcedures(ctx, all, b)
	}
	err := sq.runWithMemory(ctx, pl, first, run)
	var unfinished []*queuedProcedure
	// A refusal, such as "too large", is the fault of one request. The senders of the others would take it for their own.
	if len(all) > 1 && blamesRequest(err) {
		for _, q := range all {
			q.done, q.isAlone = false, true
		}
		all, unfinished = all[:1:1], all[1:]
		err = sq.runWithMemory(ctx, pl, first, run)
	}
	for _, q := range all {
		switch {
		case err != nil:
			q.done, q.reply, q.err = true, nil, err
		case !q.done:
			unfinished = append(unfinished, q)
			continue
		}
		if q != first {
			close(q.next)
		}
	}
	sq.homes.procedures.handOver(first.Key, unfinished)
}

// blamesRequest reports whether a step was refused because of what it tried to write.
func blamesRequest(err error) bool {
	if message.LacksSpace(err) { // the other requests may only remove data
		return true
	}
	e, isKV := errors.AsType[*kv.Error](err)
	return isKV && message.IsRefusal(e) && e.Code != kv.CodeTimeout
}

// runProcedures runs the first of the queued scripts or commands, and as many of the others as fit into the
// same atomic change.
func (hr *homeRequest) runProcedures(ctx context.Context, all []*queuedProcedure, b bucket.Entry) error {
	fresh, err := hr.selectNew(ctx, all)
	if err != nil {
		return err
	}
	// Some requests are retries, and get their stored replies. First check with a quorum that this node is
	// still the leader.
	if len(fresh) < len(all) {
		if err := hr.confirmEpoch(ctx); err != nil || len(fresh) == 0 {
			return err
		}
	}
	memory := &all[0].memory
	memory.used, memory.wanted = 0, 0
	t := hr.newTxn(all[0].Options, &b, fresh, memory)
	if t.txn.LocalOnly = true; len(fresh[0].Body) > applyBytes {
		hr.markLarge()
	}
	// Every procedure of the batch has been sent, and none has its reply, so all may take effect at this instant.
	t.txn.Options.At = hr.sq.pool.Clock.Stamp()
	replies, err := hr.sq.runner.Run(ctx, &t.txn, procedureBodies(fresh))
	switch {
	case errors.Is(err, message.ErrChanged) && memory.wanted > 0:
		return errNeedsMemory
	case errors.Is(err, message.ErrChanged):
		return errDeposed // this error makes runAsHome run the batch again, at a later time
	case err != nil && !t.writes:
		return procedure.MarkNotApplied(err)
	case err != nil:
		return err
	}
	for i, reply := range replies {
		fresh[i].done, fresh[i].reply, fresh[i].err = true, reply, nil
	}
	if !t.writes {
		if err := t.confirmUnchanged(ctx, replies); err != nil {
			return err
		}
	}
	t.startEffects()
	return nil
}

// selectNew returns the procedures (scripts or commands) that have not run before. Retries get their stored
// replies or errors instead, and requests whose long reply could not be deposited are refused.
func (hr *homeRequest) selectNew(ctx context.Context, all []*queuedProcedure) ([]*queuedProcedure, error) {
	own, _, err := hr.sq.pool.Local.Read(kv.Slot{Partition: uint16(hr.pl.Partition), Key: hr.key})
	if err != nil {
		return nil, message.NotStarted(err)
	}
	var fresh []*queuedProcedure
	for _, q := range all {
		if q.depositErr != nil {
			q.done, q.reply, q.err = true, nil, q.depositErr
			continue
		}
		if q.done = hr.findStoredReply(q, own); !q.done {
			q.err = cmp.Or(hr.checkNoRunUnderLease(ctx, q), hr.checkNoLeaderlessClear(ctx, q))
			if q.done = errors.Is(q.err, write.ErrAttemptedWithoutHome); !q.done && q.err != nil {
				return nil, q.err
			}
		}
		if q.done {
			continue
		}
		q.err = hr.checkEarlyID(q, own, fresh)
		if q.done = q.err != nil; !q.done {
			fresh = append(fresh, q)
		}
	}
	return fresh, nil
}

func procedureBodies(all []*queuedProcedure) [][]byte {
	list := make([][]byte, len(all))
	for i, q := range all {
		list[i] = q.Body
	}
	return list
}

// findStoredReply reports whether q must be skipped because an earlier attempt may have run. If so, it sets
// q.reply to that attempt's stored reply, or sets q.err if the reply may no longer be stored.
func (hr *homeRequest) findStoredReply(q *queuedProcedure, own kv.Record) bool {
	kept, ok, err := write.FindReply(hr.sq.pool, q.ID, q.retry, own)
	switch {
	case !ok:
		q.err = err
		return q.err != nil
	case len(kept) == 0:
		q.err = errReplyLost
	case bytes.Equal(kept, write.EncodeRefusal(&kv.Error{Code: kv.CodeTaken})):
		q.err = write.DecodeRefusal(kept)
	default:
		q.reply = kept
	}
	return true
}

var errReplyLost = &kv.Error{
	Code: kv.CodeTimeout, Outcome: kv.Unknown,
	Message: "the request was executed, but its node is unreachable and the reply was too long to be replicated: read the key",
}
