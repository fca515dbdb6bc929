package write

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/bucket"
	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// Assignment is what a write made of the local record.
type Assignment struct {
	record kv.Record
	dot    vclock.Dot
	token  vclock.Token
	// repeated says that an earlier attempt had already been given dot.
	repeated bool
	// reap is the reap number under which the record goes out.
	reap uint64
	// Changes are the records that change, of which record is the first.
	Changes []message.Made
	// Of an edit, what became of each operation:
	ops       []message.OpDone
	ends      int64        // when the key ends after it
	exclusive []vclock.Dot // of exclusive values
}

// checkInSync refuses what is decided by what is there, where this node may
// have forgotten some of it. Another owner may do better.
func (in *Request) checkInSync(old message.Held) error {
	if old.Standing || in.standInFor != 0 || !in.replacesAll() && in.Condition.IsZero() {
		return nil
	}
	return catchingUpError()
}

func catchingUpError() error {
	return &kv.Error{
		Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
		Message: "the node has lost part of its disk and is still catching up: it decides no overwrites and no conditions",
	}
}

// errUnseen asks for a search: the client has seen what this record has not.
// A record should not cover events that it never held, for it would not know
// their write ids. Attempts at the same writes that come later would be taken
// for new ones, and replace what had replaced the first, or the first itself;
// and of a write of which one attempt is replaced, all are hidden.
//
// While nobody who holds such an event answers, the record covers it all the same: a
// late attempt then shows beside what replaced the first, until one of them is heard.
// Nothing is lost by that. To refuse the write would let one silent node stop it, and
// a token that named the ids would grow with every write of the key.
var errUnseen = errors.New("the context has seen more than this replica")

// assign decides what the write makes of what the slot holds. It is called
// inside the one read-modify-write in which a dot is given; an error leaves the
// record as it is, and is true as not_applied unless it says otherwise. now is
// hybrid time.
func assign(in *Request, at message.Held, mint func() vclock.Actor, now time.Time) (Assignment, error) {
	base := at.Records[0]
	if in.Known != nil {
		if !base.Covers(in.Known.Merged) && in.Known.ReapNumber() < at.Reap {
			// What other owners told may have been reaped since.
			return Assignment{}, &message.StaleReapError{Number: at.Reap}
		}
		base = base.Merge(in.Known.Merged)
	}
	a, err := in.assignDot(base, at.Session, mint, now)
	a.reap = at.Reap
	a.token.Reap = read.TokenReap(in.Sloppy || in.Token.Reap == read.NeverReaped, max(at.Reap, in.Token.Reap))
	return a, err
}

func (in *Request) assignDot(base kv.Record, session uint64, mint func() vclock.Actor, now time.Time) (Assignment, error) {
	if dots := base.Attempts(in.WriteID); len(dots) > 0 && !in.WriteID.IsZero() {
		return repeatAssignment(in, base, dots[0], now)
	}
	if err := in.CheckID(base, now); err != nil {
		return Assignment{}, err
	}
	if !in.Searched && !base.Clock.Dominates(in.Token.Seen) {
		return Assignment{}, errUnseen
	}
	values, _ := read.Visible(in.policy, base, now)
	if err := in.checkCondition(values); err != nil {
		return Assignment{}, err
	}
	s := newSibling(in, base, now)
	next, dot := in.dropOverwritten(base).Put(s, in.supersededClock(base), session, mint, in.forgetBefore(now))
	if err := checkObject(in.Key, base, next, cmp.Or(in.siblings, message.SiblingsMax)); err != nil {
		return Assignment{}, err
	}
	return Assignment{record: next, dot: dot, token: in.tokenAfter(next, dot, now)}, nil
}

// supersededClock is the clock of what the write replaces, beyond what
// [Request.dropOverwritten] has taken out: what its token has seen and, where there can
// be no late attempt at it, all that is there if it asked for that.
func (in *Request) supersededClock(base kv.Record) vclock.Clock {
	if in.WriteID.IsZero() && (in.namesValues() || in.replacesAll()) {
		return in.Token.Seen.Merge(base.Clock)
	}
	return in.Token.Seen
}

// namesValues reports whether the write's condition named the values that are there:
// its author has seen them. If-Match: * names nothing.
func (in *Request) namesValues() bool { return in.Condition.IfMatch != nil }

