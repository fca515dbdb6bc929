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
	interval, shortInterval time.Duration
	parallel                int
	seed                    uint64

	ownership  *ownershipMap
	peers      []*peerPlan // as in land
	suspects   []*suspectLeaf
	running    int // ordinary exchanges
	catchingUp int // those by which this node becomes whole
}

// peerPlan is what is due with one peer.
type peerPlan struct {
	peerShares

	connected bool
	// regular exchanges give way to requests, and take long on a busy node. Those by
	// which this node becomes whole have a pace of their own, so that they never wait
	// for the others.
	regular, catchUp backoffState

	due       time.Time // of the next exchange of all shares
	marks     []uint16  // rising: to be exchanged at once
	recheck   []uint16  // rising: to be looked at again
	recheckAt time.Time
	rechecks  int    // of looking again, in a row
	exchanges int    // how often it was compared with
	random    uint64 // its own, so that the order of events among peers does not matter
}

// backoffState is how exchanges of one kind with a peer follow one another.
type backoffState struct {
	running   bool
	failures  int       // in a row
	waits     int       // in a row, for a peer that copies from here first
	notBefore time.Time // while it fails, or waits
}

func (p *backoffState) isReady(now time.Time) bool { return !now.Before(p.notBefore) }

// isWaitingForPeer reports whether it was put off because the peer copies from this node first.
func (p *backoffState) isWaitingForPeer(now time.Time) bool { return p.waits > 0 && !p.isReady(now) }

// resetBackoff forgets failures.
func (p *backoffState) resetBackoff(now time.Time) { p.failures, p.waits, p.notBefore = 0, 0, now }

// addJitter returns a random time from three to five quarters of the one given.
func (p *peerPlan) addJitter(d time.Duration) time.Duration {
	p.random += 0x9e3779b97f4a7c15
	x := p.random // the finalizer of splitmix64 (Steele and others, 2014)
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	x ^= x >> 31
	return d - d/4 + time.Duration(x%uint64(d/2+1))
}

// suspectLeaf is a leaf of this disk that has lost records, and the owners from which
// it was not merged since.
type suspectLeaf struct {
	partition uint16
	leaf      uint8
	from      []kv.NodeID
}

// updateOwnership makes the schedule follow the layouts and reports whether they changed.
func (s *schedule) updateOwnership(now time.Time, ownership *ownershipMap) bool {
	if s.ownership != nil && s.ownership.digest == ownership.digest {
		return false
	}
	before := s.peers
	s.ownership, s.peers = ownership, nil
	for _, n := range ownership.peers {
		i := slices.IndexFunc(before, func(p *peerPlan) bool { return p.id == n.id })
		if i < 0 {
			s.peers = append(s.peers, &peerPlan{peerShares: n, random: s.seed ^ uint64(n.id)})
			continue
		}
		before[i].peerShares = n
		before[i].due = now.Add(before[i].addJitter(s.shortInterval))
		before[i].resetBackoff(now)
		s.peers = append(s.peers, before[i])
	}
	for _, d := range s.suspects {
		owners := ownership.ownersOf(d.partition)
		d.from = slices.DeleteFunc(d.from, func(id kv.NodeID) bool { return !slices.Contains(owners, id) })
	}
	return true
}

// planFor returns the peer's plan, nil if nothing is shared with it any more.
func (s *schedule) planFor(id kv.NodeID) *peerPlan {
	i, ok := s.ownership.findPeer(id)
	if !ok {
		return nil
	}
	return s.peers[i]
}

// markDivergent asks for an exchange of partitions as soon as the peer can be reached.
func (s *schedule) markDivergent(id kv.NodeID, partitions []uint16) {
	p := s.planFor(id)
	if p == nil {
		return
	}
	for _, s := range pickShares(p.shares, partitions) {
		p.marks = insertSorted(p.marks, s.partition)
	}
}

// addSuspect asks that the leaf be merged from every other owner.
func (s *schedule) addSuspect(self kv.NodeID, partition uint16, leaf uint8) {
	from := slices.DeleteFunc(slices.Clone(s.ownership.ownersOf(partition)), func(id kv.NodeID) bool { return id == self })
	s.suspects = append(s.suspects, &suspectLeaf{partition, leaf, from})
}

// takeRepairedSuspects forgets the doubts that are ended, and returns the leaves that
// nobody doubts any longer.
func (s *schedule) takeRepairedSuspects() []leafID {
	var over []leafID
	s.suspects = slices.DeleteFunc(s.suspects, func(d *suspectLeaf) bool {
		if len(d.from) == 0 {
			over = append(over, leafID{d.partition, d.leaf})
		}
		return len(d.from) == 0
	})
	return slices.DeleteFunc(over, func(id leafID) bool {
		return slices.ContainsFunc(s.suspects, func(d *suspectLeaf) bool { return d.partition == id.partition && d.leaf == id.leaf })
	})
}

