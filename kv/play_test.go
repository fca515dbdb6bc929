package kv

import (
	"maps"
	"math/rand/v2"
	"slices"
	"strconv"

	"github.com/starling-kv/starling/vclock"
)

// This file simulates replicas of a key with two items, which exchange records in any order and with long
// delays. Each operation is applied to the state of one replica. A [historyChecker] verifies that a removal
// removes exactly the writes it had seen, and that every increment counts once.

const retryWindow = 8 // number of steps during which a write may be retried

type operation int

const (
	opSet operation = iota
	opAdd
	opRemove
	opRemoveAll // removes the key's value and all its items
	opExpire
)

// intent is an operation that a client may retry.
type intent struct {
	op     operation
	id     int
	rec    int
	val    int64
	issued HLC
	step   int
}

type modelReplica struct {
	session  uint64
	recs     [3]Record // the key's own record, and the records of two items
	known    [3]uint64 // for each record, the events that this replica has seen
	receipts map[int]Record
	clock    HLC
	reap     int
}

type modelMessage struct {
	to, rec, reap int
	record        Record
	known         uint64
	receipts      map[int]Record
	clock         HLC
}

type counterModel struct {
	flaw            flaw
	rnd             *rand.Rand
	replicas        []*modelReplica
	checker         historyChecker
	inFlight        []modelMessage
	intents         []intent
	ids             int
	now             int
	minted          uint64
	adding          bool // whether the run consists mostly of increments and restarts
	receiptsBlocked bool // whether the exchange of receipts is suspended
	healing         bool // whether every exchange includes the receipts
	finished        bool
	stats           map[string]int
}

func (p *counterModel) mint() vclock.Actor {
	p.minted++
	return vclock.Actor(p.minted * 0x9e3779b97f4a7c15)
}

func (p *counterModel) author(i int) Author {
	r := p.replicas[i]
	r.clock = max(r.clock+1, Instant(int64(p.now)))
	return Author{N: 3, Stamp: r.clock, Session: r.session, Mint: p.mint}
}

// apply makes one attempt at an operation at replica i.
func (p *counterModel) apply(i, rec int, in intent, again bool) {
	r := p.replicas[i]
	old := r.recs[rec]
	if _, known := r.receipts[in.id]; known || len(old.Attempts(idOf(in.id))) > 0 {
		p.stats["attempts recognised"]++
		return
	}
	if len(p.checker.events[rec]) == 64 {
		return
	}
	by := p.author(i)
	e := opAttempt{id: in.id, op: in.op, val: in.val, at: by.Stamp, seen: r.known[0]}
	gone := func(v Version) bool { return !again || v.Value.Stamp <= in.issued || p.flaw == flawResetAll }
	next := old
	switch in.op {
	case opAdd:
		next, e.dot, _ = old.Add(Number{Whole: in.val}, by)
		r.receipts[in.id] = Record{}.Receive(Increment{e.dot, Number{Whole: in.val}}, by)
	case opExpire:
		gone = func(v Version) bool { return v.Value.Kind == KindEnd }
		next, e.dot = old.Expire(in.val, by)
	case opSet, opRemove, opRemoveAll:
		s := Sibling{Kind: KindTombstone}
		if in.op == opSet {
			s = value(strconv.FormatInt(in.val, 10), WriteID{})
		}
		s.WriteID = idOf(in.id)
		next, e.dot = by.putSibling(old.Replace(gone), s)
		if p.flaw == flawNoBase && next.Notes != nil {
			next.Notes = pruneNotes(&Notes{Void: next.Notes.Void}, next.Set)
		}
	}
	if in.op != opAdd {
		e.removed = p.checker.removedEvents(rec, r.known[rec], old, gone)
	}
	r.recs[rec] = next
	r.known[rec] |= p.checker.add(rec, e)
	p.broadcast(i, rec, in.id)
}

// broadcast sends a record from replica i to most other replicas, along with the receipt of the write id.
func (p *counterModel) broadcast(i, rec, id int) {
	r := p.replicas[i]
	receipts := map[int]Record{}
	if receipt, ok := r.receipts[id]; ok {
		receipts[id] = receipt
	}
	for to := range p.replicas {
		if to != i && p.rnd.IntN(4) > 0 {
			p.inFlight = append(p.inFlight, modelMessage{to, rec, r.reap, r.recs[rec], r.known[rec], receipts, r.clock})
		}
	}
}

func (p *counterModel) receive(l modelMessage) {
	r := p.replicas[l.to]
	if l.reap < r.reap && p.flaw != flawNoNumber {
		p.stats["messages refused"]++
		return
	}
	r.reap = max(r.reap, l.reap) // adopt the sender's reap number; in a real cluster the sender would read again
	r.recs[l.rec] = r.recs[l.rec].Merge(l.record)
	if p.flaw == flawPrune {
		last, _ := r.recs[l.rec].Latest(0)
		r.recs[l.rec].Set = r.recs[l.rec].Without(func(v Version) bool { return v.Value.Kind == KindValue && v.Dot != last.Dot })
	}
	r.known[l.rec] |= l.known
	for id, receipt := range l.receipts {
		if r.receipts[id].Covers(receipt) {
			continue
		}
		r.receipts[id] = r.receipts[id].Merge(receipt)
		at := &r.recs[p.intents[id-1].rec]
		all := r.receipts[id].Increments()
		late := slices.ContainsFunc(all, func(i Increment) bool { return !at.Clock.Covers(i.Dot) })
		if p.flaw != flawNoVoid && (p.flaw != flawVoidLate || !late) {
			*at = at.Honour(r.receipts[id])
		}
		if p.flaw == flawVoidEarly && at.Notes != nil {
			void := slices.Clone(at.Notes.Void)
			for i := range void {
				void[i].Twins = nil
			}
			at.Notes = pruneNotes(&Notes{Base: at.Notes.Base, Void: void}, at.Set)
		}
	}
	r.clock = max(r.clock, l.clock)
	p.check(l.to, l.rec)
}

