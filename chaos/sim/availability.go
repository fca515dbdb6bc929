package sim

import (
	"cmp"
	"math/bits"
	"slices"
	"time"

	"github.com/starling-kv/starling/chaos/sim/check"
	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/chaos/sim/virtual"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/session"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// nodeSet is a bit mask of machine indexes.
type nodeSet uint64

func (s nodeSet) has(index int) bool { return s>>index&1 == 1 }

func (s nodeSet) count() int { return bits.OnesCount64(uint64(s)) }

// conditions records what has held during the whole of one attempt. Its sets only shrink.
type conditions struct {
	entry   *machine // the node that has received the request
	view    ring.View
	timeout time.Duration

	members, serving, inSync nodeSet
	links                    []nodeSet // by machine, the nodes that its messages reach in time
	isRebalancing            bool
	// needed are the replicas that count as indispensable, because the attempt also needs their quorum for another n than its own.
	needed nodeSet
}

// roundTripsPerRequest is how many round trips must fit into a request's timeout for a link to count as working. A request may be
// forwarded, connect, read twice and write, and it spends a part of its time waiting for silent nodes.
const roundTripsPerRequest = 8

// sessionDelay is how long a restarted node may refuse sessions, because other nodes may still rely on its previous process.
const sessionDelay = session.MarkLifetime + time.Second

// trackConditions starts to record the conditions of an attempt at the machine m.
func (w *world) trackConditions(m *machine, op plan.Op) *conditions {
	c := &conditions{entry: m, timeout: cmp.Or(op.Timeout, defaultTimeout)}
	c.view, _ = m.process.KnownLayouts()
	for _, o := range w.machines {
		if isMember(c.view, o.id) {
			c.members |= 1 << o.index
		}
	}
	c.serving, c.inSync, c.links = c.members, c.members, slices.Repeat([]nodeSet{c.members}, len(w.machines))
	for _, o := range w.machines {
		if op.InSession && o.starts > 1 && w.sched.Now() < o.startedAt+sessionDelay {
			c.serving &^= 1 << o.index
		}
	}
	c.isRebalancing = w.isRebalancing(c.view)
	w.tracked = append(w.tracked, c)
	w.updateConditions()
	return c
}

// isRebalancing reports whether data is moving to other replicas, or a running node has another layout than the given view.
func (w *world) isRebalancing(view ring.View) bool {
	return slices.ContainsFunc(w.machines, func(m *machine) bool {
		if m.process == nil || !isMember(view, m.id) {
			return false
		}
		own, prospect := m.process.KnownLayouts()
		return own.Digest() != view.Digest() || len(own.Ahead(prospect).Active()) > 1 || len(own.Newest().Absent()) > 0 ||
			m.hasMixedN() || m.isRemoved()
	})
}

// pollConditions notices the changes that nodes make by themselves, such as detecting data loss. Injected faults are noted immediately.
func (w *world) pollConditions() {
	if len(w.tracked) > 0 && w.sched.Now() >= w.nextPoll {
		w.nextPoll = w.sched.Now() + 20*time.Millisecond
		w.updateConditions()
	}
}

// updateConditions removes the nodes and links that do not work now from the conditions of all attempts in progress.
func (w *world) updateConditions() {
	if len(w.tracked) == 0 {
		return
	}
	for _, m := range w.machines {
		w.worstClock = max(w.worstClock, time.Until(m.clock.now()).Abs())
		isServing, isInSync := m.isServing(), m.isInSync()
		for _, c := range w.tracked {
			if !isServing {
				c.serving &^= 1 << m.index
			}
			if !isInSync {
				c.inSync &^= 1 << m.index
			}
		}
		w.updateLinks(m)
	}
}

func (w *world) updateLinks(from *machine) {
	for _, to := range w.machines {
		delay, isReliable := w.net.LongestDelay(virtual.Link{From: from.id, To: to.id})
		for _, c := range w.tracked {
			if to != from && (!isReliable || 2*delay*roundTripsPerRequest > c.timeout) {
				c.links[from.index] &^= 1 << to.index
			}
		}
	}
}

// isServing reports whether the node is running on a working disk, and has been admitted to the cluster since its start.
func (m *machine) isServing() bool {
	_, isPaused := m.w.net.PausedUntil(m.id)
	hasTwin := m.replaced != nil && m.replaced.process != nil
	return m.process != nil && !isPaused && !hasTwin && m.w.sched.Now() >= m.diskFaultUntil && m.process.IsAdmitted() && !m.hasDiskFailure()
}

// isConnected reports whether all the given nodes have reached each other.
func (c *conditions) isConnected(nodes nodeSet) bool {
	for i, reached := range c.links {
		if nodes.has(i) && nodes&^reached != 0 {
			return false
		}
	}
	return true
}

// satisfies reports whether the entry node has belonged to a connected set of nodes with which the demand must succeed. Only the
// nodes in scope count toward the quorum.
func (c *conditions) satisfies(d check.Demand, replicas, scope nodeSet) bool {
	for nodes := c.serving; nodes != 0; nodes = (nodes - 1) & c.serving {
		reached := nodes & scope & replicas
		reach := check.Reach{Replicas: reached.count(), InSync: (reached & c.inSync).count(), Fallbacks: (nodes & scope &^ replicas).count()}
		if nodes.has(c.entry.index) && c.needed&^(nodes&c.inSync) == 0 && check.MustSucceed(d, reach) && c.isConnected(nodes) {
			return true
		}
	}
	return false
}

// reachesAcknowledged reports whether a replica that has acknowledged o was connected to every node that the entry node has reached.
// Any of those nodes may have coordinated the attempt.
func (c *conditions) reachesAcknowledged(o *check.Operation) bool {
	nodes := c.links[c.entry.index] & c.serving
	return c.isConnected(nodes) && slices.ContainsFunc(c.entry.w.machines, func(m *machine) bool {
		return nodes.has(m.index) && slices.Contains(o.Acked, m.name) && o.Fallbacks[m.name] == ""
	})
}

// findReplicas returns the first n replicas of a key.
func (c *conditions) findReplicas(key kv.Key, n int) (replicas nodeSet) {
	layout := c.view.Newest()
	owners := layout.Owners(layout.Partition(key.Hash()))
	for _, id := range owners[:min(n, len(owners))] {
		replicas |= 1 << (id - 1)
	}
	return replicas
}

// mustSucceed reports whether the cluster had to serve the attempt, which has just ended.
func (a *attempt) mustSucceed(c *conditions) bool {
	w, o := a.client.w, a.op
	if o.BucketDefaults && w.plan.Mix == nil { // the operation names the largest n that its bucket may get later
		o = new(*o)
		o.N = min(o.N, 3)
	}
	replicas := c.findReplicas(a.put.Key, o.N)
	isResized := slices.ContainsFunc(w.plan.Faults, func(f plan.Fault) bool { return f.Kind == plan.ChangeN && w.zero+f.At <= w.sched.Now() })
	if !w.history.IsCovered(o) || isResized || replicas.count() < o.N || c.isRebalancing || w.isRebalancing(c.view) {
		return false
	}
	d := w.history.DescribeDemand(o)
	c.needed = c.findReplicas(a.put.Key, w.findOtherN(o))
	if o.ZoneQuorum == (coordinator.Count{}) {
		// A change of a TTL first reads the key.
		canRead := o.Kind != plan.Expire || c.satisfies(check.Demand{Access: check.Reads, Quorum: o.R}, replicas, c.members)
		return canRead && c.satisfies(d, replicas, c.members)
	}
	return !slices.ContainsFunc(w.listQuorumZones(o.ZoneQuorum, c.entry), func(zone nodeSet) bool {
		d.N = (replicas & zone).count()
		d.Quorum = d.N/2 + 1
		return !c.satisfies(d, replicas, zone)
	})
}

// findOtherN returns the largest n besides its own for which an operation may need a quorum, or 0 if there is none.
func (w *world) findOtherN(o *check.Operation) int {
	n := min(3, w.plan.Nodes)
	if w.plan.Mix != nil {
		n = w.plan.Mix.Bucket.N
	}
	isSmallWrite := func(op plan.Op) bool {
		return op.N < n && !op.BucketDefaults && op.Kind != plan.Read && op.Kind != plan.Query
	}
	switch {
	case o.N > n, isSmallWrite(o.Op):
		return n
	case slices.ContainsFunc(w.plan.Ops, isSmallWrite):
		return o.N - 1
	}
	return 0
}

// listQuorumZones returns the zones in which a request to the entry node needs a majority.
func (w *world) listQuorumZones(quorum coordinator.Count, entry *machine) []nodeSet {
	zones := make([]nodeSet, w.plan.Zones)
	for i := range w.plan.Nodes {
		zones[i%len(zones)] |= 1 << i
	}
	if quorum == coordinator.LocalQuorum {
		return []nodeSet{zones[entry.index%len(zones)]}
	}
	return zones
}

// mayIDHaveExpired reports whether the attempt's write ID is too far from a node's time, or a busy key may have forgotten it. A write
// without an ID gets one from the node that forwards it.
func (a *attempt) mayIDHaveExpired() bool {
	w, o := a.client.w, a.op
	distance := max(o.ClockError, w.sched.Now()-o.BeginTime-o.ClockError) + 2*w.worstClock + plan.Tick
	return o.MayBeApplied() && (distance > message.WriteIDWindow || w.history.MayHaveForgottenID(o, a.isMarkedFirst()))
}

// checkAvailability reports a violation if the attempt has ended with an error although it had to succeed.
func (a *attempt) checkAvailability(code kv.Code, err error) {
	w, o, c := a.client.w, a.op, a.conditions
	if c == nil {
		return
	}
	w.updateConditions()
	w.tracked, a.conditions = without(w.tracked, c), nil
	search := check.Demand{Access: check.Reads, Quorum: o.N/2 + 1}
	if o.Kind == plan.Write && o.HasWriteID {
		search.Quorum = o.N
	}
	if c.satisfies(search, c.findReplicas(a.put.Key, o.N), c.members) {
		o.CutOffAttempts--
	}
	isRequired := a.mustSucceed(c) && !a.mayIDHaveExpired()
	w.coverage.All.count(isRequired)
	if c.serving&c.inSync != c.members || !c.isConnected(c.members) {
		w.coverage.Faulty.count(isRequired)
	}
	isReply := (code == kv.CodePrecondition && !a.put.Condition.IsZero()) || (code == kv.CodeNotFound && o.Kind == plan.Expire)
	if isRequired && err != nil && !isReply {
		w.violatef("refusal", "%s refused try %d of #%d, which had enough reachable nodes: %v", c.entry.name, a.tries, o.ID, err)
	}
}

// Coverage says how many attempts the checker of refusals has required to succeed.
type Coverage struct {
	All    Share // the attempts that reached a running node
	Faulty Share // those of them during which a member was unreachable or catching up
}

// Share counts attempts, and those of them that had to succeed.
type Share struct{ Attempts, Required int }

func (s *Share) count(isRequired bool) {
	s.Attempts++
	if isRequired {
		s.Required++
	}
}
