package write

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// All attempts under one write ID must count as one write. This file decides whether an attempt is new, repeats an
// earlier one, or must be refused because nobody can tell. It also says when the other replicas must be asked first,
// and what a new attempt leaves behind for the others to find. kv/DESIGN.md lists that evidence.

// clientID returns the id that all attempts at the request share, or zero.
func (in *Request) clientID() kv.WriteID {
	if in.isAtHome {
		return in.idAtHome
	}
	return in.WriteID
}

// mayArriveLate reports whether an attempt at the write may be applied after newer writes, which it must spare. A write without an id
// is never retried, and a home recognizes every retry.
func (in *Request) mayArriveLate() bool { return !in.isAtHome && !in.WriteID.IsZero() }

// findEarlierAttempt returns the dot that an earlier attempt at a put or delete has in the record base, or zero if the
// write is new. The error is errUnseen if other replicas must be read first, and otherwise
// refuses the write.
func (a *assigner) findEarlierAttempt(base kv.Record, now time.Time) (earlier vclock.Dot, err error) {
	if dots := base.Attempts(a.WriteID); len(dots) > 0 && !a.WriteID.IsZero() {
		return dots[0], a.checkSameWrite(base, dots[0])
	}
	if kept, _ := base.Answered(a.WriteID); string(kept) == refusalReply {
		return earlier, &kv.Error{Code: kv.CodePrecondition, Outcome: kv.NotApplied, Message: refusedBefore}
	}
	if err := a.CheckID(base, now); err != nil {
		return earlier, err
	}
	if !a.hasSearched && a.needsOtherReplicas(base, now) {
		return earlier, errUnseen
	}
	return earlier, nil
}

// checkSameWrite refuses a write whose ID belongs to another value, which base holds under the given dot.
func (a *assigner) checkSameWrite(base kv.Record, dot vclock.Dot) error {
	at := slices.IndexFunc(base.Live, func(v kv.Version) bool { return v.Dot == dot })
	if at < 0 {
		return nil
	}
	s := &base.Live[at].Value
	if (s.Kind == kv.KindTombstone) == a.Tombstone && s.Checksum == kv.Checksum(a.Value) && s.Length == uint64(len(a.Value)) {
		return nil
	}
	return &kv.Error{
		Code: kv.CodeWriteIDReused, Outcome: kv.NotApplied,
		Message: "the write id was already used for another value of this key: use a new id for a new write",
	}
}

// CheckID refuses a write whose id cannot be deduplicated safely. If the id is too old, the record may no
// longer remember whether it was applied. An id from the future is refused too, because a record keeps only a
// limited number of the newest ids, and future ones would crowd out the rest.
func (in *Request) CheckID(base kv.Record, now time.Time) error {
	id := in.clientID()
	switch age := now.Sub(id.Issued().Add(in.ClockOffset)); {
	case id.IsZero():
		return nil
	case age > message.WriteIDWindow:
		return &kv.Error{
			Code: kv.CodeWriteIDExpired, Outcome: kv.NotApplied,
			Message: fmt.Sprintf("the write id was issued more than %v ago, so a retry cannot be distinguished from a new write: "+
				"read the key to see whether an earlier attempt was applied, then write under a new id", message.WriteIDWindow),
		}
	case age < -message.WriteIDWindow:
		return &kv.Error{
			Code: kv.CodeWriteIDExpired, Outcome: kv.NotApplied,
			Message: fmt.Sprintf("the write id was issued %v in the future: correct the client's clock, then write under a new id",
				(-age).Round(time.Second)),
		}
	case id.Compare(base.IDFloor) <= 0 && !in.IsFirstAttempt, base.MayHaveForgottenRetry(id, now.Add(-in.ClockOffset)), base.DroppedAnswer(id):
		return forgottenIDError()
	case (in.isMajorityOverwrite() || in.isMajorityValueChange()) && base.HasNotice(id):
		return errBeingReplaced
	}
	return nil
}

// forgottenIDError reports an unknown outcome, which stops the sender from trying another node. A node that never saw the other
// attempt would apply the write again.
func forgottenIDError() error {
	return &kv.Error{
		Code: kv.CodeWriteIDExpired, Outcome: kv.Unknown,
		Message: fmt.Sprintf("more than %d writes with newer ids have reached the key, so a retry cannot be distinguished "+
			"from a new write: read the key to see whether an earlier attempt was applied, then write under a new id", kv.MaxIDs),
	}
}

