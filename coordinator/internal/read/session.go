package read

import (
	"context"
	"errors"
	"slices"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// errNeedsQuorum says that the replicas that r selects cannot serve a session's read by themselves.
var errNeedsQuorum = errors.New("the session needs a quorum read")

// getInSession reads a key for a session. Package session explains the rules.
func (rd *Reader) getInSession(ctx context.Context, g Get, b *bucket.Entry) (got GetResult, err error) {
	clockErr, path := rd.pool.AdoptSession(g.Session), &rd.pool.Counters.SessionQuorumReads
	if !g.Exact && !b.HasHomes {
		err = rd.pool.RunWithPlan(ctx, g.Key, g.Options, func(p quorum.Plan) error {
			if err := p.CheckCount("r", g.R); err != nil {
				return err
			}
			if got, err = rd.getWithoutQuorum(ctx, p, g); errors.Is(err, errNeedsQuorum) {
				got, err = rd.getLeaderless(ctx, p, g.asMonotonicQuorum(p))
			} else if err == nil {
				path = &rd.pool.Counters.SessionReplicaReads
			}
			return err
		})
		_, b.HasHomes = errors.AsType[*message.StaleHomeError](err) // the replicas have learned of the homes before this node
	}
	if g.Exact || b.HasHomes {
		got, err = rd.getAtHome(ctx, g, b)
		// The home may have only just spread an old write, so the write's timestamp does not say when a majority had it.
		rd.pool.RaiseToClock(g.Session)
	}
	if err != nil {
		return GetResult{}, err
	}
	// A clock that is far behind the token matters only for a value that the session may have seen expire.
	if clockErr != nil && slices.ContainsFunc(got.Values, func(v Value) bool { return v.Value.Expired(g.Session.After.Time()) }) {
		return GetResult{}, clockErr
	}
	path.Add(1)
	return got, nil
}

// asMonotonicQuorum returns g as a monotonic read from at least a majority.
func (g Get) asMonotonicQuorum(p quorum.Plan) Get {
	if !g.Monotonic && !g.R.IsMajority(p.N) {
		g.R = quorum.Quorum
	}
	g.Monotonic = true
	return g
}

func (g Get) chooseQuorumFetch() message.SessionFetch {
	if g.Session == nil {
		return message.NoSession
	}
	return message.SessionQuorum
}

// deferStalledSelf moves this node to the end of the order of a session's quorum read, if its disk is stalled. A replica syncs its
// disk before it replies to such a read. Other slow replicas lose their place by their latency, but this node always comes first,
// so every read would need a hedge, and the budget for hedges would run out.
func (rd *Reader) deferStalledSelf(fetch message.SessionFetch, order []kv.NodeID) {
	if fetch == message.SessionQuorum && slices.Index(order, rd.pool.Self) == 0 && rd.pool.StoreStall() >= fanout.HedgeCap {
		copy(order, order[1:])
		order[len(order)-1] = rd.pool.Self
	}
}

// getWithoutQuorum reads from the minority that r selects. It returns errNeedsQuorum unless that is safe for the session.
func (rd *Reader) getWithoutQuorum(ctx context.Context, p quorum.Plan, g Get) (GetResult, error) {
	if g.Monotonic || g.R.IsMajority(p.N) || len(p.Groups) > 1 {
		return GetResult{}, errNeedsQuorum
	}
	found, err := rd.Collect(ctx, p, Request{
		Key: g.Key, Need: g.R, Hedge: g.Hedge, Session: message.SessionReplica, Timeout: fanout.RescueDelay,
	})
	if err != nil {
		return GetResult{}, err
	}
	defer found.release()
	// An expiry is a change that no replica stores. Suppose that a quorum extends a TTL while this replica is cut off. Its
	// old record would show the key as expired, and the session's next read would find the key again. So the replica must
	// also have every write from before the expiry.
	found.checkedAt = rd.pool.Clock.Now()
	needed := max(g.Session.After, findLastExpiry(found.Merged, found.checkedAt))
	isSafe := found.isCaughtUp(needed) && found.findSettledTime() != 0 && !rd.MayHaveDuplicates(g.Key, &found)
	if !isSafe || found.Tally.Progress() != quorum.Reached || !found.Merged.Clock.Dominates(g.Floor) {
		return GetResult{}, errNeedsQuorum
	}
	got, err := rd.buildGetResult(ctx, g, found)
	if errors.Is(err, message.ErrReadAgain) {
		err = errNeedsQuorum
	}
	return got, err
}

// hasProof reports whether a reply has a session proof that refers to the same replicas as the read.
func (res *Result) hasProof(r *Reply) bool {
	return res.isMergeable(*r) && r.InSync && r.Proof != nil && int(r.Proof.N) == res.Plan.N && len(res.Plan.Groups) == 1
}

// isCaughtUp reports whether the result reflects every write that was on a majority at the time token.
func (res *Result) isCaughtUp(token kv.HLC) bool {
	return slices.ContainsFunc(res.Replies, func(r Reply) bool { return res.hasProof(&r) && r.Proof.CaughtUp > token })
}

// findSettledTime returns a time by which a majority had the merged record, or 0 if no reply proves one.
func (res *Result) findSettledTime() kv.HLC {
	for i := range res.Replies {
		if r := &res.Replies[i]; res.hasProof(r) && r.Proof.Settled != 0 && r.Record.Covers(res.Merged) {
			return r.Proof.Settled
		}
	}
	return 0
}

// raiseSession raises the token of s, which may be nil, for a result whose expiries were checked at the time now.
func (res *Result) raiseSession(s *message.Session, now kv.HLC) {
	if s == nil {
		return
	}
	s.Raise(findCausalTime(res.Merged, now))
	if settled := res.findSettledTime(); settled != 0 { // an old token lets the session's next read use one replica
		s.Raise(settled)
		return
	}
	for i := range res.Replies {
		if proof := res.Replies[i].Proof; proof != nil {
			s.Raise(proof.Clock)
		}
	}
}

// findCausalTime returns the time of the latest write or expiry that a reader of r sees at the time now. A write's
// timestamp is at least its author's token, so the reader inherits all that the author had seen.
func findCausalTime(r kv.Record, now kv.HLC) kv.HLC {
	lastExpiry := findLastExpiry(r, now)
	return max(r.LatestStamp(), lastExpiry)
}

// findLastExpiry returns the latest time up to now at which the key or one of its values has expired, or 0.
func findLastExpiry(r kv.Record, now kv.HLC) kv.HLC {
	lastExpiry := r.Over(now)
	for i := range r.Live {
		if v := &r.Live[i].Value; v.Expired(now.Time()) {
			lastExpiry = max(lastExpiry, kv.Instant(v.Expires))
		}
	}
	return lastExpiry
}
