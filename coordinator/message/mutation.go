package message

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/starling-kv/starling/kv"
)

// Bounds of one edit, which each replica stores in one transaction.
const (
	MaxOps       = 1000
	MaxEditBytes = 512 << 10 // of names and values, if there are several operations
)

type (
	// Item identifies one entry of a key's collection.
	Item = kv.Item
	// Verb is what an operation does.
	Verb = kv.Verb
	// Op is an operation: [kv.Author.Apply] says what it makes of a record.
	Op = kv.Op
	// OpDone is the result of an operation.
	OpDone = kv.OpDone
)

// The verbs that requests may have.
const (
	VerbSet    = kv.VerbSet
	VerbAdd    = kv.VerbAdd
	VerbRemove = kv.VerbRemove
	VerbExpire = kv.VerbExpire
	VerbSettle = kv.VerbSettle

	VerbWithdraw Verb = 6 // withdraws an exclusive value that has met a rival
	VerbResend   Verb = 7 // stores the record again, unchanged
	VerbAbandon  Verb = 8 // an attempt at an exclusive write gives up its claim
)

// Premise is a precondition of an edit on the kinds of data that its key holds. It is part of the wire format, so its
// values are never reused.
type Premise uint8

// The preconditions. With all but the first, the reply lists the kinds that the key held.
const (
	PremiseNone  Premise = 0 // no precondition
	PremiseAny   Premise = 1 // always holds
	PremiseKind  Premise = 2 // the key is empty, or has the kind of the first operation
	PremiseSome  Premise = 3 // the key is not empty
	PremiseValue Premise = 4 // the key has no items
)

// Judge returns an error if the precondition does not hold for a key with the given kinds of data.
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

// ItemKinds lists the kinds of items that clients can see.
var ItemKinds = []kv.ItemKind{kv.ItemSet, kv.ItemHash, kv.ItemZSet, kv.ItemList, kv.ItemStream}

// Seen is the read set of a program. In a bucket without homes, it must still be valid when the program's changes are
// stored.
//
// Each item that the program has read by name is compared in the step that gives the changes their dots. For other
// reads, such as the number of fields, it suffices that no item of that kind has changed, which the sum of their
// digests shows. Such a read is repeated only if the sum differs.
//
// Both are checked against the replicas after the program has ended, so it misses no write that was acknowledged
// before. A write that is stored at the same moment is concurrent with the program's.
type Seen struct {
	Ends int64 // the key's expiry time
	// Stamps holds, for each operation, the stamp that its item had, or 0 if the item did not exist.
	Stamps []kv.HLC
	// Read holds the other items that the program has read by name, at most [MaxReadings].
	Read []Reading
	// Kinds are those that the program has read other than by name. If one of them may have changed since the program
	// began, Again repeats those reads. Its error matches [ErrChanged] if the result differs.
	Kinds []kv.ItemKind
	Again func(context.Context) error
}

// Reading is the stamp that an item had when a program read it, or 0 if the item did not exist.
type Reading struct {
	Item  Item
	Stamp kv.HLC
}

// MaxReadings bounds the items that are compared by name.
const MaxReadings = MaxOps

// ItemsRead returns the items in Read, without the key's own value. s may be nil.
func (s *Seen) ItemsRead() (names []Item) {
	if s == nil {
		return nil
	}
	for _, r := range s.Read {
		if r.Item.Kind != 0 {
			names = append(names, r.Item)
		}
	}
	return names
}

// CheckKinds returns nil if the program's reads of whole kinds are still valid. were and are hold the sums of the items
// when the program began, and now.
func (s *Seen) CheckKinds(ctx context.Context, were, are []ItemSum) error {
	for _, kind := range s.Kinds {
		at := slices.Index(ItemKinds, kind)
		if at < 0 || at >= len(were) || at >= len(are) || !were[at].Known || were[at] != are[at] {
			return s.Again(ctx)
		}
	}
	return nil
}

// ItemSum is a checksum that shows whether the items of a kind have changed.
type ItemSum struct {
	Records, Sum uint64
	Known        bool // the replicas that replied agree on it
}

// ErrChanged says that a key has changed since a program read it, so the program must run again.
var ErrChanged = errors.New("the key was changed while a program ran on it")
