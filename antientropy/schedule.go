package antientropy

import (
	"cmp"
	"errors"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/base/splitmix"
	"github.com/starling-kv/starling/kv"
)

// schedule decides which partitions to exchange with which peer, and when. It performs no I/O: the caller
// passes in the time and the state of the peers. It is not safe for concurrent use.
type schedule struct {
	interval, shortInterval time.Duration
	parallel                int
	seed                    uint64
	suspended               bool // see [Config.Suspended]

	ownership  *ownershipMap
	peers      []*peerPlan // in the same order as ownership.peers
	distances  distances
	suspects   []*suspectLeaf
	running    int // number of routine anti-entropy tasks in progress
	catchingUp int // number of tasks in progress that fetch missing data, after data loss or for rebalancing
}

// peerPlan is the scheduling state for one peer.
type peerPlan struct {
	peerShares

	connected bool
	// Routine anti-entropy and catching up on missing data are scheduled separately. Routine exchanges yield
	// to client requests and can be slow on a busy node, and catching up must not wait for them.
	regular, catchUp backoffState

	due       time.Time // time of the next periodic exchange of all partitions that both nodes replicate
	marks     []uint16  // partitions in which the peer has missed writes, to be repaired immediately; in ascending order
	recheck   []uint16  // partitions to compare again at recheckAt, in ascending order
	recheckAt time.Time
	rechecks  int // number of consecutive follow-up comparisons after a repair; each one doubles the delay before the next
	exchanges int // number of routine exchanges started with this peer; selects the [Window] for the next one
	// random is the state of the random generator for jitter. Each peer has its own, so that the order of
	// events across peers does not affect it.
	random uint64
}

// backoffState controls when the next exchange of one kind, regular or catch-up, may start with a peer.
type backoffState struct {
	running   bool
	failures  int       // number of consecutive failures
	waits     int       // number of consecutive exchanges that were postponed because the peer is copying from this node
	notBefore time.Time // earliest start of the next exchange; set when an exchange fails or is postponed
}

func (p *backoffState) isReady(now time.Time) bool { return !now.Before(p.notBefore) }

// isWaitingForPeer reports whether the next exchange is postponed because the peer is copying from this node
// first.
func (p *backoffState) isWaitingForPeer(now time.Time) bool { return p.waits > 0 && !p.isReady(now) }

// resetBackoff resets the backoff counters, so that the next exchange with the peer may start immediately.
func (p *backoffState) resetBackoff(now time.Time) { p.failures, p.waits, p.notBefore = 0, 0, now }

// addJitter returns a random duration between 75% and 125% of d.
func (p *peerPlan) addJitter(d time.Duration) time.Duration {
	x := splitmix.Hash(p.random)
	p.random += splitmix.Increment
	return d - d/4 + time.Duration(x%uint64(d/2+1))
}

// suspectLeaf is a local Merkle leaf that has lost records, together with the replicas that this node must
// still fetch the leaf from.
type suspectLeaf struct {
	partition uint16
	leaf      uint8
	from      []kv.NodeID
}

