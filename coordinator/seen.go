package coordinator

import (
	"context"
	"slices"

	"github.com/starling-kv/starling/kv"
)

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
	// changed since [Turn.Open], Again reads that once more: its error matches [ErrChanged]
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

// isReadSetIntact reports whether what a program has seen still holds of the records named by
// [WriteRequest.RecordKeys].
func (e *editor) isReadSetIntact(held []kv.Record) bool {
	own := held[0].Conclude(e.by.Stamp)
	if own.End() != e.Seen.Ends || e.Home != nil { // which lets nobody else change the key
		return own.End() == e.Seen.Ends
	}
	over, item := held[0].Over(e.by.Stamp), 1
	same := func(of Item, from *int, stamp kv.HLC) bool {
		r := own
		if of.Kind != 0 {
			r = held[*from].Before(over)
			*from++
		}
		if !r.Shows(0) {
			return stamp == 0
		}
		return r.LatestStamp() == stamp
	}
	for i := range e.Ops {
		if !same(e.Ops[i].Item, &item, e.Seen.Stamps[i]) {
			return false
		}
	}
	read := len(held) - len(e.Seen.ItemsRead())
	return !slices.ContainsFunc(e.Seen.Read, func(r Reading) bool { return !same(r.Item, &read, r.Stamp) })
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

// ItemSums are those of the kinds whose items were to be counted.
func (f *ReadResult) ItemSums() (all []ItemSum) {
	first := true
	for i := range f.Replies {
		r := &f.Replies[i]
		if r.Err != nil || !r.Standing || r.Under == nil {
			continue
		}
		for at, n := range r.Under.Counts {
			s := ItemSum{Records: n.Records, Sum: n.Sum, Known: n.Known}
			switch {
			case first:
				all = append(all, s)
			case at < len(all) && all[at] != s:
				all[at].Known = false
			}
		}
		first = false
	}
	return all
}

// Confirm returns nil if all that a program has read was so at one moment: for one that has
// changed nothing. Else the error matches [ErrChanged].
func (t *Turn) Confirm(ctx context.Context, seen Seen) error {
	if t.home != nil { // which lets nobody else change the key, and confirms that at the end
		return nil
	}
	t.rememberItems(nil, &seen)
	names := seen.ItemsRead()
	got, err := t.Look(ctx, Look{Items: names, NoValues: true, Counts: ItemKinds})
	if err != nil {
		return err
	}
	if got.Ends != seen.Ends {
		return ErrChanged
	}
	at := 0
	for _, r := range seen.Read {
		shown := &got.Own
		if r.Item.Kind != 0 {
			shown = &got.Items[at]
			at++
		}
		if shown.Stamp != r.Stamp {
			return ErrChanged
		}
	}
	return seen.CheckKinds(ctx, t.opened, got.Sums)
}

// rememberItems keeps what a program has asked for by name: should it run again, it finds all of that
// at the beginning, as it is at one moment.
func (t *Turn) rememberItems(ops []Op, seen *Seen) {
	t.named = seen.ItemsRead()
	for i := range ops {
		if ops[i].Item.Kind != 0 {
			t.named = append(t.named, ops[i].Item)
		}
	}
	t.named = t.named[:min(len(t.named), MaxOps-1)] // the receipt comes along
}