// replacesAll reports whether the write replaces whatever is there: values that it
// overwrites, or the tombstones that are left where it asks for no value.
func (in *Request) replacesAll() bool { return in.Overwrite || in.Condition.IfAbsent }

// dropOverwritten takes out of base what a write under a write id replaces without
// having sent the context of it: the values that its condition named and, of
// whatever else may be there, what is not newer than the id. This may be a late
// attempt of a write that another owner has long acknowledged; what was written
// since was not there to be overwritten, and if a later write has replaced the
// first attempt, this one will not live, and what it took along would be lost
// with it.
//
// In a random model of 3 replicas with w=2 and 10 steps, 349 of 40,000 runs lost
// an acknowledged write without the bound, and none with it and exact clocks. A
// clock that is behind leaves siblings; one that is ahead widens the bound.
func (in *Request) dropOverwritten(base kv.Record) kv.Record {
	if in.WriteID.IsZero() || !in.namesValues() && !in.replacesAll() {
		return base
	}
	return base.Replace(func(v kv.Version) bool {
		return in.Home != nil || in.namesValues() && v.Value.Kind == kv.KindValue || !v.Value.Stamp.Time().After(in.issuedAt())
	})
}

// forgetBefore is the time of issue before which the record may forget write ids. It
// rests on two clocks, this replica's and that of who issued the id: one alone
// that is ahead would make all replicas forget attempts that may yet come. A
// write without an id makes the record remember nothing more, and so forget
// nothing.
func (in *Request) forgetBefore(now time.Time) time.Time {
	if in.WriteID.IsZero() {
		return time.Time{}
	}
	if issued := in.issuedAt(); issued.Before(now) {
		now = issued
	}
	return now.Add(-in.ClockOffset - message.WriteIDMemory)
}

// issuedAt returns when the write was first attempted, in hybrid time.
func (in *Request) issuedAt() time.Time { return in.WriteID.Issued().Add(in.ClockOffset) }

// checkCondition returns the refusal if the condition does not hold of values.
func (in *Request) checkCondition(values []kv.Version) error {
	c := in.Condition
	if c.IsZero() {
		return nil
	}
	tag := kv.ETag(values)
	var failed string
	switch {
	case c.IfMatchAny && len(values) == 0:
		failed = "If-Match: * asks for a value, and the key has none"
	case c.IfMatch != nil && (len(values) == 0 || !slices.Contains(c.IfMatch, tag)):
		failed = "the key holds something else than If-Match names"
	case c.IfAbsent && len(values) > 0:
		failed = "the key holds a value, and If-None-Match: * asks for none"
	case c.IfNoneMatch != nil && len(values) > 0 && slices.Contains(c.IfNoneMatch, tag):
		failed = "the key holds what If-None-Match excludes"
	default:
		return nil
	}
	e := &kv.Error{Code: kv.CodePrecondition, Message: failed + ": read the key again", Outcome: kv.NotApplied}
	if !in.Fresh && !in.HeardAll {
		// An owner that was not heard may hold an earlier attempt of this write.
		e.Outcome = kv.Unknown
	}
	return e
}

// repeatAssignment answers an attempt after the first with what the first was given.
func repeatAssignment(in *Request, base kv.Record, dot vclock.Dot, now time.Time) (Assignment, error) {
	at := slices.IndexFunc(base.Live, func(v kv.Version) bool { return v.Dot == dot })
	if at >= 0 && !sameWrite(in, base.Live[at].Value) {
		return Assignment{}, &kv.Error{
			Code: kv.CodeWriteIDReused, Outcome: kv.NotApplied,
			Message: "the write id already named another value of this key: use a new id for a new write",
		}
	}
	base.NMax = max(base.NMax, uint8(in.Width))
	return Assignment{record: base, dot: dot, token: in.tokenAfter(base, dot, now), repeated: true}, nil
}

func sameWrite(in *Request, s kv.Sibling) bool {
	return (s.Kind == kv.KindTombstone) == in.Tombstone && s.Checksum == kv.Checksum(in.Value) && s.Length == uint64(len(in.Value))
}

