package write

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

// awaitQuorum is step 5 of [Writer.Coordinate]. It returns nil once w replicas have stored the write. The local commit counts as one of
// them. The remaining sends continue until the request's deadline, and each that fails leaves a hint.
func (lw *leaderlessWrite) awaitQuorum(ctx context.Context) error {
	if err := lw.sleepUntilAcksOrFault(); err != nil {
		return err
	}
	err := lw.CollectAcks(ctx) // checks the acknowledgments against w, and waits only if some are missing
	if len(lw.Request.Ops) > 0 {
		return lw.finishMutation(ctx, err)
	}
	return err
}

// sleepUntilAcksOrFault sleeps until [inbox.addResult] has received w acknowledgments, so that a normal write wakes its goroutine only
// once. The sleep also ends if a replica has failed or lw.queueLimit has passed, as soon as the write has its version.
//
// An error means that the write has no version. Either the store has refused it, or the store has not begun it within that limit.
func (lw *leaderlessWrite) sleepUntilAcksOrFault() error {
	timer := lw.wr.pool.AcquireTimer(lw.queueLimit)
	defer lw.wr.pool.ReleaseTimer(timer)
	for {
		select {
		case <-lw.inbox.wake: // signaled by the w-th acknowledgment, or by a failure
		case <-timer.C:
			lw.Waited = lw.queueLimit
			if lw.tryCancel() {
				return ErrSlowDisk
			}
		}
		if assigned, err := lw.pollVersion(); assigned || err != nil {
			return err
		}
	}
}

// CollectAcks counts the acknowledgments of a write that has its version, and waits for those that w still needs. If a replica knows a
// newer cluster view, it sends the write again to the replicas of that view.
func (rep *Replication) CollectAcks(ctx context.Context) error {
	if len(rep.Changes) == 0 {
		return rep.checkUnchanged()
	}
	rep.warnOfManySiblings()
	defer rep.lifetime.release()
	for range fanout.MaxRestarts {
		err := rep.awaitBroadcast(ctx)
		if err == nil {
			err = rep.confirmAcks(ctx) // during a very slow write, a replica may have lost its copy again
		}
		if err == nil && len(rep.exclusive) > 0 {
			err = rep.awaitExclusive(ctx)
		}
		rep.noteOutcome(err)
		if err == nil {
			rep.noteQuorum()
			return nil
		}
		stale, ok := errors.AsType[*message.StaleViewError](err)
		if !ok {
			return err
		}
		if err := rep.restartUnder(stale); err != nil {
			rep.leaveAllHints()
			return rep.shortfallError(kv.CodeInternal, quorum.Describe(err))
		}
	}
	rep.leaveAllHints()
	return rep.shortfallError(kv.CodeNotReady, "the nodes do not agree on the cluster layout")
}

// awaitBroadcast counts the results of the current sends and of the local commit, and waits for more until w is reached. If w cannot be
// reached any more, it still waits briefly for the other replicas, so that the error says which of them have the write.
func (rep *Replication) awaitBroadcast(ctx context.Context) error {
	if reached, err := rep.countUntilQuorum(); reached || err != nil { // fast path: by now, w replicas have nearly always replied
		return err
	}
	// ctxDone stays nil until the timer below first fires. Fast writes thus never call ctx.Done, which
	// allocates.
	var ctxDone <-chan struct{}
	delay := fanout.ReplicaDelay(ctx, rep.wr.pool.LongestRoundTrip(rep.Plan))
	timer := rep.wr.pool.AcquireTimer(delay - rep.Waited)
	defer rep.wr.pool.ReleaseTimer(timer)
	for {
		var overdue, expired bool
		if rep.open == 0 && rep.tally.Progress() == quorum.Lost {
			return rep.shortfallError(message.ShortfallCode(ctx), tooFewStored)
		}
		select {
		case <-rep.inbox.wake:
		case <-timer.C:
			overdue = true
			timer.Reset(delay)
			ctxDone = ctx.Done()
		case <-ctxDone:
			expired = true
		}
		if reached, err := rep.countUntilQuorum(); reached || err != nil {
			return err
		}
		if err := rep.handleSilence(ctx, overdue, expired); err != nil {
			return err
		}
	}
}

// countUntilQuorum counts the results that have arrived, until w is reached.
func (rep *Replication) countUntilQuorum() (enough bool, err error) {
	for rep.tally.Progress() != quorum.Reached {
		r, ok := rep.inbox.nextResult()
		if !ok {
			return false, nil
		}
		if err := rep.countResult(r); err != nil {
			return false, err
		}
	}
	return true, nil
}

// countResult counts a send or the local commit toward w. With sloppy=true, a failure sends the record to a fallback node.
func (rep *Replication) countResult(r sendResult) error {
	rep.open--
	rep.noteCounted(r)
	if r.to == 0 { // the local commit
		rep.countSelf(r.err)
		return nil
	}
	if stale := message.NewerView(rep.Plan, r.err); stale != nil {
		return stale
	}
	switch {
	case r.err != nil && r.to == r.owner:
		rep.countFailure(r.owner, r.err)
	case r.err != nil:
		rep.sendToFallback(r.owner)
	case r.to != r.owner:
		rep.tally.RecordFallback(r.owner, r.to)
	default:
		rep.tally.Yes(r.owner)
	}
	return nil
}

