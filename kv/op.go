package kv

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/vclock"
)

// Verb is the type of an [Op]. Its values are sent between nodes, so they must never be reused.
type Verb uint8

// The types of operations. Package coordinator defines more, whose values start at 6.
const (
	VerbSet    Verb = 1 // replace the current value with Op.Value
	VerbAdd    Verb = 2 // add Op.Amount to the current number, or to 0 if there is none
	VerbRemove Verb = 3 // remove the value or item
	VerbExpire Verb = 4 // make the key and all its items expire at Op.Ends
	// VerbSettle clears the key's expiry after the last item of its collection was removed. A new collection
	// under the same key would otherwise inherit the expiry.
	VerbSettle Verb = 5
)

// Op is one operation on a key's value or on one of its items.
type Op struct {
	Verb Verb
	Item Item
	// NameTail is the part of a long item name that does not fit into Item.Name. VerbSet and VerbAdd store it
	// in the item's record. See [Op.Named].
	NameTail string

	// Value, ContentType and Meta are the data that VerbSet writes.
	Value       []byte
	ContentType string
	Meta        []Meta // sorted by name
	// Exclusive makes VerbSet succeed only if there is no visible value. Among several concurrent exclusive
	// writes, at most one succeeds. It requires r + w > n, and a client must treat an unknown outcome as a
	// failure.
	Exclusive bool
	// Force makes VerbRemove write a tombstone even if there is no value. It is set only in a linearizable
	// bucket, by the replica that orders the key's writes, and is not sent to other nodes.
	Force bool

	// Amount is the number that VerbAdd adds. If Whole is set, the operation fails unless the sum is an
	// integer.
	Amount Number
	Whole  bool

	// Ends is an expiry time in Unix milliseconds, or 0 for never. Its use depends on the verb:
	//
	//   - [VerbSet] makes the written value expire at Ends.
	//   - [VerbExpire] makes the whole key expire at Ends.
	//   - [VerbSettle] clears the key's expiry, but only if that equals Ends or Ends is 0.
	Ends int64
}

// Size returns the total length in bytes of the operation's item name and value.
func (op Op) Size() int { return len(op.Item.Name) + len(op.NameTail) + len(op.Value) }

// OpDone is the result of an [Op].
type OpDone struct {
	Was    bool   // whether the value or item existed before the operation
	Number Number // the counter's new value after a VerbAdd
}

// Reach says which replicas a write has read. Without a majority, it may have missed a counter's initial value or an
// expiry, which it must not undo.
type Reach uint8

// The values of [Reach].
const (
	ReachMajority Reach = iota // or the write is at the key's home
	ReachZone                  // the write has not waited for the other zones
	ReachMinority              // the other replicas have not replied
)

// Author describes the replica that applies a write: how it assigns dots, the timestamp that it uses, and the
// settings of the key and its bucket.
type Author struct {
	N       uint8 // replication factor that the write requests
	Stamp   HLC   // timestamp of the write, later than every timestamp that the replica has seen
	Session uint64
	Mint    func() vclock.Actor
	// Siblings reports whether the bucket keeps concurrent values as siblings. If so, a value may exist next
	// to a counter.
	Siblings bool
	TTL      time.Duration // the bucket's default TTL, for keys without an explicit expiry; 0 means none
	// Home reports whether this replica is the record's only writer, as in a linearizable bucket. If so, the
	// result of an increment can be stored as an ordinary value.
	Home bool
	// KeepsID makes even the first attempt at a removal store its write id if it finds nothing to remove.
	KeepsID bool
	// KeepsExpiry makes a write that removes or replaces a key's value leave the expiry of the whole key.
	KeepsExpiry bool
	// MarksTTL makes the TTL of a new value end only that value: see [Record.WithValueTTL].
	MarksTTL bool
	// Reach says which replicas the write has read.
	Reach Reach

	// Over is the time at which the key last expired, or 0 if it never has. Collection items that were
	// written before this time count as expired.
	Over HLC
	// These fields make retries safe:
	//
	//   - WriteID identifies the write across retries. It is zero if the write has no id.
	//   - First is the time after which an attempt that may be late spares data. It is zero if it spares none.
	//   - Forget is a cutoff time. The record drops the write ids that were issued earlier.
	WriteID       WriteID
	First, Forget time.Time
	// ExpiryID is the write ID for an expiry that the write sets, or zero: see [NameExpiry].
	ExpiryID WriteID
}

// Apply applies op to r and returns the new record. r is the record of the key or, if op.Item is set, of that
// collection item. Apply returns r unchanged if the operation has no effect.
func (by Author) Apply(key Key, op *Op, r Record) (Record, OpDone, error) {
	live := by.Lives(op.Item, r)
	done := OpDone{Was: live.Shows(0)}
	var err error
	switch op.Verb {
	case VerbSet:
		if op.Exclusive && done.Was {
			return r, done, by.occupiedError(op.Item.Of(key))
		}
		r = by.replaceAll(op, live)
	case VerbAdd:
		r, done.Number, err = by.applyAdd(key, op, live)
	case VerbRemove:
		r = by.applyRemove(op, r, live)
	case VerbExpire:
		r, _ = live.Expire(op.Ends, by)
	case VerbSettle:
		if end := live.End(); end != 0 && (op.Ends == 0 || op.Ends == end) {
			r, _ = live.Emptied(by)
		}
	}
	return r, done, err
}