// CheckID refuses an id of which an earlier attempt may have been forgotten, and
// ids of the future, which would push honest ones out of the memory of records.
func (in *Request) CheckID(base kv.Record, now time.Time) error {
	id := cmp.Or(in.WriteID, in.ReplyID)
	switch age := now.Sub(id.Issued().Add(in.ClockOffset)); {
	case id.IsZero():
		return nil
	case age > message.WriteIDWindow:
		return &kv.Error{
			Code: kv.CodeWriteIDExpired, Outcome: kv.NotApplied,
			Message: fmt.Sprintf("the write id was issued more than %v ago, so this attempt cannot be told from a new write: "+
				"read the key to see whether an earlier attempt was applied, then write under a new id", message.WriteIDWindow),
		}
	case age < -message.WriteIDWindow:
		return &kv.Error{
			Code: kv.CodeWriteIDExpired, Outcome: kv.NotApplied,
			Message: fmt.Sprintf("the write id was issued %v in the future: set the clock of the client, then write under a new id",
				(-age).Round(time.Second)),
		}
	case id.Compare(base.IDFloor) <= 0 && !in.Fresh, base.DroppedAnswer(id):
		// Here no other node may be asked: one that never heard of the earlier
		// attempt would apply the write again.
		return &kv.Error{
			Code: kv.CodeWriteIDExpired, Outcome: kv.Unknown,
			Message: fmt.Sprintf("more than %d writes with ids issued later have reached the key, so this attempt cannot be told "+
				"from a new write: read the key to see whether an earlier attempt was applied, then write under a new id", kv.MaxIDs),
		}
	}
	return nil
}

// checkObject refuses writes that pile up siblings; one that leaves fewer or as
// many as there were is always let through, so that a key can be resolved.
func checkObject(key kv.Key, old, next kv.Record, most int) error {
	if len(next.Live) > max(most, len(old.Live)) && !key.HasLongName() { // the tail of a name is a sibling too
		return &kv.Error{
			Code: kv.CodeTooManySiblings, Outcome: kv.NotApplied,
			Message: fmt.Sprintf("%v has %d siblings: read it and write the merged value with the context of that read", key, len(old.Live)),
		}
	}
	if next.Bytes() > max(message.ObjectBytes, old.Bytes()) {
		return &kv.Error{
			Code: kv.CodeTooLarge, Outcome: kv.NotApplied,
			Message: fmt.Sprintf("the siblings of %v would exceed %d bytes together: read it and write the merged value "+
				"with the context of that read", key, message.ObjectBytes),
		}
	}
	return nil
}

// tokenAfter is the token of an answer to a write: reads must reflect the whole
// record, but the client has only seen its own value, unless no other is shown at
// now. A tombstone holds nothing that could be lost, and what has expired, or is never
// shown since the latest value is alone, is no more to a writer than it is to a reader,
// whose token covers it too.
func (in *Request) tokenAfter(r kv.Record, dot vclock.Dot, now time.Time) vclock.Token {
	t := vclock.Token{Seen: in.Token.Seen, Floor: r.Clock.Merge(in.Token.Floor)}
	foreign := func(v kv.Version) bool {
		return v.Value.Kind != kv.KindTombstone && !v.Value.Expired(now) && !in.isOwnVersion(v, dot)
	}
	if in.policy == bucket.LWW || !slices.ContainsFunc(r.Live, foreign) {
		t.Seen = r.Clock
	}
	return t
}

// isOwnVersion reports whether v is what the write was given dot for, or another attempt
// at it.
func (in *Request) isOwnVersion(v kv.Version, dot vclock.Dot) bool {
	return v.Dot == dot || !in.WriteID.IsZero() && v.Value.WriteID == in.WriteID
}

func newSibling(in *Request, base kv.Record, now time.Time) kv.Sibling {
	s := kv.ValueOf(in.Value)
	s.N, s.Stamp, s.WriteID = uint8(in.Width), base.LatestStamp().Next(now), in.WriteID
	s.ContentType, s.Meta = in.ContentType, in.Meta
	if in.TTL > 0 {
		s.Expires = now.Add(in.TTL).UnixMilli()
	}
	if in.Tombstone {
		s.Kind, s.External, s.Inline = kv.KindTombstone, false, nil
	}
	return s
}
