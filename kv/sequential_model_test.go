package kv

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/starling-kv/starling/vclock"
)

// This file simulates clients that take turns using a key with two items, at three replicas with r = w = 2.
// Despite clock skew of up to 20 ms, lost messages, restarts and tombstone garbage collection, the clients
// must see what a single server would return.

const (
	flawNoQuorum flaw = "an operation reads only one replica"
	flawNoHybrid flaw = "timestamps use only the wall clock"
	flawNoCut    flaw = "a write after the expiry does not make it final"
	flawKeepTTL  flaw = "removing the last item keeps the expiry"
	flawWallEnd  flaw = "expiry is checked against wall clocks"
	flawHead     flaw = "the key's record is reaped before its items"
)

const maxSkew = 20 // maximum clock skew, in milliseconds

type sequentialNode struct {
	recs    [3]Record
	session uint64
	clock   HLC
	skew    int64
	reap    int
}

type sequentialMessage struct {
	to, rec, reap int
	record        Record
	clock         HLC
}

type sequentialModel struct {
	flaw      flaw
	rnd       *rand.Rand
	nodes     [3]*sequentialNode
	inFlight  []sequentialMessage
	now       int64 // true time, in milliseconds
	minted    uint64
	stats     map[string]int
	violation string

	// The remaining fields hold the state that a single server would have.
	text bool // whether the run uses the key's value; otherwise it uses the items
	has  [3]bool
	val  [3]int64
	end  int64 // expiry of the key; 0 means never
}

func (s *sequentialModel) mint() vclock.Actor {
	s.minted++
	return vclock.Actor(s.minted * 0x9e3779b97f4a7c15)
}

// author returns the Author for a write at node i, with a timestamp later than all that the node has seen.
func (s *sequentialModel) author(i int) Author {
	n := s.nodes[i]
	wall := Instant(s.now + n.skew)
	if s.flaw == flawNoHybrid {
		n.clock = wall
	} else {
		n.clock = max(n.clock+1, wall)
	}
	return Author{N: 3, Stamp: n.clock, Session: n.session, Mint: s.mint}
}

func (s *sequentialModel) receive(l sequentialMessage) {
	n := s.nodes[l.to]
	if l.reap < n.reap {
		return
	}
	n.reap = max(n.reap, l.reap)
	n.recs[l.rec] = n.recs[l.rec].Merge(l.record)
	n.clock = max(n.clock, l.clock)
}

func (s *sequentialModel) newMessage(from, to, rec int) sequentialMessage {
	n := s.nodes[from]
	// If the receiver has seen a later round of garbage collection, the sender adopts that round number. This
	// is a shortcut: a real receiver would refuse the record, and the sender would read it again.
	n.reap = max(n.reap, s.nodes[to].reap)
	return sequentialMessage{to, rec, n.reap, n.recs[rec], n.clock}
}

func (s *sequentialModel) otherNode(i int) int { return (i + 1 + s.rnd.IntN(2)) % 3 }

// readQuorum simulates a read from two of the three nodes: node i merges the records of one other node into
// its own.
func (s *sequentialModel) readQuorum(i int) {
	if s.flaw != flawNoQuorum {
		j := s.otherNode(i)
		for rec := range 3 {
			s.receive(s.newMessage(j, i, rec))
		}
	}
}

// store writes a record to node i and to one other node. The third node may receive it later.
func (s *sequentialModel) store(i, rec int, r Record) {
	if s.flaw == flawNoCut && r.Notes != nil {
		r.Notes = pruneNotes(&Notes{Base: r.Notes.Base, Void: r.Notes.Void}, r.Set)
	}
	s.nodes[i].recs[rec] = r
	sure := s.otherNode(i)
	s.receive(s.newMessage(i, sure, rec))
	if s.rnd.IntN(2) == 0 {
		s.inFlight = append(s.inFlight, s.newMessage(i, 3-i-sure, rec))
	}
}

// write replaces all siblings of r with v.
func (s *sequentialModel) write(r Record, v Sibling, by Author) Record {
	v.N, v.Stamp = by.N, by.Stamp
	next, _ := r.Put(v, r.Clock, by.Session, by.Mint, time.Time{})
	return next
}

func (s *sequentialModel) empty() bool { return s.has == [3]bool{} }

func (s *sequentialModel) clear() { s.has, s.val, s.end = [3]bool{}, [3]int64{}, 0 }