// errBeingReplaced refuses an overwrite whose other attempt is known only from a notice: see [preReader.planWriteBack].
// The replica that holds that attempt, or has stored its successor, accepts the write as a repeat.
var errBeingReplaced = &kv.Error{
	Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
	Message: "another attempt at this write is being replaced, and no replica that has it replied: " +
		"repeat the request under the same write id, or read the key",
}

// isRepeat reports whether an earlier attempt has applied the operation to r. The argument live is the
// unexpired part of r.
func (m *mutator) isRepeat(op *message.Op, r, live kv.Record) (bool, error) {
	switch op.Verb {
	case message.VerbResend:
		return !r.Absent(), nil
	case message.VerbExpire:
		return m.isExpiryRepeat(r, live)
	case message.VerbSet, message.VerbRemove:
		if !m.WriteID.IsZero() && len(r.Attempts(m.WriteID)) > 0 {
			return true, nil
		}
		return m.isWrittenAfterClear(live), m.CheckID(r, m.author.Stamp.Time())
	default:
		return false, nil
	}
}

// isExpiryRepeat is [mutator.isRepeat] for a change of the key's expiry.
func (m *mutator) isExpiryRepeat(r, live kv.Record) (bool, error) {
	switch {
	case !m.tracksExpiry(): // without the write id, only a newer expiry shows that this one is outdated
		return slices.ContainsFunc(live.Live, func(v kv.Version) bool { return v.Value.Kind == kv.KindEnd && m.author.Late(v) }), nil
	case len(r.Attempts(m.WriteID)) > 0:
		return true, nil
	case r.MayHaveForgottenRetry(m.WriteID, m.now.Time().Add(-m.ClockOffset)):
		return false, forgottenIDError()
	case m.IsFirstAttempt:
		return false, nil
	}
	return false, m.CheckID(r, m.author.Stamp.Time())
}

// tracksExpiry reports whether a change of the key's expiry must leave the write id in the key's record, so that other
// attempts recognize it. A new value or tombstone there carries the id itself, and a script has a receipt.
func (m *mutator) tracksExpiry() bool {
	return !m.WriteID.IsZero() && m.ReadSet == nil &&
		!slices.ContainsFunc(m.Ops, func(op message.Op) bool { return op.Item.Kind == 0 && op.Verb != message.VerbExpire })
}

// isIncrementRepeat is [mutator.isRepeat] for an increment of counter. An earlier attempt has left a receipt. A repair can
// bring that receipt without the counter, so it counts only together with the attempt itself.
func (m *mutator) isIncrementRepeat(counter, receipt kv.Record) (bool, error) {
	if slices.ContainsFunc(receipt.Increments(), func(i kv.Increment) bool { return counter.Clock.Covers(i.Dot) }) {
		return true, nil
	}
	if m.IsFirstAttempt { // a retry would have left the receipt, however many ids the counter has forgotten
		counter.IDFloor = kv.WriteID{}
	}
	return false, m.CheckID(counter, m.author.Stamp.Time())
}

var errAttemptedAtHome = &kv.Error{
	Code: kv.CodeNotReady, Outcome: kv.Unknown, RetryAfter: time.Second,
	Message: "another attempt has reached the key's home, but this node has not learned yet that the bucket has homes: " +
		"repeat the request under the same write id, or read the key",
}

// checkAttemptAtHome keeps a node from applying a mutation twice when it does not know yet that the bucket is
// linearizable. It returns an error if a record holds a reply under the mutation's write id, because that
// shows that the key's leader has already applied the mutation.
func (in *Request) checkAttemptAtHome(records []kv.Record) error {
	for i := range records {
		if _, answered := records[i].Answered(in.WriteID); answered {
			return errAttemptedAtHome
		}
	}
	return nil
}

// errUnseen says that the local record is not enough for the write, so the coordinator must first read other replicas.
// They may have another attempt at it. Or the client has seen writes that the record lacks, and a late retry of one of
// those would look new unless the record learns its ID.
//
// If the read does not find the missing writes, the new write supersedes them anyway, because refusing it would let
// one silent node block it. The client's token has the IDs that may not be on a majority ([vclock.Token.Attempts]).
var errUnseen = errors.New("the write depends on what other replicas hold")

// needsOtherReplicas reports whether the local record is not enough for the write.
func (a *assigner) needsOtherReplicas(base kv.Record, now time.Time) bool {
	return !base.Clock.Dominates(a.Token.Seen) || a.mayRestartTTL(now) || a.isLongDelayed(now) ||
		a.replacesForgottenAttempt(base, now) || (a.isRetryableOverwrite() && a.mayBeLate(base, now))
}

