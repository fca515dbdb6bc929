package antientropy

import (
	"cmp"
	"errors"
	"slices"
	"time"

	"github.com/starling-kv/starling/kv"
)

// schedule decides with whom to exchange what, and when. It is pure: the time
// and what is known of the peers are given, and one goroutine uses it.
type schedule struct {
	every, soon time.Duration
	parallel    int
	seed        uint64

	land    *territory
	peers   []*peerPlan // as in land
	doubts  []*doubt
	running int // ordinary exchanges
	feeding int // those by which this node becomes whole
}

// peerPlan is what is due with one peer.
type peerPlan struct {
	neighbor

	connected bool
	// ordinary exchanges give way to requests, and take long on a busy node. Those by
	// which this node becomes whole have a pace of their own, so that they never wait
	// for the others.
	ordinary, eager pace

	due     time.Time // of the next exchange of all shares
	marks   []uint16  // rising: to be exchanged at once
	again   []uint16  // rising: to be looked at again
	againAt time.Time
	rounds  int    // of looking again, in a row
	looks   int    // how often it was compared with
	random  uint64 // its own, so that the order of events among peers does not matter
}

// pace is how exchanges of one kind with a peer follow one another.
type pace struct {
	running   bool
	failures  int       // in a row
	waits     int       // in a row, for a peer that copies from here first
	notBefore time.Time // while it fails, or waits
}

func (p *pace) ready(now time.Time) bool { return !now.Before(p.notBefore) }

// awaits reports whether it was put off because the peer copies from this node first.
func (p *pace) awaits(now time.Time) bool { return p.waits > 0 && !p.ready(now) }

// renew forgets failures.
func (p *pace) renew(now time.Time) { p.failures, p.waits, p.notBefore = 0, 0, now }

// jitter returns a random time from three to five quarters of the one given.
func (p *peerPlan) jitter(d time.Duration) time.Duration {
	p.random += 0x9e3779b97f4a7c15
	x := p.random // the finalizer of splitmix64 (Steele and others, 2014)
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	x ^= x >> 31
	return d - d/4 + time.Duration(x%uint64(d/2+1))
}

// doubt is a leaf of this disk that has lost records, and the owners from which
// it was not merged since.
type doubt struct {
	partition uint16
	leaf      uint8
	from      []kv.NodeID
}

// survey makes the schedule follow the layouts and reports whether they changed.
func (s *schedule) survey(now time.Time, land *territory) bool {
	if s.land != nil && s.land.digest == land.digest {
		return false
	}
	before := s.peers
	s.land, s.peers = land, nil
	for _, n := range land.peers {
		i := slices.IndexFunc(before, func(p *peerPlan) bool { return p.id == n.id })
		if i < 0 {
			s.peers = append(s.peers, &peerPlan{neighbor: n, random: s.seed ^ uint64(n.id)})
			continue
		}
		before[i].neighbor = n
		before[i].due = now.Add(before[i].jitter(s.soon))
		before[i].renew(now)
		s.peers = append(s.peers, before[i])
	}
	for _, d := range s.doubts {
		owners := land.owners(d.partition)
		d.from = slices.DeleteFunc(d.from, func(id kv.NodeID) bool { return !slices.Contains(owners, id) })
	}
	return true
}

// plan returns the peer's plan, nil if nothing is shared with it any more.
func (s *schedule) plan(id kv.NodeID) *peerPlan {
	i, ok := s.land.find(id)
	if !ok {
		return nil
	}
	return s.peers[i]
}

// mark asks for an exchange of partitions as soon as the peer can be reached.
func (s *schedule) mark(id kv.NodeID, partitions []uint16) {
	p := s.plan(id)
	if p == nil {
		return
	}
	for _, s := range pick(p.shares, partitions) {
		p.marks = insert(p.marks, s.partition)
	}
}

// doubt asks that the leaf be merged from every other owner.
func (s *schedule) doubt(self kv.NodeID, partition uint16, leaf uint8) {
	from := slices.DeleteFunc(slices.Clone(s.land.owners(partition)), func(id kv.NodeID) bool { return id == self })
	s.doubts = append(s.doubts, &doubt{partition, leaf, from})
}

// dropEndedDoubts forgets the doubts that are ended, and returns the leaves that
// nobody doubts any longer.
func (s *schedule) dropEndedDoubts() []leafID {
	var over []leafID
	s.doubts = slices.DeleteFunc(s.doubts, func(d *doubt) bool {
		if len(d.from) == 0 {
			over = append(over, leafID{d.partition, d.leaf})
		}
		return len(d.from) == 0
	})
	return slices.DeleteFunc(over, func(id leafID) bool {
		return slices.ContainsFunc(s.doubts, func(d *doubt) bool { return d.partition == id.partition && d.leaf == id.leaf })
	})
}