// Cut returns the key's own record after a delete that also hides all items with an earlier timestamp, as an
// expiry does. Its cost does not depend on their number. Only the record's single writer may use it, because it
// would also hide concurrent writes.
func (by Author) Cut(own Record) Record {
	return by.replaceAll(&Op{Verb: VerbRemove}, own).addNotes(&Notes{Cut: by.Stamp})
}

// applyRemove returns r after the removal op. live is the unexpired part of r.
func (by Author) applyRemove(op *Op, r, live Record) Record {
	if (live.Shows(0) || (live.End() != 0 && !by.KeepsExpiry) || op.Force) && !live.SplitsCounter(nil, by.First) {
		return by.replaceAll(op, live)
	}
	if by.First.IsZero() {
		if !by.KeepsID {
			return r
		}
		live = r // discarding expired data would need a search for a renewal, which can fail
	}
	// The removal leaves its write id although it removes nothing, because another attempt may still arrive. Its tombstone
	// replaces only other tombstones, so a newer counter stays, and so does an expiry that was turned off.
	s := Sibling{Kind: KindTombstone, Checksum: Checksum(nil), N: by.N, Stamp: by.Stamp, WriteID: by.WriteID}
	r, _ = live.Replace(func(v Version) bool { return isDelete(&v.Value) }).Put(s, nil, by.Session, by.Mint, by.Forget)
	return r
}

// Lives returns r without the data that has expired by the time of this write. If r is the record of a
// collection item, the argument "at" names that item. Otherwise "at" is zero.
func (by Author) Lives(at Item, r Record) Record {
	if at.Kind != 0 {
		return r.Before(by.Over)
	}
	r = r.WithoutEnded(!by.Siblings, by.Stamp)
	// Siblings of release 0.8 have their own TTLs too. While one of them is visible, the key has not expired as a whole.
	if by.Siblings && r.HasUnrecordedExpiry(by.Stamp) {
		r = r.ConcludeExplicit(by.Stamp)
		if visible, _ := r.Visible(by.Stamp.Time()); len(visible) > 0 && r.HasUnrecordedExpiry(by.Stamp) {
			since := r.Over(by.Stamp)
			r = r.Replace(func(v Version) bool {
				isVisible := slices.ContainsFunc(visible, func(w Version) bool { return v.Dot == w.Dot || sameWrite(v, w) })
				return !isVisible && (v.Value.Stamp < since || v.Value.Expired(by.Stamp.Time()))
			})
			if by.Home {
				r = r.cutItems(since)
			}
			return r
		}
	}
	return r.Conclude(by.Stamp)
}

// cutItems makes the expiry of a key's items final, although the siblings of r outlive it. Readers have seen the items
// as gone, and a delete has found none to remove. The siblings get later timestamps in the same order, which only a
// record's single writer may give them.
func (r Record) cutItems(since HLC) Record {
	old := r.Live
	r.Live = slices.Clone(old)
	for i := range r.Live {
		stamp := since
		for j := range old {
			if old[j].Value.Stamp < old[i].Value.Stamp {
				stamp++
			}
		}
		r.Live[i].Value.Stamp = max(old[i].Value.Stamp, stamp)
	}
	return r.addNotes(&Notes{Cut: since})
}

// Limit applies the bucket's default TTL to a key. It sets an expiry if ops wrote data and the key has no
// expiry yet, so the TTL runs from the key's first write. Call it after applying ops, and pass the key's
// record, not a collection item's. A value with a TTL needs no expiry of the key, and keeps its TTL if the key gets one.
func (by Author) Limit(own Record, ops []Op) Record {
	writes := func(op Op) bool { return op.Verb == VerbSet || op.Verb == VerbAdd }
	if by.TTL == 0 || !slices.ContainsFunc(ops, writes) {
		return own
	}
	writesItem := func(op Op) bool { return writes(op) && op.Item.Kind != 0 }
	if r := by.Lives(Item{}, own); r.Told() == 0 && r.End() == 0 && (r.ValueEnd() == 0 || slices.ContainsFunc(ops, writesItem)) {
		mark := defaultMark
		if by.Home && !r.hasMarked() { // a home misses no value
			mark = nil
		}
		own, _ = r.putExpiry(max(by.defaultExpiry(), r.findLastMarkedEnd()), mark, by)
	}
	return own
}

func (by Author) defaultExpiry() int64 { return by.Stamp.Time().Add(by.TTL).UnixMilli() }

// RememberID returns r with the author's write id among its recent ids, as the id of the write with the given dot.
// Values and tombstones carry their ids themselves, so only a change of the expiry needs this.
func (by Author) RememberID(r Record, dot vclock.Dot) Record {
	r.IDs, r.IDFloor = mergeIDs(r, Record{IDs: []IssuedID{{ID: by.WriteID, Dots: []vclock.Dot{dot}}}})
	return r.trimIDs(MaxIDs).forgetIDsBefore(by.Forget)
}

