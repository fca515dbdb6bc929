package write

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/kv"
)

// Route chooses the replicas of a leaderless write, has one of them coordinate it, and returns the reply. p must be validated, and ctx
// must have a deadline.
func (wr *Writer) Route(ctx context.Context, p message.Put) (message.PutResult, error) {
	if p.TTL > 0 && p.Expires == 0 && len(p.Ops) == 0 && wr.pool.Clock.Runs() { // fix the time now, so that all attempts expire together
		p.Expires = wr.pool.Clock.EndAfter(p.TTL)
	}
	r := &router{wr: wr, put: p, hasFirstAttempt: p.FirstAttempt, need: p.W.Number()}
	for tries := 1; ; tries++ { // the loop repeats only if a replica knows a newer ring
		pl, err := wr.pool.ChooseReplicas(p.Key, p.Options)
		if err == nil {
			err = r.adoptPlan(ctx, &pl)
		}
		if err != nil {
			return message.PutResult{}, r.finishError(err)
		}
		done, err := r.coordinateOrForward(ctx, pl)
		if err == nil {
			if r.unrecorded != nil { // a repeat does not know what its first attempt has found
				done = *r.unrecorded
			}
			done.Token.Attempts = nameOwnAttempt(&p, &done)
			return done, nil
		}
		if err = wr.pool.PrepareRestart(ctx, err, tries); err != nil {
			return message.PutResult{}, r.finishError(err)
		}
	}
}

// coordinateOrForward coordinates the write here if this node is a replica. If it is not, or refuses the write, the write is forwarded.
func (r *router) coordinateOrForward(ctx context.Context, pl quorum.Plan) (done message.PutResult, err error) {
	pool := r.wr.pool
	for pause := firstPause; ; pause *= 2 { // the loop repeats only if all replicas are overloaded
		var ownRefusal error
		switch {
		case !pl.Owns(pool.Self) || pl.IsMarkedDown(pool.Self):
		case pool.BeginWork():
			done, ownRefusal = r.wr.Coordinate(ctx, pl, r.buildRequest(pl, candidate{node: pool.Self}))
			if pool.EndWork(); ownRefusal == nil {
				return done, nil
			}
		default:
			ownRefusal = message.MarkNotRun(fanout.ErrClosed)
		}
		if err = r.beginPass(pl, ownRefusal); err == nil {
			r.preferResponsive(ctx, pl)
			done, err = r.tryOthers(ctx, pl)
		}
		if err == nil || !r.shouldRetry(ctx, err, pause) {
			return done, err
		}
		if err := pool.Sleep(ctx, pause); err != nil {
			return done, err
		}
	}
}

// candidate is a node that could coordinate a write: a replica, or a fallback node for one.
type candidate struct {
	node, fallbackFor kv.NodeID
	sent              time.Time // set only in an attempt
}

// listCandidates returns the nodes that may coordinate a write, best first: this node if it is a replica, then the
// other replicas, and then fallback nodes if the request is sloppy.
func (wr *Writer) listCandidates(pl quorum.Plan, p message.Put) []candidate {
	owners := slices.DeleteFunc(pl.Owners(pl.N), pl.IsMarkedDown)
	wr.pool.Latencies.SortForWrite(owners, wr.pool.Locality(pl.View).Class)
	list := make([]candidate, 0, len(owners)+1)
	for _, id := range owners {
		list = append(list, candidate{node: id})
	}
	if !p.Sloppy || len(p.Ops) > 0 { // a mutation builds on the stored records, which a fallback node lacks
		return list
	}
	// A fallback node takes the place of the replica that is least likely to reply.
	counting := pl.NewTally(p.W)
	slices.Reverse(owners)
	isReachable := func(id kv.NodeID) bool {
		return !pl.IsMarkedDown(id) && (id == wr.pool.Self || wr.pool.Replicas.Connected(id))
	}
	all := append(slices.DeleteFunc(pl.Owners(pl.N), isReachable), owners...)
	for _, id := range selfFirst(pl.Fallbacks(), wr.pool.Self) {
		i := slices.IndexFunc(all, func(owner kv.NodeID) bool { return counting.Counts(owner) && pl.CanReplace(p.W, id, owner) })
		if i >= 0 {
			list = append(list, candidate{node: id, fallbackFor: all[i]})
		}
	}
	return list
}

