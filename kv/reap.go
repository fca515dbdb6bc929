package kv

import (
	"slices"
	"time"

	"github.com/starling-kv/starling/vclock"
)

// Reaping describes what one round of tombstone garbage collection ("reaping") removes from a record.
// Applying it is safe only if every copy of the record that can still be merged is equal to this one or
// derived from it. An older copy would bring the removed data back.
type Reaping struct {
	// Drop lists the dots of the siblings to remove: either expired values, or all siblings including the
	// tombstones.
	Drop []vclock.Dot
	// Forget removes the write ids issued before this time, which is in whole milliseconds. All nodes already
	// reject such ids as too old. The zero time removes none.
	Forget time.Time
	// Totals lists the actors whose sums of counter increments are combined into one. No node may still be
	// using these actors, and the record must have no receipts (which deduplicate retried increments) left.
	Totals []vclock.Actor
	// Cut, if not zero, is stored in the record as the time at which the key last expired. The record is then
	// kept until a later round of garbage collection, even if it has no siblings. Otherwise a replica that
	// missed this round could bring back an old expiry, or a value that expired with the key.
	Cut HLC
	// Fold removes the version vector entries of actors that no live sibling and no remembered write id
	// refers to.
	Fold bool
}

// Reaped returns r after the garbage collection described by p. The result depends only on the replicated
// part of r, so equal records stay equal. If nothing needs to be kept, it returns the zero Record, as if the
// key had never existed. If the replica's own actor is dropped from the version vector, Mine is cleared too,
// because that actor's counter would otherwise restart at 1 and reuse dots.
func (r Record) Reaped(p Reaping) Record {
	out := r
	out.Set = r.Without(func(v Version) bool { return slices.Contains(p.Drop, v.Dot) })
	out = out.noteRemoved(r.Live).foldTotals(p.Totals).dropRetries().forgetIDsBefore(p.Forget)
	if p.Cut != 0 {
		out = out.addNotes(&Notes{Cut: p.Cut})
	}
	switch {
	case len(out.Live) == 0 && len(out.IDs) == 0 && out.LastAnswered().IsZero() && p.Cut == 0:
		return Record{}
	case p.Fold:
		out.Clock = out.foldClock(p.Totals)
		out = out.foldNotes(r.Clock)
	}
	if out.Clock.Counter(out.Mine.Actor) == 0 {
		out.Mine = Mine{}
	}
	return out
}

// foldClock returns only those entries of r's version vector that its siblings and write ids refer to. It
// also keeps the actors in totals, whose counter sums were just combined, for one more round of garbage
// collection. A replica that misses this round still has the separate sums, and without the entries they
// would count twice.
func (r Record) foldClock(totals []vclock.Actor) vclock.Clock {
	needed := append(make([]vclock.Actor, 0, len(r.Live)+len(r.IDs)+len(totals)), totals...)
	for _, v := range r.Live {
		needed = append(needed, v.Dot.Actor)
	}
	for _, id := range r.IDs {
		for _, d := range id.Dots {
			needed = append(needed, d.Actor)
		}
	}
	slices.Sort(needed)
	clock := make(vclock.Clock, 0, len(needed))
	for _, d := range r.Clock {
		if _, ok := slices.BinarySearch(needed, d.Actor); ok {
			clock = append(clock, d)
		}
	}
	return clock
}
