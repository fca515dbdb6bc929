package kv

import (
	"bytes"
	"maps"
	"slices"
	"time"

	"github.com/starling-kv/starling/vclock"
)

// This file models rounds of tombstone garbage collection ("reaping") for [counterModel].

func (p *counterModel) isEqualEverywhere(rec int) bool {
	first := encoded(p.replicas[0].recs[rec])
	return !slices.ContainsFunc(p.replicas, func(r *modelReplica) bool { return !bytes.Equal(encoded(r.recs[rec]), first) })
}

func (p *counterModel) raiseReapNumber() {
	top := 0
	for _, r := range p.replicas {
		top = max(top, r.reap)
	}
	for _, r := range p.replicas {
		r.reap = top + 1
	}
}

// isTooOld reports whether the retry window of the operation has closed.
func (p *counterModel) isTooOld(in intent) bool { return p.now-in.step > retryWindow }

// reapReceipts removes the receipts of operations that cannot be retried any more, provided that each replica
// has the same receipt or none.
func (p *counterModel) reapReceipts(i int) {
	for _, id := range slices.Sorted(maps.Keys(p.replicas[i].receipts)) { // sorted, so that a seed replays the same run
		mine := p.replicas[i].receipts[id]
		differs := func(r *modelReplica) bool {
			theirs, ok := r.receipts[id]
			return ok && !bytes.Equal(encoded(theirs), encoded(mine))
		}
		if !p.isTooOld(p.intents[id-1]) || p.flaw != flawByAge && slices.ContainsFunc(p.replicas, differs) {
			continue
		}
		p.stats["receipts reaped"]++
		if p.flaw != flawByAge {
			p.raiseReapNumber()
		}
		for j, r := range p.replicas {
			if j == i || p.flaw != flawByAge && p.rnd.IntN(4) > 0 {
				delete(r.receipts, id)
			}
		}
	}
}

// reapRound garbage-collects a record that is equal on all replicas. A record with only tombstones is
// removed, and the totals of unused actors are combined. Some replicas miss the round.
func (p *counterModel) reapRound(i, rec int) {
	p.reapReceipts(i)
	x := p.replicas[i].recs[rec]
	touches := func(in intent) bool { return (in.rec == rec || in.op == opRemoveAll) && !p.isTooOld(in) }
	if !p.isEqualEverywhere(rec) || x.Absent() || slices.ContainsFunc(p.intents, touches) {
		return
	}
	p.raiseReapNumber()
	reaping := Reaping{Fold: p.rnd.IntN(2) == 0}
	if !slices.ContainsFunc(x.Live, func(v Version) bool { return v.Value.Kind != KindTombstone }) {
		p.stats["records reaped"]++
		reaping.Forget = time.UnixMilli(int64(p.ids + 1))
		for _, v := range x.Live {
			reaping.Drop = append(reaping.Drop, v.Dot)
		}
	} else {
		reaping.Totals = p.unusedActors(rec)
	}
	next := x.Reaped(reaping)
	if p.flaw == flawFoldClock {
		next = next.Reaped(Reaping{Fold: true})
	}
	if len(reaping.Totals) > 1 {
		p.stats["totals folded"]++
		p.checker.noteFolded(x, next)
	}
	for _, r := range p.replicas {
		if p.rnd.IntN(4) > 0 {
			mine := r.recs[rec].Mine
			if r.recs[rec] = next; next.Clock.Counter(mine.Actor) > 0 {
				r.recs[rec].Mine = mine
			}
		}
	}
	p.check(i, rec)
}

// unusedActors returns the actors of totals that no replica still increments. It returns nil while a receipt
// could still reveal a duplicate increment in the record.
func (p *counterModel) unusedActors(rec int) []vclock.Actor {
	for _, r := range p.replicas {
		for id := range r.receipts {
			if p.intents[id-1].rec == rec && p.flaw != flawFoldEarly {
				return nil
			}
		}
	}
	var dead []vclock.Actor
	for _, v := range p.replicas[0].recs[rec].Live {
		continues := func(r *modelReplica) bool { return r.recs[rec].Mine == Mine{Actor: v.Dot.Actor, Session: r.session} }
		if v.Value.Kind == KindTotal && (p.flaw == flawTakeOver || !slices.ContainsFunc(p.replicas, continues)) {
			dead = append(dead, v.Dot.Actor)
		}
	}
	return dead
}
