package message

import (
	"errors"
	"fmt"
	"slices"

	"github.com/starling-kv/starling/kv"
)

// Size limits for one mutation, which each replica stores in one transaction.
const (
	MaxOps           = 1000
	MaxMutationBytes = 512 << 10 // total size of names and values; a mutation with only one operation is exempt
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
	VerbAbandon  Verb = 8 // marks a set-if-absent attempt as having lost a race, so that its value may be removed

	// Only a key's home uses the following, and never sends them.

	VerbCut   Verb = 9  // removes the key with all its items by writing one record: see [kv.Author.Cut]
	VerbSweep Verb = 10 // replaces an item with a tombstone, but only if the item is invisible already
)

// Precondition restricts the kinds of data (value, set, hash, and so on) that a key may hold for a mutation
// to succeed. It is part of the wire format, so its values are never reused.
type Precondition uint8

// The preconditions of a mutation. With all but PreconditionNone, the reply lists the kinds of data that the
// key held.
const (
	PreconditionNone    Precondition = 0 // no precondition
	PreconditionAny     Precondition = 1 // always holds; used to learn which kinds of data the key held
	PreconditionKind    Precondition = 2 // the key holds no data, or holds the type (set, hash, ...) that the mutation's first Op uses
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
var ItemKinds = kv.CollectionKinds()

// ReadSet describes the state of a key on which the writes of a procedure depend. The procedure holds the key's lock, so
// only an expiry can change the data that it has read.
type ReadSet struct {
	Expiry int64 // the key's expiry time as the procedure read it
}

// ItemSum is a checksum that shows whether one of a key's collections has changed.
type ItemSum struct {
	Records, Sum uint64
	Known        bool // all replicas that replied agree on the checksum
}

// ErrChanged reports that a key has changed since a procedure (a script or command) read it, so the procedure
// must run again.
var ErrChanged = errors.New("the key changed while a procedure was running on it")

// A replica stores a leaderless mutation in one transaction. Each item takes an entry there that repeats the
// name of its key, and a member of a sorted set takes further ones in the score index.
const (
	// safeStoredBytes fits on every node. One with little memory may take only 960 KiB.
	safeStoredBytes = 880 << 10
	// entryBytes is the least that an entry takes, apart from its names and its record.
	entryBytes = 128
)

// estimateStoredBytes returns a generous estimate of the room that an operation takes in a transaction.
func estimateStoredBytes(key kv.Key, op *Op) int {
	const addressBytes, recordBytes = 32, 128
	entries := 1
	if op.Item.Kind == kv.ItemZSet { // the old score is removed, and the new one is added
		entries = 3
	}
	return entries*(entryBytes+addressBytes+key.Size()+len(op.Item.Name)) + recordBytes + len(op.NameTail) + len(op.Value)
}

// CountFitting returns how many of the leading operations fit into one mutation of the key. The first always
// does. It leaves room in the transaction for a few small operations on the key's own record.
func CountFitting(key kv.Key, ops []Op) int {
	size, stored := 0, 0
	for i := range ops {
		size, stored = size+ops[i].Size(), stored+estimateStoredBytes(key, &ops[i])
		if i == MaxOps || (i > 0 && (size > MaxMutationBytes || stored > safeStoredBytes)) {
			return i
		}
	}
	return len(ops)
}