// nextTasks returns the tasks to begin now, the most urgent first. sources says from
// which owners a partition has still to be merged.
func (s *schedule) nextTasks(now time.Time, connected func(kv.NodeID) bool, sources func(ownedPartition) []kv.NodeID) []task {
	for _, p := range s.peers {
		p.setConnected(now, connected(p.id), s.shortInterval)
	}
	wanted := s.assignSources(now, sources)
	byUrgency := slices.Clone(s.peers)
	slices.SortStableFunc(byUrgency, func(a, b *peerPlan) int {
		return cmp.Or(cmp.Compare(a.priorityRank(wanted), b.priorityRank(wanted)), a.due.Compare(b.due))
	})
	tasks, catchingUp := s.catchUpTasks(now, byUrgency, wanted)
	if catchingUp {
		return tasks // others would move the same records
	}
	for _, p := range byUrgency {
		if s.running >= s.parallel {
			break
		}
		if !p.connected || p.regular.running || !p.regular.isReady(now) {
			continue
		}
		if t, ok := s.taskFor(now, p); ok {
			p.regular.running = true
			s.running++
			tasks = append(tasks, t)
		}
	}
	return tasks
}

// catchUpTasks returns the tasks by which this node becomes whole, and whether a peer gives what
// is wanted, or does so once it has copied from here.
func (s *schedule) catchUpTasks(now time.Time, peers []*peerPlan, wanted map[kv.NodeID][]sharedPartition) (tasks []task, inProgress bool) {
	for _, p := range peers {
		shares := wanted[p.id]
		inProgress = inProgress || len(shares) > 0 && p.catchUp.failures == 0 || p.connected && p.catchUp.isWaitingForPeer(now)
		if len(shares) > 0 && !p.catchUp.running && s.catchingUp < s.parallel {
			p.catchUp.running = true
			s.catchingUp++
			tasks = append(tasks, task{peer: p.id, ownership: s.ownership, shares: shares, catchUp: true, suspects: s.suspectsFor(p.id, shares)})
		}
	}
	return tasks, inProgress
}

// setConnected notes whether the peer is connected. One that was away missed writes:
// it is met soon.
func (p *peerPlan) setConnected(now time.Time, connected bool, soon time.Duration) {
	if connected && !p.connected {
		p.due = now.Add(p.addJitter(soon))
		p.resetBackoff(now)
	}
	p.connected = connected
}

func (p *peerPlan) resetBackoff(now time.Time) {
	p.regular.resetBackoff(now)
	p.catchUp.resetBackoff(now)
}

// priorityRank orders peers: first whom this node needs to be whole, then marks.
func (p *peerPlan) priorityRank(wanted map[kv.NodeID][]sharedPartition) int {
	switch {
	case len(wanted[p.id]) > 0:
		return 0
	case len(p.marks) > 0:
		return 1
	}
	return 2
}

