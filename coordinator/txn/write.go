package txn

import (
	"context"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// Mutate applies the operations of e to the buffer. If one of them fails, none takes effect.
func (d *Draft) Edit(ctx context.Context, e coordinator.Edit) (done coordinator.Edited, err error) {
	if err := d.open(ctx, e.Key); err != nil {
		return done, err
	}
	items := make([]kv.Item, len(e.Ops))
	for i := range e.Ops {
		items[i] = e.Ops[i].Item
	}
	if err := d.load(ctx, items); err != nil {
		return done, err
	}
	if e.Premise != coordinator.PremiseNone {
		if done.Kinds, err = d.standing(ctx); err == nil {
			err = e.Premise.Judge(e.Key, e.Ops[0].Item.Kind, done.Kinds)
		}
		if err != nil {
			return done, err
		}
	}
	ends, before, removes := d.ends, len(d.journal), false
	for i := range e.Ops {
		at, err := d.at(ctx, e.Ops[i].Item)
		if err != nil {
			return done, err
		}
		one, err := d.do(at, &e.Ops[i])
		if err != nil {
			d.restore(before)
			d.ends = ends
			return done, err
		}
		done.Ops = append(done.Ops, one)
		removes = removes || e.Ops[i].Verb == kv.VerbRemove || e.Ops[i].Verb == kv.VerbSettle
	}
	if d.by.TTL != 0 { // journal the value only if needed, because Savepoint treats any entry as a change
		d.note(&d.own)
		d.own.is = d.by.Limit(d.own.is, e.Ops)
	}
	// Rollback needs only the oldest journal entry of an item. Later ones would keep every intermediate value
	// in memory.
	d.journal = d.journal[:before+len(slices.DeleteFunc(d.journal[before:], func(f *former) bool { return f.was.noted }))]
	if removes {
		err = d.settle(ctx)
	}
	return done, err
}

// saveForUndo appends the current state of an item to the journal.
func (d *Draft) note(at *item) {
	d.journal = append(d.journal, &former{at, *at})
	at.noted = true
}

// undoTo undoes the most recent changes until the journal has the given number of entries.
func (d *Draft) restore(entries int) {
	for _, f := range slices.Backward(d.journal[entries:]) {
		f.at.tally(-1)
		*f.at = f.was
		f.at.tally(1)
	}
	d.journal, d.prefix = d.journal[:entries], changedPrefix{}
}

// Savepoint makes the writes so far immune to [WriteBuffer.Rollback], so that the failure of the next
// procedure cannot discard them. It reports whether there were any writes since the previous savepoint.
func (d *Draft) Keep() (changed bool) {
	changed = len(d.journal) > 0
	for _, f := range d.journal {
		f.at.noted = false
	}
	d.journal, d.endsAs = d.journal[:0], d.ends
	return changed
}

// Rollback discards all writes since the last [WriteBuffer.Savepoint].
func (d *Draft) Undo() {
	d.restore(0)
	d.ends = d.endsAs
}

// clearExpiryIfEmpty removes the key's expiry if the key has no data left.
func (d *Draft) settle(ctx context.Context) error {
	if d.own.is.End() == 0 {
		return nil
	}
	kinds, err := d.standing(ctx)
	if err == nil && len(kinds) == 0 {
		_, err = d.do(&d.own, &kv.Op{Verb: kv.VerbSettle})
	}
	return err
}

// applyOp applies one operation to an item, and folds it into the single operation that the commit will send
// for that item.
func (d *Draft) do(at *item, op *kv.Op) (kv.OpDone, error) {
	if d.isRedundantAdd(at, op) {
		return kv.OpDone{Was: true}, nil
	}
	next, done, err := d.by.Apply(d.key, op, at.is)
	if err != nil {
		return done, err
	}
	d.note(at)
	at.tally(-1)
	defer at.tally(1)
	at.is = next
	if op.NameTail != "" {
		at.of.noteTail(op.Item.Name, op.NameTail)
	}
	switch sum := &at.op; {
	case op.Verb >= kv.VerbExpire:
		d.end(op)
	case op.Verb != kv.VerbAdd:
		exclusive := op.Exclusive && sum.Verb == 0
		*sum = *op
		sum.Exclusive = exclusive
		if at == &d.own {
			d.ends = kv.Op{}
		}
	case sum.Verb == 0 || sum.Verb == kv.VerbAdd:
		*sum = kv.Op{Verb: kv.VerbAdd, Item: op.Item, NameTail: op.NameTail, Amount: sum.Amount.Plus(op.Amount)}
	default: // an increment after a set or remove becomes a set, which also replaces concurrent increments
		sum.Verb, sum.NameTail, sum.Value = kv.VerbSet, op.NameTail, []byte(done.Number.String())
	}
	return done, nil
}

// isRedundantAdd reports whether op adds a member that the set already has, and need not be stored. In a
// bucket without homes it must be stored anyway, so that it survives a concurrent removal.
func (d *Draft) isRedundantAdd(at *item, op *kv.Op) bool {
	return op.Verb == kv.VerbSet && op.Item.Kind == kv.ItemSet && d.by.Home && d.by.TTL == 0 && !op.Exclusive && at.stands()
}

// setExpiry buffers a change of the key's expiry. If the key's value is being written anyway, the expiry is
// folded into that operation, so that the commit still has only one. That is not possible for removing the
// expiry in a bucket with a default TTL, because a write without an expiry gets the default.
func (d *Draft) end(op *kv.Op) {
	if d.own.op.Verb == kv.VerbSet && op.Verb == kv.VerbExpire && (op.Ends != 0 || d.by.TTL == 0) {
		d.own.op.Ends, d.ends = op.Ends, kv.Op{}
		return
	}
	d.ends = *op
}

// Clear removes all of the key's data of the given kinds, and returns the number of removed entries.
func (d *Draft) Clear(ctx context.Context, e coordinator.Edit, kinds ...kv.ItemKind) (removed int, err error) {
	if err := d.open(ctx, e.Key); err != nil {
		return 0, err
	}
	for _, kind := range kinds {
		names := []string{""}
		if kind != 0 {
			if names, err = d.all(ctx, kind); err != nil {
				return removed, err
			}
		}
		for _, name := range names {
			i := &d.own
			if kind != 0 {
				i = d.kinds[kind].known[name]
			}
			if !i.stands() {
				continue
			}
			if _, err := d.do(i, &kv.Op{Verb: kv.VerbRemove, Item: kv.Item{Kind: kind, Name: name}}); err != nil {
				return removed, err
			}
			removed++
		}
	}
	return removed, d.settle(ctx)
}

// Put writes the key's value to the buffer, or removes it if p is a delete.
func (d *Draft) Put(ctx context.Context, p coordinator.Put) (done coordinator.PutDone, err error) {
	op := kv.Op{Verb: kv.VerbSet, Value: p.Value, ContentType: p.ContentType, Meta: p.Meta}
	if p.Tombstone {
		op.Verb = kv.VerbRemove
	} else if p.TTL > 0 {
		op.Ends = d.clock.EndAfter(p.TTL)
	}
	_, err = d.Edit(ctx, coordinator.Edit{Key: p.Key, Ops: []kv.Op{op}})
	return done, err
}
