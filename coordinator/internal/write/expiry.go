package write

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// A write to an expired key discards the expired data, and records a time before which every replica hides everything
// ([kv.Notes.Cut]). That cannot be undone. Without a home, another replica may hold a renewal: an acknowledged write that
// has extended or removed the expiry. So such a write first searches all reachable replicas for one, and the expiry
// counts as confirmed only if the replicas that did not reply are too few to have acknowledged a renewal.

// errExpired says that the key seems to have expired, and that the coordinator must first search for a renewal.
var errExpired = errors.New("the key has expired on this replica")

// searchForRenewal makes q, the read that precedes the write, ask all replicas, and count the key's items.
func (pre *preReader) searchForRenewal(ctx context.Context, q *read.Request) error {
	defaults, err := pre.pool.ResolveOptions(pre.Key, message.Options{N: pre.N})
	if err != nil {
		return err
	}
	pre.renewalQuorums = []quorum.Count{pre.W.ReadQuorum(pre.N), defaults.W.ReadQuorum(pre.N)}
	q.ItemQuery = pre.ItemsToRead()
	q.ItemQuery.Counts = message.ItemKinds
	q.CountSelf, q.Hedge, q.Linger = 0, message.HedgeAll, fanout.ReplicaDelay(ctx, pre.pool.RoundTripAcross())
	if !slices.ContainsFunc(pre.renewalQuorums, func(c quorum.Count) bool { return c != quorum.Quorum }) {
		q.Linger /= 4 // the write can do without the slow replicas
	}
	return nil
}

// checkExpiryConfirmed returns an error unless the search for a renewal would have found one that was written with the
// request's w, with the bucket's, or to a majority.
func (in *Request) checkExpiryConfirmed() error {
	for _, need := range in.renewalQuorums {
		t := in.PreRead.Recount(need)
		if t.Progress() == quorum.Reached {
			continue
		}
		e := in.PreRead.Plan.ShortfallError(kv.CodeQuorumUnreached, t)
		e.Outcome, e.R, e.Acked, e.RetryAfter = kv.NotApplied, t.Need(), nil, time.Second
		e.Message = fmt.Sprintf("%s, because the request or its bucket has a w below a majority: %s; try again when those nodes are reachable",
			message.ErrUnconfirmedExpiry, in.PreRead.Plan.DescribeTally(t))
		return message.AttachCause(e)
	}
	return nil
}

// WithoutEnded is [kv.Record.WithoutEnded] under the policy of the write's bucket.
func (in *Request) WithoutEnded(own kv.Record, now kv.HLC) kv.Record {
	return own.WithoutEnded(in.policy.IsLWW(), now)
}

// recordExpiry makes an expiry that has passed permanent, for a put or delete. Only the key's record says that its
// collection items have expired, so they would come back when the write replaces the expired siblings.
//
// The TTL of a value of release 0.8 must not hide a concurrent value that the replies lack, so it is recorded only if the key
// has items, or if last write wins would hide that value anyway.
//
// If the expiry is not recorded, [assigner.dropOverwritten] keeps the sibling that sets it.
func (a *assigner) recordExpiry(base kv.Record, stamp kv.HLC) (kv.Record, error) {
	if !base.HasUnrecordedExpiry(stamp) {
		return base, nil
	}
	hidesNothing := a.policy == bucket.LWW && (a.Overwrite || !a.Tombstone)
	switch {
	case a.isAtHome: // the home has all writes of the key, so it need not search for a renewal
		return kv.Author{Stamp: stamp, Siblings: a.policy == bucket.Siblings, Home: true}.Lives(kv.Item{}, base), nil
	case base.Plain() && base.Over(stamp) == 0: // only values have ended, and nothing else depends on them
		return base, nil
	case a.isLinked: // another cluster may hold a renewal
		return base, nil
	case a.W.IsLocal() || a.Sloppy: // the write should not wait for other zones, and any fallback node may hold a renewal
		return base, nil
	case a.renewalQuorums == nil:
		return base, errExpired
	case a.checkExpiryConfirmed() != nil:
		return base, nil //nolint:nilerr // a put succeeds without recording the expiry
	case !hidesNothing && !a.PreRead.MayHaveItems():
		return a.WithoutEnded(base, stamp).ConcludeExplicit(stamp), nil
	}
	return kv.Author{Stamp: stamp, Siblings: a.policy == bucket.Siblings}.Lives(kv.Item{}, base), nil
}