func selfFirst(ids []kv.NodeID, self kv.NodeID) []kv.NodeID {
	if i := slices.Index(ids, self); i > 0 {
		ids = slices.Concat([]kv.NodeID{self}, ids[:i], ids[i+1:])
	}
	return ids
}

type attempt = fanout.Outcome[candidate, message.PutResult]

// router finds a node to coordinate a write, by trying candidate nodes in turn. It moves on when a candidate
// refuses the write without applying it, is disconnected, or stays silent. A silent candidate may still apply
// the write. Replicas then count both attempts as one, as long as the key remembers their write id. If this
// node is a replica, it goes first, and no other candidate is tried meanwhile.
type router struct {
	wr              *Writer
	put             message.Put // the write, whose id is the same in all attempts
	hasFirstAttempt bool        // the first attempt is among this node's: the client says so, or this node has issued the id
	need            int         // how many replicas must acknowledge; 0 for a w such as "quorum" until the replicas are known
	candidates      []candidate
	calls           *fanout.Calls[candidate, message.PutResult]
	tried           int
	refused         []kv.Failure
	firstRefusal    *kv.Error // the first error of type kv.Error with which a candidate refused the write
	sameCode        bool      // all refusals so far have the same error code; unreachable candidates are ignored
	inDoubt         bool      // an attempt may have been applied, or may be yet

	busy          []candidate // the candidates that have refused the write because they were overloaded
	spaceRefusals int         // how many candidates have refused the write for lack of space

	triedFirst kv.NodeID // the candidate that was tried first, which is the only one that the write may leave early: see [mayMove]
	hasMoved   bool

	firstAttemptAt kv.NodeID          // the node that was told that it makes the first attempt, if any
	unrecorded     *message.PutResult // the result of a first attempt that needs a retry to record its write id
}

// adoptPlan checks w against the replicas in pl, and forgets the candidates of an earlier plan.
func (r *router) adoptPlan(ctx context.Context, pl *quorum.Plan) error {
	if err := pl.CheckCount("w", r.put.W); err != nil {
		return err
	}
	fanout.NoteWritePlan(trace.From(ctx), pl, r.put.Key, r.put.W)
	r.inDoubt = r.inDoubt || r.openAttempts() > 0 // attempts made under an older cluster view may still take effect
	r.need, r.candidates, r.calls = pl.RepliesNeeded(r.put.W), nil, nil
	return nil
}

var errUnansweredAttempt = &kv.Error{
	Code: kv.CodeTimeout, Outcome: kv.Unknown,
	Message: "a replica did not reply in time, and the others cannot tell whether it has applied the write: read the key to see",
}

// finishError returns the error for the client, whose outcome says whether any attempt may have been applied.
func (r *router) finishError(err error) error {
	doubt := r.inDoubt || r.openAttempts() > 0
	if e, ok := errors.AsType[*kv.Error](err); ok && doubt && e.Code == kv.CodeWriteIDExpired {
		err = errUnansweredAttempt // the code would tell the client that no attempt of this request has stored anything
	}
	if doubt || !r.put.FirstAttempt { // a client may replace the refused ID of a first attempt
		err = message.MarkInDoubt(err, doubt)
	}
	return message.FinishError(err, r.put, r.need)
}

// firstPause is how long a write waits before it retries when every possible coordinator is overloaded. Each
// further pause is twice as long. Retrying is worthwhile because all replicas' disks may stall briefly at the
// same moment, while a request's deadline is usually seconds away.
const firstPause = 50 * time.Millisecond

// shouldRetry reports whether all candidates refused because they are busy,
// none of them may have applied the write, and there is time for another pass.
func (r *router) shouldRetry(ctx context.Context, err error, pause time.Duration) bool {
	if !isOverloaded(err) || r.openAttempts() > 0 || r.inDoubt {
		return false
	}
	deadline, ok := ctx.Deadline()
	return ok && time.Until(deadline) > pause+fanout.MaxRescueDelay
}

