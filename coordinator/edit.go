package coordinator

import (
	"cmp"
	"slices"

	"github.com/starling-kv/starling/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// editor has operations change the records under a key, at the replica that gives the dots:
// none of them twice, whatever earlier attempts have done. It is pure.
type editor struct {
	*WriteRequest

	by kv.Author
}

// editedRecord is one record as an edit leaves it.
type editedRecord struct {
	record   kv.Record
	repeated bool       // an earlier attempt had already done this
	earlier  vclock.Dot // that attempt's exclusive value, which may not stand alone yet
}

// applyOps makes what the operations ask of the records named by [WriteRequest.RecordKeys], all of
// it or nothing.
func (e *editor) applyOps(held []kv.Record) ([]editedRecord, []OpDone, error) {
	e.by.Over = held[0].Over(e.by.Stamp)
	e.by.Siblings, e.by.TTL = e.policy == bucket.Siblings, e.TTL
	e.by.WriteID, e.by.Forget = e.WriteID, e.forgetBefore(e.by.Stamp.Time())
	if !e.Fresh && e.Home == nil {
		e.by.First = e.issuedAt()
	}
	next := make([]editedRecord, len(held))
	for i, r := range held {
		next[i].record = r
	}
	done := make([]OpDone, len(e.Ops))
	item, receipt := 1, 1
	for i := range e.Ops {
		if e.Ops[i].Item.Kind != 0 {
			receipt++
		}
	}
	for i := range e.Ops {
		op, at := &e.Ops[i], 0
		if op.Item.Kind != 0 {
			at, item = item, item+1
		}
		var err error
		if op.Verb == VerbAdd && !e.WriteID.IsZero() {
			done[i], err = e.addOnce(op, &next[at], &next[receipt])
			receipt++
		} else {
			done[i], err = e.applyOp(op, &next[at])
		}
		if err != nil {
			return nil, nil, err
		}
	}
	next[0].record = e.by.Limit(next[0].record, e.Ops)
	return next, done, nil
}

func (e *editor) applyOp(op *Op, at *editedRecord) (done OpDone, err error) {
	was := at.record
	lives := e.by.Lives(op.Item, was)
	if repeated, err := e.isRepeat(op, was, lives); repeated || err != nil {
		at.repeated = true
		if err == nil && op.Exclusive && e.Home == nil {
			err = e.claimEarlierValue(op, lives, at)
		}
		return OpDone{Was: lives.Shows(0)}, err
	}
	switch op.Verb {
	case VerbResend:
	case VerbAbandon:
		at.record = e.by.Abandon(lives, e.lost.id, e.lost.claims[op.Item])
	case VerbWithdraw:
		at.record, err = e.lost.withdraw(op.Item, lives)
	default:
		at.record, done, err = e.by.Apply(e.Key, op, was)
	}
	if err == nil && op.Verb == VerbSet {
		err = checkObject(op.Item.Of(e.Key), was, at.record, cmp.Or(e.siblings, SiblingsMax))
	}
	return done, err
}

// claimEarlierValue lets this attempt compete with the exclusive value that an earlier attempt has written. A stored
// value is not yet a lock: the earlier attempt may have met a rival, and may still withdraw the value.
func (e *editor) claimEarlierValue(op *Op, lives kv.Record, at *editedRecord) error {
	i := slices.IndexFunc(lives.Live, func(v kv.Version) bool { return v.Value.WriteID == e.WriteID })
	switch {
	case i < 0 && op.Verb == VerbResend && op.Item.Kind != kv.ItemReceipt: // the program wrote no value here, or it was replaced
		return nil
	case i < 0:
		return &kv.Error{
			Code: kv.CodePrecondition, Outcome: kv.Unknown,
			Message: "an earlier attempt wrote the exclusive value, and the value is gone: try again under a new write id",
		}
	}
	at.earlier = lives.Live[i].Dot
	at.record, _ = e.by.Claim(lives, e.WriteID)
	return WithOutcome(checkObject(op.Item.Of(e.Key), lives, at.record, SiblingsMax), kv.Unknown)
}

// isRepeat reports whether an earlier attempt has done the operation to r, of which lives has not
// ended.
func (e *editor) isRepeat(op *Op, r, lives kv.Record) (bool, error) {
	switch op.Verb {
	case VerbResend:
		return !r.Absent(), nil
	case VerbExpire: // the end may be that of an earlier attempt
		return slices.ContainsFunc(lives.Live, func(v kv.Version) bool { return v.Value.Kind == kv.KindEnd && e.by.Late(v) }), nil
	case VerbSet, VerbRemove:
		if !e.WriteID.IsZero() && len(r.Attempts(e.WriteID)) > 0 {
			return true, nil
		}
		return false, e.CheckID(r, e.by.Stamp.Time())
	default:
		return false, nil
	}
}

// addOnce adds under a write id: the receipt tells of earlier attempts.
func (e *editor) addOnce(op *Op, at, receipt *editedRecord) (done OpDone, err error) {
	if len(receipt.record.Increments()) > 0 {
		r := e.by.Lives(op.Item, at.record.Honour(receipt.record))
		at.record, at.repeated, receipt.repeated = r, true, true
		done.Was = r.Shows(0)
		done.Number, _, err = r.Number(0)
		return done, err
	}
	if err := e.CheckID(at.record, e.by.Stamp.Time()); err != nil {
		return done, err
	}
	next, done, err := e.by.Apply(e.Key, op, at.record)
	if err == nil {
		at.record = next
		receipt.record = receipt.record.Receive(kv.Increment{Dot: next.Last(), Amount: op.Amount}, e.by)
	}
	return done, err
}
