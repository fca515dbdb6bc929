package kv

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/vclock"
)

// Author is who writes: the replica that gives the dots, what it stamps, and what holds of
// the key and its bucket.
type Author struct {
	N       uint8 // the number of replicas that the write asks for
	Stamp   HLC   // later than all that the replica has heard of
	Session uint64
	Mint    func() vclock.Actor
	// Siblings says that the record keeps them: a value may stand beside a counter.
	Siblings bool
	TTL      time.Duration // after which a key ends that was not told when to end; 0: never
	// Home says that nobody else writes the record: a sum is a value like any other.
	Home bool

	// Over is what [Record.Over] says of the key's own record, for the records of items.
	Over HLC
	// WriteID is that of the write, if it has one, and Forget as for [Record.Put]. First is when
	// the write was first attempted; zero: it was not before.
	WriteID       WriteID
	First, Forget time.Time
}

// Apply returns what an operation makes of r, the record of its item under key: r itself if
// the operation changes nothing.
func (by Author) Apply(key Key, op *Op, r Record) (Record, OpDone, error) {
	lives := by.Lives(op.Item, r)
	done := OpDone{Was: lives.Shows(0)}
	var err error
	switch op.Verb {
	case VerbSet:
		if op.Exclusive && done.Was {
			return r, done, by.occupied(op.Item.Of(key))
		}
		r = by.replace(op, lives)
	case VerbAdd:
		r, done.Number, err = by.add(key, op, lives)
	case VerbRemove:
		if done.Was || lives.End() != 0 {
			r = by.replace(op, lives)
		}
	case VerbExpire:
		r, _ = lives.Expire(op.Ends, by)
	case VerbSettle:
		if end := lives.End(); end != 0 && (op.Ends == 0 || op.Ends == end) {
			r, _ = lives.Emptied(by)
		}
	}
	return r, done, err
}

// Lives returns r, the record of an item, less what has ended by now.
func (by Author) Lives(at Item, r Record) Record {
	if at.Kind == 0 {
		return r.Conclude(by.Stamp)
	}
	return r.Before(by.Over)
}

// Limit returns own, the key's own record, after operations under the key: from the first
// write on, the key ends after the time that its bucket gives, unless it was told when to end.
func (by Author) Limit(own Record, ops []Op) Record {
	writes := func(op Op) bool { return op.Verb == VerbSet || op.Verb == VerbAdd }
	if by.TTL == 0 || !slices.ContainsFunc(ops, writes) {
		return own
	}
	if r := own.Conclude(by.Stamp); r.Told() == 0 && r.End() == 0 {
		own, _ = r.Expire(by.limit(), by)
	}
	return own
}

func (by Author) limit() int64 { return by.Stamp.Time().Add(by.TTL).UnixMilli() }

// Late reports whether v was written after the write was first attempted. The write may be a
// late attempt then, which must not take v along.
func (by Author) Late(v Version) bool {
	return !by.First.IsZero() && v.Value.Stamp.Time().After(by.First)
}

// occupied is the refusal of an exclusive write. Its own first attempt may have put there what
// it has met.
func (by Author) occupied(at Key) error {
	e := &Error{Code: CodePrecondition, Outcome: NotApplied, Message: fmt.Sprintf("%v has a value, and exclusive=true asks for none", at)}
	if !by.First.IsZero() {
		e.Outcome = Unknown
	}
	return e
}

// replace puts a value, or a tombstone, in the place of all that is there.
func (by Author) replace(op *Op, r Record) Record {
	s := Sibling{Kind: KindTombstone, Checksum: Checksum(nil)}
	if op.Verb == VerbSet {
		s = ValueOf(op.Value)
		s.Expires, s.ContentType, s.Meta = op.Ends, op.ContentType, op.Meta
		if op.Item.Kind == 0 && op.Ends == 0 && by.TTL > 0 {
			s.Expires = by.limit()
		}
	}
	s.N, s.Stamp, s.WriteID = by.N, by.Stamp, by.WriteID
	r = by.putNameTail(op, r.Replace(func(v Version) bool { return !by.Late(v) }))
	r, _ = r.Put(s, nil, by.Session, by.Mint, by.Forget)
	return r
}

// sum puts the number that is there and the amount in the place of all that is there.
func (by Author) sum(op *Op, r Record) (next Record, sum Number, err error) {
	now, _, err := r.Number(0)
	if err != nil {
		return r, sum, err
	}
	if _, added := r.Added(0); added { // before the key had a home
		now = now.reduced()
	}
	sum = now.Plus(op.Amount)
	if !op.Amount.inRange() || !sum.inRange() {
		return r, sum, ErrNumberRange
	}
	set := Op{Verb: VerbSet, Item: op.Item, NameTail: op.NameTail, Value: []byte(sum.String())}
	if last, there := r.Latest(0); there {
		set.ContentType, set.Meta = last.Value.ContentType, last.Value.Meta
	}
	if op.Item.Kind == 0 {
		set.Ends = r.End()
	}
	return by.replace(&set, r), sum, nil
}

// merged adds the amount beside what others may be adding.
func (by Author) merged(op *Op, r Record) (next Record, sum Number, err error) {
	next, _, err = by.putNameTail(op, r).Add(op.Amount, by)
	if err == nil {
		sum, _, err = next.Number(0)
	}
	if _, added := r.Added(0); added { // a value such as 1e3, which takes no whole numbers, is not shown any more
		sum = sum.reduced()
	}
	return next, sum, err
}

func (by Author) add(key Key, op *Op, r Record) (next Record, sum Number, err error) {
	by.Siblings = by.Siblings && op.Item.Kind == 0
	if by.Home && !by.Siblings && by.TTL == 0 {
		next, sum, err = by.sum(op, r)
	} else {
		next, sum, err = by.merged(op, r)
	}
	if errors.Is(err, ErrNotNumber) {
		err = fmt.Errorf("%w: set it to one first", err)
	}
	if err == nil && op.Whole && sum.Fraction != 0 {
		err = errors.New("the number has a fraction")
	}
	if err != nil {
		return r, Number{}, &Error{Code: CodeNotNumber, Outcome: NotApplied, Message: fmt.Sprintf("%v: %v", op.Item.Of(key), err)}
	}
	return next, sum, nil
}