// beginPass prepares to try each other candidate once. ownRefusal is this node's error, if it has tried to coordinate the write.
// beginPass returns an error if that refusal is final.
func (r *router) beginPass(pl quorum.Plan, ownRefusal error) error {
	r.tried, r.refused, r.firstRefusal, r.sameCode = 0, nil, nil, true
	r.spaceRefusals, r.busy = 0, nil
	if r.candidates == nil {
		r.candidates = r.wr.listCandidates(pl, r.put)
		r.calls = fanout.NewCalls[candidate, message.PutResult](r.wr.pool, len(r.candidates)+1) // one node may get a second attempt
	}
	if ownRefusal == nil {
		return nil
	}
	r.tried = 1 // this node is the first candidate
	return r.handleFailure(pl, attempt{From: candidate{node: r.wr.pool.Self}, Err: ownRefusal})
}

// openAttempts returns how many attempts under the current cluster view are still in flight.
func (r *router) openAttempts() int {
	if r.calls == nil {
		return 0
	}
	return r.calls.Open
}

// isFirstAttempt reports whether no earlier attempt can have run under the write id.
func (r *router) isFirstAttempt() bool {
	return r.hasFirstAttempt && r.openAttempts() == 0 && !r.inDoubt
}

// tryOthers forwards the write to the best candidate, and to the next whenever one refuses it. A replica refuses a write that has waited
// in its queue for a few milliseconds, or for up to 200 ms: see [Writer.chooseQueueLimit]. If a candidate stays silent for about
// 400 ms, or less if the deadline is short, the next one gets the write too, under the same write id. The first
// success ends the wait.
func (r *router) tryOthers(ctx context.Context, pl quorum.Plan) (message.PutResult, error) {
	delay := fanout.RescueDelay(ctx, r.wr.pool.LongestRoundTrip(pl))
	if deadline, ok := ctx.Deadline(); ok { // the last candidate must get its turn, even if all others are silent
		delay = max(min(delay, time.Until(deadline)/time.Duration(len(r.candidates)+1)), time.Millisecond)
	}
	timer := r.wr.pool.AcquireTimer(delay)
	defer r.wr.pool.ReleaseTimer(timer)
	awaited, begun := r.tried, time.Now() // the candidate whose silence makes the write try the others
	// The loop does not watch ctx: when ctx ends, each attempt ends too, and reports whether it may have been
	// applied.
	for r.tryNext(ctx, pl); r.openAttempts() > 0; {
		select {
		case a := <-r.calls.Results:
			r.calls.Open--
			trace.From(ctx).EndWait(trace.StageForward, r.candidates[awaited].node, begun)
			r.observeLatency(a)
			if a.Err == nil && r.needsRecordedID(a) {
				r.unrecorded, r.inDoubt = new(a.Value), true
				r.startAttempt(ctx, pl, a.From)
				continue
			}
			if a.Err == nil {
				return a.Value, nil
			}
			if err := r.handleFailure(pl, a); err != nil {
				r.awaitWithdrawals(err, delay)
				return message.PutResult{}, err
			}
			awaited, begun = min(awaited+1, len(r.candidates)-1), time.Now()
			if r.tryNext(ctx, pl) { // the new attempt gets the whole delay before it has a rival
				timer.Reset(delay)
			}
		case <-timer.C:
			r.rescueLate(ctx, pl)
			timer.Reset(delay)
		}
	}
	r.inDoubt = r.inDoubt || r.mayHideAttempt(pl)
	return message.PutResult{}, r.exhaustedError(ctx, pl)
}

// needsRecordedID reports whether the successful attempt a must be repeated before the write is acknowledged. That is so for a first
// attempt while another may still take effect. Only a retry leaves the lasting evidence that makes all other attempts do nothing.
func (r *router) needsRecordedID(a attempt) bool {
	return a.From.node == r.firstAttemptAt && r.unrecorded == nil && (r.openAttempts() > 0 || r.inDoubt)
}

