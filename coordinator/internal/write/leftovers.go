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
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// leftovers selects the older versions that a strict overwrite has left beside its value, in a bucket with siblings.
//
// Such a put is stored without a read. Each replica's acknowledgment says whether it knows versions that the put has not
// seen. If none of a majority does, the put is complete. Otherwise the coordinator reads a majority, removes the leftovers,
// and replicates the record again before it replies. That round assigns no dot, so it cannot repeat the write.
//
// Two concurrent overwrites find each other, and if each removed the other, the key would be empty. So a put removes only
// versions with an earlier timestamp. A put with a write ID needs a lower limit, because its attempts count as one:
//
//  1. A retry of A is stored at time 1, B at time 2, and the delayed first attempt at A at time 3.
//  2. B removes the retry, and the first attempt removes B.
//  3. The merge discards the first attempt too, because its retry was replaced. Both writes are lost.
//
// No attempt is older than the time in its ID, so that limit is safe. It is too low if the client's clock is slow. The put's own
// timestamp becomes safe once all replicas hold the put, because no unknown attempt can then exist, or be added.
type leftovers struct {
	dot      vclock.Dot
	stamp    kv.HLC // the timestamp of the attempt with that dot, or 0 if it had been replaced before this request
	issued   kv.HLC // the time in the write ID
	isFirst  bool   // the request is a first attempt, and has assigned the dot itself
	hasRead  bool   // the request had read a majority before it stored the put
	allAcked bool   // all replicas had stored the put before the current read began
}

// millisecond is the difference between two timestamps that are a millisecond apart.
var millisecond = kv.Instant(1)

// removesLeftovers reports whether the write follows the rules of [leftovers].
func (in *Request) removesLeftovers() bool {
	return in.isStrict && !in.Tombstone && in.policy == bucket.Siblings
}

// asksForUnseen reports whether the write relies on its acknowledgments to learn of versions that it has missed.
func (in *Request) asksForUnseen() bool { return in.isStrict && in.PreRead == nil }

// refineStamp raises the timestamp of a put that removes leftovers. A client can finish one write and begin the next within a
// millisecond, so the logical counter gets the fraction of the millisecond. A session's token orders its writes at any skew.
func (in *Request) refineStamp(stamp kv.HLC, now time.Time) kv.HLC {
	const steps = 128 // of 8 µs, in the lower half of the counter, so that later writes do not overflow it
	step := kv.HLC(time.Duration(now.Nanosecond()) % time.Millisecond * steps / time.Millisecond)
	stamp = max(stamp, kv.Instant(now.UnixMilli())+(step+1)*(millisecond/2/steps))
	if in.Session != nil {
		stamp = max(stamp, in.Session.After+1)
	}
	return stamp
}

func newLeftovers(in *Request, made *Assignment) leftovers {
	l := leftovers{dot: made.dot, issued: kv.Instant(in.issuedAt().UnixMilli()), isFirst: in.Fresh && !made.repeated}
	l.hasRead = in.hasReadQuorum()
	if i := slices.IndexFunc(made.record.Live, func(v kv.Version) bool { return v.Dot == made.dot }); i >= 0 {
		l.stamp = made.record.Live[i].Value.Stamp
	}
	return l
}

// findLimits returns two timestamps. The put may remove the versions of r before safe in any case, and those before wanted if r
// has all its attempts. Both are 0 if the time of an attempt is unknown, because it has been replaced.
func (l *leftovers) findLimits(in *Request, r kv.Record) (safe, wanted kv.HLC) {
	if in.WriteID.IsZero() {
		return l.stamp, l.stamp
	}
	isSole := len(r.Attempts(in.WriteID)) <= 1
	isFirst := isSole && l.isFirst && in.remembersRetries(r)
	switch {
	case !isSole && !r.Holds(l.dot):
		return 0, 0
	case isFirst && in.Session != nil:
		return min(l.stamp, max(l.issued+millisecond, in.Session.After+1)), l.stamp
	case isFirst:
		return min(l.stamp, l.issued+millisecond), l.stamp
	}
	wanted = min(l.stamp, l.issued+millisecond)
	for _, v := range r.Live {
		if in.isOwnVersion(v, l.dot) {
			wanted = min(wanted, v.Value.Stamp)
		}
	}
	return min(wanted, l.issued), wanted
}

// hasVersionBetween reports whether r has a version with a timestamp in the range [from, to).
func hasVersionBetween(r kv.Record, from, to kv.HLC) bool {
	return slices.ContainsFunc(r.Live, func(v kv.Version) bool { return from <= v.Value.Stamp && v.Value.Stamp < to })
}