// replacesForgottenAttempt reports whether the client's context names a value in base that only some replicas had, and whose ID
// the record forgets. The others may hold a retry of that write, which must be replaced too.
func (a *assigner) replacesForgottenAttempt(base kv.Record, now time.Time) bool {
	return slices.ContainsFunc(a.Token.Attempts, func(named vclock.Attempt) bool {
		id := kv.WriteID(named.WriteID)
		return base.Holds(named.Dot) && (id.Compare(base.IDFloor) <= 0 || id.Issued().Before(a.forgetBefore(now)))
	})
}

// isLongDelayed reports whether a write with a majority is old enough to have been retried, replaced and forgotten while this node was
// paused. Only the other replicas can tell, and they would take it for a new value.
func (in *Request) isLongDelayed(now time.Time) bool {
	return in.mayBeOlderThan(time.Second, now) && in.needsMajority()
}

// errOutdatedRead says that the write must search the other replicas for its ID once more.
var errOutdatedRead = errors.New("another attempt may have expired since the replicas were read")

// checkReadIsRecent keeps a write with a majority from being stored after another attempt at it has expired. own is the key's
// local record. Without this check:
//
//  1. An attempt reads the replicas, and its node is paused.
//  2. A retry is acknowledged, and the key expires.
//  3. The node resumes. The attempt's timestamp is later than the expiry, so the data returns.
//
// The write reads again only once, or a slow network would make it fail.
func (in *Request) checkReadIsRecent(own kv.Record, now time.Time) error {
	if in.PreRead == nil || in.hasReadAgain || in.WriteID.IsZero() || !in.needsMajority() {
		return nil
	}
	if now.Sub(in.readBegan) >= message.MinTTL || own.LastExpiry(kv.Instant(now.UnixMilli())).Time().After(in.readBegan) {
		return errOutdatedRead
	}
	return nil
}

// mayRestartTTL reports whether a put with a TTL is so late that it must first search the replicas for its write id. Another
// attempt may have been acknowledged, and have expired since. A second copy with a later timestamp would bring the value back.
func (a *assigner) mayRestartTTL(now time.Time) bool {
	return a.TTL > 0 && a.mayBeOlderThan(message.MinTTL, now)
}

// mayBeLate reports whether an overwrite below a majority should wait for slow replicas, which may have another attempt,
// before it replaces the versions in base. A wrong client clock only costs that wait.
func (in *Request) mayBeLate(base kv.Record, now time.Time) bool {
	hasNewer := isAfter(base.LatestStamp(), chooseEarlier(in.forwardedAt, in.issuedAt()))
	return in.hidesItsAge(now) || (hasNewer && in.mayBeOlderThan(overtakingTime, now)) || in.isOldBySuccessor(base, now)
}

// isOldBySuccessor reports whether r holds a version with a later ID, by which the write is at least overtakingTime old if both come from
// the same clock. The write's own ID does not show that, if that clock is ahead by about the time for which the write was delayed.
func (in *Request) isOldBySuccessor(r kv.Record, now time.Time) bool {
	return !in.WriteID.IsZero() && slices.ContainsFunc(r.Live, func(v kv.Version) bool {
		gap := v.Value.WriteID.Issued().Sub(in.WriteID.Issued())
		return gap > 0 && gap+now.Sub(v.Value.Stamp.Time()) >= overtakingTime
	})
}

// hidesItsAge reports whether the write is a retry, or has an ID from the future. Another attempt may then be of any age.
func (in *Request) hidesItsAge(now time.Time) bool { return !in.IsFirstAttempt || in.hasEarlyID(now) }

func (in *Request) hasEarlyID(now time.Time) bool {
	return kv.IsEarly(in.WriteID, now.Add(-in.ClockOffset))
}

// overtakingTime is how old an overwrite must be before newer writes suggest that it was delayed. On a busy key, a younger one meets
// such writes all the time, and must not wait for a silent replica because of them.
const overtakingTime = 100 * time.Millisecond

// looksOvertaken reports whether a write below a majority has read versions in found that may have followed an acknowledged retry of it.
// The read has ended with a majority of the replies, but that retry may be on only one of the other replicas. If the ID comes from a
// fast clock, any version may be the later one.
func (pre *preReader) looksOvertaken(found kv.Record, now time.Time) bool {
	isLater := func(v kv.Version) bool {
		id := v.Value.WriteID
		return isAfter(v.Value.Stamp, pre.issuedAt()) && (id.IsZero() || id.Issued().After(pre.WriteID.Issued()))
	}
	isOld := pre.isOldBySuccessor(found, now) || (pre.mayBeOlderThan(overtakingTime, now) && slices.ContainsFunc(found.Live, isLater))
	return !pre.W.IsLocal() && len(found.Live) > 0 && (pre.hasEarlyID(now) || isOld) && pre.hasReadQuorum()
}

