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

// readProgress is what a write has learned from other replicas.
type readProgress struct {
	// PreRead is the result of reading other replicas before the write, or nil.
	PreRead *read.Result
	// readBegan is when that read began, in hybrid time, and hasReadAgain says that it has replaced an outdated one.
	readBegan    time.Time
	hasReadAgain bool
	// allReplicas is the result of a read that serves only to settle pins, or nil.
	allReplicas *read.Result
	// ReadAll says that PreRead has the replies of all n replicas.
	ReadAll bool
	// Searched says that the write must go ahead with what it has found: see errUnseen.
	Searched bool
	// isConfirmed says that an overwrite may replace all versions in PreRead: see [Writer.confirmRead].
	isConfirmed bool
	// confirmsValues says that a mutation has found unsettled values, and then replaces only what it has read.
	confirmsValues bool
	// renewalQuorums are the replies that PreRead needs to confirm the key's expiry. It is nil unless that read has
	// searched for a renewal: see [Writer.searchForRenewal].
	renewalQuorums []quorum.Count
	// left is what a delete has learned of the key's collections, and hasSoughtItems says that it must not read again for that.
	left           remainder
	hasSoughtItems bool
}

// planRead decides from a leaderless write's options what it must read first.
func (in *Request) planRead(self kv.NodeID, now time.Time) readPlan {
	q := read.Request{Key: in.Key, Need: in.PreReadCount(), Sloppy: in.Sloppy, Floor: in.Token.Seen}
	switch {
	case len(in.Ops) > 0:
		return readPlan{isDue: true, query: in.askForItems(q, self)}
	case in.defaultR != (quorum.Count{}):
		return in.planDeleteRead(q, now)
	case !in.Condition.IsZero():
		return readPlan{isDue: true, query: q}
	// At any w, an overwrite would otherwise leave the versions that only other replicas have, and a delete would do nothing.
	case in.Overwrite:
		return readPlan{isDue: true, query: in.askAllReplicas(q, now), isPrompt: !in.needsMajority() && !in.hidesItsAge(now)}
	}
	return readPlan{query: q}
}

// planDeleteRead is planRead for a delete that overwrites with If-Match: *. The clients send it in place of a read and a
// delete, so it follows the bucket's r. With r=all, a majority could miss a value that every read returns. With r=1
// and w=1, waiting for a majority would make the delete less available than a put.
func (in *Request) planDeleteRead(q read.Request, now time.Time) readPlan {
	switch {
	case in.defaultR.ByZone():
	case in.defaultR.Of(in.N) > quorum.Quorum.Of(in.N):
		q.Need = in.defaultR
	case in.defaultR.Of(in.N) == 1 && !in.needsMajority() && !in.W.ByZone():
		return readPlan{isDue: true, query: in.askAllReplicas(q, now), isPrompt: !in.hidesItsAge(now)}
	}
	return readPlan{isDue: true, query: q}
}

// planNextRead handles the error with which the local store has refused a write, or the replicas its write-back. If another read can
// help, it changes the plan and returns nil.
func (wr *Writer) planNextRead(ctx context.Context, in *Request, plan *readPlan, refusal error) error {
	now := wr.pool.Clock.Time()
	stale, isStale := errors.AsType[*message.StaleReapError](refusal)
	switch {
	case errors.Is(refusal, errUnseen):
		plan.query = in.askAllReplicas(plan.query, now)
	case errors.Is(refusal, errOutdatedRead):
		in.hasReadAgain = true
	case errors.Is(refusal, errUnconfirmedValues):
		in.confirmsValues, plan.query.CountSelf = true, 0
	case errors.Is(refusal, errExpired):
		if err := wr.planRenewalSearch(ctx, in, plan, now); err != nil {
			return err
		}
	case errors.Is(refusal, ErrKindsUnknown) && (in.deletesValue() || in.setsValueTTL()):
		wr.planItemSearch(ctx, in, plan)
	case errors.Is(refusal, ErrKindsUnknown) && !plan.hasRead:
		plan.query.ItemQuery = in.ItemsToRead()
		plan.query.ItemQuery.Counts = message.ItemKinds
	case isStale:
		if err := plan.raiseReapNumber(stale); err != nil {
			return err
		}
	case in.isConditionInDoubt(refusal):
		*plan, in.readProgress = in.planRead(wr.pool.Self, now), readProgress{ReadAll: true}
		plan.query.Need = quorum.All
		plan.query, plan.refusal = plan.query.BestEffort(), refusal
	default:
		return refusal
	}
	plan.isDue = true
	return nil
}