// pull makes replica i merge all records of replica j.
func (p *counterModel) pull(i, j int) {
	if i == j {
		return
	}
	from, first := p.replicas[j], p.rnd.IntN(4)    // receipts are separate records, and may arrive before, between or after the others
	from.reap = max(from.reap, p.replicas[i].reap) // the sender learns the receiver's reap number and reads its records again
	for n := range 4 {
		if n == first && (p.healing || !p.receiptsBlocked && p.rnd.IntN(4) > 0) {
			p.receive(modelMessage{i, 0, from.reap, Record{}, 0, maps.Clone(from.receipts), from.clock})
		}
		if n < 3 {
			p.receive(modelMessage{i, n, from.reap, from.recs[n], from.known[n], nil, from.clock})
		}
	}
}

func (p *counterModel) exchangeAll() {
	for range 2 {
		for i := range p.replicas {
			for j := range p.replicas {
				p.pull(i, j)
			}
		}
	}
}

func (p *counterModel) newIntent(i int, op operation, rec int, val int64) intent {
	p.ids++
	in := intent{op, p.ids, rec, val, p.author(i).Stamp, p.now}
	p.intents = append(p.intents, in)
	return in
}

func (p *counterModel) attempt(i int, in intent, again bool) {
	if in.op != opRemoveAll {
		p.apply(i, in.rec, in, again)
		return
	}
	for _, rec := range []int{1, 2, 0} { // remove each existing item, then the key's own record
		if _, ok, _ := p.replicas[i].recs[rec].Number(0); ok || rec == 0 {
			p.apply(i, rec, in, again)
		}
	}
}

func (p *counterModel) step() {
	p.now++
	i, rec := p.rnd.IntN(len(p.replicas)), p.rnd.IntN(3)
	switch n := p.rnd.IntN(100); {
	case n < 45:
		op := opAdd
		if q := p.rnd.IntN(10); q < 2 && (!p.adding || q == 0) {
			op = opSet
		} else if q < 4 && !p.adding {
			op = opRemove
		}
		p.attempt(i, p.newIntent(i, op, rec, 1<<p.rnd.IntN(8)), false)
	case n < 55:
		if len(p.intents) > 0 {
			if in := p.intents[p.rnd.IntN(len(p.intents))]; in.op != opExpire && !p.isTooOld(in) {
				p.attempt(i, in, true)
			}
		}
	case n < 60 && !p.adding:
		p.attempt(i, p.newIntent(i, opRemoveAll, 0, 0), false)
	case n < 63 && !p.adding:
		p.attempt(i, p.newIntent(i, opExpire, 0, []int64{0, 1e9, 1e9 + int64(p.now)}[p.rnd.IntN(3)]), false)
	case n < 66:
		p.minted++
		p.replicas[i].session = p.minted
	case n < 72:
		p.pull(i, p.rnd.IntN(len(p.replicas)))
	case n < 78:
		p.reapRound(i, rec)
	case n < 81: // a quiet period: all retry windows close, and all replicas exchange their records
		p.now += retryWindow
		p.receiptsBlocked = p.rnd.IntN(2) == 0
		p.exchangeAll()
		for rec := range 3 {
			p.reapRound(i, rec)
		}
		p.receiptsBlocked = false
	case len(p.inFlight) > 0:
		n := p.rnd.IntN(len(p.inFlight))
		l := p.inFlight[n]
		if p.rnd.IntN(5) > 0 { // otherwise the message stays queued and is delivered again
			p.inFlight = slices.Delete(p.inFlight, n, n+1)
		}
		p.receive(l)
	}
}

// runCounterModel runs the model with one seed. It returns a description of the first violation, or "".
func runCounterModel(seed uint64, f flaw, stats map[string]int) string {
	p := &counterModel{flaw: f, rnd: rand.New(rand.NewPCG(seed, 1)), stats: stats}
	p.checker.into = map[vclock.Actor]vclock.Actor{}
	for range 3 + p.rnd.IntN(2) {
		p.minted++
		p.replicas = append(p.replicas, &modelReplica{session: p.minted, receipts: map[int]Record{}})
	}
	p.adding = p.rnd.IntN(2) == 0
	for steps := 12 + p.rnd.IntN(40); steps > 0 && p.checker.violation == ""; steps-- {
		p.step()
	}
	for _, l := range p.inFlight { // deliver or lose the messages in transit, before the final exchange
		if p.rnd.IntN(2) == 0 {
			p.receive(l)
		}
	}
	p.healing = true
	p.exchangeAll()
	p.finished = true
	p.finish()
	return p.checker.violation
}