// updateOwnership adapts the schedule to the partitions and peers in ownership. It reports whether they have
// changed.
func (s *schedule) updateOwnership(now time.Time, ownership *ownershipMap) bool {
	if s.ownership != nil && s.ownership.digest == ownership.digest {
		return false
	}
	before := s.peers
	s.ownership, s.peers, s.distances = ownership, nil, make(distances)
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

// updateDistances records the round-trip times by which sources are ordered. A known time does not change while data is being
// copied, because a partition would then be assigned to a second source and transferred twice.
func (s *schedule) updateDistances(roundTrip func(kv.NodeID) time.Duration) {
	for _, p := range s.peers {
		if s.catchingUp == 0 || s.distances[p.id] == 0 {
			s.distances[p.id] = roundTrip(p.id)
		}
	}
}

// planFor returns the plan for a peer, or nil if this node shares no partition with it.
func (s *schedule) planFor(id kv.NodeID) *peerPlan {
	i, ok := s.ownership.findPeer(id)
	if !ok {
		return nil
	}
	return s.peers[i]
}

// markDivergent schedules an exchange of the given partitions as soon as the peer is reachable.
func (s *schedule) markDivergent(id kv.NodeID, partitions []uint16) {
	p := s.planFor(id)
	if p == nil {
		return
	}
	for _, s := range pickShares(p.shares, partitions) {
		p.marks = insertSorted(p.marks, s.partition)
	}
}

// addSuspect schedules the repair of a Merkle leaf that has lost records, by merging it from every other
// replica.
func (s *schedule) addSuspect(self kv.NodeID, partition uint16, leaf uint8) {
	from := slices.DeleteFunc(slices.Clone(s.ownership.ownersOf(partition)), func(id kv.NodeID) bool { return id == self })
	s.suspects = append(s.suspects, &suspectLeaf{partition, leaf, from})
}

// takeRepairedSuspects removes and returns the damaged Merkle leaves that have now been merged from all other
// replicas. It omits a leaf in which more damage was reported meanwhile, because that leaf needs another
// repair.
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

// nextTasks returns the tasks to start now, most urgent first. It calls sources(p) to find the replicas from
// which this node must still copy partition p.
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
		// This node is copying missing data from its peers. Periodic anti-entropy would transfer the same
		// records, so postpone it.
		return tasks
	}
	for _, p := range byUrgency {
		if s.suspended || s.running >= s.parallel {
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

// catchUpTasks returns the tasks to start now in order to fetch the data that this node is missing. The
// result inProgress tells the caller to postpone periodic anti-entropy. It is true in two cases:
//
//   - This node needs data from some peer, and its latest attempt to fetch that data has not failed.
//   - This node is waiting for a peer to finish copying from it first.
func (s *schedule) catchUpTasks(now time.Time, peers []*peerPlan, wanted map[kv.NodeID][]sharedPartition) (tasks []task, inProgress bool) {
	for _, p := range peers {
		shares := wanted[p.id]
		inProgress = inProgress || len(shares) > 0 && p.catchUp.failures == 0 || p.connected && p.catchUp.isWaitingForPeer(now)
		if len(shares) > 0 && !p.catchUp.running && s.catchingUp < s.parallel {
			p.catchUp.running = true
			s.catchingUp++
			suspects := s.suspectsFor(p.id, shares)
			tasks = append(tasks, task{purpose: forSurvey, peer: p.id, ownership: s.ownership, shares: shares, suspects: suspects})
		}
	}
	return tasks, inProgress
}

// setConnected records whether the peer is connected. A peer that reconnects has missed writes, so its next
// exchange is scheduled soon.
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

// priorityRank returns the peer's priority, where lower is more urgent. Peers that have data which this node
// is missing come first, then peers that are known to have missed writes.
func (p *peerPlan) priorityRank(wanted map[kv.NodeID][]sharedPartition) int {
	switch {
	case len(wanted[p.id]) > 0:
		return 0
	case len(p.marks) > 0:
		return 1
	}
	return 2
}

// assignSources returns the partitions in which this node is missing data, grouped by the peer to pull them
// from. Each partition is pulled from one peer at a time: the first replica that has yet to be merged, is
// reachable, and is not in backoff.
func (s *schedule) assignSources(now time.Time, sources func(ownedPartition) []kv.NodeID) map[kv.NodeID][]sharedPartition {
	wanted := make(map[kv.NodeID][]sharedPartition) // never iterated, so map order cannot affect the schedule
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

// taskFor returns the routine anti-entropy task that is due with a peer, if there is one.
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

// isIdle reports whether no task is running, all peers are connected, and only the periodic exchanges are
// scheduled.
func (s *schedule) isIdle() bool {
	return s.running+s.catchingUp == 0 && len(s.suspects) == 0 && !slices.ContainsFunc(s.peers, func(p *peerPlan) bool {
		return !p.connected || p.regular.failures+p.catchUp.failures > 0 || len(p.marks) > 0 || len(p.recheck) > 0
	})
}

// finishTask updates the schedule with the outcome of a task.
func (s *schedule) finishTask(now time.Time, o outcome) {
	if o.isCatchUp() {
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
	if o.isCatchUp() {
		p.catchUp.running = false
		p.finishCatchUp(now, s, o)
		return
	}
	p.regular.running = false
	unsettled := o.partitionsWith(resultRepaired, resultUnfinished)
	switch {
	// the ring layouts changed during the task, so ignore its results; updateOwnership has already scheduled
	// a full exchange
	case o.ownership.digest != s.ownership.digest:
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

// finishCatchUp updates the backoff state for a peer after a task that pulled missing data from it.
func (p *peerPlan) finishCatchUp(now time.Time, s *schedule, o outcome) {
	switch {
	case o.ownership.digest != s.ownership.digest: // the task ran under outdated ring layouts, so do not back off
	case errors.Is(o.err, ErrView): // the two nodes disagree about the ring layouts, which lasts only briefly
		p.catchUp.notBefore = now.Add(p.addJitter(s.shortInterval / 4))
	case o.err != nil || len(o.partitionsWith(resultUnfinished)) > 0:
		p.catchUp.backOff(now, p.addJitter, s) // back off; the unfinished partitions may then be pulled from another replica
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

// partitionsWith returns, in ascending order, the partitions that have one of the given results.
func (o outcome) partitionsWith(results ...syncResult) []uint16 {
	var out []uint16
	for i, v := range o.results {
		if slices.Contains(results, v) {
			out = append(out, o.shares[i].partition)
		}
	}
	return out
}

// backOff delays the next exchange after a failure. The delay doubles with each consecutive failure, up to
// the regular interval.
func (p *backoffState) backOff(now time.Time, jitter func(time.Duration) time.Duration, s *schedule) {
	p.notBefore = now.Add(jitter(min(s.shortInterval<<min(p.failures, 16), s.interval)))
	p.failures++
}

// scheduleRecheck schedules another comparison of partitions that were just repaired or left unfinished. The
// delay doubles with each consecutive recheck. Rechecks stop when nothing differs, or when the delay reaches
// the regular interval.
func (p *peerPlan) scheduleRecheck(now time.Time, s *schedule, partitions []uint16) {
	wait := s.shortInterval << min(p.rechecks, 16)
	if wait >= s.interval {
		p.rechecks = 0
		return
	}
	p.rechecks++
	p.recheck, p.recheckAt = partitions, now.Add(p.addJitter(wait))
}

// insertSorted inserts partition into the sorted list, unless it is already there.
func insertSorted(list []uint16, partition uint16) []uint16 {
	i, ok := slices.BinarySearch(list, partition)
	if ok {
		return list
	}
	return slices.Insert(list, i, partition)
}

// pickShares returns the elements of shares that belong to the given partitions. Both slices must be sorted.
func pickShares(shares []sharedPartition, partitions []uint16) []sharedPartition {
	out := make([]sharedPartition, 0, len(partitions))
	for _, partition := range partitions {
		if i, ok := findShare(shares, partition); ok {
			out = append(out, shares[i])
		}
	}
	return out
}

// appendMissing returns list, followed by the IDs in more that list does not contain. It never modifies list.
func appendMissing(list, more []kv.NodeID) []kv.NodeID {
	list = slices.Clip(list)
	for _, id := range more {
		if !slices.Contains(list, id) {
			list = append(list, id)
		}
	}
	return list
}

// task describes the partitions to exchange with one peer. It runs as one or more exchanges.
type task struct {
	purpose

	peer      kv.NodeID
	ownership *ownershipMap // the ownership map from which the task's partitions were chosen
	shares    []sharedPartition
	isRecheck bool           // the task verifies an earlier repair
	window    Window         // which bits of the Merkle hashes to compare
	suspects  []*suspectLeaf // Merkle leaves that have lost records, which this task repairs from the peer
}

// outcome is a finished task, with its error and its result for each partition.
type outcome struct {
	task

	results []syncResult // the result for each partition in shares
	err     error
}

// shareIndex returns the index of partition in o.shares.
func (o outcome) shareIndex(partition uint16) int {
	i, _ := findShare(o.shares, partition)
	return i
}

// sortOrder orders tasks with the same peer that finish at the same time, so that they are processed
// deterministically. Catch-up tasks come first.
func (o outcome) sortOrder() int {
	if o.isCatchUp() {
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
