package write

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/kv"
)

// Coordinate executes a write with this node as its coordinator: it assigns the dot (version) locally, and
// replicates the record. If req names an unreachable replica, this node acts as the fallback for that
// replica.
func (wr *Writer) Coordinate(ctx context.Context, pl quorum.Plan, req message.ForwardRequest) (message.PutResult, error) {
	if !req.Put.Sloppy {
		if err := wr.CheckReachable(ctx, pl, req.Put); err != nil {
			wr.startStopwatch(pl, req.Put.Key, req.Put.W).noteRefused(pl)
			return message.PutResult{}, err
		}
	}
	b, err := wr.pool.BucketOf(req.Put.Key)
	if err != nil {
		return message.PutResult{}, err
	}
	if pl.N < b.NOrDefault(wr.pool.Defaults.N) {
		defer wr.announceSmallN(ctx, req.Put.Key.Bucket)
	}
	rep, err := wr.assignIf(ctx, pl, NewRequest(req, pl, &b))
	if err != nil {
		return message.PutResult{}, err
	}
	return wr.Replicate(ctx, pl, rep)
}

// Replicate waits until enough replicas have stored a write that was already assigned its dot (version), and
// returns the reply.
func (wr *Writer) Replicate(ctx context.Context, pl quorum.Plan, rep *Replication) (message.PutResult, error) {
	if len(rep.Request.Ops) > 0 {
		return rep.RunMutation(ctx, pl)
	}
	if len(rep.record.Live) >= message.SiblingsWarn {
		wr.pool.Counters.ManySiblings.Add(1)
		wr.pool.Log.Warn("a key has many siblings; clients should read it and send the context with their writes",
			zap.Stringer("key", rep.Request.Key), zap.Int("siblings", len(rep.record.Live)))
	}
	return rep.Run(ctx)
}

// assignIf applies a write locally and gives it its dot (version), provided that its condition holds. It
// first reads a quorum if the write depends on more than the local record.
func (wr *Writer) assignIf(ctx context.Context, pl quorum.Plan, in Request) (*Replication, error) {
	q := read.Request{Key: in.Key, Need: in.PreReadCount(), Sloppy: in.Sloppy, Floor: in.Token.Seen}
	in.ClockOffset, in.isEarlyRetry = wr.pool.Clock.Ahead(), !in.Fresh && wr.isEarly(in.WriteID)
	switch {
	case len(in.Ops) > 0:
		q.ItemQuery = in.ItemsToRead()
		if in.Precondition != message.PreconditionNone || (in.ReadSet != nil && len(in.ReadSet.Kinds) > 0) {
			q.ItemQuery.Counts = message.ItemKinds
		} else if in.Fresh {
			// Count this node toward the read quorum without reading it. The write merges in the local record
			// later, and fails if this node is still recovering from data loss.
			q.CountSelf = wr.pool.Self
		}
		if in.mayMutateAlone() {
			q = q.BestEffort()
			q.Sloppy, q.CountSelf = false, 0
		}
		return wr.assignAfterRead(ctx, pl, in, q)
	case !in.Condition.IsZero():
		return wr.assignOnCondition(ctx, pl, in, q)
	// At any w, a last-write-wins overwrite needs a later timestamp than the versions that only other replicas have so far.
	case in.isMajorityOverwrite(), in.policy == bucket.LWW && in.Overwrite:
		return wr.assignAfterRead(ctx, pl, in, in.askAllReplicas(q, wr.pool.Clock.Time()))
	}
	return wr.assignOrRead(ctx, pl, in, q)
}

// mayMutateAlone reports whether a mutation goes ahead with the replicas that reply in time, even if they are catching up. Its w
// asks for no quorum, so the read before it must not need one either. A script always needs a quorum, to detect conflicts.
func (in *Request) mayMutateAlone() bool {
	return in.ReadSet == nil && in.AllowsMinority()
}

