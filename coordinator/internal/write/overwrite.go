package write

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// A strict overwrite is a leaderless put or delete with Overwrite whose w is a majority, without fallback nodes. It must
// replace every version that a majority acknowledged before it began. The coordinator's own record is not enough:
//
//  1. Replicas 1 and 2 acknowledge a value, which replica 3 misses.
//  2. Replica 3 coordinates a delete, and finds nothing to replace.
//  3. The tombstone and the value merge as concurrent versions, so the value stays visible forever.
//
// Most strict overwrites therefore read a majority first, which is the subject of this file. A put in a bucket with siblings
// saves that round trip, and removes what it has missed afterwards: see leftovers.go.

func isStrictOverwrite(p *message.Put) bool {
	return p.Overwrite && len(p.Ops) == 0 && !p.Sloppy && p.W.IsMajority(p.N)
}

// askAllReplicas returns q as a read of all replicas. Only a strict overwrite depends on its quorum. Any other write
// continues with the replies that arrive in time, so that it is as available as its w promises.
func (in *Request) askAllReplicas(q read.Request) read.Request {
	if !in.isStrict {
		return q.BestEffort()
	}
	q.Hedge = message.HedgeAll
	return in.widenForW(q)
}

// widenForW makes the read of a strict overwrite wait for all replicas if its write must do so anyway. It then also finds the values
// that were written with a lower w or n. [Request.hasReadQuorum] still decides whether the replies suffice.
func (in *Request) widenForW(q read.Request) read.Request {
	if in.Condition.IsZero() && in.W.Overlaps(quorum.One, in.N) && !in.W.ByZone() {
		q.Need, q.AwaitAll = quorum.All, true
	}
	return q
}

// readBeforeWrite reads the replicas on which a write depends, and sets in.PreRead.
//
// A strict overwrite reads twice if timestamps cannot show that it may replace a version. If the second read finds no retry
// of the write, then none had been acknowledged when the first read ended. Nothing in the first result can then be newer than
// the write, whatever the clocks say.
func (wr *Writer) readBeforeWrite(ctx context.Context, pl quorum.Plan, in *Request, q read.Request) error {
	in.firstRead = nil
	if err := wr.collectPreRead(ctx, pl, in, q); err != nil || !in.needsSecondRead() {
		return err
	}
	in.firstRead = in.PreRead
	return wr.collectPreRead(ctx, pl, in, q)
}

// collectPreRead also reads the quorum of the bucket's n, if the request has chosen another. An overwrite does without that quorum
// if it must, so that a write with n=1 needs only its one replica.
func (wr *Writer) collectPreRead(ctx context.Context, pl quorum.Plan, in *Request, q read.Request) error {
	wide := pl.WithFactors(in.factors)
	if !in.isStrict || !in.Condition.IsZero() || len(wide.Groups) == len(pl.Groups) {
		return wr.collectFrom(ctx, wide, in, q)
	}
	if err := wr.collectFrom(ctx, wide, in, q.BestEffort()); err != nil || in.hasReadQuorum() {
		return err
	}
	return wr.collectFrom(ctx, pl, in, q)
}

func (wr *Writer) collectFrom(ctx context.Context, pl quorum.Plan, in *Request, q read.Request) error {
	in.preReadAt = wr.pool.Clock.Time()
	found, err := wr.reader.Collect(ctx, pl, q)
	in.PreRead = &found
	if _, isShortfall := errors.AsType[*kv.Error](err); isShortfall && in.Condition.IsZero() && in.hasReadQuorum() {
		return nil
	}
	return err
}

// hasReadQuorum reports whether the read before the write has met every majority of the replicas. For a strict overwrite,
// half of an even number is enough, so that it works while one of two replicas is catching up.
func (in *Request) hasReadQuorum() bool {
	if in.PreRead == nil {
		return false
	}
	isMostlyUnread := func(group []kv.NodeID) bool {
		replied, _ := in.PreRead.Tally.CountIn(group)
		return 2*replied < len(group)
	}
	return in.PreRead.Tally.Progress() == quorum.Reached || (in.isStrict && !slices.ContainsFunc(in.PreRead.Plan.Groups, isMostlyUnread))
}

// isProvenFirst reports whether this is the client's first attempt, and its read would have found any other acknowledged one. The
// forwarding node may have tried another replica before.
func (in *Request) isProvenFirst(base kv.Record) bool {
	meetsRetries := in.isStrict || (in.policy == bucket.LWW && !in.Sloppy && !in.W.ByZone() && in.W.Overlaps(quorum.Quorum, in.MaxN))
	isFirst := in.Fresh || (in.isStrict && in.FirstAttempt)
	return isFirst && meetsRetries && in.hasReadQuorum() && in.remembersRetries(base)
}