// Late reports whether the current write comes too late to replace v. That is the case if the write is a
// retry, and v was written after the write's first attempt.
func (by Author) Late(v Version) bool {
	return !by.First.IsZero() && v.Value.Stamp.Time().After(by.First)
}

// occupiedError returns the error for an exclusive (set-if-absent) write that finds a value. If the write is
// a retry, that value may come from its first attempt. The error then reports the outcome as unknown.
func (by Author) occupiedError(at Key) error {
	e := &Error{
		Code: CodePrecondition, Outcome: NotApplied,
		Message: fmt.Sprintf("%v already has a value, but the write requires that it has none", at),
	}
	if !by.First.IsZero() {
		e.Outcome = Unknown
	}
	return e
}

// replaceAll replaces the siblings of r with the value of op, or with a tombstone.
func (by Author) replaceAll(op *Op, r Record) Record {
	s := Sibling{Kind: KindTombstone, Checksum: Checksum(nil)}
	if op.Verb == VerbSet {
		s = ValueOf(op.Value)
		s.Expires, s.ContentType, s.Meta = by.ChooseEnd(op), op.ContentType, op.Meta
	}
	s.N, s.Stamp, s.WriteID = by.N, by.Stamp, by.WriteID
	// A sum of increments would be added to the new value. One that has grown since the first attempt may also
	// hold older increments, so it must go too.
	splits := r.SplitsCounter(nil, by.First)
	r = by.putNameTail(op, r.Replace(func(v Version) bool {
		if by.KeepsExpiry && v.Value.Kind == KindEnd {
			return false
		}
		return !by.Late(v) || splits && v.Value.Kind == KindTotal
	}))
	if r, _ = r.Put(s, nil, by.Session, by.Mint, by.Forget); s.Expires != 0 && by.MarksTTL {
		r = r.WithValueTTL(by.Stamp)
	}
	return r
}

// ChooseEnd returns when the value that the [VerbSet] op writes expires, or 0 if it has no TTL.
func (by Author) ChooseEnd(op *Op) int64 {
	// A value's TTL would extend an expiry that a minority has missed, so [Author.Limit] applies the default instead.
	if op.Item.Kind == 0 && op.Ends == 0 && by.TTL > 0 && by.Reach != ReachMinority {
		return by.defaultExpiry()
	}
	return op.Ends
}

// addByReplacing adds op.Amount to the current number and stores the sum as a value that replaces all
// siblings.
func (by Author) addByReplacing(op *Op, r Record) (next Record, sum Number, err error) {
	now, _, err := r.Number(0)
	if err != nil {
		return r, sum, err
	}
	// The record may still hold increments from before the bucket became linearizable. Their total may be a
	// whole number in floating-point form, so normalize it.
	if _, added := r.Added(0); added {
		now = now.foldFraction()
	}
	sum = now.Plus(op.Amount)
	if !op.Amount.inRange() || !sum.inRange() {
		return r, sum, ErrNumberRange
	}
	set := Op{Verb: VerbSet, Item: op.Item, NameTail: op.NameTail, Value: []byte(sum.String())}
	last, _ := r.Latest(0)
	set.ContentType, set.Meta = last.Value.ContentType, last.Value.Meta
	// The sum expires in the same way as the old number: alone, with the key, or by a TTL that applies to the key.
	if by.KeepsExpiry, by.MarksTTL = true, r.EndsAlone(&last.Value); by.MarksTTL || r.Told() == 0 || r.End() == last.Value.Expires {
		set.Ends = last.Value.Expires
	}
	return by.replaceAll(&set, r), sum, nil
}

// addByMerging records op.Amount as an increment, which merges with concurrent increments at other replicas.
func (by Author) addByMerging(op *Op, r Record) (next Record, sum Number, err error) {
	next, _, err = by.putNameTail(op, r).Add(op.Amount, by)
	if err == nil {
		sum, _, err = next.Number(0)
	}
	// If the counter already had increments, treat an integral sum as an integer, even if the base value was
	// written as a float such as 1e3.
	if _, added := r.Added(0); added {
		sum = sum.foldFraction()
	}
	return next, sum, err
}

func (by Author) applyAdd(key Key, op *Op, r Record) (next Record, sum Number, err error) {
	by.Siblings = by.Siblings && op.Item.Kind == 0
	if by.Home && !by.Siblings && by.TTL == 0 {
		next, sum, err = by.addByReplacing(op, r)
	} else {
		next, sum, err = by.addByMerging(op, r)
	}
	if errors.Is(err, ErrNotNumber) {
		err = fmt.Errorf("%w: set it to a number first", err)
	}
	if err == nil && op.Whole && sum.Fraction != 0 {
		err = errors.New("the result is not an integer")
	}
	if err != nil {
		return r, Number{}, &Error{Code: CodeNotNumber, Outcome: NotApplied, Message: fmt.Sprintf("%v: %v", op.Item.Of(key), err)}
	}
	return next, sum, nil
}