// askAllReplicas returns q as a read of all replicas, for a put or delete. A read on which the write depends may take until the
// deadline. Any other ends with the replies that arrive in time, so that the write is as available as its w promises.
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

// assignOrRead applies a put or delete to the local record. It first reads the reachable replicas only if the key has
// expired, or if [Request.needsOtherReplicas] says so.
func (wr *Writer) assignOrRead(ctx context.Context, pl quorum.Plan, in Request, q read.Request) (*Replication, error) {
	rep, err := wr.assignLocally(ctx, pl, in)
	if errors.Is(err, errExpired) {
		if err := wr.searchForRenewal(ctx, &in, &q); err != nil {
			return nil, err
		}
	} else if !errors.Is(err, errUnseen) {
		return rep, err
	}
	return wr.assignAfterRead(ctx, pl, in, in.askAllReplicas(q, wr.pool.Clock.Time()))
}

func (wr *Writer) assignOnCondition(ctx context.Context, pl quorum.Plan, in Request, q read.Request) (*Replication, error) {
	rep, err := wr.assignAfterRead(ctx, pl, in, q)
	if e, ok := errors.AsType[*kv.Error](err); !ok || e.Code != kv.CodePrecondition || e.Outcome != kv.Unknown || in.Sloppy {
		return rep, err
	}
	// The condition failed, but an earlier attempt of this write may have succeeded on a replica that was not
	// read. Read all replicas, to turn the outcome "unknown" into a definite one.
	q.Need, in.ReadAll = quorum.All, true
	rep, again := wr.assignAfterRead(ctx, pl, in, q.BestEffort())
	if errors.Is(again, errIncompleteRead) {
		return nil, err
	}
	return rep, again
}

// maxReapRounds limits how often a request reads a record again because tombstones were garbage-collected
// after its previous read. A low limit is enough, because a partition's collections are minutes apart.
const maxReapRounds = 3

// assignAfterRead reads the replicas, merges their records into the local one, and gives the write its dot
// (version).
//
// If this node garbage-collects tombstones between the read and the merge, the merge could bring back deleted
// data. In that case assignAfterRead starts over, and its new read tells the replicas about the garbage
// collection.
func (wr *Writer) assignAfterRead(ctx context.Context, pl quorum.Plan, in Request, q read.Request) (*Replication, error) {
	in.Searched = true
	for range maxReapRounds {
		if err := wr.readAndCheck(ctx, pl, &in, q); err != nil {
			return nil, err
		}
		rep, err := wr.assignLocally(ctx, pl, in)
		if errors.Is(err, errExpired) {
			if err := wr.searchForRenewal(ctx, &in, &q); err != nil {
				return nil, err
			}
			continue
		}
		stale, ok := errors.AsType[*message.StaleReapError](err)
		if !ok {
			return rep, err
		}
		q.Reap = stale.Number
	}
	return nil, &kv.Error{
		Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
		Message: "tombstone garbage collection on the replicas interrupted the write: try again",
	}
}

// readAndCheck sets in.PreRead, and returns an error if the write must not go ahead.
func (wr *Writer) readAndCheck(ctx context.Context, pl quorum.Plan, in *Request, q read.Request) error {
	found, err := wr.readBeforeWrite(ctx, pl, in, q)
	in.PreRead, in.isConfirmed = &found, false
	if err == nil {
		err = wr.checkPreconditions(ctx, in, &q, in.PreRead)
	}
	if err == nil {
		err = wr.searchAllNodes(ctx, q, in.PreRead)
	}
	if err != nil {
		return message.NotStarted(err)
	}
	return wr.confirmRead(ctx, pl, in, q)
}

// checkPreconditions returns an error if preRead, the result of the read q before a write, shows that
// the write must not go ahead.
func (wr *Writer) checkPreconditions(ctx context.Context, in *Request, q *read.Request, preRead *read.Result) error {
	switch {
	case in.ReadAll && preRead.Tally.Progress() != quorum.Reached:
		return errIncompleteRead
	case in.Precondition != message.PreconditionNone:
		return wr.checkKinds(ctx, in, q, preRead)
	case in.ReadSet != nil:
		return in.ReadSet.CheckKinds(ctx, in.InitialSums, preRead.ItemSums())
	}
	return nil
}