// overwriteCutoff returns the time up to which an overwrite with a write ID replaces versions. It is normally the
// time in the ID, but with a slow client clock, a delete would then skip the current value.
//
// A first attempt may use the start of its quorum read instead. That read would have found any retry that had
// been acknowledged by then, so no version from before that time is newer than this write.
//
// A put that removes leftovers must not replace a write that may remove another attempt at it: see [leftovers]. So it never goes
// beyond its ID, and a retry also spares the millisecond of the ID.
func (in *Request) overwriteCutoff(base kv.Record) time.Time {
	switch {
	case in.removesLeftovers() && in.mayBeLate:
		return in.issuedAt().Add(-time.Millisecond)
	case !in.removesLeftovers() && (in.Fresh || in.Tombstone) && in.isProvenFirst(base) && in.preReadAt.After(in.issuedAt()):
		return in.preReadAt
	}
	return in.issuedAt()
}

// needsSecondRead reports whether the cutoff may spare part of what the write has read. A sum of increments has the timestamp
// of its latest one, which can pass the cutoff at any moment.
func (in *Request) needsSecondRead() bool {
	found := &in.PreRead.Merged
	if !in.isStrict || in.leftovers != nil || !in.isProvenFirst(*found) {
		return false
	}
	cutoff := in.overwriteCutoff(*found)
	return slices.ContainsFunc(found.Live, func(v kv.Version) bool {
		return isTotal(v) || (in.replacesOnSecondRead(v) && v.Value.Stamp.Time().After(cutoff))
	})
}

// replacesOnSecondRead is false for the values that a put finds, because it either hides them under last write wins, or removes
// them as leftovers.
func (in *Request) replacesOnSecondRead(v kv.Version) bool {
	return isTotal(v) || v.Value.Kind == kv.KindEnd || (in.Tombstone && v.Value.Kind == kv.KindValue)
}

// dropFirstRead removes from base the versions that the first of two reads has found. It does so by a merge, which subtracts
// the increments of that time from a sum that has grown since.
func (in *Request) dropFirstRead(base kv.Record, keepExpiry bool) kv.Record {
	if in.firstRead == nil || !in.isProvenFirst(base) {
		return base
	}
	return base.Merge(in.firstRead.Merged.Replace(func(v kv.Version) bool {
		return in.replacesOnSecondRead(v) && (v.Value.Kind != kv.KindEnd || !keepExpiry)
	}))
}

func isTotal(v kv.Version) bool { return v.Value.Kind == kv.KindTotal }

// checkSpared refuses a strict overwrite if its write ID makes it spare a version that it should replace. rest is the record without
// the versions up to the cutoff, and seen covers those that the write replaces besides.
func (in *Request) checkSpared(rest kv.Record, seen vclock.Clock, keepExpiry bool, now time.Time) error {
	if !in.isStrict {
		return nil
	}
	for _, v := range rest.Live {
		mustGo := in.replacesOnSecondRead(v) && !seen.Covers(v.Dot) && (v.Value.Kind != kv.KindEnd || !keepExpiry)
		if mustGo && !in.isProvenFirst(rest) && (in.hasLaggingID(now) || in.precedesSession(v)) {
			return errIDBehind
		}
	}
	return nil
}

// maxTransitTime is the age up to which a write ID suggests no slow clock.
const maxTransitTime = 250 * time.Millisecond

// hasLaggingID reports whether a first attempt has an ID so old that newer data may predate the request. With a younger ID, that data
// counts as concurrent, or ordinary requests to a busy key would fail.
func (in *Request) hasLaggingID(now time.Time) bool {
	return in.FirstAttempt && !in.WriteID.IsZero() && now.Sub(in.issuedAt()) > maxTransitTime
}

// precedesSession reports whether the write's session may have seen v. A retry cannot simply replace such a version, because the
// session may have written it after the first attempt.
func (in *Request) precedesSession(v kv.Version) bool {
	return in.Session != nil && v.Value.Stamp <= in.Session.After
}

// errIDBehind fails a write that cannot tell whether it is late, or its client's clock is slow.
var errIDBehind = &kv.Error{
	Code: kv.CodeWriteIDExpired, Outcome: kv.Unknown,
	Message: "the key has data that is newer than the write id, which was not replaced: check the client's clock, " +
		"and send the request again under a new write id, with X-Starling-Attempt: 1",
}

// errCounterMoved refuses a write that would leave a whole counter in place, because it cannot separate the increments that it
// must replace from the newer ones that it must spare.
var errCounterMoved = &kv.Error{
	Code: kv.CodeWriteIDExpired, Outcome: kv.Unknown,
	Message: "the counter has been incremented since this write began, so it was not replaced: " +
		"read the key, then write under a new id, with X-Starling-Attempt: 1",
}
