package write

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// Assignment is the result of applying a write to the local records, which assigns the write its dot
// (version).
type Assignment struct {
	record kv.Record
	dot    vclock.Dot
	token  vclock.Token
	// repeated says that the write is a retry, and reuses the dot (version) of an earlier attempt.
	repeated bool
	// reap is the number of the latest tombstone garbage collection when the record was read. Replicas that
	// have run a later one refuse the record, because it could bring back deleted data.
	reap uint64
	// Changes are the records that the write changes. Changes[0].Record is the same as Assignment.record.
	Changes []message.RecordChange
	// The remaining fields are set only for a mutation.
	ops       []message.OpDone
	expiry    int64        // the key's expiry time after the mutation
	exclusive []vclock.Dot // dots (versions) of the values that were written exclusively, that is, set-if-absent
}

// checkInSync refuses a write whose effect depends on the stored record, if this node may have lost data. Another
// replica may be able to serve it. An overwrite below a majority goes ahead with what it can read from the others.
func (in *Request) checkInSync(old message.SlotState) error {
	switch {
	case old.InSync || in.fallbackFor != 0:
		return nil
	case !in.Condition.IsZero() || (in.Overwrite && in.needsMajority()):
		return catchingUpError()
	case in.Overwrite && !in.Searched:
		return errUnseen
	}
	return nil
}

func catchingUpError() error {
	return &kv.Error{
		Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
		Message: "the node has lost data and is still catching up, so it cannot coordinate overwrites or conditional writes: try again",
	}
}

// assignWrite applies a put or delete to the key's local record, and gives it a dot. It is called inside the
// store's read-modify-write. After an error the record is unchanged, and the outcome is not_applied unless
// the error says otherwise. now comes from the hybrid clock.
func assignWrite(in *Request, at message.SlotState, mint func() vclock.Actor, now time.Time) (Assignment, error) {
	base := at.Records[0]
	if found := in.PreRead; found != nil {
		if !base.Covers(found.Merged) && found.ReapNumber() < at.Reap {
			// Tombstones were garbage-collected after the other replicas were read, so merging their records
			// could bring back deleted data.
			return Assignment{}, &message.StaleReapError{Number: at.Reap}
		}
		base = base.Merge(found.Merged)
	}
	a, err := in.assignDot(base, at.Session, mint, now)
	a.reap = at.Reap
	a.token.Reap = read.TokenReap(in.Sloppy || in.Token.Reap == read.NeverReaped, max(at.Reap, in.Token.Reap))
	return a, err
}

// assignDot adds the write to base as a new version, and removes the versions that it replaces. Those that the client has not seen stay
// as siblings. A repeated attempt keeps the earlier version instead. incarnation changes whenever the store restarts.
// The write then gets a new actor from mint, so a dot that was sent but never committed is not used again.
func (in *Request) assignDot(base kv.Record, incarnation uint64, mint func() vclock.Actor, now time.Time) (Assignment, error) {
	switch earlier, err := in.classifyAttempt(base, now); {
	case err != nil:
		return Assignment{}, err
	case !earlier.IsZero():
		base.NMax = max(base.NMax, uint8(in.MaxN))
		base, err = in.pin(base, 0, now)
		return Assignment{record: base, dot: earlier, token: in.tokenAfter(base, earlier, now), repeated: true}, err
	}
	values := base.View(in.policy.IsLWW(), now).Values()
	if err := in.checkCondition(values); err != nil {
		return Assignment{}, err
	}
	s := newSibling(in, base, now)
	live, err := in.order.recordExpiry(in, base, s.Stamp)
	if err != nil {
		return Assignment{}, err
	}
	s.Expires = in.followMissedExpiry(live, &s)
	in.Token.Seen = live.ExtendOverTwins(in.Token.Seen)
	rest, seen := in.dropReplaced(live, s.Stamp)
	next, dot := rest.Put(s, seen, incarnation, mint, in.forgetBefore(now))
	if s.Expires != 0 && in.isUpgraded {
		next = next.WithValueTTL(s.Stamp)
	}
	if in.mayHideRivals() {
		next = next.WithOverwrite(dot)
	}
	next = in.markRetry(in.replaceRetries(next.WithoutOverridden(live)))
	maxSiblings := cmp.Or(in.maxSiblings, message.SiblingsMax)
	if in.protectsExpiry(live) && in.mayLeaveData(next) {
		by := kv.Author{N: s.N, Stamp: s.Stamp, Session: incarnation, Mint: mint, ExpiryID: in.nameExpiry(base)}
		if in.Tombstone {
			next = in.carryExpiry(by, live, next)
		} else {
			next = by.ExtendExpiry(live, next, s.Expires)
		}
		maxSiblings += 2 // the expiries must not take the new version's place
	}
	// An overwrite leaves only concurrent values, which the next one replaces. The limits would make it fail on a busy key.
	if err := checkKeyLimits(in.Key, base, next, maxSiblings); err != nil && !in.isMajorityOverwrite() {
		return Assignment{}, err
	}
	next, err = in.pin(next, 0, now)
	return Assignment{record: next, dot: dot, token: in.tokenAfter(next, dot, now)}, err
}

