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
	// Drop lists the dots of the siblings to remove. Tombstones are listed only if all siblings are removed.
	// Otherwise Drop lists only expired values.
	Drop []vclock.Dot
	// Forget is a cutoff time, in whole milliseconds. The record drops the write ids that were issued
	// earlier, which all nodes already reject as too old. If Forget is zero, the record keeps all its ids.
	Forget time.Time
	// Totals lists the actors whose shares of a counter are to be combined. A counter stores a separate sum
	// of increments for each actor (writing replica), and combining them saves space. No node may still write
	// under these actors. All records that deduplicate the counter's retried increments ([Key.Receipt]) must
	// be gone.
	Totals []vclock.Actor
	// Cut is the time at which the key last expired, or zero. A nonzero Cut is stored in the record, which is
	// then kept until a later garbage collection even if it is otherwise empty. This guards against a replica
	// that misses the current garbage collection. That replica's copy could otherwise bring back an old
	// expiry, or an expired value.
	Cut HLC
	// Fold shortens the version vector. It removes the actors that wrote none of the remaining siblings, and
	// none of the writes that the record remembers for detecting retries.
	Fold bool
	// OnlyForgets makes the round apply Forget and nothing else. Release 0.8 does not know it.
	OnlyForgets bool
}

// Reaped returns r after the garbage collection described by p. Replicas with equal records get equal
// results. If nothing needs to be kept, the result is the zero Record, as if the key had never existed.
//
// If p removes one of this replica's own actors from the version vector, Reaped also clears r.Mine. The replica's
// next write then takes a new actor. With the old actor, it would count from 1 again and reuse dots.
func (r Record) Reaped(p Reaping) Record {
	if p.OnlyForgets {
		return r.withoutRepliesBefore(p.Forget)
	}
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
		out.Clock = out.withSettled(out.lastPin()).foldClock(p.Totals)
		out = out.foldNotes(r.Clock)
	}
	second := r.Mine.ListActors()[1]
	if out.Clock.Counter(out.Mine.Actor) == 0 || out.Clock.Counter(second) < r.Clock.Counter(second) {
		out.Mine = Mine{}
	}
	return out
}

// foldClock returns r's version vector without the actors that are no longer needed. An actor is needed if it
// wrote a remaining sibling, or a write that r remembers for detecting retries.
//
// The actors in totals are also kept, until the next garbage collection. Their shares of a counter have just
// been combined into one sum, but a replica that misses this step still has the separate shares. Without
// these actors, a merge with that replica would count the shares twice.
func (r Record) foldClock(totals []vclock.Actor) vclock.Clock {
	needed := append(make([]vclock.Actor, 0, 2*len(r.Live)+len(r.IDs)+len(totals)), totals...)
	for _, v := range r.Live {
		needed = append(needed, v.Dot.Actor, v.Dot.Actor^flagMask)
	}
	for _, id := range r.IDs {
		for _, d := range id.Dots {
			needed = append(needed, d.Actor)
		}
	}
	if len(r.IDs) > 0 || !r.LastAnswered().IsZero() { // the latest retry may be as recent as they are
		needed = append(needed, clientRetries, nodeRetries, earlyRetries, keptRetries, restorable, settledPins)
	}
	if r.hasMarked() {
		needed = append(needed, valueTTLs)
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

// UsesActor reports whether an actor wrote one of r's siblings, or a write that r remembers for detecting retries.
func (r Record) UsesActor(a vclock.Actor) bool {
	isBy := func(d vclock.Dot) bool { return d.Actor == a }
	return slices.ContainsFunc(r.Live, func(v Version) bool { return isBy(v.Dot) }) ||
		slices.ContainsFunc(r.IDs, func(id IssuedID) bool { return slices.ContainsFunc(id.Dots, isBy) })
}

// TrimmedFor prepares r for a merge with a later write, by dropping the clock entries that this write has dropped (see
// [vclock.Retirement]). The merge would otherwise keep them. It returns r unchanged if next is not later, so that
// repairs still converge.
func (r Record) TrimmedFor(next Record) Record {
	if !slices.ContainsFunc(r.Clock, vclock.Dot.IsMarker) || next.LatestStamp() <= r.LatestStamp() {
		return r
	}
	return r.dropReleased(next.LatestStamp())
}

// dropReleased removes the settled pins, and the clock entries that garbage collection has released for a write with the given timestamp.
func (r Record) dropReleased(stamp HLC) Record {
	r = r.withoutSettledPins()
	old := r.Clock
	r.Clock = old.WithoutRetired(func(entry vclock.Dot, state vclock.Retirement) bool {
		return state.Released && !state.At.After(stamp.Time()) && !r.UsesActor(entry.Actor)
	})
	if len(r.Clock) == len(old) {
		return r
	}
	return r.withoutFlagsOf(old, func(a vclock.Actor) bool { return r.Clock.Counter(a) == 0 }).foldNotes(old)
}
