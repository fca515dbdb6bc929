package message

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/starling-kv/starling/kv"
)

// Size limits for one mutation, which each replica stores in one transaction.
const (
	MaxOps           = 1000
	MaxMutationBytes = 512 << 10 // total size of names and values, if there are several operations
)

type (
	// Item identifies one entry of a key's collection.
	Item = kv.Item
	// Verb is the type of an operation, such as set or remove.
	Verb = kv.Verb
	// Op is one operation on a key's value or items. [kv.Author.Apply] defines its effect on a record.
	Op = kv.Op
	// OpDone is the result of an operation.
	OpDone = kv.OpDone
)

// The types of operations in a mutation. Clients use the first five, and only the coordinator uses the
// others.
const (
	VerbSet    = kv.VerbSet
	VerbAdd    = kv.VerbAdd
	VerbRemove = kv.VerbRemove
	VerbExpire = kv.VerbExpire
	VerbSettle = kv.VerbSettle

	VerbWithdraw Verb = 6 // removes a set-if-absent value that has lost against a concurrent one
	VerbResend   Verb = 7 // stores the record again, unchanged
	VerbAbandon  Verb = 8 // marks one attempt at a set-if-absent write as given up
)

// Precondition restricts the kinds of data (value, set, hash, and so on) that a key may hold for a mutation
// to succeed. It is part of the wire format, so its values are never reused.
type Precondition uint8

// The preconditions of a mutation. With all but PreconditionNone, the reply lists the kinds of data that the
// key held.
const (
	PreconditionNone    Precondition = 0 // no precondition
	PreconditionAny     Precondition = 1 // always holds; used to learn which kinds of data the key held
	PreconditionKind    Precondition = 2 // the key is empty, or holds the data type (set, hash, ...) that the first operation uses
	PreconditionExists  Precondition = 3 // the key is not empty
	PreconditionNoItems Precondition = 4 // the key holds no collection, such as a set or a hash
)

// Check returns an error if the precondition does not hold for a key with the given kinds of data. wanted is
// the kind of the mutation's first operation.
func (p Precondition) Check(key kv.Key, wanted kv.ItemKind, kinds []kv.ItemKind) error {
	e := &kv.Error{Outcome: kv.NotApplied}
	switch {
	case p == PreconditionKind && len(kinds) > 0 && !slices.Contains(kinds, wanted):
		e.Code, e.Message = kv.CodeWrongKind, fmt.Sprintf("%v holds a different kind of data", key)
	case p == PreconditionExists && len(kinds) == 0:
		e.Code, e.Message = kv.CodeNotFound, fmt.Sprintf("%v does not exist", key)
	case p == PreconditionNoItems && slices.ContainsFunc(kinds, func(k kv.ItemKind) bool { return k != 0 }):
		e.Code, e.Message = kv.CodePrecondition, fmt.Sprintf("%v holds a collection, not only a value", key)
	default:
		return nil
	}
	return e
}

// ItemKinds lists the kinds of collections that clients can see.
var ItemKinds = []kv.ItemKind{kv.ItemSet, kv.ItemHash, kv.ItemZSet, kv.ItemList, kv.ItemStream}

// ReadSet records the data that a procedure (a script or command) has read, for optimistic concurrency
// control. In a bucket that is not linearizable, that data must still be unchanged when the procedure's
// writes are stored.
//
// Each collection item that was read by name is compared in the same atomic update that applies the writes.
// For other reads, such as the number of fields, it suffices that the collection's checksum is unchanged.
// Such a read is repeated only if the checksum differs.
//
// Both checks use the state of the replicas after the procedure has finished, so the procedure misses no
// write that was acknowledged before then. A write that is stored at the same time is concurrent with the
// procedure's writes.
type ReadSet struct {
	Expiry int64 // the key's expiry time as the script read it
	// Stamps holds, for each operation of the write, the timestamp that its item had when the script read it,
	// or 0 if the item did not exist.
	Stamps []kv.HLC
	// Reads holds the collection items that the script has read by name but not written, at most
	// [MaxItemReads].
	Reads []ItemRead
	// Kinds lists the collections that the script has read other than by item name, for example as a range.
	// If one of them may have changed since the script began, Recheck is called to repeat those reads. Its
	// error matches [ErrChanged] if a result differs.
	Kinds   []kv.ItemKind
	Recheck func(context.Context) error
}

// ItemRead holds the timestamp that a collection item had when a script read it, or 0 if the item did not
// exist.
type ItemRead struct {
	Item  Item
	Stamp kv.HLC
}

// MaxItemReads limits the number of items in a [ReadSet] that are compared by name.
const MaxItemReads = MaxOps

// ItemsRead returns the collection items in s.Reads. It leaves out the entry for the key's own value, which
// is not an item. s may be nil.
func (s *ReadSet) ItemsRead() (names []Item) {
	if s == nil {
		return nil
	}
	for _, r := range s.Reads {
		if r.Item.Kind != 0 {
			names = append(names, r.Item)
		}
	}
	return names
}

// CheckKinds returns nil if a script's reads of ranges and counts are still valid. The two arguments hold the
// checksums of the key's collections at the start of the script and at present.
func (s *ReadSet) CheckKinds(ctx context.Context, before, after []ItemSum) error {
	for _, kind := range s.Kinds {
		at := slices.Index(ItemKinds, kind)
		if at < 0 || at >= len(before) || at >= len(after) || !before[at].Known || before[at] != after[at] {
			return s.Recheck(ctx)
		}
	}
	return nil
}

// ItemSum is a checksum that shows whether one of a key's collections has changed.
type ItemSum struct {
	Records, Sum uint64
	Known        bool // all replicas that replied agree on the checksum
}

// ErrChanged reports that a key has changed since a procedure (a script or command) read it, so the procedure
// must run again.
var ErrChanged = errors.New("the key changed while a procedure was running on it")
