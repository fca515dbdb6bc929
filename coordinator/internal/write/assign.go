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

// assigner computes the new record of a put or delete, as [mutator] does for a mutation. It does no I/O.
type assigner struct {
	*Request

	// incarnation is the store's Session, which is unrelated to a client's session. It changes whenever the store restarts. The write
	// then gets a new actor from mint, so a dot that was sent but never committed is not used again.
	incarnation uint64
	mint        func() vclock.Actor
}

// applyPut applies a put or delete to the key's stored record. A retry that finds an earlier attempt keeps that attempt's version. After
// an error, the outcome is not_applied unless the error says otherwise. now comes from the hybrid clock.
func applyPut(in *Request, stored message.SlotState, mint func() vclock.Actor, now time.Time) (Assignment, error) {
	a := assigner{Request: in, incarnation: stored.Session, mint: mint}
	record, err := a.mergePreRead(stored)
	if err != nil {
		return Assignment{}, err
	}
	dot, err := a.findEarlierAttempt(record, now)
	if err != nil {
		return Assignment{}, err
	}
	repeated := !dot.IsZero()
	if repeated {
		record.NMax = max(record.NMax, uint8(a.MaxN))
	} else if record, dot, err = a.addVersion(record, now); err != nil {
		return Assignment{}, err
	}
	record, err = a.pin(record, 0, now)
	token := a.tokenAfter(record, dot, now)
	token.Reap = read.TokenReap(a.Sloppy || a.Token.Reap == read.NeverReaped, max(stored.Reap, a.Token.Reap))
	return Assignment{record: record, dot: dot, token: token, repeated: repeated, reap: stored.Reap}, err
}

// addVersion returns base with the write as a new version, and the dot of that version.
func (a *assigner) addVersion(base kv.Record, now time.Time) (next kv.Record, dot vclock.Dot, err error) {
	if err := a.checkCondition(base.View(a.policy.IsLWW(), now).Values()); err != nil {
		return next, dot, err
	}
	s := a.newSibling(base, now)
	live, err := a.recordExpiry(base, s.Stamp) // live equals base unless the key has expired
	if err != nil {
		return next, dot, err
	}
	s.Expires = a.followMissedExpiry(live, &s)
	a.Token.Seen = live.ExtendOverTwins(a.Token.Seen) // only for counters: also cover the duplicates of retried increments

	// Choose the versions that the write replaces. For a plain put, rest equals live, and seen is the client's context.
	rest, seen := a.prepareReplacement(live, a.chooseReplaced(), s.Stamp)
	// Put removes the versions that seen covers, and keeps all others as siblings. It gives s its dot: this replica's actor, and that
	// actor's next counter.
	next, dot = rest.Put(s, seen, a.incarnation, a.mint, a.forgetBefore(now))

	next = a.addMarkers(live, next, &s, dot)
	maxSiblings := cmp.Or(a.maxSiblings, message.SiblingsMax)
	if a.protectsExpiry(live) && a.mayLeaveData(next) {
		next = a.keepExpiry(base, live, next, &s)
		maxSiblings += 2 // the expiries must not take the new version's place
	}
	if a.isMajorityOverwrite() { // it leaves only concurrent values, which the next one replaces, so limits would only fail it on a busy key
		return next, dot, nil
	}
	if a.IsCopy {
		return next, dot, nil
	}
	return next, dot, checkKeyLimits(a.Key, base, next, maxSiblings)
}

// replacement says which versions a write replaces.
type replacement struct {
	seen vclock.Clock // those that this version vector covers
	upTo time.Time    // also those that were written until then, unless it is zero
	all  bool         // also all others in the record
}

// chooseReplaced is the rule that keeps or replaces a sibling. A version that the result does not include is kept.
func (a *assigner) chooseReplaced() replacement {
	seen := a.Token.Seen // the client's context, which covers the versions that it has read
	switch {
	case !a.Overwrite && !a.namesValues() && !a.Condition.IfAbsent:
		// A plain write replaces only what its client has read. Without a context, that is nothing.
		return replacement{seen: seen}
	case !a.isRetryableOverwrite():
		// A condition has just checked all stored values, or the write is an overwrite that cannot arrive late.
		return replacement{seen: seen, all: true}
	case a.needsMajority():
		// The overwrite may be a late attempt, so it replaces only what its pre-read has found: see dropConfirmed.
		return replacement{seen: seen}
	}
	// Below a majority, the pre-read can miss versions, so the overwrite replaces those that are older than itself.
	upTo := a.chooseOverwriteCutoff()
	return replacement{seen: seen, upTo: upTo, all: upTo.IsZero()}
}