// dropReplaced is [Request.dropOverwritten] for a write with the given timestamp, and decides whether the key's expiry stays.
func (in *Request) dropReplaced(live kv.Record, stamp kv.HLC) (kv.Record, vclock.Clock) {
	keepExpiry := live.Told() != 0 && live.HasUnrecordedExpiry(stamp)
	keepExpiry = keepExpiry || in.missesExpiry(live)
	rest, seen := in.dropOverwritten(in.dropConfirmed(live, keepExpiry), keepExpiry)
	if in.protectsExpiry(live) && in.mayLeaveData(rest.Replace(func(v kv.Version) bool { return seen.Covers(v.Dot) })) {
		return in.dropOverwritten(in.dropConfirmed(live, true), true)
	}
	return rest, seen
}

// namesValues reports whether the write's If-Match condition names the stored values by ETag, which shows
// that the client has seen them. If-Match: * names no value.
func (in *Request) namesValues() bool { return in.Condition.IfMatch != nil }

// missesExpiry reports whether r has an expiry that was set after the read whose ETag and context a put carries.
// The ETag covers only the values, so it must not make the put replace that expiry:
//
//  1. A client reads a value that expires in a minute.
//  2. Another client renews the key for an hour, which leaves the ETag unchanged.
//  3. The first client's put passes its condition, and restores the old time. The key expires early.
func (in *Request) missesExpiry(r kv.Record) bool {
	isUnseen := func(v kv.Version) bool { return v.Value.Kind == kv.KindEnd && !in.Token.Seen.Covers(v.Dot) }
	return in.namesValues() && !in.Overwrite && !in.Tombstone && len(in.Token.Seen) > 0 && slices.ContainsFunc(r.Live, isUnseen)
}

// replacesAll reports whether the write replaces whatever is stored: it is an overwrite, or its condition
// requires that the key has no value.
func (in *Request) replacesAll() bool { return in.Overwrite || in.Condition.IfAbsent }

// dropOverwritten determines the versions that the write replaces. It returns base without some of them, and a version vector that
// covers the others. Normally that is just the client's causal context. With keepExpiry, the expiry of the whole key stays.
func (in *Request) dropOverwritten(base kv.Record, keepExpiry bool) (kv.Record, vclock.Clock) {
	seen, upTo := in.replacedRange(base)
	overwritten := func(v kv.Version) bool { return !upTo.IsZero() && !in.isSpared(v) }
	gone := func(v kv.Version) bool {
		return (overwritten(v) || seen.Covers(v.Dot)) && (!keepExpiry || v.Value.Kind != kv.KindEnd)
	}
	switch splits := !in.isConfirmed && base.SplitsCounter(seen, upTo); {
	case (!splits && !keepExpiry) || !base.Clock.Dominates(seen):
		if !upTo.IsZero() {
			base = base.Replace(overwritten)
		}
		return base, seen
	case !splits:
		return base.Replace(gone), nil
	case in.winsOverIncrements():
		return base.Replace(func(v kv.Version) bool { return gone(v) || v.Value.Kind == kv.KindTotal }), nil
	}
	return base.ReplaceExceptCounter(gone), nil
}

// winsOverIncrements reports whether the write replaces a whole sum of increments if it cannot separate the older ones from the
// concurrent ones. Other writes leave the whole counter.
func (in *Request) winsOverIncrements() bool {
	if in.Tombstone {
		return in.Overwrite
	}
	return in.policy == bucket.LWW
}

// replacedRange returns a version vector and a time. The write replaces the versions that the first covers, and
// those written up to the second, which may be zero.
func (in *Request) replacedRange(base kv.Record) (seen vclock.Clock, upTo time.Time) {
	if !in.namesValues() && !in.replacesAll() {
		return in.Token.Seen, upTo
	}
	if in.isRetryableOverwrite() {
		if in.needsMajority() { // it replaces what it has read, in dropConfirmed
			return in.Token.Seen, upTo
		}
		if upTo = in.chooseOverwriteCutoff(); !upTo.IsZero() {
			return in.Token.Seen, upTo
		}
	}
	return in.Token.Seen.Merge(base.Clock), upTo
}