// planRenewalSearch makes the next read look for a later expiry of a key that seems to have expired. If that is the write's first
// read, it calls all replicas.
func (wr *Writer) planRenewalSearch(ctx context.Context, in *Request, plan *readPlan, now time.Time) error {
	if err := wr.searchForRenewal(ctx, in, &plan.query); err != nil {
		return err
	}
	if !plan.hasRead {
		plan.query = in.askAllReplicas(plan.query, now)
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
func (in *Request) isConditionInDoubt(err error) bool {
	e, ok := errors.AsType[*kv.Error](err)
	return ok && e.Code == kv.CodePrecondition && e.Outcome == kv.Unknown && len(in.Ops) == 0 && !in.Sloppy && !in.ReadAll
}

// readFirst makes the planned read, and stores its result in in.PreRead. It returns an error if the write must not go ahead, and may
// plan another read.
func (wr *Writer) readFirst(ctx context.Context, pl quorum.Plan, in *Request, plan *readPlan) error {
	plan.detachItemQuery()
	q, isPrompt := plan.query, plan.isPrompt
	if plan.isDue, plan.hasRead, plan.isPrompt = false, true, false; isPrompt {
		q = wr.reader.LimitToPrompt(pl, q)
	}
	if in.countsItems() {
		q.ItemQuery, q.CountSelf = in.ItemsToRead(), 0
		q.ItemQuery.Counts = message.ItemKinds
	}
	in.readBegan = wr.pool.Clock.Time()
	found, err := wr.readBeforeWrite(ctx, pl, in, q)
	if err == nil && in.countsItems() {
		in.left = wr.countRemainder(ctx, in, found, q.LocalOnly)
	}
	in.PreRead, in.isConfirmed = &found, false
	in.Searched = !isPrompt || (err == nil && in.hasReadQuorum())
	if err == nil && plan.refusal != nil && found.Tally.Progress() != quorum.Reached {
		return plan.refusal
	}
	if err == nil && plan.widenIfOvertaken(in, wr.pool.Clock.Time()) {
		return nil
	}
	if err == nil {
		err = wr.checkPreconditions(ctx, in, &plan.query, in.PreRead)
	}
	if err == nil {
		err = wr.searchAllNodes(ctx, plan.query, in.PreRead)
	}
	if err != nil {
		return message.NotStarted(err)
	}
	return wr.confirmOrPlanRead(ctx, pl, in, plan)
}

// detachItemQuery gives a repeated read its own item query. Each read changes its query, and late calls of the last may still use theirs.
func (plan *readPlan) detachItemQuery() {
	if plan.hasRead && plan.query.ItemQuery != nil {
		plan.query.ItemQuery = new(*plan.query.ItemQuery)
	}
}

// confirmOrPlanRead runs [Writer.confirmRead], and plans another read if garbage collection or a lost replica has outdated the first.
func (wr *Writer) confirmOrPlanRead(ctx context.Context, pl quorum.Plan, in *Request, plan *readPlan) error {
	confirm := func(ctx context.Context) error { return wr.confirmRead(ctx, pl, in, plan.query) }
	err := wr.copyOrPlanRead(ctx, pl, in, plan, in.findRarestLargeValue(wr.pool.Self), confirm)
	if isStaleReap(err) {
		return wr.planNextRead(ctx, in, plan, err)
	}
	return err
}

func isStaleReap(err error) bool {
	_, isStale := errors.AsType[*message.StaleReapError](err)
	return isStale
}

// widenIfOvertaken plans one more read, of all replicas, if a mutation looks overtaken. It reports whether it has done so.
func (plan *readPlan) widenIfOvertaken(in *Request, now time.Time) bool {
	if q := &plan.query; q.Need != quorum.All && in.isOvertakenMutation(now) {
		q.Need, q.AwaitAll = quorum.All, true
		plan.isDue = true
	}
	return plan.isDue
}

// askForItems returns q as the read of the records that a mutation builds on.
func (in *Request) askForItems(q read.Request, self kv.NodeID) read.Request {
	q.ItemQuery = in.ItemsToRead()
	if in.Precondition != message.PreconditionNone {
		q.ItemQuery.Counts = message.ItemKinds
	} else if in.Fresh {
		// Count this node toward the read quorum without reading it. The write merges in the local record
		// later, and fails if this node is still recovering from data loss.
		q.CountSelf = self
	}
	if in.mayMutateAlone() {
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

// askAllReplicas returns q as a read that calls all replicas at once, for a put or delete. A read on which the write depends
// may take until the deadline. Any other ends with the replies that arrive in time, so that the write is as available as its
// w promises.
func (in *Request) askAllReplicas(q read.Request, now time.Time) read.Request {
	switch q.Hedge = message.HedgeAll; {
	case in.isMajorityOverwrite() && in.W.Overlaps(quorum.One, in.N) && !in.W.ByZone():
		// The write waits for all replicas anyway, so it can also find the values that were written with a lower w or n.
		q.Need, q.AwaitAll, q.Suffices = quorum.All, true, hasHalfInSync
	case in.isMajorityOverwrite():
		q.Suffices = hasHalfInSync
	case in.isLongDelayed(now):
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

// hasReadQuorum reports whether the read before the write has reached a quorum without fallback nodes.
func (in *Request) hasReadQuorum() bool {
	return in.PreRead != nil && in.PreRead.Recount(in.PreReadCount()).Progress() == quorum.Reached
}

// measureReach returns which replicas a mutation has read.
func (in *Request) measureReach() kv.Reach {
	switch {
	case in.PreRead == nil || in.needsMajority() || in.PreRead.Recount(quorum.Quorum).Progress() == quorum.Reached:
		return kv.ReachMajority
	case in.isLinked && in.TTL > 0: // there the default TTL must stay with the value, and no counter or key expiry exists
		return kv.ReachMajority
	case !in.W.IsLocal():
		return kv.ReachMinority
	}
	return kv.ReachZone
}

// readBeforeWrite reads the replicas on which a write depends. If the request has chosen its own n, the read includes the quorum of
// the bucket's n. A put or delete does without that quorum if it must, so that a write with n=1 needs only its one replica.
func (wr *Writer) readBeforeWrite(ctx context.Context, pl quorum.Plan, in *Request, q read.Request) (read.Result, error) {
	wide := pl.WithFactors(in.factors)
	if q.Suffices != nil && len(wide.Groups) > len(pl.Groups) {
		if found, err := wr.reader.Collect(ctx, wide, q.BestEffort()); err != nil || q.Suffices(&found) {
			return found, err
		}
		wide = pl
	}
	found, err := wr.reader.Collect(ctx, wide, q)
	if e, ok := errors.AsType[*kv.Error](err); ok && in.isMajorityOverwrite() && in.Condition.IsZero() {
		e.Message += overwriteRemedy
	}
	return found, err
}

const overwriteRemedy = "; an overwrite must read a majority of replicas that are in sync: start the missing nodes, " +
	"or use w=1 or sloppy=true, which may leave older values"

// checkPreconditions returns an error if preRead, the result of the read q before a write, shows that
// the write must not go ahead.
func (wr *Writer) checkPreconditions(ctx context.Context, in *Request, q *read.Request, preRead *read.Result) error {
	if in.Precondition != message.PreconditionNone {
		return wr.checkKinds(ctx, in, q, preRead)
	}
	return nil
}

// searchAllNodes looks for writes that the client's token covers but preRead lacks, and merges the replies
// into preRead. The key may have been written with a larger n or a sloppy quorum. So the search includes the
// nodes beyond the first n, and the hinted records on fallback nodes.
func (wr *Writer) searchAllNodes(ctx context.Context, q read.Request, preRead *read.Result) error {
	if preRead.Merged.Clock.Dominates(q.Floor) {
		return nil
	}
	pl, err := quorum.NewPlan(preRead.Plan.View, q.Key, kv.MaxN)
	if err != nil {
		return err
	}
	q.Need, q.WithHints = quorum.One, true
	found, err := wr.reader.Collect(ctx, pl, q.BestEffort())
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
func (wr *Writer) checkKinds(ctx context.Context, in *Request, q *read.Request, found *read.Result) error {
	o := in.Options
	if o.LocalOnly = q.LocalOnly; in.mayMutateAlone() && !in.hasReadQuorum() {
		o.R = quorum.One
	} else if in.W.IsLocal() {
		o.R = in.W
	}
	o.Sloppy = false
	err := wr.fillKinds(ctx, in, o, found)
	if err != nil && in.mayMutateAlone() && o.R != quorum.One {
		o.R = quorum.One
		err = wr.fillKinds(ctx, in, o, found)
	}
	if err != nil {
		return err
	}
	return in.order.checkKinds(*in, found.Kinds)
}

// fillKinds sets found.Kinds, which can take another read. If the write needs no majority, a replica that has fallen silent since
// the first read must not use up its deadline. A read of one replica is the last resort, so it keeps that deadline.
func (wr *Writer) fillKinds(ctx context.Context, in *Request, o message.Options, found *read.Result) error {
	if o.R != quorum.One && (in.mayMutateAlone() || (in.W.IsLocal() && !o.R.IsLocal())) {
		o.Timeout = fanout.ReplicaDelay(ctx, wr.pool.LongestRoundTrip(found.Plan))
	}
	return wr.reader.FillKinds(ctx, o, in.Key, found)
}