// removeFrom returns r without the leftovers. r is the merged record of a majority or, with hasAllAttempts, of all replicas.
func (l *leftovers) removeFrom(in *Request, r kv.Record, hasAllAttempts bool) (kv.Record, error) {
	limit, wanted := l.findLimits(in, r)
	if hasAllAttempts {
		limit = wanted
	}
	switch {
	case !r.Clock.Covers(l.dot):
		return r, errWriteLost
	// The write that has replaced the put must stay. If the client's clock is fast, it cannot be told from a leftover.
	case limit == 0 && hasVersionBetween(r, 0, l.issued) && r.LatestStamp() >= l.issued:
		return r, errReplacedMeanwhile
	case limit == 0 || len(r.Live) == 0:
		return r, nil
	case r.LatestStamp() < limit: // the write that has replaced the put seems older than it
		return r, errClocksDisagree
	case r.SplitsCounter(nil, wanted.Time()) && l.hasOlderCounter(r):
		return r, errCounterMoved
	}
	return l.dropOlder(r, limit, wanted), nil
}

// dropOlder returns r without the values and tombstones before limit, and without the increments and expiries before wanted. Those
// replace no value, so they cannot be part of a cycle of removals.
func (l *leftovers) dropOlder(r kv.Record, limit, wanted kv.HLC) kv.Record {
	// Removing an expiry that has passed without being recorded would bring back the key's items.
	keepExpiry := r.Told() != 0 && r.HasUnrecordedExpiry(l.stamp)
	return r.Replace(func(v kv.Version) bool {
		if v.Value.Kind == kv.KindEnd {
			return v.Value.Stamp < wanted && !keepExpiry
		}
		return v.Value.Stamp < limit || (isTotal(v) && v.Value.Stamp < wanted)
	})
}

// hasOlderCounter reports whether r has a counter that the put has neither begun nor read.
func (l *leftovers) hasOlderCounter(r kv.Record) bool {
	return !l.hasRead && slices.ContainsFunc(r.Live, func(v kv.Version) bool {
		root, _ := kv.RootOf(&v.Value)
		return isTotal(v) && root != l.dot
	})
}

var (
	errClocksDisagree = &kv.Error{
		Code: kv.CodeWriteIDExpired, Outcome: kv.Unknown,
		Message: "the nodes' clocks disagreed, so an older value may remain as a sibling: overwrite the key again under a new write id",
	}
	errReplacedMeanwhile = &kv.Error{
		Code: kv.CodeWriteIDExpired, Outcome: kv.Unknown,
		Message: "another write has replaced this one, but an older value remains as a sibling: read the key, then write under a new id",
	}
)

// assignRemoval returns the assignment of a round that removes leftovers.
func (in *Request) assignRemoval(base kv.Record, now time.Time) (_ Assignment, err error) {
	l := in.leftovers
	if base.Told() != 0 {
		if base, err = in.order.recordExpiry(in, base, l.stamp); err != nil {
			return Assignment{}, err
		}
	}
	next, err := l.removeFrom(in, base, l.allAcked && in.PreRead.Recount(quorum.All).Progress() == quorum.Reached)
	return Assignment{record: next, dot: l.dot, token: in.tokenAfter(next, l.dot, now), repeated: true}, err
}

// mayHaveMissed reports whether the acknowledgments leave room for versions that the put has not seen. After a change of the layout,
// this node may have counted itself for data that reached it later than the put.
func (rep *Replication) mayHaveMissed() bool {
	hasMoved := rep.Broadcast != &rep.first && rep.Plan.View.Digest() != rep.first.Plan.View.Digest()
	return rep.hasRival.Load() || (rep.Request.asksForUnseen() && hasMoved)
}

// removeLeftovers completes a put that w replicas have stored, and returns its reply in place of done.
func (rep *Replication) removeLeftovers(ctx context.Context, done message.PutResult) (message.PutResult, error) {
	in := &rep.Request
	isDue := rep.mayHaveMissed()
	if !isDue && len(rep.record.Live) == 1 {
		return done, nil
	}
	l, latest := newLeftovers(in, &rep.Assignment), rep
	for round := 0; !l.allAcked; round++ {
		safe, wanted := l.findLimits(in, latest.record)
		l.allAcked = hasVersionBetween(latest.record, safe, wanted) && rep.awaitAllAcks(ctx)
		isDue = isDue || wanted == 0 || hasVersionBetween(latest.record, 0, safe)
		if !l.allAcked && (round > 0 || !isDue) {
			break
		}
		var err error
		if latest, done, err = rep.runRemovalRound(ctx, l); err != nil {
			return message.PutResult{}, markIncomplete(err)
		}
	}
	return done, rep.checkRemaining(&l, latest.record)
}

