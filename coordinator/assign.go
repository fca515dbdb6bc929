package coordinator

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// Limits on what client writes may make of one key. Repair is never limited.
const (
	SiblingsWarn  = 25       // logged and counted from here
	SiblingsMax   = 100      // writes that would add one more are refused
	ObjectBytes   = 16 << 20 // all live values of a key together
	WriteIDWindow = 2 * time.Minute
	// writeIDMemory is how long records remember ids: the window, and again as
	// much for clocks that differ.
	writeIDMemory = 2 * WriteIDWindow

	MinTTL = time.Second
	MaxTTL = 10 * 365 * 24 * time.Hour
)

// intent is a write on its way to be given a dot.
type intent struct {
	Put
	n          int
	standInFor kv.NodeID // the owner whose place this node takes; zero: it owns
	// known is what other owners hold, where a condition or a search asked them.
	known *findings
	// complete says that all n owners are in known.
	complete bool
	// fresh says that no earlier attempt can have run.
	fresh bool
	// searched says that other owners were asked for what the token has seen.
	searched bool
	// ahead is how far the stamps of records are ahead of the time of day, by which write
	// ids are issued.
	ahead time.Duration

	externals map[uint64][]byte // the large values of Ops, by checksum: see [intent.value]
	lost      *lostAttempt      // what verbAbandon and verbWithdraw act on

	// Of a request at the home of its key:
	home            *decision     // nil: there is none
	again           kv.WriteID    // the id of an edit or program, under which its answer is kept
	answers         []kv.Answer   // that are kept besides: of programs, or a refusal
	kinds           []kv.ItemKind // that stood under the key before
	copies          bool          // the write is not a step: it copies records under their versions
	queued          bool          // the write must go through the group's log, although it changes only the log record
	receiptsChecked bool          // see [decision.checkReceipts]
	round           *logRound     // the write is this round of a group's log
	parts           []Change      // of keys of a group, for which Key stands
	since           kv.WriteID    // see [Trip]
	over            []kv.WriteID  // the same of several senders

	// Of the bucket:
	policy   bucket.Policy
	siblings int // at most; 0: the bucket sets no limit
	widths   bucket.Widths
}

// assignment is what a write made of the local record.
type assignment struct {
	record kv.Record
	dot    vclock.Dot
	token  vclock.Token
	// repeated says that an earlier attempt had already been given dot.
	repeated bool
	// reap is the reap number under which the record goes out.
	reap uint64
	// all are the records that change, of which record is the first.
	all []Made
	// Of an edit, what became of each operation:
	ops   []OpDone
	ends  int64        // when the key ends after it
	alone []vclock.Dot // of exclusive values
}

// checkStanding refuses what is decided by what is there, where this node may
// have forgotten some of it. Another owner may do better.
func (in *intent) checkStanding(old Held) error {
	if old.Standing || in.standInFor != 0 || !in.takesAll() && in.Condition.IsZero() {
		return nil
	}
	return errCatchingUp()
}

