package write

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

// A plain put needs only the coordinator's own record. This file serves the writes that depend on other replicas too: overwrites,
// conditional writes, mutations, and puts for which the local record turns out to be too old.

// preReader plans and makes the pre-read of one write: the read of other replicas before the write gets its version. It adds what it
// finds to its copy of the request. It serves all tries of that write in the local store, because a refusal there can call for
// another read.
type preReader struct {
	Request
	readPlan

	pool   *fanout.Pool
	reader Reader
	pl     quorum.Plan
	blobs  []kv.Blob // large values that the write brings or has fetched
	home   Home      // nil for a leaderless write
}

// readPlan says what a write must read before its next try to get a version.
type readPlan struct {
	isDue   bool
	query   read.Request
	hasRead bool
	// isPrompt makes the next read do without slow replicas.
	isPrompt bool
	// refusal is the error of a failed condition with an unknown outcome. It stands unless all replicas reply to the next read.
	refusal error
}

// newPreReader returns a preReader that has planned no read.
func (wr *Writer) newPreReader(in *Request, pl quorum.Plan) preReader {
	return preReader{Request: *in, pool: wr.pool, reader: wr.reader, pl: pl, blobs: newBlobs(in)}
}

// readIfNeeded makes the planned read, if there is one, and any others that its result calls for.
func (pre *preReader) readIfNeeded(ctx context.Context) error {
	for pre.isDue {
		if err := pre.readOnce(ctx); err != nil {
			return err
		}
	}
	return nil
}

// handleRefusal handles the error with which the local store has refused the write. If the store only lacked data from other replicas,
// it fetches that data or plans a read, and returns nil. The caller then tries again.
func (pre *preReader) handleRefusal(ctx context.Context, refusal error) error {
	if missing, ok := errors.AsType[*message.MissingBlobsError](refusal); ok {
		return pre.fetchBlobs(ctx, missing.Dots)
	}
	if many, ok := errors.AsType[*manyPinsError](refusal); ok {
		return pre.readAllReplicas(ctx, many)
	}
	return pre.planNextRead(ctx, refusal)
}

// repeatUntilAssigned is the loop of [Writer.Coordinate], for writes that are not a client's leaderless write. try must hand the write
// to the local store, and return the store's refusal, if any.
func (pre *preReader) repeatUntilAssigned(ctx context.Context, try func() error) error {
	for {
		if err := pre.readIfNeeded(ctx); err != nil {
			return err
		}
		refusal := try()
		if refusal == nil {
			return nil
		}
		if err := pre.handleRefusal(ctx, refusal); err != nil {
			return err
		}
	}
}

// planFirstRead decides from a leaderless write's options what it must read. A plain put reads nothing.
func (pre *preReader) planFirstRead(now time.Time) {
	q := read.Request{Key: pre.Key, Need: pre.PreReadCount(), Sloppy: pre.Sloppy, Floor: pre.Token.Seen}
	switch {
	case len(pre.Ops) > 0:
		pre.readPlan = readPlan{isDue: true, query: pre.askForItems(q)}
	case pre.defaultR != (quorum.Count{}):
		pre.readPlan = pre.planDeleteRead(q, now)
	case !pre.Condition.IsZero():
		pre.readPlan = readPlan{isDue: true, query: q}
	// At any w, an overwrite would otherwise leave the versions that only other replicas have, and a delete would do nothing.
	case pre.Overwrite:
		pre.readPlan = readPlan{isDue: true, query: pre.askAllReplicas(q, now), isPrompt: !pre.needsMajority() && !pre.hidesItsAge(now)}
	default:
		pre.readPlan = readPlan{query: q}
	}
}

// planDeleteRead is planFirstRead for a delete that overwrites with If-Match: *. The clients send it in place of a read and a
// delete, so it follows the bucket's r. With r=all, a majority could miss a value that every read returns. With r=1
// and w=1, waiting for a majority would make the delete less available than a put.
func (pre *preReader) planDeleteRead(q read.Request, now time.Time) readPlan {
	switch {
	case pre.defaultR.ByZone():
	case pre.defaultR.Of(pre.N) > quorum.Quorum.Of(pre.N):
		q.Need = pre.defaultR
	case pre.defaultR.Of(pre.N) == 1 && !pre.needsMajority() && !pre.W.ByZone():
		return readPlan{isDue: true, query: pre.askAllReplicas(q, now), isPrompt: !pre.hidesItsAge(now)}
	}
	return readPlan{isDue: true, query: q}
}