// checkRemaining returns an error if the put's final record r has a version that the put should have replaced.
func (rep *Replication) checkRemaining(l *leftovers, r kv.Record) error {
	in := &rep.Request
	isLagging := in.hasLaggingID(l.stamp.Time())
	isOverlooked := func(v kv.Version) bool {
		if v.Value.Stamp >= l.stamp || in.isOwnVersion(v, l.dot) {
			return false
		}
		endsPut := v.Value.Kind == kv.KindEnd && kv.Instant(v.Value.Expires) > l.stamp
		isValue := v.Value.Kind == kv.KindValue && !v.Value.Expired(l.stamp.Time())
		return (isLagging && (isValue || (endsPut && !l.hasRead))) || ((endsPut || isValue) && in.precedesSession(v))
	}
	switch {
	case slices.ContainsFunc(r.Live, isOverlooked):
		return errIDBehind
	case len(r.Live) > 1 && rep.wasClockBehind(r):
		return errClocksDisagree
	}
	return nil
}

// runRemovalRound reads the replicas, removes the leftovers, and waits until w replicas have stored the result.
func (rep *Replication) runRemovalRound(ctx context.Context, l leftovers) (next *Replication, done message.PutResult, err error) {
	wr, in := rep.wr, rep.Request
	in.leftovers, in.ReadAll, in.Factors = &l, false, rep.Plan.Factors
	q := read.Request{Key: in.Key, Need: in.PreReadCount(), ItemQuery: in.ItemsToRead()} // the query makes the replicas report their clocks
	if q = in.widenForW(q); l.allAcked {
		q.Hedge, q.Linger = message.HedgeAll, rep.stragglerDelay(ctx)
	}
	err = wr.pool.RunWithPlan(ctx, in.Key, in.Options, func(pl quorum.Plan) (err error) {
		if !pl.MayCoordinate(wr.pool.Self) {
			return message.ErrNotOwner
		}
		l.allAcked = l.allAcked && pl.View.Digest() == rep.Plan.View.Digest()
		for { // no other replica can take over, so a slow disk gets all the time until the deadline
			if next, err = wr.assignAfterRead(ctx, pl, in, q); !errors.Is(err, ErrSlowDisk) || ctx.Err() != nil {
				return err
			}
		}
	})
	if err == nil {
		done, err = next.Run(ctx)
	}
	return next, done, err
}

// stragglerDelay returns how long a put waits for the replicas beyond its quorum.
func (rep *Replication) stragglerDelay(ctx context.Context) time.Duration {
	return fanout.ReplicaDelay(ctx, 0)/4 + rep.wr.pool.LongestRoundTrip(rep.Plan)
}

// awaitAllAcks briefly waits for the replicas beyond w, and reports whether all have stored the write.
func (rep *Replication) awaitAllAcks(ctx context.Context) bool {
	pool := rep.wr.pool
	timer := pool.AcquireTimer(rep.stragglerDelay(ctx))
	defer pool.ReleaseTimer(timer)
	for _, id := range rep.tally.Owners() {
		for !rep.tally.HasReplied(id) && pool.Cluster.Alive(id) {
			if r, ok := rep.inbox.nextResult(); ok {
				_ = rep.countResult(r) // a replica with a newer view counts as silent
				continue
			}
			select {
			case <-rep.inbox.wake:
			case <-timer.C:
				rep.tally.MarkSilent(rep.tally.Owners())
			}
		}
		if vote, _ := rep.tally.VoteOf(id); !vote.Yes {
			return false
		}
	}
	return true
}

// maxClockNoise is how far synchronized hybrid clocks can move each other, because they exchange whole milliseconds.
const maxClockNoise = 2 * time.Millisecond

// wasClockBehind reports whether the other replicas, or the timestamps in r, have moved this node's clock forward since it gave
// the put its timestamp. A version that seems newer than the put may then be older.
func (rep *Replication) wasClockBehind(r kv.Record) bool {
	rep.wr.pool.Clock.Hear(r.LatestStamp())
	hasUnseen := slices.ContainsFunc(r.Live, func(v kv.Version) bool { return !rep.record.Clock.Covers(v.Dot) })
	return hasUnseen && rep.wr.pool.Clock.Ahead()-rep.Request.ClockOffset > maxClockNoise
}

// markIncomplete returns the error for a put that is stored, but may have leftovers. Its outcome keeps the router from applying
// the put again.
func markIncomplete(err error) error {
	e := kv.Error{Code: kv.CodeNotReady, RetryAfter: time.Second, Message: quorum.Describe(err) + "; repeat the request"}
	if cause, ok := errors.AsType[*kv.Error](err); ok {
		e = *cause
	}
	e.Outcome, e.Message = kv.Unknown, "the value is stored, but may not have replaced all older ones: "+e.Message
	return &e
}
