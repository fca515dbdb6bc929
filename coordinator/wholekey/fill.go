package wholekey

import (
	"cmp"
	"context"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
)

// This file fills gaps: its writes replace nothing that a client has written.

// UnfinishedCopy is the content type of the value that marks a key as only partly written. A later [Writer.Fill] completes
// such a key, although it exists.
const UnfinishedCopy = "application/x-starling-unfinished-copy"

var unfinishedMark = kv.Op{Verb: kv.VerbSet, ContentType: UnfinishedCopy}

// Procedures accesses a key of a linearizable bucket exclusively, at its home.
type Procedures interface {
	// ReadKey returns the contents of a key at one point in time, but only its newest value.
	ReadKey(ctx context.Context, o coordinator.Options, key kv.Key) (Contents, error)
	// FillKey applies operations to a key that is marked as unfinished or, if isFirst is set, is missing. It skips the items
	// that exist, and reports whether the key was in such a state.
	FillKey(ctx context.Context, o coordinator.Options, key kv.Key, ops []kv.Op, isFirst bool) (bool, error)
}

// Target is a key to write.
type Target struct {
	Options coordinator.Options
	Key     kv.Key
	// NoDefaultTTL keeps the bucket's default TTL from applying to data without an expiry.
	NoDefaultTTL bool
	// IsInDoubt says that an earlier write of the key may have reached too few replicas. What a read shows is then no
	// proof that the work is done, because a read from other replicas would not show it.
	IsInDoubt bool
	// AllowsParts lets a write take several steps, between which readers see a part of the key. Without it, such a write fails
	// with [ErrNeedsParts], and changes nothing.
	AllowsParts bool

	old oldKey // set by [Writer.WritePage]
}

// Part is the data of one call of [Writer.Fill]. It has at most one value. The head of a list or stream must be its first item.
type Part struct {
	Contents

	// IsBegun means that an earlier call wrote items of the key, and IsUnfinished that a later call will write more.
	IsBegun, IsUnfinished bool
}

// listExpiryOps returns the operation, if any, that gives a new key its expiry or exempts it from the default TTL.
func (w Writer) listExpiryOps(t Target, expiry int64) []kv.Op {
	if b, _ := w.Store.BucketOf(t.Key); expiry != 0 || (t.NoDefaultTTL && b.TTL != 0) { // the write reports an unusable bucket
		return []kv.Op{expireAt(expiry)}
	}
	return nil
}

// Fill writes to a key that is missing, or that an earlier call left unfinished. It reports false if the key holds something
// else, which it leaves unchanged.
func (w Writer) Fill(ctx context.Context, t Target, p Part) (wrote bool, err error) {
	last := kv.Op{Verb: kv.VerbRemove}
	if p.IsUnfinished {
		last = unfinishedMark
	} else if len(p.Values) > 0 {
		last = p.Values[0]
	}
	// A very large value must be its mutation's only operation, so its exemption from the default TTL follows separately.
	var ending, afterward []kv.Op
	if (last.Ends == 0 || len(p.Items) > 0) && !p.IsUnfinished {
		if ending = w.listExpiryOps(t, p.expiry()); last.Size() > coordinator.MaxMutationBytes {
			ending, afterward = nil, ending
		}
	}
	for ops, isFirst := append(slices.Clip(p.Items), last), !p.IsBegun; len(ops) > 0; isFirst = false {
		n, extra := min(message.CountFitting(t.Key, ops), coordinator.MaxOps-1), ending
		if n < len(ops) {
			extra = []kv.Op{unfinishedMark}
		}
		if !t.AllowsParts && (n < len(ops) || p.IsBegun || p.IsUnfinished) {
			return false, ErrNeedsParts
		}
		if wrote, err := w.chooseProcedures(t.Key).FillKey(ctx, t.Options, t.Key, slices.Concat(ops[:n], extra), isFirst); !wrote {
			return false, err
		}
		ops = ops[n:]
	}
	return true, w.writeOps(ctx, t.Options, t.Key, afterward)
}

// CreateValue writes a key's only value. It fails with [kv.CodePrecondition] if the key has one. kinds lists
// the data that the key was seen to hold.
func (w Writer) CreateValue(ctx context.Context, t Target, value kv.Op, kinds []kv.ItemKind) error {
	m := coordinator.Mutation{Options: t.Options, Key: t.Key, Precondition: coordinator.PreconditionNoItems, NoDefaultTTL: t.NoDefaultTTL}
	if slices.ContainsFunc(kinds, func(k kv.ItemKind) bool { return k != 0 }) { // a value without a TTL would remove the expiry of the items
		got, err := w.Store.Query(ctx, coordinator.Query{Options: t.Options, Key: t.Key, NoValues: true})
		if err != nil {
			return err
		}
		value.Ends, m.Precondition = cmp.Or(value.Ends, got.KeyExpiry), coordinator.PreconditionNone
	}
	value.Exclusive = true
	m.Ops = []kv.Op{value}
	// Later updates keep the exemption only if it is stored. A very large value must be a mutation's only operation,
	// and so must an exclusive write without a home, which may be withdrawn.
	if b, _ := w.Store.BucketOf(t.Key); b.HasHomes && value.Ends == 0 && value.Size() <= coordinator.MaxMutationBytes {
		m.Ops = append(m.Ops, w.listExpiryOps(t, 0)...)
	}
	_, err := w.Store.Mutate(ctx, m)
	return err
}

// CreateItems adds items of one kind in one mutation. It fails with [kv.CodePrecondition] if one of them exists, and with
// [kv.CodeWrongKind] if the key has changed its type. kinds lists the data that the key was seen to hold. A key that exists
// keeps its expiry.
func (w Writer) CreateItems(ctx context.Context, t Target, c Contents, kinds []kv.ItemKind) error {
	m := coordinator.Mutation{Options: t.Options, Key: t.Key, Ops: slices.Clone(c.Items), NoDefaultTTL: t.NoDefaultTTL}
	for i := range m.Ops {
		m.Ops[i].Exclusive = true
	}
	if len(kinds) == 0 || slices.Contains(kinds, m.Ops[0].Item.Kind) {
		m.Precondition = coordinator.PreconditionKind
	}
	if len(kinds) == 0 {
		m.Ops = append(m.Ops, w.listExpiryOps(t, c.ItemExpiry)...)
	}
	_, err := w.Store.Mutate(ctx, m)
	return err
}