// planNextRead handles the error with which the local store has refused a write, or the replicas its write-back. If another read can
// help, it changes the plan and returns nil.
func (pre *preReader) planNextRead(ctx context.Context, refusal error) error {
	now := pre.pool.Clock.Time()
	stale, isStale := errors.AsType[*message.StaleReapError](refusal)
	switch {
	case errors.Is(refusal, errUnseen):
		pre.query = pre.askAllReplicas(pre.query, now)
	case errors.Is(refusal, errOutdatedRead):
		pre.hasReadAgain = true
	case errors.Is(refusal, errUnconfirmedValues):
		pre.confirmsValues, pre.query.CountSelf = true, 0
	case errors.Is(refusal, errExpired):
		if err := pre.planRenewalSearch(ctx, now); err != nil {
			return err
		}
	case errors.Is(refusal, ErrKindsUnknown) && (pre.deletesValue() || pre.setsValueTTL()):
		pre.planItemSearch(ctx)
	case errors.Is(refusal, ErrKindsUnknown) && !pre.hasRead:
		pre.query.ItemQuery = pre.ItemsToRead()
		pre.query.ItemQuery.Counts = message.ItemKinds
	case isStale:
		if err := pre.raiseReapNumber(stale); err != nil {
			return err
		}
	case pre.isConditionInDoubt(refusal):
		pre.planFirstRead(now)
		pre.findings = findings{hasReadAll: true}
		pre.query.Need = quorum.All
		pre.query, pre.refusal = pre.query.BestEffort(), refusal
	default:
		return refusal
	}
	pre.isDue = true
	return nil
}

// planRenewalSearch makes the next read look for a later expiry of a key that seems to have expired. If that is the write's first
// read, it calls all replicas.
func (pre *preReader) planRenewalSearch(ctx context.Context, now time.Time) error {
	if err := pre.searchForRenewal(ctx, &pre.query); err != nil {
		return err
	}
	if !pre.hasRead {
		pre.query = pre.askAllReplicas(pre.query, now)
	}
	return nil
}

// raiseReapNumber makes the next read follow the round of tombstone garbage collection that a replica has reported. It returns an
// error if the last read already did so, because another would not help.
func (plan *readPlan) raiseReapNumber(stale *message.StaleReapError) error {
	if stale.Number > plan.query.Reap {
		// A replica has garbage-collected tombstones since the read, whose replies could now bring back deleted data.
		plan.query.Reap = stale.Number
		return nil
	}
	return &kv.Error{
		Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
		Message: "tombstone garbage collection on the replicas interrupted the write: try again",
	}
}

// isConditionInDoubt reports whether a condition has failed, although an earlier attempt may have succeeded on a replica that was not
// read. A read of all replicas can make that outcome definite.
func (pre *preReader) isConditionInDoubt(err error) bool {
	e, ok := errors.AsType[*kv.Error](err)
	return ok && e.Code == kv.CodePrecondition && e.Outcome == kv.Unknown && len(pre.Ops) == 0 && !pre.Sloppy && !pre.hasReadAll
}

// readOnce makes the planned read, and stores its result in PreRead. It returns an error if the write must not go ahead, and may
// plan another read.
func (pre *preReader) readOnce(ctx context.Context) error {
	pre.detachItemQuery()
	q, isPrompt := pre.query, pre.isPrompt
	if pre.isDue, pre.hasRead, pre.isPrompt = false, true, false; isPrompt {
		q = pre.reader.LimitToPrompt(pre.pl, q)
	}
	if pre.countsItems() {
		q.ItemQuery, q.CountSelf = pre.ItemsToRead(), 0
		q.ItemQuery.Counts = message.ItemKinds
	}
	pre.readBegan = pre.pool.Clock.Time()
	found, err := pre.collectReplies(ctx, q)
	if err == nil && pre.countsItems() {
		pre.left = pre.countRemainder(ctx, found, q.LocalOnly)
	}
	pre.PreRead, pre.isConfirmed = &found, false
	pre.hasSearched = !isPrompt || (err == nil && pre.hasReadQuorum())
	if err == nil && pre.refusal != nil && found.Tally.Progress() != quorum.Reached {
		return pre.refusal
	}
	if err == nil && pre.widenIfOvertaken(pre.pool.Clock.Time()) {
		return nil
	}
	if err == nil {
		err = pre.checkPreconditions(ctx, &pre.query, pre.PreRead)
	}
	if err == nil {
		err = pre.searchAllNodes(ctx, pre.query, pre.PreRead)
	}
	if err != nil {
		return message.NotStarted(err)
	}
	return pre.confirmOrPlanRead(ctx)
}

