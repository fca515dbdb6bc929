package kv

import (
	"bytes"
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/starling-kv/starling/vclock"
)

// This file simulates the replicas of one key that has two collection items. The replicas exchange records in
// any order and with long delays. Each operation runs on one replica. A [historyChecker] verifies that a
// removal removes exactly the writes it had seen, and that every increment counts once.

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
	recs     [3]Record // one record for the key itself, and one for each of its two collection items
	known    [3]uint64 // for each record, a bit mask of the operations that this replica has seen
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
	flaw     flaw
	rnd      *rand.Rand
	replicas []*modelReplica
	checker  historyChecker
	inFlight []modelMessage
	intents  []intent
	ids      int
	now      int
	minted   uint64
	adding   bool // whether the test run consists mostly of increments and restarts
	// receiptsBlocked keeps replicas from exchanging receipts, the records that deduplicate retried
	// increments.
	receiptsBlocked bool
	// healing is true while the model makes the replicas converge. Every exchange then includes the receipts,
	// the records that deduplicate retried increments.
	healing  bool
	finished bool
	stats    map[string]int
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

// broadcast sends a record from replica i to most other replicas, along with the receipt that deduplicates
// retries of the given write id.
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
	// If the sender knows a later round of garbage collection, the receiver adopts that round number. From
	// then on, the receiver refuses messages from earlier rounds.
	r.reap = max(r.reap, l.reap)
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
	// The receipts that deduplicate increments are separate records, so they may arrive before, between or
	// after the data records.
	from, first := p.replicas[j], p.rnd.IntN(4)
	// A replica refuses records from a sender that has missed a round of garbage collection. So the sender
	// first adopts the receiver's round number.
	from.reap = max(from.reap, p.replicas[i].reap)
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
	case n < 81: // a quiet period: all operations become too old to retry, and all replicas sync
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
		if p.rnd.IntN(5) > 0 { // One time in five, leave the message in the queue, so that it is delivered again.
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
	for _, l := range p.inFlight { // each message still in transit is delivered or lost before the replicas sync for the last time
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

// The following methods model rounds of tombstone garbage collection ("reaping") for [counterModel].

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

// isTooOld reports whether the operation is too old to be retried.
func (p *counterModel) isTooOld(in intent) bool { return p.now-in.step > retryWindow }

// reapReceipts garbage-collects the receipts (records that deduplicate retries) of operations that are too
// old to be retried. It does so only if each replica has the same receipt or none.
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

// reapRound garbage-collects a record that is equal on all replicas. It removes a record that has only
// tombstones, and combines the counter sums of actors that are no longer in use. Some replicas miss the
// round.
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

// unusedActors returns the actors that have incremented the counter and will never do so again, so that
// garbage collection may combine their sums. It returns nil while any replica still holds a record for
// deduplicating the counter's increments, because a duplicate could then still be subtracted.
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

// opAttempt is one attempt at an operation on one record.
type opAttempt struct {
	id      int // id of the operation, shared by all its attempts
	op      operation
	val     int64
	at      HLC
	dot     vclock.Dot
	seen    uint64 // seen is a bit mask of the attempts on the key's main record that the writing replica had seen.
	removed uint64 // removed is a bit mask of the earlier events that this event deleted or overwrote.
}

// historyChecker is the reference model for counters. It keeps the complete history of each record, and
// represents sets of events as bit masks.
type historyChecker struct {
	events [3][]opAttempt
	// into records how garbage collection has combined the actors' sums of increments: the sum of actor a was
	// added to the sum of actor into[a].
	into      map[vclock.Actor]vclock.Actor
	violation string
}

func (j *historyChecker) failf(format string, args ...any) {
	if j.violation == "" {
		j.violation = fmt.Sprintf(format, args...)
	}
}

func has(set uint64, i int) bool { return set>>i&1 == 1 }

// add appends an event to the history of a record, and returns a bit mask with only that event's bit set.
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

// removedEvents returns a bit mask of the recorded operations whose effect a removal undoes. Dropping a sum
// of increments undoes every increment in it. The parameters are:
//
//   - rec: the index of the record in the model.
//   - known: a bit mask of the operations that the replica has seen. Only these are considered.
//   - old: the record before the removal.
//   - gone: a function that selects the siblings to drop.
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

// isPartOf reports whether an increment is included in a sibling that holds a sum of increments. d is the dot
// of the increment, and t is the dot of the sibling.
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

// noteFolded updates j.into after a round of garbage collection. It compares the record before and after the
// round to find out which actors' sums of increments were combined.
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
	// unsure lists the amounts of increments that may or may not count. Each was retried, and a removal saw
	// some of its attempts but not all.
	unsure []int64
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

// awaitsReceipt reports whether a replica has seen both an increment and its retry. The replica may then
// count both, until it receives the record that marks one as a duplicate (the receipt). known is the bit mask
// of the events that the replica has seen.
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

var (
	modelRuns      = flag.Int("play.runs", 1000, "random runs of the model of counters")
	firstSeed      = flag.Uint64("play.seed", 1, "seed of the first run")
	countFlawRates = flag.Bool("play.rates", false, "count the runs that detect each planted bug")
)

// flaw names a bug that a test deliberately adds to a model, to check that the model's assertions detect it.
type flaw string

const (
	flawNone      flaw = ""
	flawNoBase    flaw = "a removal does not record the removed totals"
	flawNoVoid    flaw = "all attempts under one write id count"
	flawVoidLate  flaw = "a receipt that arrives before its increments is ignored"
	flawVoidEarly flaw = "a duplicate increment is voided before the original arrives"
	flawByAge     flaw = "receipts are dropped by age without checking other replicas"
	flawFoldEarly flaw = "totals are folded while receipts are left"
	flawTakeOver  flaw = "totals of actors in use are folded too"
	flawFoldClock flaw = "the entries of folded totals leave the clock immediately"
	flawPrune     flaw = "merging drops all values but the latest"
	flawResetAll  flaw = "a retried removal also removes later writes"
	flawNoNumber  flaw = "messages from before a reap round are accepted"
)

// TestCounterModel checks counters against the reference model in random runs. The flag -play.runs sets the
// number of runs, and -play.seed replays a run.
func TestCounterModel(t *testing.T) {
	runSeeds(t, runCounterModel, "attempts recognised", "messages refused", "receipts reaped", "records reaped", "totals folded")
}

// TestCounterModelFindsFlaws checks that the model detects each planted bug.
func TestCounterModelFindsFlaws(t *testing.T) {
	checkFindsFlaws(t, runCounterModel, []flaw{
		flawNoBase, flawNoVoid, flawVoidLate, flawVoidEarly, flawByAge, flawFoldEarly,
		flawTakeOver, flawFoldClock, flawPrune, flawResetAll, flawNoNumber,
	})
}

// runSeeds runs a randomized model with many seeds. It fails the test if a run fails. The argument happens
// names situations that the runs must cover, and the test also fails if one of them is too rare.
func runSeeds(t *testing.T, run func(uint64, flaw, map[string]int) string, happens ...string) {
	t.Helper()
	stats := map[string]int{}
	for seed := *firstSeed; seed < *firstSeed+uint64(*modelRuns); seed++ {
		if wrong := run(seed, flawNone, stats); wrong != "" {
			t.Fatalf("-play.seed=%d: %s", seed, wrong)
		}
	}
	t.Logf("%d runs: %v", *modelRuns, stats)
	for _, what := range happens {
		if stats[what] < *modelRuns/200 {
			t.Errorf("%s: %d in %d runs", what, stats[what], *modelRuns)
		}
	}
}

func checkFindsFlaws(t *testing.T, run func(uint64, flaw, map[string]int) string, flaws []flaw) {
	t.Helper()
	for _, f := range flaws {
		t.Run(string(f), func(t *testing.T) {
			most, found := 20_000, 0
			if *countFlawRates {
				most = *modelRuns
			}
			for seed := uint64(1); seed <= uint64(most) && (found == 0 || *countFlawRates); seed++ {
				if run(seed, f, map[string]int{}) != "" {
					found++
				}
			}
			if *countFlawRates {
				t.Logf("%d of %d runs", found, most)
			}
			if found == 0 {
				t.Errorf("not found in %d runs", most)
			}
		})
	}
}