func errCatchingUp() error {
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
func assign(in *intent, at Held, mint func() vclock.Actor, now time.Time) (assignment, error) {
	base := at.Records[0]
	if in.known != nil {
		if !base.Covers(in.known.merged) && in.known.number() < at.Reap {
			// What other owners told may have been reaped since.
			return assignment{}, &StaleReapError{Number: at.Reap}
		}
		base = base.Merge(in.known.merged)
	}
	a, err := in.assign(base, at.Session, mint, now)
	a.reap = at.Reap
	a.token.Reap = reapOf(in.Sloppy || in.Token.Reap == neverReaped, max(at.Reap, in.Token.Reap))
	return a, err
}

func (in *intent) assign(base kv.Record, session uint64, mint func() vclock.Actor, now time.Time) (assignment, error) {
	if dots := base.Attempts(in.WriteID); len(dots) > 0 && !in.WriteID.IsZero() {
		return repeat(in, base, dots[0], now)
	}
	if err := in.checkID(base, now); err != nil {
		return assignment{}, err
	}
	if !in.searched && !base.Clock.Dominates(in.Token.Seen) {
		return assignment{}, errUnseen
	}
	values, _ := visible(in.policy, base, now)
	if err := in.judge(values); err != nil {
		return assignment{}, err
	}
	s := sibling(in, base, now)
	next, dot := in.overwrite(base).Put(s, in.supersedes(base), session, mint, in.forget(now))
	if err := checkObject(in.Key, base, next, cmp.Or(in.siblings, SiblingsMax)); err != nil {
		return assignment{}, err
	}
	return assignment{record: next, dot: dot, token: in.tokenAfter(next, dot, now)}, nil
}

// supersedes is the clock of what the write replaces, beyond what
// [intent.overwrite] has taken out: what its token has seen and, where there can
// be no late attempt at it, all that is there if it asked for that.
func (in *intent) supersedes(base kv.Record) vclock.Clock {
	if in.WriteID.IsZero() && (in.named() || in.takesAll()) {
		return in.Token.Seen.Merge(base.Clock)
	}
	return in.Token.Seen
}

// named reports whether the write's condition named the values that are there:
// its author has seen them. If-Match: * names nothing.
func (in *intent) named() bool { return in.Condition.IfMatch != nil }

// takesAll reports whether the write replaces whatever is there: values that it
// overwrites, or the tombstones that are left where it asks for no value.
func (in *intent) takesAll() bool { return in.Overwrite || in.Condition.IfAbsent }

// overwrite takes out of base what a write under a write id replaces without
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
func (in *intent) overwrite(base kv.Record) kv.Record {
	if in.WriteID.IsZero() || !in.named() && !in.takesAll() {
		return base
	}
	return base.Replace(func(v kv.Version) bool {
		return in.home != nil || in.named() && v.Value.Kind == kv.KindValue || !v.Value.Stamp.Time().After(in.issued())
	})
}

// forget is the time of issue before which the record may forget write ids. It
// rests on two clocks, this replica's and that of who issued the id: one alone
// that is ahead would make all replicas forget attempts that may yet come. A
// write without an id makes the record remember nothing more, and so forget
// nothing.
func (in *intent) forget(now time.Time) time.Time {
	if in.WriteID.IsZero() {
		return time.Time{}
	}
	if issued := in.issued(); issued.Before(now) {
		now = issued
	}
	return now.Add(-in.ahead - writeIDMemory)
}

// issued returns when the write was first attempted, in hybrid time.
func (in *intent) issued() time.Time { return in.WriteID.Issued().Add(in.ahead) }

// judge returns the refusal if the condition does not hold of values.
func (in *intent) judge(values []kv.Version) error {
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
	if !in.fresh && !in.complete {
		// An owner that was not heard may hold an earlier attempt of this write.
		e.Outcome = kv.Unknown
	}
	return e
}

// repeat answers an attempt after the first with what the first was given.
func repeat(in *intent, base kv.Record, dot vclock.Dot, now time.Time) (assignment, error) {
	at := slices.IndexFunc(base.Live, func(v kv.Version) bool { return v.Dot == dot })
	if at >= 0 && !sameWrite(in, base.Live[at].Value) {
		return assignment{}, &kv.Error{
			Code: kv.CodeWriteIDReused, Outcome: kv.NotApplied,
			Message: "the write id already named another value of this key: use a new id for a new write",
		}
	}
	base.NMax = max(base.NMax, uint8(in.n))
	return assignment{record: base, dot: dot, token: in.tokenAfter(base, dot, now), repeated: true}, nil
}

func sameWrite(in *intent, s kv.Sibling) bool {
	return (s.Kind == kv.KindTombstone) == in.Tombstone && s.Checksum == kv.Checksum(in.Value) && s.Length == uint64(len(in.Value))
}

// checkID refuses an id of which an earlier attempt may have been forgotten, and
// ids of the future, which would push honest ones out of the memory of records.
func (in *intent) checkID(base kv.Record, now time.Time) error {
	id := cmp.Or(in.WriteID, in.again)
	switch age := now.Sub(id.Issued().Add(in.ahead)); {
	case id.IsZero():
		return nil
	case age > WriteIDWindow:
		return &kv.Error{
			Code: kv.CodeWriteIDExpired, Outcome: kv.NotApplied,
			Message: fmt.Sprintf("the write id was issued more than %v ago, so this attempt cannot be told from a new write: "+
				"read the key to see whether an earlier attempt was applied, then write under a new id", WriteIDWindow),
		}
	case age < -WriteIDWindow:
		return &kv.Error{
			Code: kv.CodeWriteIDExpired, Outcome: kv.NotApplied,
			Message: fmt.Sprintf("the write id was issued %v in the future: set the clock of the client, then write under a new id",
				(-age).Round(time.Second)),
		}
	case id.Compare(base.IDFloor) <= 0 && !in.fresh, base.DroppedAnswer(id):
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
	if next.Bytes() > max(ObjectBytes, old.Bytes()) {
		return &kv.Error{
			Code: kv.CodeTooLarge, Outcome: kv.NotApplied,
			Message: fmt.Sprintf("the siblings of %v would exceed %d bytes together: read it and write the merged value "+
				"with the context of that read", key, ObjectBytes),
		}
	}
	return nil
}

// tokenAfter is the token of an answer to a write: reads must reflect the whole
// record, but the client has only seen its own value, unless no other is shown at
// now. A tombstone holds nothing that could be lost, and what has expired, or is never
// shown since the latest value is alone, is no more to a writer than it is to a reader,
// whose token covers it too.
func (in *intent) tokenAfter(r kv.Record, dot vclock.Dot, now time.Time) vclock.Token {
	t := vclock.Token{Seen: in.Token.Seen, Floor: r.Clock.Merge(in.Token.Floor)}
	foreign := func(v kv.Version) bool {
		return v.Value.Kind != kv.KindTombstone && !v.Value.Expired(now) && !in.made(v, dot)
	}
	if in.policy == bucket.LWW || !slices.ContainsFunc(r.Live, foreign) {
		t.Seen = r.Clock
	}
	return t
}

// made reports whether v is what the write was given dot for, or another attempt
// at it.
func (in *intent) made(v kv.Version, dot vclock.Dot) bool {
	return v.Dot == dot || !in.WriteID.IsZero() && v.Value.WriteID == in.WriteID
}

func sibling(in *intent, base kv.Record, now time.Time) kv.Sibling {
	s := kv.ValueOf(in.Value)
	s.N, s.Stamp, s.WriteID = uint8(in.n), base.LatestStamp().Next(now), in.WriteID
	s.ContentType, s.Meta = in.ContentType, in.Meta
	if in.TTL > 0 {
		s.Expires = now.Add(in.TTL).UnixMilli()
	}
	if in.Tombstone {
		s.Kind, s.External, s.Inline = kv.KindTombstone, false, nil
	}
	return s
}
