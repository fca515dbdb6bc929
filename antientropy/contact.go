package antientropy

import (
	"maps"
	"sync"
	"time"

	"github.com/starling-kv/starling/kv"
)

// Contact says which peers may have writes that this node missed while it was down, paused or disconnected.
type Contact struct {
	// Uncompared has the peers with which the node has not compared all shared partitions since it lost contact with them, and the
	// time of that loss. The time is zero for a restart.
	Uncompared map[kv.NodeID]time.Time
}

// pauseFactor times [Config.ShortInterval] is the gap between two runs of the scheduler that shows a pause of the process.
const pauseFactor = 2

// contactTracker maintains [Contact]. It is safe for concurrent use.
type contactTracker struct {
	mu          sync.Mutex
	peers       map[kv.NodeID]*peerContact
	lastRun     time.Time
	isRestarted bool // no peer has been compared since a restart
}

type peerContact struct {
	isConnected bool
	pending     map[uint16]bool // the partitions that are still to be compared
	// first and last are the earliest and the latest loss of contact since pending was empty. Only an exchange that began after the
	// latest one can have found all missed writes.
	first, last time.Time
}

func (p *peerContact) noteLoss(at time.Time, shares []sharedPartition) {
	if p.last = at; len(p.pending) == 0 {
		p.first = at
	}
	for _, s := range shares {
		p.pending[s.partition] = true
	}
}

// updateOwnership forgets the peers and partitions that this node no longer shares. New ones are left to rebalancing.
func (c *contactTracker) updateOwnership(ownership *ownershipMap) {
	c.mu.Lock()
	defer c.mu.Unlock()
	before := c.peers
	c.peers = make(map[kv.NodeID]*peerContact, len(ownership.peers))
	for _, n := range ownership.peers {
		p := before[n.id]
		if p == nil {
			if p = (&peerContact{pending: make(map[uint16]bool)}); c.isRestarted {
				p.noteLoss(time.Time{}, n.shares)
			}
		}
		maps.DeleteFunc(p.pending, func(partition uint16, _ bool) bool { _, isShared := findShare(n.shares, partition); return !isShared })
		c.peers[n.id] = p
	}
}

// noteRun records a run of the scheduler, and reports whether the process was paused before it.
func (c *contactTracker) noteRun(now time.Time, maxGap time.Duration, ownership *ownershipMap, connected func(kv.NodeID) bool) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	wasPaused := c.isOverdue(now, maxGap)
	for _, n := range ownership.peers {
		p, isConnected := c.peers[n.id], connected(n.id)
		if wasPaused {
			p.noteLoss(c.lastRun, n.shares)
			p.last = now
		} else if p.isConnected && !isConnected {
			p.noteLoss(now, n.shares)
		}
		p.isConnected = isConnected
	}
	c.lastRun = now
	return wasPaused
}

func (c *contactTracker) isOverdue(now time.Time, maxGap time.Duration) bool {
	return !c.lastRun.IsZero() && now.Sub(c.lastRun) > maxGap
}

// addExchange records the partitions in which an exchange has left this node with everything that the peer had.
func (c *contactTracker) addExchange(e *exchange, began time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	p := c.peers[e.peer]
	if p == nil || len(p.pending) == 0 || e.bucket != "" || began.Before(p.last) {
		return
	}
	for i, result := range e.results {
		if result <= resultRepaired {
			delete(p.pending, e.shares[i].partition)
		}
	}
	c.isRestarted = c.isRestarted && len(p.pending) > 0
}

// Contact returns the peers that may have writes that this node has missed.
func (x *Exchanger) Contact() Contact {
	c, out := &x.contact, Contact{Uncompared: make(map[kv.NodeID]time.Time)}
	peers := x.ownerships.forView(x.View()).peers
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, n := range peers {
		// After a start or a pause, a caller can get here before the scheduler has run.
		switch p := c.peers[n.id]; {
		case p != nil && len(p.pending) > 0:
			out.Uncompared[n.id] = p.first
		case (p == nil && c.isRestarted) || c.isOverdue(x.Now(), pauseFactor*x.ShortInterval):
			out.Uncompared[n.id] = c.lastRun
		}
	}
	return out
}