// check reads from two nodes and compares the result with the state of a single server.
func (s *sequentialModel) check(what string) {
	i := s.rnd.IntN(3)
	j := s.otherNode(i)
	a, b := s.nodes[i], s.nodes[j]
	a.clock, a.reap, b.reap = max(a.clock, b.clock), max(a.reap, b.reap), max(a.reap, b.reap)
	now := s.author(i).Stamp
	key := a.recs[0].Merge(b.recs[0])
	since := key.Over(now)
	for rec := range 3 {
		n, ok, err := a.recs[rec].Merge(b.recs[rec]).Number(since)
		if err != nil || ok != s.has[rec] || ok && n.Whole != s.val[rec] {
			s.failf("after %s nodes %d and %d show %v (%v, %v) for record %d, want %d (%v)", what, i, j, n, ok, err, rec, s.val[rec], s.has[rec])
		}
	}
	end := key.End()
	if end != 0 && Instant(end) <= now {
		end = 0
	}
	if !s.empty() && end != s.end {
		s.failf("after %s the key expires at %d, want %d", what, end, s.end)
	}
}

func (s *sequentialModel) failf(format string, args ...any) {
	if s.violation == "" {
		s.violation = fmt.Sprintf(format, args...)
	}
}

// advance moves time forward by ms. Close to the key's expiry, clock skew makes the nodes disagree on whether
// the key has expired, so no single result is correct. On reaching that period, advance either makes one
// write that follows the expiry, or skips the period.
func (s *sequentialModel) advance(ms int64) {
	s.now += ms
	const partial = 2*maxSkew + 10
	if s.end == 0 || s.now <= s.end-partial {
		return
	}
	if s.now < s.end+partial && !s.text && s.writeAtExpiry() {
		return
	}
	s.now = max(s.now, s.end+partial)
	s.clear()
	s.stats["expiries"]++
}

// writeAtExpiry simulates a client that sees the key expire at a node with a fast clock, and then writes at
// another node.
func (s *sequentialModel) writeAtExpiry() bool {
	s.now = s.end + s.rnd.Int64N(2*maxSkew) - maxSkew
	seen := s.author(s.rnd.IntN(3)).Stamp
	if seen < Instant(s.end) {
		return false
	}
	s.clear()
	i := s.rnd.IntN(3)
	if s.flaw != flawNoHybrid && s.flaw != flawWallEnd {
		s.nodes[i].clock = max(s.nodes[i].clock, seen) // the request carries the timestamp that the client saw
	}
	s.readQuorum(i)
	s.stats["writes just after the expiry"]++
	s.setItem(i, 1, 7)
	s.now += 4*maxSkew + 20
	s.check("a write just after the expiry")
	return true
}

func (s *sequentialModel) setItem(i, rec int, val int64) {
	by := s.author(i)
	n := s.nodes[i]
	s.store(i, rec, s.write(n.recs[rec].Before(n.recs[0].Over(by.Stamp)), value(strconv.FormatInt(val, 10), WriteID{}), by))
	s.has[rec], s.val[rec] = true, val
}

func (s *sequentialModel) add(i, rec int, val int64) {
	by := s.author(i)
	n := s.nodes[i]
	r := n.recs[rec]
	if rec > 0 {
		r = r.Before(n.recs[0].Over(by.Stamp))
	}
	r, _, err := r.Add(Number{Whole: val}, by)
	if err != nil {
		s.failf("add: %v", err)
	}
	s.store(i, rec, r)
	s.has[rec], s.val[rec] = true, s.val[rec]+val
}

func (s *sequentialModel) removeItem(i, rec int) {
	by := s.author(i)
	n := s.nodes[i]
	s.store(i, rec, s.write(n.recs[rec], Sibling{Kind: KindTombstone}, by))
	was := s.empty()
	s.has[rec], s.val[rec] = false, 0
	if s.hasData(i, by.Stamp) || n.recs[0].End() == 0 {
		return
	}
	if s.flaw != flawKeepTTL {
		r, _ := n.recs[0].Emptied(s.author(i))
		s.store(i, 0, r)
	}
	if !was {
		s.end = 0
	}
}

// hasData reports whether node i has a visible value or item of the key at the time now.
func (s *sequentialModel) hasData(i int, now HLC) bool {
	since := s.nodes[i].recs[0].Over(now)
	return slices.ContainsFunc(s.nodes[i].recs[:], func(r Record) bool {
		_, ok, _ := r.Number(since)
		return ok
	})
}

func (s *sequentialModel) removeAll(i int) {
	by := s.author(i)
	n := s.nodes[i]
	s.store(i, 0, s.write(n.recs[0].Conclude(by.Stamp), Sibling{Kind: KindTombstone}, by))
	for rec := 1; rec < 3; rec++ {
		if _, ok, _ := n.recs[rec].Number(0); ok {
			s.store(i, rec, s.write(n.recs[rec], Sibling{Kind: KindTombstone}, s.author(i)))
		}
	}
	s.clear()
}