// rescueLate forwards the write to the next candidate node too, because earlier attempts have not replied in
// time. If none is left, it returns to one that was overloaded, which may be the only reachable node.
func (r *router) rescueLate(ctx context.Context, pl quorum.Plan) {
	if len(r.calls.Results) > 0 || r.put.WriteID.IsZero() { // only an attempt at this node can lack an id
		return
	}
	if r.tried == len(r.candidates) && len(r.busy) > 0 && ctx.Err() == nil {
		r.startAttempt(ctx, pl, r.busy[0])
		r.busy = r.busy[1:]
		return
	}
	if r.tried < len(r.candidates) {
		trace.From(ctx).MarkPeer(trace.KindHedge, r.candidates[r.tried].node, "hedge: the reply is late, so ask %s to coordinate too")
	}
	if r.tryNext(ctx, pl) {
		r.wr.pool.Counters.Rescues.Add(1)
	}
}

// tryNext starts the attempt of the next candidate, and reports whether one was left.
func (r *router) tryNext(ctx context.Context, pl quorum.Plan) bool {
	if r.tried == len(r.candidates) || ctx.Err() != nil {
		return false
	}
	r.tried++
	r.startAttempt(ctx, pl, r.candidates[r.tried-1])
	return true
}

// startAttempt sends the write to a candidate. The result arrives in r.calls.
func (r *router) startAttempt(ctx context.Context, pl quorum.Plan, to candidate) {
	if to.node != r.wr.pool.Self && r.put.WriteID.IsZero() {
		r.put.WriteID, r.hasFirstAttempt = kv.NewForwardingID(r.wr.pool.Now(), r.wr.pool.Random), true
	}
	req := r.buildRequest(pl, to)
	to.sent = time.Now()
	if len(r.put.Ops) > 0 || r.put.Overwrite {
		req.Clock = r.wr.pool.Clock.Now()
	}
	if to.fallbackFor != 0 {
		fanout.MarkFallback(trace.From(ctx), to.node, to.fallbackFor)
	}
	if req.IsFirstAttempt {
		r.firstAttemptAt = to.node
	}
	if to.node != r.wr.pool.Self {
		r.wr.Forward(ctx, pl, to.node, &req, r.calls.Expect(to))
		return
	}
	wr := r.wr // capturing r would move the router of every write to the heap
	r.calls.Go(to, func() (message.PutResult, error) { return wr.Coordinate(ctx, pl, req) })
}

// buildRequest returns the request for the next attempt.
func (r *router) buildRequest(pl quorum.Plan, to candidate) message.ForwardRequest {
	req := message.ForwardRequest{Put: r.put, FallbackFor: to.fallbackFor, IsFirstAttempt: r.isFirstAttempt(), Factors: pl.Factors}
	if r.triedFirst != 0 { // a write that has moved once waits where it is, or a stall of all disks would send it in circles
		req.Put.Hedge = message.HedgeOff
	}
	r.triedFirst = cmp.Or(r.triedFirst, to.node)
	return req
}

// Forward sends a write to another node, which coordinates it.
func (wr *Writer) Forward(
	ctx context.Context, pl quorum.Plan, to kv.NodeID, req *message.ForwardRequest, done func(message.PutResult, error),
) {
	wr.pool.Counters.Forwards.Add(1)
	fanout.CallAsync(pl, func(f message.Fence, done func(message.PutResult, error)) {
		req.Fence = f
		wr.pool.Replicas.Forward(ctx, to, *req, done)
	}, done)
}