// checkCondition returns an error if the write's condition does not hold for values.
func (in *Request) checkCondition(values []kv.Version) error {
	c := in.Condition
	if c.IsZero() {
		return nil
	}
	failed := c.DescribeFailure(kv.ETag(values), len(values) > 0)
	if failed == "" {
		return nil
	}
	e := &kv.Error{Code: kv.CodePrecondition, Message: failed + ": read the key again", Outcome: kv.NotApplied}
	if !in.Fresh && !in.ReadAll {
		// A replica that did not reply may hold an earlier attempt of this write.
		e.Outcome = kv.Unknown
	}
	return e
}

// checkKeyLimits refuses a write that takes a key beyond the limits on siblings or size. A write that
// increases neither always passes, so that clients can resolve conflicts.
func checkKeyLimits(key kv.Key, old, next kv.Record, maxSiblings int) error {
	const remedy = "read it and write the merged value with the context of that read, or replace all values with overwrite=true"
	// The sibling limit does not apply to items with very long names, because part of such a name is stored
	// as an extra sibling.
	if len(next.Live) > max(maxSiblings, len(old.Live)) && !key.HasLongName() {
		return &kv.Error{
			Code: kv.CodeTooManySiblings, Outcome: kv.NotApplied,
			Message: fmt.Sprintf("%v has %d siblings: %s", key, len(old.Live), remedy),
		}
	}
	if next.Bytes() > max(message.ObjectBytes, old.Bytes()) {
		return &kv.Error{
			Code: kv.CodeTooLarge, Outcome: kv.NotApplied,
			Message: fmt.Sprintf("the siblings of %v would exceed %d bytes in total: %s", key, message.ObjectBytes, remedy),
		}
	}
	return nil
}

// tokenAfter returns the context token for the reply to a write. The token holds two version vectors.
//
// Floor is what the client's later reads must include. It covers the whole record.
//
// Seen is what the client's next write replaces. It also covers the whole record, unless the record has a
// visible value from another writer. The client has not seen that value, so Seen then stays as the client
// sent it. Tombstones, and values that are expired or hidden, do not count as visible.
func (in *Request) tokenAfter(r kv.Record, dot vclock.Dot, now time.Time) vclock.Token {
	t := vclock.Token{Seen: in.Token.Seen, Floor: r.Clock.Merge(in.Token.Floor)}
	hidden := r.ListHidden()
	foreign := func(v kv.Version) bool {
		// A put with the context of this write replaces the expiry that this write has kept for the key's other data.
		if v.Value.Kind == kv.KindEnd && (in.Tombstone || in.mayLeaveData(r)) {
			isCarried := v.Dot == vclock.Dot{Actor: dot.Actor, Counter: dot.Counter + 1}
			return !v.Value.Expired(now) && !isCarried && !in.Overwrite && !in.namesValues() && !in.Token.Seen.Covers(v.Dot)
		}
		return v.Value.Kind != kv.KindTombstone && !v.Value.Expired(now) && !in.isOwnVersion(v, dot) && !slices.Contains(hidden, v.Dot)
	}
	candidates := r.Live
	if in.policy == bucket.LWW {
		candidates = r.View(in.policy.IsLWW(), now).Values()
	}
	if !slices.ContainsFunc(candidates, foreign) {
		t.Seen = r.Clock
	}
	return t
}

// isOwnVersion reports whether v is this write, which has the given dot, or another attempt at it.
func (in *Request) isOwnVersion(v kv.Version, dot vclock.Dot) bool {
	return v.Dot == dot || !in.WriteID.IsZero() && v.Value.WriteID == in.WriteID
}

func newSibling(in *Request, base kv.Record, now time.Time) kv.Sibling {
	s := kv.ValueOf(in.Value)
	s.N, s.Stamp, s.WriteID = uint8(in.MaxN), base.LatestStamp().Next(now), in.WriteID
	s.ContentType, s.Meta = in.ContentType, in.Meta
	if in.TTL > 0 {
		s.Expires = cmp.Or(in.Expires, now.Add(in.TTL).UnixMilli())
	}
	if in.Tombstone {
		s.Kind, s.External, s.Inline = kv.KindTombstone, false, nil
	}
	return s
}
