package coordinator

import (
	"context"
	"fmt"
	"slices"

	"github.com/starling-kv/starling/kv"
)

// This file tells which kinds of things stand under a key, and lets edits depend on that.

// ItemKinds are those that clients know.
var ItemKinds = []kv.ItemKind{kv.ItemSet, kv.ItemHash, kv.ItemZSet, kv.ItemList, kv.ItemStream}

// Stands lists what is shown under a key: its value, as kind 0, and items of any kind.
func (c *Reader) Stands(ctx context.Context, o Options, key kv.Key) (kinds []kv.ItemKind, err error) {
	l := Look{Options: o, Key: key, NoValues: true, Counts: ItemKinds}
	got, err := c.Look(ctx, l)
	if err != nil {
		return nil, err
	}
	if got.Own.There {
		kinds = append(kinds, 0)
	}
	items, err := c.ListKinds(ctx, l, got.Counts)
	return append(kinds, items...), err
}

// ListKinds lists those of which items are shown. Where the owners do not agree on their
// number, the first is looked for.
func (c *Reader) ListKinds(ctx context.Context, l Look, counts []KindCount) (kinds []kv.ItemKind, err error) {
	first := Look{Options: l.Options, Key: l.Key, NoValues: true}
	for i, n := range counts {
		if !n.Known && !n.Some {
			first.Ranges = append(first.Ranges, Range{Kind: ItemKinds[i], Limit: 1})
		} else if n.Some || n.shown > 0 {
			kinds = append(kinds, ItemKinds[i])
		}
	}
	if len(first.Ranges) == 0 {
		return kinds, nil
	}
	got, err := c.Look(ctx, first)
	if err != nil {
		return nil, err
	}
	for i, p := range got.Pages {
		if len(p.Items) > 0 {
			kinds = append(kinds, first.Ranges[i].Kind)
		}
	}
	return kinds, nil
}

// checkStorable refuses operations that a member cannot store yet, and lists and streams under a key without a home.
func (t *Turn) checkStorable(ctx context.Context, ops []Op) error {
	if err := t.CheckLongNames(ctx, ops); err != nil {
		return err
	}
	switch {
	case !slices.ContainsFunc(ops, func(op Op) bool { return op.Item.Kind > kv.ItemReceipt }):
		return nil
	case t.home == nil:
		return BadRequest("lists and streams need keys with homes: starling bucket set %s --home", t.Key.Bucket)
	case t.Rows == nil:
		return nil
	}
	return t.Rows(ctx)
}

// leastRecordBytes is less than what any record adds to a step.
const leastRecordBytes = 56

// checkStepSize refuses a step that is certainly too large, before its records are read, and one that a member could not
// decode. The round that commits a step checks its exact size.
func (c *Sequencer) checkStepSize(ctx context.Context, in *WriteRequest) error {
	if in.Size()+leastRecordBytes*len(in.Ops) > MaxStepBytes {
		return errStepTooLarge
	}
	// An operation changes at most an item and the record of its key.
	if c.Large == nil || 2*len(in.Ops) < kv.MaxPendingWritesOld || len(in.RecordKeys()) <= kv.MaxPendingWritesOld {
		return nil
	}
	return c.Large(ctx)
}

// Premise is what must stand under a key for an edit to happen. It travels between nodes:
// values are never reused.
type Premise uint8

// The premises. All but the first have the answer say what stands there.
const (
	PremiseNone  Premise = 0 // nobody asks
	PremiseAny   Premise = 1 // whatever there is
	PremiseKind  Premise = 2 // the kind of the first operation, be it beside others, or nothing
	PremiseSome  Premise = 3 // something
	PremiseValue Premise = 4 // no items: the operation itself says whether there may be a value
)

// Judge returns the refusal if the premise does not hold of the kinds that stand under a
// key.
func (p Premise) Judge(key kv.Key, wanted kv.ItemKind, kinds []kv.ItemKind) error {
	e := &kv.Error{Outcome: kv.NotApplied}
	switch {
	case p == PremiseKind && len(kinds) > 0 && !slices.Contains(kinds, wanted):
		e.Code, e.Message = kv.CodeWrongKind, fmt.Sprintf("%v holds another kind of data", key)
	case p == PremiseSome && len(kinds) == 0:
		e.Code, e.Message = kv.CodeNotFound, fmt.Sprintf("nothing stands under %v", key)
	case p == PremiseValue && slices.ContainsFunc(kinds, func(k kv.ItemKind) bool { return k != 0 }):
		e.Code, e.Message = kv.CodePrecondition, fmt.Sprintf("items stand under %v", key)
	default:
		return nil
	}
	return e
}

// checkPremise notes the kinds that stand under the key before an edit, and returns the refusal if
// its premise does not hold of them.
func (c *Writer) checkPremise(ctx context.Context, in *WriteRequest, found *ReadResult) error {
	if err := c.FillKinds(ctx, in.readOptions(), in.Key, found); err != nil {
		return err
	}
	if in.Home != nil && !in.Home.HoldsLock() && (len(found.Kinds) == 0 || in.Premise == PremiseSome) {
		return ErrNeedsLock // another request may bring another kind, or take the last item away
	}
	return in.Premise.Judge(in.Key, in.Ops[0].Item.Kind, found.Kinds)
}

// kindsForReply are the kinds that stood under the key, as far as somebody asked.
func (in *WriteRequest) kindsForReply() []kv.ItemKind {
	if in.Known == nil {
		return in.KindsBefore
	}
	return in.Known.Kinds
}

// FillKinds sets found.Kinds to the kinds of data that a key holds. found must have counted all kinds. Further reads use o.
func (c *Reader) FillKinds(ctx context.Context, o Options, key kv.Key, found *ReadResult) error {
	s := &presenter{Reader: c, ctx: ctx, look: Look{Key: key, NoValues: true}, found: *found}
	got, err := s.showOwn()
	if err != nil {
		return err
	}
	found.Kinds, err = c.ListKinds(ctx, Look{Options: o, Key: key}, s.countKinds(ItemKinds))
	if got.Own.There {
		found.Kinds = append(found.Kinds, 0)
	}
	return err
}
