package kv

import (
	"cmp"
	"slices"

	"github.com/starling-kv/starling/vclock"
)

// Notes holds the state of counters and expiry that a record needs in addition to its siblings. Notes are
// immutable: operations create new ones. A nil *Notes is empty.
type Notes struct {
	// Base lists the amounts that a read must subtract from the counter, because they were deleted or
	// overwritten. It is sorted by actor, the id under which a replica writes.
	//
	// Each replica stores a running sum of its own increments. Suppose that a client deletes a sum of 5,
	// while the replica concurrently adds 1 and stores 6. Base remembers the deleted 5, so a read returns 1.
	//
	// A write can remember only the sums that this record holds. A client's causal context may also cover
	// sums that have not arrived here. A write that replaces a counter must therefore use the record's own
	// version vector as its context.
	Base []Removed
	// Void is the list of duplicate increments that retries have caused, sorted by dot. They are left out of
	// the counter's value.
	Void []Repeated
	// Cut is the time of the key's most recent expiry. Everything written before this time is gone. Expiry
	// itself writes nothing, so the next write to the key sets Cut.
	Cut HLC
}

// Removed is an amount that reads must subtract from a counter, because a client has deleted or overwritten
// it. It covers one actor's increments up to and including the write Dot.
type Removed struct {
	Dot   vclock.Dot
	Count uint64 // number of increments in Sum
	Sum   Number
}

func (b Removed) compare(o Removed) int {
	return cmp.Or(b.Dot.Compare(o.Dot), cmp.Compare(b.Count, o.Count), b.Sum.compare(o.Sum))
}

// Increment is one addition to a counter, with the dot that was assigned to it.
type Increment struct {
	Dot    vclock.Dot
	Amount Number
}

// Repeated describes a duplicate increment. A client's retry has applied the same increment more than once,
// each time under a new dot. Only the attempt with the smallest dot should count.
type Repeated struct {
	Increment
	// Twins identifies the other attempts at this increment that take precedence, because their dots are
	// smaller. As long as the record has seen none of them, this attempt counts, since the others may have
	// been lost. When one of them arrives, Twins is cleared, and this attempt stops counting.
	Twins []vclock.Dot
}

func (i Repeated) equal(o Repeated) bool {
	return i.Increment == o.Increment && slices.Equal(i.Twins, o.Twins)
}

func (i Increment) compare(o Increment) int {
	return cmp.Or(i.Dot.Compare(o.Dot), i.Amount.compare(o.Amount))
}

func (n *Notes) findBase(a vclock.Actor) (int, bool) {
	return slices.BinarySearchFunc(n.Base, a, func(b Removed, a vclock.Actor) int { return cmp.Compare(b.Dot.Actor, a) })
}

// Plain reports whether r holds only values and tombstones, so that releases without counters or key expiry
// can read it.
func (r Record) Plain() bool { return isPlain(&r) }

// isPlain reports whether r holds only values and tombstones, and no state for counters, key expiry or
// linearizable writes.
func isPlain(r *Record) bool {
	for i := range r.Live { // this runs on every merge, so avoid copying the large records and siblings
		if r.Live[i].Value.Kind > KindTombstone {
			return false
		}
	}
	return r.Notes == nil && r.Home == nil
}

// noteRemoved remembers the counter increments that a change to r has deleted or overwritten, so that reads
// can subtract them (see [Notes.Base]). The argument previous holds r's siblings from before the change.
func (r Record) noteRemoved(previous []Version) Record {
	var gone []Removed
	for i := range previous {
		if v := &previous[i]; v.Value.Kind == KindTotal && r.Replaced(v.Dot) {
			t := totalOf(&v.Value)
			gone = append(gone, Removed{Dot: v.Dot, Count: t.count, Sum: t.sum})
		}
	}
	return r.addNotes(&Notes{Base: gone, Void: r.Notes.twinsOf(gone)})
}