// assignSources returns what this node needs to become whole, by the peer to take it
// from: each partition from one source at a time, the first in the order of
// owners that can be reached.
func (s *schedule) assignSources(now time.Time, sources func(ownedPartition) []kv.NodeID) map[kv.NodeID][]sharedPartition {
	wanted := make(map[kv.NodeID][]sharedPartition) // looked up only, never walked
	for _, h := range s.ownership.owned {
		left := sources(h)
		for _, d := range s.suspects {
			if d.partition == h.partition {
				left = appendMissing(left, d.from)
			}
		}
		for _, id := range left {
			p := s.planFor(id)
			if p == nil || !p.connected || !p.catchUp.isReady(now) {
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
	t := task{peer: p.id, ownership: s.ownership}
	switch {
	case !now.Before(p.due):
		t.shares, p.due = p.shares, now.Add(p.addJitter(s.interval))
	case len(p.marks) > 0:
		t.shares = pickShares(p.shares, p.marks)
	case len(p.recheck) > 0 && !now.Before(p.recheckAt):
		t.shares, t.isRecheck = pickShares(p.shares, p.recheck), true
	}
	if len(t.shares) == 0 {
		return task{}, false
	}
	p.marks, p.recheck = nil, nil
	t.window = 1 + Window(p.exchanges%windowCount)
	p.exchanges++
	return t, true
}

func (s *schedule) suspectsFor(id kv.NodeID, shares []sharedPartition) []*suspectLeaf {
	var out []*suspectLeaf
	for _, d := range s.suspects {
		if _, ok := findShare(shares, d.partition); ok && slices.Contains(d.from, id) {
			out = append(out, d)
		}
	}
	return out
}

// isIdle reports whether nothing is due but the regular exchanges.
func (s *schedule) isIdle() bool {
	return s.running+s.catchingUp == 0 && len(s.suspects) == 0 && !slices.ContainsFunc(s.peers, func(p *peerPlan) bool {
		return !p.connected || p.regular.failures+p.catchUp.failures > 0 || len(p.marks) > 0 || len(p.recheck) > 0
	})
}

// finishTask notes how a task ended.
func (s *schedule) finishTask(now time.Time, o outcome) {
	if o.catchUp {
		s.catchingUp--
	} else {
		s.running--
	}
	p := s.planFor(o.peer)
	if p == nil {
		return
	}
	for _, d := range o.suspects {
		if i, ok := findShare(o.shares, d.partition); ok && o.results[i] <= resultRepaired {
			d.from = slices.DeleteFunc(d.from, func(id kv.NodeID) bool { return id == o.peer })
		}
	}
	if o.catchUp {
		p.catchUp.running = false
		p.finishCatchUp(now, s, o)
		return
	}
	p.regular.running = false
	unsettled := o.partitionsWith(resultRepaired, resultUnfinished)
	switch {
	case o.ownership.digest != s.ownership.digest: // all is compared soon, see survey
	case o.err != nil:
		p.regular.backOff(now, p.addJitter, s)
		for _, m := range unsettled {
			p.marks = insertSorted(p.marks, m)
		}
	case len(unsettled) == 0:
		p.regular.failures, p.rechecks = 0, 0
	default:
		p.regular.failures = 0
		p.scheduleRecheck(now, s, unsettled)
	}
}

// finishCatchUp notes how a task ended by which this node was to become whole.
func (p *peerPlan) finishCatchUp(now time.Time, s *schedule, o outcome) {
	switch {
	case o.ownership.digest != s.ownership.digest: // it may begin anew
	case errors.Is(o.err, ErrView): // the peer hears of the change in a moment
		p.catchUp.notBefore = now.Add(p.addJitter(s.shortInterval / 4))
	case o.err != nil || len(o.partitionsWith(resultUnfinished)) > 0:
		p.catchUp.backOff(now, p.addJitter, s) // its sources are asked about again
	default:
		p.catchUp.failures = 0
		if len(o.partitionsWith(resultSkipped)) == 0 {
			p.catchUp.waits = 0
			return
		}
		p.catchUp.notBefore = now.Add(p.addJitter(s.shortInterval >> max(2-p.catchUp.waits/4, 0)))
		p.catchUp.waits++
	}
}

// partitionsWith returns the partitions of one of the verdicts, rising.
func (o outcome) partitionsWith(results ...syncResult) []uint16 {
	var out []uint16
	for i, v := range o.results {
		if slices.Contains(results, v) {
			out = append(out, o.shares[i].partition)
		}
	}
	return out
}

// backOff puts off what is due with the peer, longer after each failure.
func (p *backoffState) backOff(now time.Time, jitter func(time.Duration) time.Duration, s *schedule) {
	p.notBefore = now.Add(jitter(min(s.shortInterval<<min(p.failures, 16), s.interval)))
	p.failures++
}

// scheduleRecheck has what was healed compared again soon, and less soon each time:
// until nothing differs, or until it is time for all shares anyway.
func (p *peerPlan) scheduleRecheck(now time.Time, s *schedule, partitions []uint16) {
	wait := s.shortInterval << min(p.rechecks, 16)
	if wait >= s.interval {
		p.rechecks = 0
		return
	}
	p.rechecks++
	p.recheck, p.recheckAt = partitions, now.Add(p.addJitter(wait))
}

// insertSorted adds a partition to a rising list that may hold it.
func insertSorted(list []uint16, partition uint16) []uint16 {
	i, ok := slices.BinarySearch(list, partition)
	if ok {
		return list
	}
	return slices.Insert(list, i, partition)
}

// pickShares returns the shares of the partitions; both are rising.
func pickShares(shares []sharedPartition, partitions []uint16) []sharedPartition {
	out := make([]sharedPartition, 0, len(partitions))
	for _, partition := range partitions {
		if i, ok := findShare(shares, partition); ok {
			out = append(out, shares[i])
		}
	}
	return out
}

// appendMissing returns list and those ids of more that list does not have. It never changes list.
func appendMissing(list, more []kv.NodeID) []kv.NodeID {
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
	peer          kv.NodeID
	ownership     *ownershipMap // of the view under which they are shared
	shares        []sharedPartition
	catchUp       bool           // see exchange
	knownToDiffer bool           // the shares are known to differ
	isRecheck     bool           // it looks whether what was healed is
	window        Window         // what it looks through
	suspects      []*suspectLeaf // the doubts that it ends, as far as this peer goes
}

// outcome is how a task ended.
type outcome struct {
	task

	results []syncResult // of the shares
	err     error
}

// shareIndex returns the place of a partition among the shares.
func (o outcome) shareIndex(partition uint16) int {
	i, _ := findShare(o.shares, partition)
	return i
}

// sortOrder orders outcomes of one peer that come together.
func (o outcome) sortOrder() int {
	if o.catchUp {
		return 0
	}
	return 1
}

func newOutcome(t task) outcome {
	o := outcome{task: t, results: make([]syncResult, len(t.shares))}
	for i := range o.results {
		o.results[i] = resultUnfinished
	}
	return o
}