// isOvertakenMutation applies [preReader.looksOvertaken] to the records that a mutation below a majority changes. An increment replaces
// nothing, so it need not find its other attempts.
func (pre *preReader) isOvertakenMutation(now time.Time) bool {
	replaces := func(op message.Op) bool {
		return op.Verb == message.VerbSet || op.Verb == message.VerbRemove || op.Verb == message.VerbExpire
	}
	if !pre.mayMutateAlone() || !pre.mayArriveLate() || !slices.ContainsFunc(pre.Ops, replaces) || pre.isMinorityRetry() {
		return false
	}
	changesKey := slices.ContainsFunc(pre.Ops, func(op message.Op) bool { return op.Item.Kind == 0 })
	for i := range len(pre.PreRead.Items) + 1 {
		if (i > 0 || changesKey) && pre.looksOvertaken(pre.PreRead.RecordAt(i).Merged, now) {
			return true
		}
	}
	return false
}

// mayBeOlderThan reports whether another attempt may have been made more than age ago. An ID from the future hides a retry's age.
func (in *Request) mayBeOlderThan(age time.Duration, now time.Time) bool {
	return !in.WriteID.IsZero() && (now.Sub(in.issuedAt()) >= age || in.isEarlyRetry)
}

// issuedAt returns when the write was first attempted, in hybrid time.
func (in *Request) issuedAt() time.Time { return in.WriteID.Issued().Add(in.ClockOffset) }

// isMinorityRetry reports whether PreRead has an earlier attempt of a write below a majority. Another read may miss that attempt
// although it was acknowledged, and the write would then be applied twice.
func (pre *preReader) isMinorityRetry() bool {
	for i := range len(pre.PreRead.Items) + 1 {
		if len(pre.PreRead.RecordAt(i).Merged.Attempts(pre.WriteID)) > 0 {
			return !pre.needsMajority()
		}
	}
	return false
}

// markRetry returns r, which this attempt has written, with markers if the first attempt may still arrive.
func (in *Request) markRetry(r kv.Record) kv.Record {
	if in.IsFirstAttempt || !in.mayArriveLate() {
		return r
	}
	// Every cycle of writes includes a retry, and ends before the retry's ID is forgotten.
	r = r.WithRestorable(r.LatestStamp().Time().Add(message.WriteIDMemory))
	switch {
	case in.isEarlyRetry:
		return r.WithEarlyRetry(in.WriteID)
	case in.usesPins() && !in.WriteID.IsForwarding() && len(r.Attempts(in.WriteID)) > 0: // the pin tells this write from all others
		return r
	}
	return r.WithLeaderlessRetry(in.WriteID)
}

// isEarly reports whether a retry gets the marker of [kv.Record.WithEarlyRetry].
func (wr *Writer) isEarly(id kv.WriteID) bool { return kv.IsEarly(id, wr.pool.Clock.Day()) }

// replaceRetries removes from r the other copies of the writes that the client's token replaces, and keeps later
// retries of those writes from adding new ones.
func (a *assigner) replaceRetries(r kv.Record) kv.Record {
	for _, named := range a.Token.Attempts {
		if named.WriteID != a.WriteID {
			r = r.WithAttempt(named.WriteID, named.Dot)
		}
	}
	return r
}

// nameOwnAttempt returns the attempts for the context in the response to p. Below a majority, the client's next write
// may reach no replica that has p, and a retry of p would then take that write for an older one.
func nameOwnAttempt(p *message.Put, done *message.PutResult) []vclock.Attempt {
	isSettled := !p.Sloppy && p.W.IsMajority(p.N)
	if isSettled || done.WriteID.IsZero() || done.Dot.IsZero() || !done.Token.Seen.Covers(done.Dot) {
		return nil
	}
	return []vclock.Attempt{{WriteID: done.WriteID, Dot: done.Dot}}
}

// forgetBefore returns a cutoff time. A record remembers recent write ids to recognize retries, and may
// forget those from before the cutoff.
//
// The cutoff is based on this replica's clock or on the timestamp in this write's id, whichever is earlier.
// So one fast clock cannot make the record forget an id too soon. For a write without an id, the cutoff is
// the zero time, and nothing is forgotten.
func (in *Request) forgetBefore(now time.Time) time.Time {
	if in.WriteID.IsZero() {
		return time.Time{}
	}
	if issued := in.issuedAt(); issued.Before(now) {
		now = issued
	}
	return now.Add(-in.ClockOffset - message.WriteIDMemory)
}
