package kv

import (
	"fmt"
	"slices"

	"github.com/starling-kv/starling/vclock"
)

// opAttempt is one attempt at an operation on one record.
type opAttempt struct {
	id      int // id of the operation, shared by all its attempts
	op      operation
	val     int64
	at      HLC
	dot     vclock.Dot
	seen    uint64 // events of the key's own record that the replica had seen
	removed uint64 // events that this attempt removed
}

// historyChecker is the reference model for counters. It keeps the complete history of each record, and
// represents sets of events as bit masks.
type historyChecker struct {
	events    [3][]opAttempt
	into      map[vclock.Actor]vclock.Actor // maps an actor to the actor whose total absorbed its total
	violation string
}

func (j *historyChecker) failf(format string, args ...any) {
	if j.violation == "" {
		j.violation = fmt.Sprintf(format, args...)
	}
}

func has(set uint64, i int) bool { return set>>i&1 == 1 }

// add appends an event to the history of a record, and returns the set that contains only that event.
func (j *historyChecker) add(rec int, e opAttempt) uint64 {
	for i, o := range j.events[rec] {
		for n, first := range j.events[0] {
			if has(e.removed, i) && first.id == e.id && o.id != e.id && has(o.seen, n) {
				j.failf("operation %d removed operation %d, which was written after it", e.id, o.id)
			}
		}
	}
	j.events[rec] = append(j.events[rec], e)
	return 1 << (len(j.events[rec]) - 1)
}

// removedEvents returns the events in known that are removed along with the siblings for which gone returns
// true. Removing a total removes all its increments.
func (j *historyChecker) removedEvents(rec int, known uint64, old Record, gone func(Version) bool) (set uint64) {
	for _, v := range old.Live {
		if !gone(v) {
			continue
		}
		for i, e := range j.events[rec] {
			if has(known, i) && (e.dot == v.Dot || v.Value.Kind == KindTotal && e.op == opAdd && j.isPartOf(old, e.dot, v.Dot)) {
				set |= 1 << i
			}
		}
	}
	return set
}

// isPartOf reports whether the increment d is part of the total with the dot t.
func (j *historyChecker) isPartOf(r Record, d, t vclock.Dot) bool {
	for d.Actor != t.Actor {
		live := func(v Version) bool { return v.Value.Kind == KindTotal && v.Dot.Actor == d.Actor }
		next, ok := j.into[d.Actor]
		if !ok || slices.ContainsFunc(r.Live, live) {
			return false
		}
		d = vclock.Dot{Actor: next}
	}
	return d.Counter <= t.Counter
}

// noteFolded records which total absorbed the others in a round of garbage collection.
func (j *historyChecker) noteFolded(before, after Record) {
	var last vclock.Actor
	for _, v := range after.Live {
		if i, ok := findDot(before.Live, v.Dot); ok && compareTotals(&v.Value, &before.Live[i].Value) != 0 {
			last = v.Dot.Actor
		}
	}
	for _, v := range before.Live {
		if v.Value.Kind == KindTotal && !after.Holds(v.Dot) {
			j.into[v.Dot.Actor] = last
		}
	}
}

// expectation is the counter state that a replica must report after it has seen a given set of events.
type expectation struct {
	sum    int64
	exists bool
	unsure []int64 // increments that may or may not count, because a removal saw only some of their attempts
}

func (j *historyChecker) expect(rec int, known uint64) (v expectation) {
	gone := uint64(0)
	for i, e := range j.events[rec] {
		for n, o := range j.events[rec] {
			if has(known, i) && has(e.removed, n) && o.id != e.id {
				gone |= 1 << n
			}
		}
	}
	seen, last := map[int]bool{}, opAttempt{}
	for i, e := range j.events[rec] {
		if !has(known, i) || seen[e.id] {
			continue
		}
		left, lost := false, false
		for n, o := range j.events[rec] {
			if has(known, n) && o.id == e.id {
				left, lost = left || !has(gone, n), lost || has(gone, n)
			}
		}
		switch {
		case e.op == opAdd:
			seen[e.id] = true
			if left && lost {
				v.unsure = append(v.unsure, e.val)
			} else if left {
				v.sum, v.exists = v.sum+e.val, true
			}
		case e.op == opSet && !lost && (e.at > last.at || e.at == last.at && e.dot.Compare(last.dot) > 0):
			last = e
		}
	}
	return expectation{v.sum + last.val, v.exists || last.at > 0, v.unsure}
}

// isSum reports whether n is the sum of a subset of parts.
func isSum(n int64, parts []int64) bool {
	sums := []int64{0}
	for _, part := range parts {
		for _, sum := range sums {
			sums = append(sums, sum+part)
		}
	}
	return slices.Contains(sums, n)
}

// awaitsReceipt reports whether known contains two attempts at one increment, so that their receipt may still
// be in transit.
func (j *historyChecker) awaitsReceipt(rec int, known uint64) bool {
	seen := map[int]bool{}
	for i, e := range j.events[rec] {
		if has(known, i) && e.op == opAdd {
			if seen[e.id] {
				return true
			}
			seen[e.id] = true
		}
	}
	return false
}

// check compares a record at replica i with the reference model.
func (p *counterModel) check(i, rec int) {
	r := p.replicas[i]
	if !p.finished && p.checker.awaitsReceipt(rec, r.known[rec]) {
		return
	}
	n, ok, err := r.recs[rec].Number(0)
	want := p.checker.expect(rec, r.known[rec])
	switch {
	case err != nil:
		p.checker.failf("replica %d: %v", i, err)
	case len(want.unsure) > 0:
		if !isSum(n.Whole-want.sum, want.unsure) {
			p.checker.failf("replica %d has %v in record %d, want %d plus a subset of %v", i, n, rec, want.sum, want.unsure)
		}
	case n.Whole != want.sum || ok != want.exists:
		p.checker.failf("replica %d has %v (%v) in record %d, want %d (%v)", i, n, ok, rec, want.sum, want.exists)
	}
}

// finish makes the final checks, after all replicas have exchanged their records.
func (p *counterModel) finish() {
	for rec := range 3 {
		p.check(0, rec)
		if !p.isEqualEverywhere(rec) {
			p.checker.failf("record %d differs: %+v %+v", rec, p.replicas[0].recs[rec], p.replicas[1].recs[rec])
		}
		if p.replicas[0].known[rec] != 1<<len(p.checker.events[rec])-1 {
			p.checker.failf("a write of record %d did not reach replica 0", rec)
		}
	}
	gone, want := uint64(0), int64(0)
	for _, e := range p.checker.events[0] {
		gone |= e.removed
	}
	for i, e := range p.checker.events[0] {
		if e.op == opExpire && !has(gone, i) {
			if want = max(want, e.val); e.val == 0 {
				want = 0
				break
			}
		}
	}
	if end := p.replicas[0].recs[0].End(); end != want {
		p.checker.failf("the key expires at %d, want %d", end, want)
	}
}
