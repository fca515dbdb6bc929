package message

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/starling-kv/starling/kv"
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

// This file tells which kinds of things stand under a key, and lets edits depend on that.

// ItemKinds are those that clients know.
var ItemKinds = []kv.ItemKind{kv.ItemSet, kv.ItemHash, kv.ItemZSet, kv.ItemList, kv.ItemStream}

// This file serves programs in buckets without homes.
//
// What a program has read must still be so when its changes are stored. Each item that it has
// asked for by name is compared in the step that gives the changes their dots. Of the rest,
// such as the number of fields, it is enough that no item of that kind has changed: owners
// tell the sum of their digests. Only where that differs it is read again.
//
// The owners are asked for both when the program has come to its end. So it misses no write
// that was acknowledged before. One that is stored at the same moment is as any two writes
// that have not seen each other.

// Seen is what a program has seen of a key.
type Seen struct {
	Ends int64 // when the key ends
	// Stamps are, by operation, those of what was shown of its item; 0: nothing was.
	Stamps []kv.HLC
	// Read is what it has asked for besides, at most [MaxReadings] of them.
	Read []Reading
	// Kinds are those of which it has read more than items by their names. If any may have
	// changed since [home.Turn.Open], Again reads that once more: its error matches [ErrChanged]
	// if it is not the same.
	Kinds []kv.ItemKind
	Again func(context.Context) error
}

// Reading is what a program was shown in a place: the stamp is 0 if nothing was there.
type Reading struct {
	Item  Item
	Stamp kv.HLC
}

// MaxReadings bounds the places that are compared by name.
const MaxReadings = MaxOps

// ItemsRead are the places of readings that have records of their own.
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

// CheckKinds returns nil if what a program has read of whole kinds holds, whose items had those
// sums when it began, and have these.
func (s *Seen) CheckKinds(ctx context.Context, were, are []ItemSum) error {
	for _, kind := range s.Kinds {
		at := slices.Index(ItemKinds, kind)
		if at < 0 || at >= len(were) || at >= len(are) || !were[at].Known || were[at] != are[at] {
			return s.Again(ctx)
		}
	}
	return nil
}

// ItemSum tells whether items of a kind have changed.
type ItemSum struct {
	Records, Sum uint64
	Known        bool // the owners that answered hold the same
}

// ErrChanged says that a key is not any more what a program has seen: the program must run
// again.
var ErrChanged = errors.New("the key was changed while a program ran on it")