// handleFailure classifies a failed attempt. It returns the error that ends the write, or nil if the next candidate may
// succeed.
func (r *router) handleFailure(pl quorum.Plan, a attempt) error {
	if stale := message.NewerView(pl, a.Err); stale != nil {
		return stale
	}
	if r.acceptMove(pl, a) {
		return nil
	}
	// Trying the silent replicas would only turn these refusals into a timeout.
	if errors.Is(a.Err, message.ErrUnconfirmedExpiry) || errors.Is(a.Err, message.ErrTooManyRetries) || r.hasWrongClientClock(a.Err) {
		return a.Err
	}
	if message.LacksSpace(a.Err) {
		r.spaceRefusals++
	}
	switch r.classifyAttempt(pl, a) {
	case message.Final:
		return a.Err
	case message.InDoubt:
		r.inDoubt, r.sameCode = true, false
	case message.Harmless:
		if e, isKV := errors.AsType[*kv.Error](a.Err); isKV {
			r.sameCode = r.sameCode && (r.firstRefusal == nil || r.firstRefusal.Code == e.Code)
			if r.firstRefusal = cmp.Or(r.firstRefusal, e); e.Code == kv.CodeOverloaded {
				r.busy = append(r.busy, a.From)
			}
		}
	}
	r.refused = append(r.refused, pl.Failure(a.From.node, a.Err))
	return nil
}

// classifyAttempt is [router.classifyFailure], except that it lets the write go on if another coordinator may still reach w.
func (r *router) classifyAttempt(pl quorum.Plan, a attempt) message.Consequence {
	if r.mayOutliveFallback(a) || r.hasFailedItself(pl, a) {
		return message.InDoubt
	}
	return r.classifyFailure(a.Err)
}

// mayOutliveFallback reports whether an attempt that is still in flight may reach w, although a fallback node has stored too few copies.
// That node does not send the write to the replica whose place it takes, and the replica may only be slow.
func (r *router) mayOutliveFallback(failed attempt) bool {
	e, ok := errors.AsType[*kv.Error](failed.Err)
	return ok && e.Code == kv.CodeQuorumUnreached && e.Outcome == kv.Unknown && failed.From.fallbackFor != 0 && r.openAttempts() > 0
}

// hasFailedItself reports whether an attempt has missed w, and its coordinator could not store the write. Another coordinator may
// reach w, because a node with a broken disk also cannot resend the records that a replica has refused as outdated.
func (r *router) hasFailedItself(pl quorum.Plan, failed attempt) bool {
	e, ok := errors.AsType[*kv.Error](failed.Err)
	if !ok || e.Code != kv.CodeQuorumUnreached || e.Outcome != kv.Unknown || r.put.WriteID.IsZero() || r.need >= pl.N {
		return false
	}
	name := pl.NodeName(failed.From.node)
	return slices.ContainsFunc(e.Failed, func(f kv.Failure) bool { return f.Node == name })
}

// hasWrongClientClock reports whether err refuses a write id that no other replica would accept or remember either.
func (r *router) hasWrongClientClock(err error) bool {
	e, ok := errors.AsType[*kv.Error](err)
	if !ok || e.Code != kv.CodeWriteIDExpired || !r.wr.pool.Clock.Runs() {
		return false
	}
	return r.put.FirstAttempt || r.wr.pool.Clock.Day().Sub(r.put.WriteID.Issued()).Abs() > message.WriteIDMemory
}

// exhaustedError returns the error for a write that no candidate has accepted. If all reachable candidates refused for
// the same reason, it returns that refusal.
func (r *router) exhaustedError(ctx context.Context, pl quorum.Plan) error {
	if r.sameCode && r.firstRefusal != nil {
		return r.firstRefusal
	}
	failed := r.refused
	for _, id := range pl.Owners(pl.N) {
		if pl.IsMarkedDown(id) {
			failed = append(failed, pl.Failure(id, quorum.ErrTakenDown))
		}
	}
	e := &kv.Error{
		Code: message.ShortfallCode(ctx), Outcome: kv.NotApplied, N: r.put.N, W: pl.RepliesNeeded(r.put.W), Failed: failed,
		RetryAfter: time.Second, Message: "no replica of the key accepted the write: " + quorum.FormatFailures(failed),
	}
	if !r.put.Sloppy && len(pl.Fallbacks()) > 0 {
		e.Message += "; sloppy=true allows fallback nodes"
	}
	return e
}