// prepareReplacement prepares the record live for [kv.Record.Put], which can remove only what a version vector covers. It returns live
// without the other replaced versions, and that vector. It also decides whether the key's expiry stays. stamp is the write's timestamp.
func (a *assigner) prepareReplacement(live kv.Record, replaced replacement, stamp kv.HLC) (kv.Record, vclock.Clock) {
	keepExpiry := live.Told() != 0 && live.HasUnrecordedExpiry(stamp)
	keepExpiry = keepExpiry || a.missesExpiry(live)
	rest, seen := a.dropOverwritten(a.dropConfirmed(live, keepExpiry), replaced, keepExpiry)
	if a.protectsExpiry(live) && a.mayLeaveData(rest.Replace(func(v kv.Version) bool { return seen.Covers(v.Dot) })) {
		return a.dropOverwritten(a.dropConfirmed(live, true), replaced, true)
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
func (a *assigner) missesExpiry(r kv.Record) bool {
	isUnseen := func(v kv.Version) bool { return v.Value.Kind == kv.KindEnd && !a.Token.Seen.Covers(v.Dot) }
	return a.namesValues() && !a.Overwrite && !a.Tombstone && len(a.Token.Seen) > 0 && slices.ContainsFunc(r.Live, isUnseen)
}

// dropOverwritten is [assigner.prepareReplacement] once it is decided whether the expiry of the whole key stays.
func (a *assigner) dropOverwritten(base kv.Record, replaced replacement, keepExpiry bool) (kv.Record, vclock.Clock) {
	seen, upTo := replaced.seen, replaced.upTo
	if replaced.all {
		seen = seen.Merge(base.Clock)
	}
	overwritten := func(v kv.Version) bool { return !upTo.IsZero() && !a.isSpared(v) }
	gone := func(v kv.Version) bool {
		return (overwritten(v) || seen.Covers(v.Dot)) && (!keepExpiry || v.Value.Kind != kv.KindEnd)
	}
	switch splits := !a.isConfirmed && base.SplitsCounter(seen, upTo); {
	case (!splits && !keepExpiry) || !base.Clock.Dominates(seen): // the usual case: Put removes what seen covers
		if !upTo.IsZero() {
			base = base.Replace(overwritten)
		}
		return base, seen
	case !splits: // the vector would cover the expiry too
		return base.Replace(gone), nil
	case a.winsOverIncrements(): // the vector covers only a part of a counter
		return base.Replace(func(v kv.Version) bool { return gone(v) || v.Value.Kind == kv.KindTotal }), nil
	}
	return base.ReplaceExceptCounter(gone), nil
}

// mergePreRead returns the key's stored record, merged with the records from the pre-read.
func (a *assigner) mergePreRead(stored message.SlotState) (kv.Record, error) {
	base, found := stored.Records[0], a.PreRead
	if found == nil {
		return base, nil
	}
	if !base.Covers(found.Merged) && found.ReapNumber() < stored.Reap {
		// Tombstones were garbage-collected after the other replicas were read, so merging their records
		// could bring back deleted data.
		return base, &message.StaleReapError{Number: stored.Reap}
	}
	return base.Merge(found.Merged), nil
}

// addMarkers adds to next what later merges must know about the write: that its TTL ends only its own value, that it hides concurrent
// overwrites, and that it is a retry. live is the record before the write, whose new version is s with the given dot.
func (a *assigner) addMarkers(live, next kv.Record, s *kv.Sibling, dot vclock.Dot) kv.Record {
	if s.Expires != 0 && a.isUpgraded {
		next = next.WithValueTTL(s.Stamp)
	}
	if a.mayHideRivals() {
		next = next.WithOverwrite(dot)
	}
	return a.markRetry(a.replaceRetries(next.WithoutOverridden(live)))
}

// winsOverIncrements reports whether the write replaces a whole sum of increments if it cannot separate the older ones from the
// concurrent ones. Other writes leave the whole counter.
func (a *assigner) winsOverIncrements() bool {
	if a.Tombstone {
		return a.Overwrite
	}
	return a.policy == bucket.LWW
}

// checkCondition returns an error if the write's condition does not hold for values.
func (a *assigner) checkCondition(values []kv.Version) error {
	c := a.Condition
	if c.IsZero() {
		return nil
	}
	failed := c.DescribeFailure(kv.ETag(values), len(values) > 0)
	if failed == "" {
		return nil
	}
	e := &kv.Error{Code: kv.CodePrecondition, Message: failed + ": read the key again", Outcome: kv.NotApplied}
	if !a.IsFirstAttempt && !a.hasReadAll {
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

// tokenAfter returns the context for the reply to a write. The token holds two version vectors.
//
// Floor is what the client's later reads must include. It covers the whole record.
//
// Seen is what the client's next write replaces. It also covers the whole record, unless the record has a
// visible value from another writer. The client has not seen that value, so Seen then stays as the client
// sent it. Tombstones, and values that are expired or hidden, do not count as visible.
func (a *assigner) tokenAfter(r kv.Record, dot vclock.Dot, now time.Time) vclock.Token {
	t := vclock.Token{Seen: a.Token.Seen, Floor: r.Clock.Merge(a.Token.Floor)}
	hidden := r.ListHidden()
	foreign := func(v kv.Version) bool {
		// A put with the context of this write replaces the expiry that this write has kept for the key's other data.
		if v.Value.Kind == kv.KindEnd && (a.Tombstone || a.mayLeaveData(r)) {
			isCarried := v.Dot == vclock.Dot{Actor: dot.Actor, Counter: dot.Counter + 1}
			return !v.Value.Expired(now) && !isCarried && !a.Overwrite && !a.namesValues() && !a.Token.Seen.Covers(v.Dot)
		}
		return v.Value.Kind != kv.KindTombstone && !v.Value.Expired(now) && !a.isOwnVersion(v, dot) && !slices.Contains(hidden, v.Dot)
	}
	candidates := r.Live
	if a.policy == bucket.LWW {
		candidates = r.View(a.policy.IsLWW(), now).Values()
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

// newSibling returns the value or tombstone that the write stores.
func (a *assigner) newSibling(base kv.Record, now time.Time) kv.Sibling {
	s := kv.ValueOf(a.Value)
	s.N, s.Stamp, s.WriteID = uint8(a.MaxN), base.LatestStamp().Next(now), a.WriteID
	s.ContentType, s.Meta = a.ContentType, a.Meta
	if a.TTL > 0 {
		s.Expires = cmp.Or(a.Expires, now.Add(a.TTL).UnixMilli())
	}
	if a.Tombstone {
		s.Kind, s.External, s.Inline = kv.KindTombstone, false, nil
	}
	return s
}

// setPut makes the new record of a put or delete the write's only change.
func (rep *Replication) setPut(at message.SlotState, made *Assignment) error {
	if err := rep.checkSpace(made.repeated); err != nil {
		return err
	}
	blobs, err := made.neededBlobs(at.Records[0], rep.blobs)
	if err != nil {
		return err
	}
	rep.Assignment = *made
	rep.changeBuffer[0] = message.RecordChange{
		Slot: rep.slotBuffer[0], Record: made.record, Encoded: kv.AppendRecord(nil, made.record), Blobs: blobs, Dot: made.dot,
	}
	rep.Changes = rep.changeBuffer[:]
	return nil
}

// checkInSync refuses a write whose effect depends on the stored record, if this node may have lost data. Another
// replica may be able to serve it. An overwrite below a majority goes ahead with what it can read from the others.
func (in *Request) checkInSync(old message.SlotState) error {
	switch {
	case old.InSync || in.fallbackFor != 0:
		return nil
	case !in.Condition.IsZero() || (in.Overwrite && in.needsMajority()):
		return catchingUpError()
	case in.Overwrite && !in.hasSearched:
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