// countSelf counts the result of the local commit toward w.
func (rep *Replication) countSelf(err error) {
	owner := cmp.Or(rep.Request.fallbackFor, rep.wr.pool.Self)
	if err == nil {
		err = rep.wr.pool.AcknowledgeLocally(rep.findSessionToRaise())
	}
	switch {
	case err != nil:
		rep.countFailure(owner, err)
	case owner != rep.wr.pool.Self:
		rep.tally.RecordFallback(owner, rep.wr.pool.Self)
	default:
		rep.tally.Yes(owner)
	}
}

func (rep *Replication) countFailure(owner kv.NodeID, reason error) {
	rep.noteIfDeposed(reason)
	rep.tally.No(owner, reason)
	rep.sendToFallback(owner)
}

// handleSilence handles replies that are overdue, or a deadline that has expired. It fails the write at the
// deadline, or if w cannot be reached anyway. Otherwise, with sloppy=true, it tries fallback nodes for the silent replicas.
func (rep *Replication) handleSilence(ctx context.Context, overdue, expired bool) error {
	switch {
	case expired:
		rep.tally.MarkSilent(rep.tally.Owners())
		return rep.shortfallError(kv.CodeTimeout, tooFewStored)
	case overdue && rep.tally.Progress() == quorum.Lost && !rep.Request.Sloppy:
		rep.tally.MarkSilent(rep.tally.Owners())
		return rep.shortfallError(message.ShortfallCode(ctx), tooFewStored)
	case overdue:
		rep.replaceSilent()
	}
	return nil
}

const tooFewStored = "too few replicas stored the write"

// shortfallError returns the error for a write that was sent but did not reach w replicas. The outcome is
// unknown: the write may become visible, now or later.
func (rep *Replication) shortfallError(code kv.Code, why string) error {
	e := rep.Plan.ShortfallError(code, rep.tally)
	e.Outcome, e.W = kv.Unknown, rep.tally.Need()
	e.Message = fmt.Sprintf("%s: %s; repeat it under the same write id, or read the key", why, rep.Plan.DescribeTally(rep.tally))
	return e
}

// noteQuorum records that w replicas have stored the write.
func (rep *Replication) noteQuorum() {
	if s := rep.findSessionToRaise(); s != nil { // the session's next overwrite must get a later timestamp
		s.Raise(rep.record.LatestStamp())
	}
	if rep.home != nil {
		rep.home.NoteProgress()
	} else {
		rep.confirmIncrements()
	}
}

// findSessionToRaise returns the session whose token must cover the write's acknowledgments, or nil. A write at a home
// needs none, because sessions also read at the home.
func (rep *Replication) findSessionToRaise() *message.Session {
	if rep.Request.Session == nil || rep.epoch() != 0 {
		return nil
	}
	return rep.Request.Session
}

// restartUnder sends the write again, to the replicas of the newer cluster view that a replica has returned.
func (rep *Replication) restartUnder(stale *message.StaleViewError) error {
	pl, err := rep.replanWrite(stale)
	if err != nil {
		return err
	}
	rep.beginBroadcast(new(Broadcast), pl)
	rep.sendAll()
	return nil
}

// replanWrite learns a replica's newer cluster view, and returns the write's replicas and quorums under it.
func (rep *Replication) replanWrite(stale *message.StaleViewError) (quorum.Plan, error) {
	if err := rep.wr.pool.LearnView(stale); err != nil {
		return quorum.Plan{}, err
	}
	pl, err := quorum.NewPlan(rep.wr.pool.Cluster.View(), rep.Request.Key, rep.Request.N)
	if err != nil {
		return pl, err
	}
	return pl.WithFactors(rep.Plan.Factors), pl.CheckCount("w", rep.Request.W)
}

// checkUnchanged returns the result of a mutation that has changed nothing, and so was not sent. It still fails if the local commit has
// failed, because its result may depend on other writes in that same commit.
func (rep *Replication) checkUnchanged() error {
	rep.NoteDiskWait()
	if _, err := rep.commit.result(); err != nil {
		return message.NotAssigned(err)
	}
	return nil
}

// finishMutation does what only a mutation needs after its acknowledgments, whose result is err. It withdraws a set-if-absent write that
// has lost its race, and corrects the sums of counters.
func (lw *leaderlessWrite) finishMutation(ctx context.Context, err error) error {
	if errors.Is(err, errRivalValue) {
		return lw.withdrawAndFail(ctx, lw.broadcastBuffer.Plan)
	}
	if err == nil && len(lw.ops) > 0 {
		lw.correctSums(ctx, lw.ops)
	}
	return err
}
