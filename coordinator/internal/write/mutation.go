package write

import (
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// Mutation is a request to change the value or the collection items of a key atomically.
type Mutation struct {
	message.Options
	Key          kv.Key
	Ops          []message.Op // 1 to MaxOps operations, each on a different collection item
	WriteID      kv.WriteID
	FirstAttempt bool // no earlier attempt under WriteID can have been applied: see [message.Put]
	Precondition message.Precondition
	NoDefaultTTL bool // the bucket's default TTL does not apply: see [message.Put]
	// TTL, unless it is zero, replaces the expiry of the whole key atomically with Ops. It counts from when they
	// are applied. A key that they leave empty gets no expiry.
	TTL time.Duration
}

// MutationResult is the result of a successful [Mutation].
type MutationResult struct {
	Ops     []message.OpDone // results of the operations, in the order of the request
	Acked   []string
	WriteID kv.WriteID
	// Token and ETag identify the value that a set-if-absent write has stored. They let the client delete
	// that value and no later one, as when it releases a lock. After a removal with a TTL, Token covers the
	// expiries to clear if the key has become empty.
	Token vclock.Token
	ETag  uint64
	// Expiry is the key's expiry time. After a removal, it is the expiry that remains to be cleared if the key has
	// become empty. A key's home leaves none.
	Expiry int64
	// Kinds lists the kinds of data (set, hash, and so on) that the key held before the mutation. It is set
	// only if the mutation has a precondition. Kind 0 is the key's value.
	Kinds []kv.ItemKind
}

// ToPut converts the mutation into a [message.Put], the form in which it is routed and forwarded.
func (m Mutation) ToPut() message.Put {
	return message.Put{
		Options: m.Options, Key: m.Key, Ops: m.Ops, WriteID: m.WriteID, FirstAttempt: m.FirstAttempt, Precondition: m.Precondition,
		NoDefaultTTL: m.NoDefaultTTL, TTL: m.TTL, RenewsKey: m.TTL != 0,
	}
}

// Validate refuses a mutation that is invalid, or too large to be sent to a replica and stored in one
// transaction.
func (m Mutation) Validate() error {
	if len(m.Ops) == 0 || len(m.Ops) > message.MaxOps {
		return message.BadRequest("a request must have 1 to %d operations, but this one has %d: send several requests",
			message.MaxOps, len(m.Ops))
	}
	if err := m.ValidateOps(); err != nil {
		return err
	}
	size := 0
	for i := range m.Ops {
		size += m.Ops[i].Size()
	}
	if size > message.MaxMutationBytes && len(m.Ops) > 1 {
		return &kv.Error{
			Code: kv.CodeTooLarge, Outcome: kv.NotApplied,
			Message: "names and values exceed 512 KiB in total: send several requests, or keep large values under keys of their own",
		}
	}
	return nil
}

// ValidateOps checks that the mutation's operations are valid. Unlike [Mutation.Validate], it does not limit
// their number or total size.
func (m Mutation) ValidateOps() error {
	type name struct {
		message.Item
		expiry bool // lets an item appear twice: once to change its value, and once to change its expiry
	}
	seen := make(map[name]bool, len(m.Ops))
	for _, op := range m.Ops {
		if err := checkOp(op, m.Key); err != nil {
			return err
		}
		at := name{op.Item, op.Verb >= message.VerbExpire}
		if seen[at] {
			return message.BadRequest("%v is named twice: name each item once", op.Item.Of(m.Key))
		}
		seen[at] = true
	}
	return nil
}

func checkOp(op message.Op, key kv.Key) error {
	at := op.Item.Of(key)
	if err := at.Validate(); err != nil {
		return message.BadRequest("%v", err)
	}
	own := op.Item.Kind == 0
	switch {
	case op.Item.Kind == kv.ItemReceipt:
		return message.BadRequest("receipts are internal records, and cannot be written by clients")
	case op.Verb < message.VerbSet || op.Verb > message.VerbSettle:
		return message.BadRequest("unknown operation %d", op.Verb)
	case !own && op.Verb >= message.VerbExpire, !own && op.Ends != 0:
		return message.BadRequest("an item cannot have its own expiry: set the expiry on the key")
	case (op.NameTail != "") != (op.Item.HasLongName() && op.Verb != message.VerbRemove):
		return message.BadRequest("invalid operation: the tail of a name must be sent if and only if an item with a long name is written")
	case op.Verb == message.VerbAdd && op.Amount.Check() != nil:
		return message.BadRequest("%v", op.Amount.Check())
	case op.Item.Kind == kv.ItemZSet && op.Verb == message.VerbSet:
		if _, err := kv.ParseNumber(string(op.Value)); err != nil {
			return message.BadRequest("invalid score %q: %v", op.Value, err)
		}
	}
	return message.Put{Value: op.Value, ContentType: op.ContentType, Meta: op.Meta}.Validate()
}