// twinsOf cancels the attempts that have not arrived yet of the retried increments in gone. Such an attempt
// would take the place of the removed one, and so bring the increment back.
func (n *Notes) twinsOf(gone []Removed) (void []Repeated) {
	if n == nil {
		return nil
	}
	for _, i := range n.Void {
		if slices.ContainsFunc(gone, func(b Removed) bool { return b.Dot.Actor == i.Dot.Actor && b.Dot.Counter >= i.Dot.Counter }) {
			for _, twin := range i.Twins {
				void = append(void, Repeated{Increment: Increment{Dot: twin, Amount: i.Amount}})
			}
		}
	}
	return void
}

// addNotes returns r with n merged into r.Notes.
func (r Record) addNotes(n *Notes) Record {
	if n = mergeNotes(r.Notes, n); r.Home != nil {
		n = n.withoutOpenRepeats()
	}
	r.Notes = pruneNotes(n, r.Set)
	return r
}

// withoutOpenRepeats keeps a retried increment from being lost in a linearizable bucket. It returns n without
// the notes that say "stop counting this retry once the original attempt is seen" (see [Repeated.Twins]).
//
// Such a note is unsafe in a linearizable bucket. There, a merge with an older copy of the record marks that
// copy's writes as seen, but discards their data. If the original attempt were among those writes, neither it
// nor the retry would count.
func (n *Notes) withoutOpenRepeats() *Notes {
	isOpen := func(i Repeated) bool { return len(i.Twins) > 0 }
	if n == nil || !slices.ContainsFunc(n.Void, isOpen) {
		return n
	}
	return &Notes{Base: n.Base, Void: filterOut(n.Void, isOpen), Cut: n.Cut}
}

// mergeCounters completes the merge of the records r and o, by merging their counter sums and their Notes.
// The argument "out" must already hold the merged siblings of both records.
func (r Record) mergeCounters(o, out Record) Record {
	// Garbage collection may have changed a sum of increments in only one of the two records. So far, out
	// holds r's copy of each sum that both have. Take o's copy instead if it is the greater one.
	for i, v := range out.Live {
		if at, ok := findDot(o.Live, v.Dot); ok && v.Value.Kind == KindTotal && compareTotals(&o.Live[at].Value, &v.Value) > 0 {
			out.Live = slices.Clone(out.Live)
			out.Live[i] = o.Live[at]
		}
	}
	out.Notes = r.Notes
	return out.addNotes(o.Notes)
}

func findDot(live []Version, d vclock.Dot) (int, bool) {
	return slices.BinarySearchFunc(live, d, func(v Version, d vclock.Dot) int { return v.Dot.Compare(d) })
}

// coversCounters reports whether o has no counter or expiry state that r lacks. It compares their sums of
// increments and their [Notes]. The caller must have checked that r's version vector covers o's.
func (r Record) coversCounters(o Record) bool {
	for i := range o.Live {
		v := &o.Live[i]
		if v.Value.Kind != KindTotal {
			continue
		}
		if at, ok := findDot(r.Live, v.Dot); ok && compareTotals(&v.Value, &r.Live[at].Value) > 0 {
			return false
		}
	}
	return o.Notes == nil || equalNotes(r.Notes, o.Notes) || equalNotes(r.Notes, r.addNotes(o.Notes).Notes)
}

func equalNotes(a, b *Notes) bool {
	if a == nil || b == nil {
		return a == b
	}
	return a.Cut == b.Cut && slices.Equal(a.Base, b.Base) && slices.EqualFunc(a.Void, b.Void, Repeated.equal)
}

