package txn

import (
	"context"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// Mutate applies the operations of m to the buffer. If one of them fails, none takes effect.
func (buf *WriteBuffer) Mutate(ctx context.Context, m coordinator.Mutation) (done coordinator.MutationResult, err error) {
	if err := buf.open(ctx, m.Key); err != nil {
		return done, err
	}
	items := make([]kv.Item, len(m.Ops))
	for i := range m.Ops {
		items[i] = m.Ops[i].Item
	}
	if err := buf.loadItems(ctx, items); err != nil {
		return done, err
	}
	if done.Kinds, err = buf.checkPrecondition(ctx, &m); err != nil {
		return done, err
	}
	before := len(buf.journal)
	if done.Ops, err = buf.applyOps(ctx, m.Ops); err != nil {
		return done, err
	}
	// Apply the bucket's default TTL to the key. Skip this step entirely if there is none, because its undo
	// entry alone would make the key count as changed.
	if buf.author.TTL != 0 {
		buf.saveForUndo(&buf.own)
		buf.own.current = buf.author.Limit(buf.own.current, m.Ops)
	}
	// Rollback needs only the oldest undo entry of each item. Later entries would keep every intermediate
	// value in memory.
	buf.journal = buf.journal[:before+len(slices.DeleteFunc(buf.journal[before:], undoEntry.isRedundant))]
	if slices.ContainsFunc(m.Ops, func(op kv.Op) bool { return op.Verb == kv.VerbRemove || op.Verb == kv.VerbSettle }) {
		err = buf.clearExpiryIfEmpty(ctx)
	}
	return done, err
}

// checkPrecondition returns the kinds of data that the key holds, and an error if the precondition of m does not allow them.
// It reads nothing if m has no precondition.
func (buf *WriteBuffer) checkPrecondition(ctx context.Context, m *coordinator.Mutation) ([]kv.ItemKind, error) {
	if m.Precondition == coordinator.PreconditionNone {
		return nil, nil
	}
	kinds, err := buf.visibleKinds(ctx)
	if err != nil {
		return kinds, err
	}
	return kinds, m.Precondition.Check(m.Key, m.Ops[0].Item.Kind, kinds)
}

// applyOps applies the operations of one mutation in order, and returns their results. If an operation is refused, it undoes the
// earlier ones.
func (buf *WriteBuffer) applyOps(ctx context.Context, ops []kv.Op) (results []kv.OpDone, err error) {
	expiry, before := buf.expiryOp, len(buf.journal)
	keyExpiry, setsTTL := buf.findKeyExpiry(), false
	for i := range ops {
		op := &ops[i]
		if op.Verb == kv.VerbExpire && setsTTL && buf.author.MarksTTL { // the value keeps its TTL, as at a replica
			keyExpiry, results = *op, append(results, kv.OpDone{Was: true})
			continue
		}
		at, err := buf.loadItem(ctx, op.Item)
		if err != nil {
			return results, err
		}
		one, err := buf.applyOp(at, op)
		if err != nil {
			buf.undoTo(before)
			buf.expiryOp = expiry
			return results, err
		}
		results = append(results, one)
		setsTTL = setsTTL || (op.Verb == kv.VerbSet && op.Ends != 0)
	}
	return results, buf.keepKeyExpiry(ctx, keyExpiry)
}

// findKeyExpiry returns the operation that sets the present expiry of the key's collections, or none if they have none.
func (buf *WriteBuffer) findKeyExpiry() kv.Op {
	if own := &buf.own.current; own.End() != 0 || own.Told() != 0 {
		return kv.Op{Verb: kv.VerbExpire, Ends: own.End()}
	}
	return kv.Op{}
}

// keepKeyExpiry makes the commit set the expiry of the key's collections again after a value with a TTL. That value replaces
// the expiry, but its TTL does not apply to them. old is the result of findKeyExpiry from before the value was written.
func (buf *WriteBuffer) keepKeyExpiry(ctx context.Context, old kv.Op) error {
	own := &buf.own
	if !buf.author.MarksTTL || own.op.Verb != kv.VerbSet || buf.expiryOp.Verb != 0 || own.current.ValueEnd() == 0 {
		return nil
	}
	if own.current.Told() != 0 {
		old = buf.findKeyExpiry()
	}
	if old.Verb == 0 {
		return nil
	}
	kinds, err := buf.visibleKinds(ctx)
	if err != nil || !slices.ContainsFunc(kinds, func(kind kv.ItemKind) bool { return kind != 0 }) {
		return err
	}
	buf.saveForUndo(own)
	if own.op.Ends = own.current.ValueEnd(); old.Ends != 0 {
		old.Ends = max(old.Ends, own.op.Ends)
	}
	if own.current.Told() == 0 {
		own.current, _ = own.current.Expire(old.Ends, buf.author)
	}
	buf.expiryOp = old
	return nil
}

// saveForUndo appends the current state of an item to the undo log.
func (buf *WriteBuffer) saveForUndo(it *item) {
	entry := undoEntry{item: it}
	if it.isTouched {
		entry.before = new(*it)
	}
	buf.journal, it.journaled, it.isTouched = append(buf.journal, entry), true, true
}

// isRedundant reports whether the undo log has an older entry for the same item.
func (f undoEntry) isRedundant() bool { return f.before != nil && f.before.journaled }

// undoTo undoes the most recent changes until the undo log has the given number of entries.
func (buf *WriteBuffer) undoTo(entries int) {
	for _, f := range slices.Backward(buf.journal[entries:]) {
		f.item.adjustCounts(-1)
		if f.before != nil {
			*f.item = *f.before
		} else {
			*f.item = item{stored: f.item.stored, current: f.item.stored, collection: f.item.collection}
		}
		f.item.adjustCounts(1)
		if f.uncut != nil {
			f.uncut()
		}
	}
	buf.journal, buf.prefix = buf.journal[:entries], changedPrefix{}
}

// Savepoint protects the writes so far from [WriteBuffer.Rollback], so that they survive if the next command
// or script in the same buffer fails. It reports whether there were any writes since the previous savepoint.
func (buf *WriteBuffer) Savepoint() (changed bool) {
	changed = len(buf.journal) > 0
	for _, f := range buf.journal {
		f.item.journaled = false
	}
	buf.journal, buf.savedExpiryOp = buf.journal[:0], buf.expiryOp
	return changed
}

// Rollback discards all writes since the last [WriteBuffer.Savepoint].
func (buf *WriteBuffer) Rollback() {
	buf.undoTo(0)
	buf.expiryOp = buf.savedExpiryOp
}

// clearExpiryIfEmpty removes the key's expiry if the key has no data left.
func (buf *WriteBuffer) clearExpiryIfEmpty(ctx context.Context) error {
	if buf.own.current.End() == 0 {
		return nil
	}
	kinds, err := buf.visibleKinds(ctx)
	if err == nil && len(kinds) == 0 {
		_, err = buf.applyOp(&buf.own, &kv.Op{Verb: kv.VerbSettle})
	}
	return err
}

// applyOp applies one operation to an item, and folds it into the single operation that the commit will send
// for that item.
func (buf *WriteBuffer) applyOp(it *item, op *kv.Op) (kv.OpDone, error) {
	if buf.isRedundantAdd(it, op) {
		return kv.OpDone{Was: true}, nil
	}
	// The buffer's records hold no expired data, so a value that has expired already is a removal.
	isExpired := op.Verb == kv.VerbSet && op.Ends != 0 && kv.Instant(op.Ends) <= buf.author.Stamp
	if isExpired && (!op.Exclusive || !it.exists()) {
		op = &kv.Op{Verb: kv.VerbRemove}
	}
	by := buf.author
	if op.Verb == kv.VerbExpire { // an expiry overrides only the TTL of an earlier value, and all buffered writes share one time
		by.Stamp++
	}
	next, done, err := by.Apply(buf.key, op, it.current)
	if err == nil {
		err = buf.source.ReserveMemory(it.estimateGrowth(op))
	}
	if err != nil {
		return done, err
	}
	buf.saveForUndo(it)
	it.adjustCounts(-1)
	defer it.adjustCounts(1)
	if it == &buf.own && (next.End() != it.current.End() || next.ValueEnd() != it.current.ValueEnd()) {
		buf.expiryChanged = true
	}
	it.current = next
	if op.NameTail != "" {
		it.collection.noteTail(op.Item.Name, op.NameTail)
	}
	buf.foldOp(it, op, done)
	return done, nil
}

// estimateGrowth returns how many more bytes the item holds after op. The result may be negative.
func (i *item) estimateGrowth(op *kv.Op) (n int) {
	if op.Verb == kv.VerbSet {
		n = len(op.Value) - len(i.op.Value)
	}
	if i.collection != nil && i.op.Verb == 0 && i.existed() {
		n += replacedItemBytes
	}
	return n
}

// foldOp combines op, which was just applied with the result done, with the item's earlier buffered operation.
func (buf *WriteBuffer) foldOp(it *item, op *kv.Op, done kv.OpDone) {
	switch merged := &it.op; {
	case op.Verb >= kv.VerbExpire:
		buf.setExpiry(op)
	case op.Verb != kv.VerbAdd:
		// The new operation replaces any buffered one. Its condition has been checked, and the key is locked. Force is set if the
		// operation removes a value that this transaction created. The commit then writes a tombstone, so that Redis WATCH notices
		// that the key was modified.
		force := done.Was || merged.Force
		*merged = *op
		merged.Exclusive, merged.Force = false, force && op.Verb == kv.VerbRemove && !it.existed()
		if it == &buf.own {
			buf.expiryOp = kv.Op{}
		}
	case buf.siblings == 0:
		buf.foldSum(it, op, done.Number)
	case merged.Verb == 0 || merged.Verb == kv.VerbAdd:
		*merged = kv.Op{Verb: kv.VerbAdd, Item: op.Item, NameTail: op.NameTail, Amount: merged.Amount.Plus(op.Amount)}
	// The item was overwritten or removed earlier in this transaction, so write the resulting number instead
	// of an increment. That write also overwrites other clients' concurrent increments.
	default:
		merged.Verb, merged.NameTail, merged.Value = kv.VerbSet, op.NameTail, []byte(done.Number.String())
	}
}

// foldSum buffers the result of an increment as a new value, which is exact at the key's only writer. If the commit
// repeated the increments, it would round differently, and would apply them before any change of the expiry.
func (buf *WriteBuffer) foldSum(it *item, op *kv.Op, sum kv.Number) {
	last, _ := it.current.Latest(0)
	it.op = kv.Op{
		Verb: kv.VerbSet, Item: op.Item, NameTail: op.NameTail,
		Value: []byte(sum.String()), ContentType: last.Value.ContentType, Meta: last.Value.Meta,
	}
	if it != &buf.own {
		return
	}
	if it.op.Ends, buf.expiryOp = it.current.ValueEnd(), (kv.Op{}); buf.isExemptFromTTL() {
		buf.expiryOp = kv.Op{Verb: kv.VerbExpire}
	}
}

// isExemptFromTTL reports whether the key's bucket has a default TTL, which a client has turned off for this key.
func (buf *WriteBuffer) isExemptFromTTL() bool {
	return buf.author.TTL != 0 && buf.own.current.Told() != 0 && buf.own.current.ValueEnd() == 0
}

// isRedundantAdd reports whether op can be skipped because it adds a member that the set already has.
func (buf *WriteBuffer) isRedundantAdd(it *item, op *kv.Op) bool {
	return op.Verb == kv.VerbSet && op.Item.Kind == kv.ItemSet && buf.author.TTL == 0 && !op.Exclusive && it.exists()
}

// setExpiry buffers a change of the key's expiry. If a write of the key's value is already buffered, the
// expiry becomes part of that write, which saves an operation.
//
// The exception is removing the expiry in a bucket with a default TTL. That needs its own operation, because
// a write without an expiry would get the default TTL.
func (buf *WriteBuffer) setExpiry(op *kv.Op) {
	if buf.expiryOp = *op; buf.own.op.Verb != kv.VerbSet || op.Verb != kv.VerbExpire {
		return
	}
	if buf.own.op.Ends = op.Ends; op.Ends != 0 || buf.author.TTL == 0 {
		buf.expiryOp = kv.Op{}
	}
}