// detachItemQuery gives a repeated read its own item query. Each read changes its query, and late calls of the last may still use theirs.
func (plan *readPlan) detachItemQuery() {
	if plan.hasRead && plan.query.ItemQuery != nil {
		plan.query.ItemQuery = new(*plan.query.ItemQuery)
	}
}

// confirmOrPlanRead runs [preReader.confirmRead], and plans another read if garbage collection or a lost replica has outdated the first.
func (pre *preReader) confirmOrPlanRead(ctx context.Context) error {
	confirm := func(ctx context.Context) error { return pre.confirmRead(ctx, pre.query) }
	err := pre.copyOrPlanRead(ctx, pre.findRarestLargeValue(), confirm)
	if isStaleReap(err) {
		return pre.planNextRead(ctx, err)
	}
	return err
}

func isStaleReap(err error) bool {
	_, isStale := errors.AsType[*message.StaleReapError](err)
	return isStale
}

// widenIfOvertaken plans one more read, of all replicas, if a mutation looks overtaken. It reports whether it has done so.
func (pre *preReader) widenIfOvertaken(now time.Time) bool {
	if q := &pre.query; q.Need != quorum.All && pre.isOvertakenMutation(now) {
		q.Need, q.AwaitAll = quorum.All, true
		pre.isDue = true
	}
	return pre.isDue
}

// askForItems returns q as the read of the records that a mutation builds on.
func (pre *preReader) askForItems(q read.Request) read.Request {
	q.ItemQuery = pre.ItemsToRead()
	if pre.Precondition != message.PreconditionNone {
		q.ItemQuery.Counts = message.ItemKinds
	} else if pre.IsFirstAttempt {
		// Count this node toward the read quorum without reading it. The write merges in the local record
		// later, and fails if this node is still recovering from data loss.
		q.CountSelf = pre.pool.Self
	}
	if pre.mayMutateAlone() {
		q = q.BestEffort()
		q.Sloppy, q.CountSelf = false, 0
	}
	return q
}

// mayMutateAlone reports whether a mutation goes ahead with the replicas that reply in time, even if they are catching up. Its w
// asks for no quorum, so the read before it must not need one either. A script always needs a quorum, to detect conflicts.
func (in *Request) mayMutateAlone() bool {
	return in.ReadSet == nil && in.AllowsMinority()
}

// askAllReplicas returns q as a read that may use any replica, for a put or delete. A read on which the write depends
// may take until the deadline. Any other ends with the replies that arrive in time, so that the write is as available as its
// w promises.
func (pre *preReader) askAllReplicas(q read.Request, now time.Time) read.Request {
	switch q.Hedge = message.HedgeAll; {
	case pre.isMajorityOverwrite() && pre.W.Overlaps(quorum.One, pre.N) && !pre.W.ByZone():
		// The write waits for all replicas anyway, so it can also find the values that were written with a lower w or n.
		q.Need, q.AwaitAll, q.Suffices = quorum.All, true, hasHalfInSync
	case pre.isMajorityOverwrite(): // the write would not wait for the replies beyond a majority, so it asks for them only as hedges
		q.Hedge = message.HedgeAuto
		q.Suffices = hasHalfInSync
	case pre.isLongDelayed(now):
		q.Suffices = hasHalfReplied
	default:
		return q.BestEffort()
	}
	return q
}

// hasHalfInSync reports whether a read has met every majority of the replicas. Half of an even number is enough, so that an overwrite
// works while one of two replicas is catching up.
func hasHalfInSync(found *read.Result) bool {
	return !slices.ContainsFunc(found.Plan.Groups, func(group []kv.NodeID) bool {
		replied, _ := found.Tally.CountIn(group)
		return 2*replied < len(group)
	})
}

// hasHalfReplied reports whether enough replicas have replied that a write with a majority can succeed. Otherwise that write would
// only be stored here, and spread later. Replicas that are catching up count, because they accept writes.
func hasHalfReplied(found *read.Result) bool {
	return !slices.ContainsFunc(found.Plan.Groups, func(group []kv.NodeID) bool {
		replied := 0
		for _, r := range found.Replies {
			if r.Err == nil && slices.Contains(group, r.From) {
				replied++
			}
		}
		return 2*replied < len(group)
	})
}

