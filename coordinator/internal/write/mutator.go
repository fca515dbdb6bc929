package write

import (
	"cmp"
	"slices"

	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// editor applies operations to the records of a key, at the replica that assigns the dots. It applies no operation
// twice, whatever earlier attempts have done. It does no I/O.
type editor struct {
	*Request

	by kv.Author
}

// editedRecord is one record after an edit.
type editedRecord struct {
	record   kv.Record
	repeated bool       // an earlier attempt had already done this
	earlier  vclock.Dot // the exclusive value of that attempt, which may still have a rival
}

// newDot returns the dot that the edit has added to a record with the given clock, or the zero dot.
func (e *editedRecord) newDot(before vclock.Clock) (dot vclock.Dot) {
	for _, v := range e.record.Live {
		if !before.Covers(v.Dot) && !kv.IsNameTail(v) {
			dot = v.Dot
		}
	}
	return dot
}

// applyOps applies all operations, or none, to the records that [Request.RecordKeys] names.
func (e *editor) applyOps(held []kv.Record) ([]editedRecord, []message.OpDone, error) {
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
	done := make([]message.OpDone, len(e.Ops))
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
		if op.Verb == message.VerbAdd && !e.WriteID.IsZero() {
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
	if e.IsCopy {
		honorReceipts(e.RecordKeys(), next)
	}
	return next, done, nil
}

// honorReceipts applies the receipts among the records to their counters, as a replica does when it stores a receipt.
func honorReceipts(keys []kv.Key, records []editedRecord) {
	for i, key := range keys {
		counter, _, ok := key.Received()
		if !ok {
			continue
		}
		if at := slices.Index(keys, counter); at >= 0 && records[at].record.Home == nil {
			records[at].record = records[at].record.Honour(records[i].record)
		}
	}
}

func (e *editor) applyOp(op *message.Op, at *editedRecord) (done message.OpDone, err error) {
	was := at.record
	lives := e.by.Lives(op.Item, was)
	if repeated, err := e.isRepeat(op, was, lives); repeated || err != nil {
		at.repeated = true
		if err == nil && op.Exclusive && e.Home == nil {
			err = e.claimEarlierValue(op, lives, at)
		}
		return message.OpDone{Was: lives.Shows(0)}, err
	}
	switch op.Verb {
	case message.VerbResend:
	case message.VerbAbandon:
		at.record = e.by.Abandon(lives, e.lost.id, e.lost.claims[op.Item])
	case message.VerbWithdraw:
		at.record, err = e.lost.withdraw(op.Item, lives)
	default:
		at.record, done, err = e.by.Apply(e.Key, op, was)
	}
	if err == nil && op.Verb == message.VerbSet {
		err = checkObject(op.Item.Of(e.Key), was, at.record, cmp.Or(e.siblings, message.SiblingsMax))
	}
	return done, err
}

// claimEarlierValue lets this attempt compete with the exclusive value that an earlier attempt has written. A stored
// value is not yet a lock: the earlier attempt may have met a rival, and may still withdraw the value.
func (e *editor) claimEarlierValue(op *message.Op, lives kv.Record, at *editedRecord) error {
	i := slices.IndexFunc(lives.Live, func(v kv.Version) bool { return v.Value.WriteID == e.WriteID })
	switch {
	case i < 0 && op.Verb == message.VerbResend && op.Item.Kind != kv.ItemReceipt: // the program wrote no value here, or it was replaced
		return nil
	case i < 0:
		return &kv.Error{
			Code: kv.CodePrecondition, Outcome: kv.Unknown,
			Message: "an earlier attempt wrote the exclusive value, and the value is gone: try again under a new write id",
		}
	}
	at.earlier = lives.Live[i].Dot
	at.record, _ = e.by.Claim(lives, e.WriteID)
	return message.WithOutcome(checkObject(op.Item.Of(e.Key), lives, at.record, message.SiblingsMax), kv.Unknown)
}

// isRepeat reports whether an earlier attempt has applied the operation to r. lives is the unexpired part of r.
func (e *editor) isRepeat(op *message.Op, r, lives kv.Record) (bool, error) {
	switch op.Verb {
	case message.VerbResend:
		return !r.Absent(), nil
	case message.VerbExpire: // an earlier attempt may have set the expiry
		return slices.ContainsFunc(lives.Live, func(v kv.Version) bool { return v.Value.Kind == kv.KindEnd && e.by.Late(v) }), nil
	case message.VerbSet, message.VerbRemove:
		if !e.WriteID.IsZero() && len(r.Attempts(e.WriteID)) > 0 {
			return true, nil
		}
		return false, e.CheckID(r, e.by.Stamp.Time())
	default:
		return false, nil
	}
}

// addOnce applies an increment that has a write id, unless its receipt shows that an earlier attempt did.
func (e *editor) addOnce(op *message.Op, at, receipt *editedRecord) (done message.OpDone, err error) {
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

// editAll applies the operations of a write that changes one key, or several keys of a group.
func (e *editor) editAll(held []kv.Record) (next []editedRecord, done []message.OpDone, err error) {
	if e.GroupChanges == nil {
		return e.applyOps(held)
	}
	next = make([]editedRecord, len(held))
	for i := range held {
		next[i].record = held[i]
	}
	at := 1
	for _, p := range e.GroupChanges {
		places := []int{0}
		if p.Key != e.Key {
			places[0] = at
			at++
		}
		for i := range p.Ops {
			if p.Ops[i].Item.Kind != 0 {
				places = append(places, at)
				at++
			}
		}
		if err := e.editPart(p, held, next, places); err != nil {
			return nil, nil, err
		}
	}
	return next, nil, nil
}

// editPart applies the change of one key. places are the indexes of its records in held and next.
func (e *editor) editPart(p Change, held []kv.Record, next []editedRecord, places []int) error {
	of := *e.Request
	of.Key, of.Ops, of.GroupChanges = p.Key, p.Ops, nil
	one := editor{Request: &of, by: e.by}
	were := make([]kv.Record, len(places))
	for i, at := range places {
		were[i] = held[at]
	}
	if were[0].Conclude(e.by.Stamp).End() != p.Ends {
		return message.ErrChanged
	}
	are, _, err := one.applyOps(were)
	for i := range are {
		next[places[i]] = are[i]
	}
	return err
}

// isReadSetIntact reports whether the records that [Request.RecordKeys] names still match what the program has read.
func (e *editor) isReadSetIntact(held []kv.Record) bool {
	own := held[0].Conclude(e.by.Stamp)
	if own.End() != e.Seen.Ends || e.Home != nil { // the home has locked the key
		return own.End() == e.Seen.Ends
	}
	over, item := held[0].Over(e.by.Stamp), 1
	same := func(of message.Item, from *int, stamp kv.HLC) bool {
		r := own
		if of.Kind != 0 {
			r = held[*from].Before(over)
			*from++
		}
		if !r.Shows(0) {
			return stamp == 0
		}
		return r.LatestStamp() == stamp
	}
	for i := range e.Ops {
		if !same(e.Ops[i].Item, &item, e.Seen.Stamps[i]) {
			return false
		}
	}
	read := len(held) - len(e.Seen.ItemsRead())
	return !slices.ContainsFunc(e.Seen.Read, func(r message.Reading) bool { return !same(r.Item, &read, r.Stamp) })
}

// makeEdit applies the write's operations to the local records, and sets the assignment.
func (s *Replication) makeEdit(at message.Held) error {
	if !at.Standing {
		return catchingUpError()
	}
	base, err := mergeKnown(s.Request.Known, at.Records, at.Reap)
	if err != nil {
		return err
	}
	if s.Request.isStep() {
		if over, err := s.beforeEdit(at, base); over || err != nil {
			return err
		}
	}
	by := kv.Author{N: uint8(s.Request.Width), Session: at.Session, Mint: s.NewActor, Stamp: s.StampAfter(base), Home: s.Request.Home != nil}
	e := &editor{Request: &s.Request, by: by}
	if s.Request.Seen != nil && !e.isReadSetIntact(base) {
		return message.ErrChanged
	}
	next, done, err := e.editAll(base)
	if err != nil {
		return err
	}
	ends := next[0].record.Conclude(e.by.Stamp).End()
	if s.Request.isStep() {
		if err := s.Request.recordReply(base, next, done, e); err != nil {
			return err
		}
	}
	made, err := s.listChanges(at.Records, base, next)
	if err != nil {
		return err
	}
	s.Assignment = Assignment{Changes: made, reap: at.Reap, ops: done, ends: ends}
	if len(made) == 0 {
		return nil
	}
	s.record, s.exclusive = made[0].Record, s.Request.exclusiveDots(made)
	if s.Request.Ops[0].Exclusive && made[0].Slot.Key.Kind == 0 {
		s.token, s.dot = s.Request.exclusiveToken(made[0], at.Reap), made[0].Dot
	}
	return nil
}

// listChanges returns the records that the edit has changed. It includes those that an earlier attempt changed, because
// they may not have reached enough replicas.
func (s *Replication) listChanges(held, base []kv.Record, next []editedRecord) ([]message.Made, error) {
	var all []message.Made
	if len(next) > message.MaxOps { // a slice that grows by appending allocates five times its size
		all = make([]message.Made, 0, len(next))
	}
	var missing []vclock.Dot
	for i, n := range next {
		if !n.repeated && base[i].Covers(n.record) {
			continue
		}
		m := message.Made{Slot: s.Slots[i], Record: n.record, Encoded: kv.AppendRecord(nil, n.record)}
		m.Claim = n.newDot(base[i].Clock)
		m.Dot = cmp.Or(n.earlier, m.Claim)
		for _, v := range n.record.Live {
			if !v.Value.External || held[i].Holds(v.Dot) {
				continue
			}
			data, ok := s.valueOf(v, base[i].Holds(v.Dot))
			if !ok {
				missing = append(missing, v.Dot)
				continue
			}
			m.Blobs = append(m.Blobs, kv.Blob{Dot: v.Dot, Data: data})
		}
		all = append(all, m)
	}
	if len(missing) > 0 {
		return nil, &message.MissingBlobsError{Dots: missing}
	}
	return all, nil
}

// valueOf returns the bytes of an external value. If told is set, the value came from another replica's record and was
// fetched. Otherwise it is the write's own.
func (s *Replication) valueOf(v kv.Version, told bool) ([]byte, bool) {
	if told {
		i := slices.IndexFunc(s.given, func(b kv.Blob) bool { return b.Dot == v.Dot })
		if i < 0 {
			return nil, false
		}
		return s.given[i].Data, true
	}
	return s.Request.findExternal(v)
}

// mergeKnown merges the replies in f, which may be nil, into the local records. It fails if a reply was read before the
// garbage collection round with the number reap.
func mergeKnown(f *read.Result, held []kv.Record, reap uint64) ([]kv.Record, error) {
	if f == nil {
		return held, nil
	}
	base := slices.Clone(held)
	for i := range base {
		told := f.RecordAt(i)
		if base[i].Covers(told.Merged) {
			continue
		}
		if told.ReapNumber() < reap {
			return nil, &message.StaleReapError{Number: reap}
		}
		base[i] = base[i].Merge(told.Merged)
	}
	return base, nil
}
