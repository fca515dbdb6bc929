package kv

import (
	"bytes"
	"maps"
	"slices"
	"time"

	"github.com/starling-kv/starling/vclock"
)

// This file models rounds of tombstone garbage collection ("reaping") for [counterModel].

func (p *play) same(rec int) bool {
	first := encoded(p.players[0].recs[rec])
	return !slices.ContainsFunc(p.players, func(r *player) bool { return !bytes.Equal(encoded(r.recs[rec]), first) })
}

func (p *play) raise() {
	top := 0
	for _, r := range p.players {
		top = max(top, r.reap)
	}
	for _, r := range p.players {
		r.reap = top + 1
	}
}

// isTooOld reports whether the retry window of the operation has closed.
func (p *play) late(in intent) bool { return p.now-in.step > playWindow }

// reapReceipts removes the receipts of operations that cannot be retried any more, provided that each replica
// has the same receipt or none.
func (p *play) reapReceipts(i int) {
	for _, id := range slices.Sorted(maps.Keys(p.players[i].receipts)) { // sorted, so that a seed replays the same run
		mine := p.players[i].receipts[id]
		differs := func(r *player) bool {
			theirs, ok := r.receipts[id]
			return ok && !bytes.Equal(encoded(theirs), encoded(mine))
		}
		if !p.late(p.intents[id-1]) || p.flaw != flawByAge && slices.ContainsFunc(p.players, differs) {
			continue
		}
		p.stats["receipts reaped"]++
		if p.flaw != flawByAge {
			p.raise()
		}
		for j, r := range p.players {
			if j == i || p.flaw != flawByAge && p.rnd.IntN(4) > 0 {
				delete(r.receipts, id)
			}
		}
	}
}

// reapRound garbage-collects a record that is equal on all replicas. A record with only tombstones is
// removed, and the totals of unused actors are combined. Some replicas miss the round.
func (p *play) round(i, rec int) {
	p.reapReceipts(i)
	x := p.players[i].recs[rec]
	touches := func(in intent) bool { return (in.rec == rec || in.op == opRemoveAll) && !p.late(in) }
	if !p.same(rec) || x.Absent() || slices.ContainsFunc(p.intents, touches) {
		return
	}
	p.raise()
	reaping := Reaping{Fold: p.rnd.IntN(2) == 0}
	if !slices.ContainsFunc(x.Live, func(v Version) bool { return v.Value.Kind != KindTombstone }) {
		p.stats["records reaped"]++
		reaping.Forget = time.UnixMilli(int64(p.ids + 1))
		for _, v := range x.Live {
			reaping.Drop = append(reaping.Drop, v.Dot)
		}
	} else {
		reaping.Totals = p.dead(rec)
	}
	next := x.Reaped(reaping)
	if p.flaw == flawFoldClock {
		next = next.Reaped(Reaping{Fold: true})
	}
	if len(reaping.Totals) > 1 {
		p.stats["totals folded"]++
		p.judge.folded(x, next)
	}
	for _, r := range p.players {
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
func (p *play) dead(rec int) []vclock.Actor {
	for _, r := range p.players {
		for id := range r.receipts {
			if p.intents[id-1].rec == rec && p.flaw != flawFoldEarly {
				return nil
			}
		}
	}
	var dead []vclock.Actor
	for _, v := range p.players[0].recs[rec].Live {
		continues := func(r *player) bool { return r.recs[rec].Mine == Mine{Actor: v.Dot.Actor, Session: r.session} }
		if v.Value.Kind == KindTotal && (p.flaw == flawTakeOver || !slices.ContainsFunc(p.players, continues)) {
			dead = append(dead, v.Dot.Actor)
		}
	}
	return dead
}