// hasReadQuorum reports whether the pre-read has reached a quorum without fallback nodes.
func (in *Request) hasReadQuorum() bool {
	return in.PreRead != nil && in.PreRead.Recount(in.PreReadCount()).Progress() == quorum.Reached
}

// collectReplies reads the replicas on which a write depends. If the request has chosen its own n, the read includes the quorum of
// the bucket's n. A put or delete does without that quorum if it must, so that a write with n=1 needs only its one replica.
func (pre *preReader) collectReplies(ctx context.Context, q read.Request) (read.Result, error) {
	wide := pre.pl.WithFactors(pre.factors)
	if q.Suffices != nil && len(wide.Groups) > len(pre.pl.Groups) {
		if found, err := pre.reader.Collect(ctx, wide, q.BestEffort()); err != nil || q.Suffices(&found) {
			return found, err
		}
		wide = pre.pl
	}
	found, err := pre.reader.Collect(ctx, wide, q)
	if e, ok := errors.AsType[*kv.Error](err); ok && pre.isMajorityOverwrite() && pre.Condition.IsZero() {
		e.Message += overwriteRemedy
	}
	return found, err
}

const overwriteRemedy = "; an overwrite must read a majority of replicas that are in sync: start the missing nodes, " +
	"or use w=1 or sloppy=true, which may leave older values"

// checkPreconditions returns an error if preRead, the result of the read q before a write, shows that
// the write must not go ahead.
func (pre *preReader) checkPreconditions(ctx context.Context, q *read.Request, preRead *read.Result) error {
	if pre.Precondition != message.PreconditionNone {
		return pre.checkKinds(ctx, q, preRead)
	}
	return nil
}

// searchAllNodes looks for writes that the client's token covers but preRead lacks, and merges the replies
// into preRead. The key may have been written with a larger n or a sloppy quorum. So the search includes the
// nodes beyond the first n, and the hinted records on fallback nodes.
func (pre *preReader) searchAllNodes(ctx context.Context, q read.Request, preRead *read.Result) error {
	if preRead.Merged.Clock.Dominates(q.Floor) {
		return nil
	}
	pl, err := quorum.NewPlan(preRead.Plan.View, q.Key, kv.MaxN)
	if err != nil {
		return err
	}
	q.Need, q.WithHints = quorum.One, true
	found, err := pre.reader.Collect(ctx, pl, q.BestEffort())
	for _, r := range found.Replies {
		// This reply may include hinted records that the node holds for other replicas. Clear Owner, so that
		// the reply never counts toward a quorum.
		r.Owner = 0
		preRead.Replies = append(preRead.Replies, r)
		preRead.Merge(r)
	}
	return err
}

// checkKinds determines which kinds of data (value, set, hash, and so on) the key holds, and returns an error
// if the mutation's precondition does not allow them.
func (pre *preReader) checkKinds(ctx context.Context, q *read.Request, found *read.Result) error {
	o := pre.Options
	if o.LocalOnly = q.LocalOnly; pre.mayMutateAlone() && !pre.hasReadQuorum() {
		o.R = quorum.One
	} else if pre.W.IsLocal() {
		o.R = pre.W
	}
	o.Sloppy = false
	err := pre.fillKinds(ctx, o, found)
	if err != nil && pre.mayMutateAlone() && o.R != quorum.One {
		o.R = quorum.One
		err = pre.fillKinds(ctx, o, found)
	}
	if err != nil {
		return err
	}
	if pre.home != nil && !pre.home.HoldsLock() && (len(found.Kinds) == 0 || pre.Precondition == message.PreconditionExists) {
		return ErrNeedsLock // without the exclusive lock, a concurrent write could change the key's type or empty the key
	}
	return pre.Precondition.Check(pre.Key, pre.Ops[0].Item.Kind, found.Kinds)
}

// fillKinds sets found.Kinds, which can take another read. If the write needs no majority, a replica that has fallen silent since
// the first read must not use up its deadline. A read of one replica is the last resort, so it keeps that deadline.
func (pre *preReader) fillKinds(ctx context.Context, o message.Options, found *read.Result) error {
	if o.R != quorum.One && (pre.mayMutateAlone() || (pre.W.IsLocal() && !o.R.IsLocal())) {
		o.Timeout = fanout.ReplicaDelay(ctx, pre.pool.LongestRoundTrip(found.Plan))
	}
	return pre.reader.FillKinds(ctx, o, pre.Key, found)
}