// next returns the tasks to begin now, the most urgent first. sources says from
// which owners a partition has still to be merged.
func (s *schedule) next(now time.Time, connected func(kv.NodeID) bool, sources func(ownedPartition) []kv.NodeID) []task {
	for _, p := range s.peers {
		p.meet(now, connected(p.id), s.soon)
	}
	wanted := s.hunger(now, sources)
	byUrgency := slices.Clone(s.peers)
	slices.SortStableFunc(byUrgency, func(a, b *peerPlan) int {
		return cmp.Or(cmp.Compare(a.urgency(wanted), b.urgency(wanted)), a.due.Compare(b.due))
	})
	tasks, fed := s.feed(now, byUrgency, wanted)
	if fed {
		return tasks // others would move the same records
	}
	for _, p := range byUrgency {
		if s.running >= s.parallel {
			break
		}
		if !p.connected || p.ordinary.running || !p.ordinary.ready(now) {
			continue
		}
		if t, ok := s.taskFor(now, p); ok {
			p.ordinary.running = true
			s.running++
			tasks = append(tasks, t)
		}
	}
	return tasks
}

// feed returns the tasks by which this node becomes whole, and whether a peer gives what
// is wanted, or does so once it has copied from here.
func (s *schedule) feed(now time.Time, peers []*peerPlan, wanted map[kv.NodeID][]share) (tasks []task, fed bool) {
	for _, p := range peers {
		shares := wanted[p.id]
		fed = fed || len(shares) > 0 && p.eager.failures == 0 || p.connected && p.eager.awaits(now)
		if len(shares) > 0 && !p.eager.running && s.feeding < s.parallel {
			p.eager.running = true
			s.feeding++
			tasks = append(tasks, task{peer: p.id, land: s.land, shares: shares, eager: true, doubts: s.doubtsOf(p.id, shares)})
		}
	}
	return tasks, fed
}

// meet notes whether the peer is connected. One that was away missed writes:
// it is met soon.
func (p *peerPlan) meet(now time.Time, connected bool, soon time.Duration) {
	if connected && !p.connected {
		p.due = now.Add(p.jitter(soon))
		p.renew(now)
	}
	p.connected = connected
}

func (p *peerPlan) renew(now time.Time) {
	p.ordinary.renew(now)
	p.eager.renew(now)
}

// urgency orders peers: first whom this node needs to be whole, then marks.
func (p *peerPlan) urgency(wanted map[kv.NodeID][]share) int {
	switch {
	case len(wanted[p.id]) > 0:
		return 0
	case len(p.marks) > 0:
		return 1
	}
	return 2
}

// hunger returns what this node needs to become whole, by the peer to take it
// from: each partition from one source at a time, the first in the order of
// owners that can be reached.
func (s *schedule) hunger(now time.Time, sources func(ownedPartition) []kv.NodeID) map[kv.NodeID][]share {
	wanted := make(map[kv.NodeID][]share) // looked up only, never walked
	for _, h := range s.land.owned {
		left := sources(h)
		for _, d := range s.doubts {
			if d.partition == h.partition {
				left = unite(left, d.from)
			}
		}
		for _, id := range left {
			p := s.plan(id)
			if p == nil || !p.connected || !p.eager.ready(now) {
				continue
			}
			if i, ok := findShare(p.shares, h.partition); ok {
				wanted[id] = append(wanted[id], p.shares[i])
				break
			}
		}
	}
	return wanted
}

// taskFor returns what is due with a peer now, besides what this node needs.
func (s *schedule) taskFor(now time.Time, p *peerPlan) (task, bool) {
	t := task{peer: p.id, land: s.land}
	switch {
	case !now.Before(p.due):
		t.shares, p.due = p.shares, now.Add(p.jitter(s.every))
	case len(p.marks) > 0:
		t.shares = pick(p.shares, p.marks)
	case len(p.again) > 0 && !now.Before(p.againAt):
		t.shares, t.again = pick(p.shares, p.again), true
	}
	if len(t.shares) == 0 {
		return task{}, false
	}
	p.marks, p.again = nil, nil
	t.window = 1 + Window(p.looks%windows)
	p.looks++
	return t, true
}

func (s *schedule) doubtsOf(id kv.NodeID, shares []share) []*doubt {
	var out []*doubt
	for _, d := range s.doubts {
		if _, ok := findShare(shares, d.partition); ok && slices.Contains(d.from, id) {
			out = append(out, d)
		}
	}
	return out
}

// calm reports whether nothing is due but the regular exchanges.
func (s *schedule) calm() bool {
	return s.running+s.feeding == 0 && len(s.doubts) == 0 && !slices.ContainsFunc(s.peers, func(p *peerPlan) bool {
		return !p.connected || p.ordinary.failures+p.eager.failures > 0 || len(p.marks) > 0 || len(p.again) > 0
	})
}