var errIncompleteRead = errors.New("not all replicas replied")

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

// CheckReachable refuses a write without sloppy=true that cannot reach w replicas, before anything is sent.
// Only a failed connection counts against a replica, because a replica that is merely silent may still reply.
func (wr *Writer) CheckReachable(ctx context.Context, pl quorum.Plan, p message.Put) error {
	if wr.AllConnected(pl) {
		return nil
	}
	t := pl.NewTally(p.W)
	t.Yes(wr.pool.Self)
	for _, id := range t.Owners() {
		switch {
		case id == wr.pool.Self:
		case pl.IsDown(id):
			t.No(id, quorum.ErrTakenDown)
		case wr.pool.Replicas.Connected(id):
			t.Yes(id)
		}
	}
	if t.Progress() == quorum.Reached {
		return nil
	}
	return wr.awaitConnections(ctx, pl, p.W, t)
}

// AllConnected reports whether this node is connected to every replica that counts toward w.
func (wr *Writer) AllConnected(pl quorum.Plan) bool {
	for _, group := range pl.Groups {
		for _, id := range group {
			if id != wr.pool.Self && (pl.IsDown(id) || !wr.pool.Replicas.Connected(id)) {
				return false
			}
		}
	}
	return true
}

// awaitConnections dials the replicas that t has not counted yet. It returns nil once enough are connected to satisfy
// w, and an error if that becomes impossible.
func (wr *Writer) awaitConnections(ctx context.Context, pl quorum.Plan, w quorum.Count, t *quorum.Tally) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	owners := t.Owners()
	calls := fanout.NewCalls[kv.NodeID, struct{}](wr.pool, len(owners))
	for _, id := range owners {
		if !t.HasReplied(id) {
			calls.Go(id, func() (struct{}, error) { return struct{}{}, wr.pool.Replicas.Reachable(ctx, id) })
		}
	}
	rec, begun := trace.From(ctx), time.Now()
	err := fanout.AwaitTally(ctx, pl, calls, t, owners)
	if rec.EndWait(trace.StageConnection, fanout.FindLastAwaited(t), begun); err != nil || t.Progress() == quorum.Reached {
		return err
	}
	err = unreachableError(pl, w, t, message.ShortfallCode(ctx))
	fanout.MarkQuorum(rec, "write", &pl, t, err)
	return err
}

func unreachableError(pl quorum.Plan, w quorum.Count, t *quorum.Tally, code kv.Code) error {
	e := pl.ShortfallError(code, t)
	e.Outcome, e.W, e.Acked = kv.NotApplied, t.Need(), nil
	if w.ByZone() {
		e.Message = fmt.Sprintf("w=%v cannot be reached, nothing was written: %s; w=quorum counts all zones together", w, pl.DescribeTally(t))
		return e
	}
	e.Message = fmt.Sprintf("fewer than w=%d replicas are reachable, nothing was written: missing %s; start those nodes, or, in a bucket "+
		"without homes, lower w or allow fallback nodes with sloppy=true", e.W, quorum.FormatFailures(e.Failed))
	return e
}

// checkKinds determines which kinds of data (value, set, hash, and so on) the key holds, and returns an error
// if the mutation's precondition does not allow them.
func (wr *Writer) checkKinds(ctx context.Context, in *Request, q *read.Request, found *read.Result) error {
	o := in.Options
	if o.LocalOnly = q.LocalOnly; in.mayMutateAlone() && !in.hasReadQuorum() {
		o.R = quorum.One
	}
	o.Sloppy = false
	if err := wr.reader.FillKinds(ctx, o, in.Key, found); err != nil {
		return err
	}
	return in.order.checkKinds(*in, found.Kinds)
}