func (s *sequentialModel) set(i int, val int64) {
	by := s.author(i)
	v := value(strconv.FormatInt(val, 10), WriteID{})
	if s.rnd.IntN(2) == 0 {
		v.Expires = s.now + 1000
	}
	s.store(i, 0, s.write(s.nodes[i].recs[0].Conclude(by.Stamp), v, by))
	s.has[0], s.val[0], s.end = true, val, v.Expires
}

func (s *sequentialModel) expire(i int) {
	by := s.author(i)
	if !s.hasData(i, by.Stamp) {
		return
	}
	end := int64(0)
	if s.rnd.IntN(3) > 0 {
		end = s.now + 500 + s.rnd.Int64N(2)*1000
	}
	r, _ := s.nodes[i].recs[0].Expire(end, by)
	s.store(i, 0, r)
	if !s.empty() {
		s.end = end
	}
}

func (s *sequentialModel) step() {
	switch p := s.rnd.IntN(20); {
	case p < 2:
		s.advance(300 + s.rnd.Int64N(1500))
		s.check("time")
		return
	case p < 4:
		s.minted++
		s.nodes[s.rnd.IntN(3)].session = s.minted
		return
	case p < 7:
		if len(s.inFlight) > 0 {
			n := s.rnd.IntN(len(s.inFlight))
			s.receive(s.inFlight[n])
			s.inFlight = slices.Delete(s.inFlight, n, n+1)
		}
		return
	case p < 9:
		s.reapRound()
		return
	}
	s.advance(1 + s.rnd.Int64N(3))
	i, item, val := s.rnd.IntN(3), 1+s.rnd.IntN(2), int64(1)<<s.rnd.IntN(8)
	s.readQuorum(i)
	what := "an expiry"
	switch op := s.rnd.IntN(10); {
	case op < 3 && s.text:
		what = "a set"
		s.set(i, val)
	case op < 6 && s.text:
		what = "an increment"
		s.add(i, 0, val)
	case op < 3:
		what = "a set of an item"
		s.setItem(i, item, val)
	case op < 5:
		what = "an increment of an item"
		s.add(i, item, val)
	case op < 6:
		what = "a removal of an item"
		s.removeItem(i, item)
	case op < 7:
		what = "a removal"
		s.removeAll(i)
	default:
		s.expire(i)
	}
	s.check(what)
}

// reapRound garbage-collects the records that are equal on all nodes: first removed or expired items, then
// the key's own record.
func (s *sequentialModel) reapRound() {
	same := func(rec int) bool {
		first := encoded(s.nodes[0].recs[rec])
		return bytes.Equal(first, encoded(s.nodes[1].recs[rec])) && bytes.Equal(first, encoded(s.nodes[2].recs[rec]))
	}
	since := HLC(0)
	if same(0) {
		since = s.nodes[0].recs[0].Over(Instant(s.now - 2*maxSkew))
	}
	for _, rec := range []int{1, 2, 0} {
		x := s.nodes[0].recs[rec]
		items := func(n *sequentialNode) bool { return !n.recs[1].Absent() || !n.recs[2].Absent() }
		stays := func(v Version) bool { return v.Value.Kind != KindTombstone && v.Value.Stamp >= since }
		if x.Absent() || !same(rec) || slices.ContainsFunc(x.Live, stays) ||
			rec == 0 && s.flaw != flawHead && slices.ContainsFunc(s.nodes[:], items) {
			continue
		}
		top := max(s.nodes[0].reap, s.nodes[1].reap, s.nodes[2].reap)
		for _, n := range s.nodes {
			n.reap, n.recs[rec] = top+1, Record{}
		}
		s.stats["records reaped"]++
	}
}

func runSequentialModel(seed uint64, f flaw, stats map[string]int) string {
	s := &sequentialModel{flaw: f, rnd: rand.New(rand.NewPCG(seed, 2)), now: 1000, stats: stats}
	for i := range s.nodes {
		s.minted++
		s.nodes[i] = &sequentialNode{session: s.minted, skew: s.rnd.Int64N(2*maxSkew+1) - maxSkew}
	}
	s.text = s.rnd.IntN(3) == 0
	for steps := 10 + s.rnd.IntN(40); steps > 0 && s.violation == ""; steps-- {
		s.step()
	}
	return s.violation
}

// TestSequentialModel checks that sequential clients see the behavior of a single server. The flag -play.runs
// sets the number of runs, and -play.seed replays a run.
func TestSequentialModel(t *testing.T) {
	runSeeds(t, runSequentialModel, "expiries", "records reaped", "writes just after the expiry")
}

// TestSequentialModelFindsFlaws checks that the model detects each planted bug.
func TestSequentialModelFindsFlaws(t *testing.T) {
	checkFindsFlaws(t, runSequentialModel, []flaw{flawNoQuorum, flawNoHybrid, flawNoCut, flawKeepTTL, flawWallEnd, flawHead})
}