func mergeNotes(a, b *Notes) *Notes {
	switch {
	case a == nil:
		return b
	case b == nil:
		return a
	}
	out := &Notes{Base: slices.Concat(a.Base, b.Base), Cut: max(a.Cut, b.Cut)}
	slices.SortFunc(out.Base, func(a, b Removed) int { return cmp.Or(cmp.Compare(a.Dot.Actor, b.Dot.Actor), b.compare(a)) })
	// keep the latest entry of each actor
	out.Base = slices.CompactFunc(out.Base, func(a, b Removed) bool { return a.Dot.Actor == b.Dot.Actor })
	void := slices.Concat(a.Void, b.Void)
	slices.SortStableFunc(void, func(a, b Repeated) int { return a.compare(b.Increment) })
	for _, i := range void {
		switch last := len(out.Void) - 1; {
		case last < 0 || out.Void[last].Dot != i.Dot:
			out.Void = append(out.Void, i)
		case len(out.Void[last].Twins) == 0 || len(i.Twins) == 0:
			// One of the records has already confirmed that this increment is a duplicate, which it shows by
			// an empty Twins. Keep that confirmation in the merged result.
			out.Void[last].Twins = nil
		default:
			out.Void[last].Twins = unionDots(out.Void[last].Twins, i.Twins)
		}
	}
	return out
}

// pruneNotes drops the notes that can no longer affect the value of the counter in set. It returns n itself
// if there is nothing to drop.
//
// A counter stores one running sum of increments for each actor (writing replica). pruneNotes drops:
//
//   - notes about increments that were made before their actor's current sum began;
//   - notes that mark a retried increment as a duplicate, if that increment has since been deleted;
//   - a retry's list of earlier attempts ([Repeated.Twins]), once set has seen one of those attempts.
//
// A merge may bring a dropped note back. The note is then dropped again, because the start of a running sum
// only moves forward.
func pruneNotes(n *Notes, set vclock.Set[Sibling]) *Notes {
	if n == nil {
		return nil
	}
	settled := func(i Repeated) bool {
		if at, ok := n.findBase(i.Dot.Actor); ok && i.Dot.Counter <= n.Base[at].Dot.Counter {
			return true
		}
		return i.Dot.Counter <= totalStart(set.Live, i.Dot.Actor)
	}
	seen := func(i Repeated) bool { return slices.ContainsFunc(i.Twins, set.Clock.Covers) }
	void := filterOut(n.Void, settled)
	base := filterOut(n.Base, func(b Removed) bool { return b.Dot.Counter <= totalStart(set.Live, b.Dot.Actor) })
	switch {
	case len(void) == 0 && len(base) == 0 && n.Cut == 0:
		return nil
	case slices.ContainsFunc(void, seen):
		void = slices.Clone(void)
		for i := range void {
			if seen(void[i]) {
				void[i].Twins = nil
			}
		}
	case len(void) == len(n.Void) && len(base) == len(n.Base):
		return n
	}
	return &Notes{Base: base, Void: void, Cut: n.Cut}
}

// totalStart returns where actor a's running sum of increments begins in that actor's numbered sequence of
// writes. The sum includes only increments with a higher number (Dot.Counter). The result is 0 if live holds
// no sum for the actor.
func totalStart(live []Version, a vclock.Actor) uint64 {
	i, _ := findDot(live, vclock.Dot{Actor: a})
	for ; i < len(live) && live[i].Dot.Actor == a; i++ {
		if live[i].Value.Kind == KindTotal {
			return totalOf(&live[i].Value).from
		}
	}
	return 0
}

// filterOut returns a copy of s without the elements for which drop returns true, or s itself if there are
// none.
func filterOut[T any](s []T, drop func(T) bool) []T {
	if !slices.ContainsFunc(s, drop) {
		return s
	}
	return slices.DeleteFunc(slices.Clone(s), drop)
}

// foldNotes drops the entries of r.Notes about actors that garbage collection has removed from the version
// vector. The argument old is the version vector before the garbage collection.
func (r Record) foldNotes(old vclock.Clock) Record {
	if r.Notes == nil {
		return r
	}
	lost := func(d vclock.Dot) bool { return old.Counter(d.Actor) > 0 && r.Clock.Counter(d.Actor) == 0 }
	r.Notes = pruneNotes(&Notes{
		Base: filterOut(r.Notes.Base, func(b Removed) bool { return lost(b.Dot) }),
		Void: filterOut(r.Notes.Void, func(i Repeated) bool { return lost(i.Dot) }),
		Cut:  r.Notes.Cut,
	}, r.Set)
	return r
}