// finish notes how a task ended.
func (s *schedule) finish(now time.Time, o outcome) {
	if o.eager {
		s.feeding--
	} else {
		s.running--
	}
	p := s.plan(o.peer)
	if p == nil {
		return
	}
	for _, d := range o.doubts {
		if i, ok := findShare(o.shares, d.partition); ok && o.verdicts[i] <= healed {
			d.from = slices.DeleteFunc(d.from, func(id kv.NodeID) bool { return id == o.peer })
		}
	}
	if o.eager {
		p.eager.running = false
		p.finishEager(now, s, o)
		return
	}
	p.ordinary.running = false
	unsettled := o.with(healed, unfinished)
	switch {
	case o.land.digest != s.land.digest: // all is compared soon, see survey
	case o.err != nil:
		p.ordinary.fail(now, p.jitter, s)
		for _, m := range unsettled {
			p.marks = insert(p.marks, m)
		}
	case len(unsettled) == 0:
		p.ordinary.failures, p.rounds = 0, 0
	default:
		p.ordinary.failures = 0
		p.lookAgain(now, s, unsettled)
	}
}

// finishEager notes how a task ended by which this node was to become whole.
func (p *peerPlan) finishEager(now time.Time, s *schedule, o outcome) {
	switch {
	case o.land.digest != s.land.digest: // it may begin anew
	case errors.Is(o.err, ErrView): // the peer hears of the change in a moment
		p.eager.notBefore = now.Add(p.jitter(s.soon / 4))
	case o.err != nil || len(o.with(unfinished)) > 0:
		p.eager.fail(now, p.jitter, s) // its sources are asked about again
	default:
		p.eager.failures = 0
		if len(o.with(left)) == 0 {
			p.eager.waits = 0
			return
		}
		p.eager.notBefore = now.Add(p.jitter(s.soon >> max(2-p.eager.waits/4, 0)))
		p.eager.waits++
	}
}

// with returns the partitions of one of the verdicts, rising.
func (o outcome) with(verdicts ...verdict) []uint16 {
	var out []uint16
	for i, v := range o.verdicts {
		if slices.Contains(verdicts, v) {
			out = append(out, o.shares[i].partition)
		}
	}
	return out
}

// fail puts off what is due with the peer, longer after each failure.
func (p *pace) fail(now time.Time, jitter func(time.Duration) time.Duration, s *schedule) {
	p.notBefore = now.Add(jitter(min(s.soon<<min(p.failures, 16), s.every)))
	p.failures++
}

// lookAgain has what was healed compared again soon, and less soon each time:
// until nothing differs, or until it is time for all shares anyway.
func (p *peerPlan) lookAgain(now time.Time, s *schedule, partitions []uint16) {
	wait := s.soon << min(p.rounds, 16)
	if wait >= s.every {
		p.rounds = 0
		return
	}
	p.rounds++
	p.again, p.againAt = partitions, now.Add(p.jitter(wait))
}

// insert adds a partition to a rising list that may hold it.
func insert(list []uint16, partition uint16) []uint16 {
	i, ok := slices.BinarySearch(list, partition)
	if ok {
		return list
	}
	return slices.Insert(list, i, partition)
}

// pick returns the shares of the partitions; both are rising.
func pick(shares []share, partitions []uint16) []share {
	out := make([]share, 0, len(partitions))
	for _, partition := range partitions {
		if i, ok := findShare(shares, partition); ok {
			out = append(out, shares[i])
		}
	}
	return out
}

// unite returns list and those ids of more that list does not have. It never changes list.
func unite(list, more []kv.NodeID) []kv.NodeID {
	list = slices.Clip(list)
	for _, id := range more {
		if !slices.Contains(list, id) {
			list = append(list, id)
		}
	}
	return list
}

// task is an exchange that is due.
type task struct {
	peer   kv.NodeID
	land   *territory // of the view under which they are shared
	shares []share
	eager  bool     // see exchange
	sifted bool     // the shares are known to differ
	again  bool     // it looks whether what was healed is
	window Window   // what it looks through
	doubts []*doubt // the doubts that it ends, as far as this peer goes
}

// outcome is how a task ended.
type outcome struct {
	task

	verdicts []verdict // of the shares
	err      error
}

// index returns the place of a partition among the shares.
func (o outcome) index(partition uint16) int {
	i, _ := findShare(o.shares, partition)
	return i
}

// rank orders outcomes of one peer that come together.
func (o outcome) rank() int {
	if o.eager {
		return 0
	}
	return 1
}

func newOutcome(t task) outcome {
	o := outcome{task: t, verdicts: make([]verdict, len(t.shares))}
	for i := range o.verdicts {
		o.verdicts[i] = unfinished
	}
	return o
}
