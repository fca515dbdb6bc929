package coordinator

import (
	"context"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// Bounds of one edit: each owner stores it in one step.
const (
	MaxOps       = 1000
	MaxEditBytes = 512 << 10 // of names and values, if there are several operations
)

type (
	// Item is what stands under a key.
	Item = kv.Item
	// Verb is what an operation does.
	Verb = kv.Verb
	// Op is an operation: [kv.Author.Apply] says what it makes of a record.
	Op = kv.Op
	// OpDone is what became of an operation.
	OpDone = kv.OpDone
)

// The verbs that requests may have.
const (
	VerbSet    = kv.VerbSet
	VerbAdd    = kv.VerbAdd
	VerbRemove = kv.VerbRemove
	VerbExpire = kv.VerbExpire
	VerbSettle = kv.VerbSettle

	VerbWithdraw Verb = 6 // an exclusive write that was not alone is taken back
	VerbResend   Verb = 7 // the record is stored once more as it is
	VerbAbandon  Verb = 8 // an attempt at an exclusive write gives up its claim
)

// Edit asks to change what stands under a key, all of it in one step or nothing.
type Edit struct {
	Options
	Key     kv.Key
	Ops     []Op // 1 to MaxOps, each of another item
	WriteID kv.WriteID
	First   bool // see [Put]
	Premise Premise
}

// Edited is the answer to an [Edit] that reached its count.
type Edited struct {
	Ops     []OpDone // as they were asked
	Acked   []string
	WriteID kv.WriteID
	// Token and ETag are those of an exclusive write of the key's value: to remove it, and
	// nothing that came after it.
	Token vclock.Token
	ETag  uint64
	// Ends is when the key ended, before its last item may have left.
	Ends int64
	// Kinds stood under the key before an edit that has a premise: its value, as kind 0, and
	// items.
	Kinds []kv.ItemKind
}

// Edit changes what stands under a key on n owners and returns once w of them have
// it. The owner that coordinates it first merges what a quorum holds. If it removes the
// last item, the key's end goes along. Of the error and of what e refers to holds the
// same as with [Coordinator.Put].
func (c *Coordinator) Edit(ctx context.Context, e Edit) (Edited, error) {
	done, err := c.applyEdit(ctx, e)
	return c.finishEdit(ctx, e, done, err)
}

// applyEdit is Edit for who settles the key's end himself.
func (c *Coordinator) applyEdit(ctx context.Context, e Edit) (Edited, error) {
	if err := e.Validate(); err != nil {
		return Edited{}, err
	}
	if err := c.CheckItemSupport(ctx); err != nil {
		return Edited{}, err
	}
	if err := c.CheckLongNames(ctx, e.Ops); err != nil {
		return Edited{}, err
	}
	done, err := c.Put(ctx, e.ToPut())
	if err != nil {
		return Edited{}, err
	}
	return editedOf(done), nil
}

// ToPut is the write that an edit is.
func (e Edit) ToPut() Put {
	return Put{Options: e.Options, Key: e.Key, Ops: e.Ops, WriteID: e.WriteID, First: e.First, Premise: e.Premise}
}

func editedOf(d PutDone) Edited {
	return Edited{Ops: d.Ops, Acked: d.Acked, WriteID: d.WriteID, Token: d.Token, ETag: d.ETag, Ends: d.Ends, Kinds: d.Kinds}
}

// CheckItemSupport returns nil if all members know what items are.
func (c *Pool) CheckItemSupport(ctx context.Context) error {
	if c.Typed == nil {
		return nil
	}
	return c.Typed(ctx)
}

// CheckLongNames refuses operations on items with long names until all members can store them.
func (c *Pool) CheckLongNames(ctx context.Context, ops []Op) error {
	if c.Large == nil || !hasLongNames(ops) {
		return nil
	}
	return c.Large(ctx)
}

func hasLongNames(ops []Op) bool {
	for i := range ops {
		if ops[i].Item.HasLongName() {
			return true
		}
	}
	return false
}

// Validate refuses an edit that is invalid, or too large to be sent to an owner and stored in one transaction.
func (e Edit) Validate() error {
	if len(e.Ops) == 0 || len(e.Ops) > MaxOps {
		return BadRequest("a request has 1 to %d operations, this one has %d: send several requests", MaxOps, len(e.Ops))
	}
	if err := e.ValidateOps(); err != nil {
		return err
	}
	size := 0
	for i := range e.Ops {
		size += e.Ops[i].Size()
	}
	if size > MaxEditBytes && len(e.Ops) > 1 {
		return &kv.Error{
			Code: kv.CodeTooLarge, Outcome: kv.NotApplied,
			Message: "names and values have more than 512 KiB together: send several requests, or keep large values under keys of their own",
		}
	}
	return nil
}

// ValidateOps refuses an edit that is invalid, whatever its size.
func (e Edit) ValidateOps() error {
	if e.Sloppy {
		return BadRequest("sloppy=true is for plain values: no other node can stand in for an owner here")
	}
	type name struct {
		Item
		ends bool // when the key ends is apart from its value
	}
	met := make(map[name]bool, len(e.Ops))
	for _, op := range e.Ops {
		if err := checkOp(op, e.Key); err != nil {
			return err
		}
		at := name{op.Item, op.Verb >= VerbExpire}
		if met[at] {
			return BadRequest("%v is named twice: name each item once", op.Item.Of(e.Key))
		}
		met[at] = true
	}
	return nil
}

func checkOp(op Op, key kv.Key) error {
	at := op.Item.Of(key)
	if err := at.Validate(); err != nil {
		return BadRequest("%v", err)
	}
	own := op.Item.Kind == 0
	switch {
	case op.Item.Kind == kv.ItemReceipt:
		return BadRequest("receipts are written by the cluster itself")
	case op.Verb < VerbSet || op.Verb > VerbSettle:
		return BadRequest("operation %d is not known", op.Verb)
	case !own && op.Verb >= VerbExpire, !own && op.Ends != 0:
		return BadRequest("items do not end by themselves: let the key end")
	case (op.NameTail != "") != (op.Item.HasLongName() && op.Verb != VerbRemove):
		return BadRequest("the operation does not match its item: only a write of a long name brings the tail of that name")
	case op.Verb == VerbAdd && op.Amount.Check() != nil:
		return BadRequest("%v", op.Amount.Check())
	case op.Item.Kind == kv.ItemZSet && op.Verb == VerbSet:
		if _, err := kv.ParseNumber(string(op.Value)); err != nil {
			return BadRequest("the score %q: %v", op.Value, err)
		}
	}
	return Put{Value: op.Value, ContentType: op.ContentType, Meta: op.Meta}.Validate()
}