// applyUnlessRenewed is [mutator.applyAttempt], but fails if the result depends on an expiry that is not confirmed. Unlike
// a put, a mutation cannot leave that open: an increment must either add to the old number or start from zero.
func (m *mutator) applyUnlessRenewed(held []kv.Record) ([]mutatedRecord, []message.OpDone, error) {
	next, done, err := m.applyAttempt(held)
	if err != nil || m.lost != nil || m.isLinked || !m.discardsExpired(held, next) {
		return next, done, err
	}
	if m.renewalQuorums == nil {
		return nil, nil, errExpired
	}
	own := held[0].ConcludeExplicit(m.author.Stamp)
	if !own.HasUnrecordedExpiry(m.author.Stamp) || m.PreRead.MayHaveItems() {
		return next, done, m.checkExpiryConfirmed()
	}
	// The TTL of a value has run out. Removing the versions that were read is enough, and spares a newer value that
	// only an unreachable replica or a fallback node has. An explicit expiry before that value must always be confirmed.
	if err := m.checkExpiryConfirmed(); err != nil && (held[0].Told() != 0 || !m.replacesValue()) {
		return nil, nil, err
	}
	live := m.author.Lives(kv.Item{}, own)
	held = slices.Clone(held)
	held[0] = own.Replace(func(v kv.Version) bool { return !live.Holds(v.Dot) })
	return m.applyAttempt(held)
}

// discardsExpired reports whether a mutation that turns held into next destroys data because of an expiry that is not
// permanent yet. Adding an item does not, and neither does setting one regardless of its old value.
func (m *mutator) discardsExpired(held []kv.Record, next []mutatedRecord) bool {
	if !held[0].HasUnrecordedExpiry(m.author.Stamp) {
		return false
	}
	at := 0
	for i := range m.Ops {
		op := &m.Ops[i]
		if op.Item.Kind == 0 {
			continue
		}
		at++
		isBlind := op.Verb == message.VerbSet && !op.Exclusive
		isDiscarded := func(v kv.Version) bool { return v.Value.Stamp < m.author.Over && !next[at].record.Holds(v.Dot) }
		if !isBlind && held[at].Shows(0) && slices.ContainsFunc(held[at].Live, isDiscarded) {
			return true
		}
	}
	return !held[0].Covers(next[0].record)
}

// renewKey gives the key the expiry of a mutation with RenewsKey, whose operations have turned held into next.
//
// A repeated mutation only sends the key's record again. Otherwise:
//
//  1. A client adds an item with a TTL, and the reply is lost.
//  2. Another client deletes the key, or gives it another expiry.
//  3. The retry adds nothing, but leaves an expiry on the empty key, or replaces the newer expiry.
func (m *mutator) renewKey(held []kv.Record, next []mutatedRecord) {
	own := &next[0]
	if hasRepeat(next) && !m.lacksRenewal(held) {
		own.repeated = !own.record.Absent()
		return
	}
	own.record, _ = m.author.Lives(kv.Item{}, own.record).Expire(m.author.Stamp.Time().Add(m.TTL).UnixMilli(), m.author)
}

// lacksRenewal reports whether the key's record is older than an earlier attempt at the mutation. That happens
// if a repair has copied only the attempt's items from a replica that is now unreachable. A key that has expired
// since is left as it is, because a new expiry would discard the items for which that replica has a renewal.
func (m *mutator) lacksRenewal(held []kv.Record) bool {
	latest := held[0].LatestStamp()
	isLaterAttempt := func(v kv.Version) bool {
		return v.Value.Stamp > latest && (v.Value.WriteID == m.WriteID || v.Value.Kind == kv.KindReceipt)
	}
	return !held[0].HasUnrecordedExpiry(m.author.Stamp) && !held[0].HasPin(m.WriteID) &&
		slices.ContainsFunc(held[1:], func(r kv.Record) bool { return slices.ContainsFunc(r.Live, isLaterAttempt) })
}
