package antientropy

import (
	"sync"
	"time"

	"github.com/starling-kv/starling/kv"
)

// Stats holds the counters of the exchanges that this node has initiated since it started.
type Stats struct {
	Exchanges uint64 // completed comparisons of one partition with one peer
	Clean     uint64 // completed comparisons that found no difference
	Postponed uint64 // comparisons that were aborted and will be retried
	// KeysDiffer counts the keys that differed, excluding writes in flight. KeysRepaired counts how many of
	// those keys were made equal on both nodes.
	KeysDiffer, KeysRepaired uint64
	// StreamedRecords and StreamedBytes count the data that was pulled as whole leaves.
	StreamedRecords, StreamedBytes uint64
	// ComparedBytes is the total size of comparison requests and replies. It does not include transferred
	// records.
	ComparedBytes uint64
	// OldestClean is the oldest time at which a partition was last found equal with a peer, over all pairs of
	// partition and peer. A pair that was never found equal counts from when this node began to track it.
	// OldestClean is zero if this node shares no partition.
	OldestClean time.Time
	// CatchUp reports the progress of catching up after data loss or during rebalancing.
	CatchUp CatchUp
	Scrub   ScrubStats
}

// CatchUp reports a node's progress in merging its partitions from the other replicas. Nothing is pending if
// Done equals Partitions.
type CatchUp struct {
	Partitions int // number of partitions that this node owns
	Done       int // number of owned partitions with no pending merge
	// Records and Bytes count the data that catch-up exchanges have streamed since the node started.
	Records, Bytes uint64
}

// ScrubStats holds the counters of the scrub of the local disk.
type ScrubStats struct {
	Leaves  uint64 // number of Merkle leaves checked
	Damaged uint64 // number of checks that found a damaged leaf
	// Values counts the external values checked, ValuesLost those that were damaged or missing, and
	// ValuesRepaired those that were fetched from another replica.
	Values, ValuesLost, ValuesRepaired uint64
}

// statsCollector accumulates [Stats]. It is safe for concurrent use.
type statsCollector struct {
	mu    sync.Mutex
	stats Stats
	clean map[peerPartition]time.Time
}

// peerPartition identifies a partition that this node shares with a particular peer.
type peerPartition struct {
	peer      kv.NodeID
	partition uint16
}

// addExchange adds the counters of a finished or failed exchange that started at began.
func (c *statsCollector) addExchange(e *exchange, began time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	s := &c.stats
	s.KeysDiffer += e.stats.differ
	s.KeysRepaired += e.stats.repaired
	s.StreamedRecords += e.stats.records
	s.StreamedBytes += e.stats.bytes
	s.ComparedBytes += e.stats.comparedBytes
	if e.catchUp {
		s.CatchUp.Records += e.stats.records
		s.CatchUp.Bytes += e.stats.bytes
	}
	for i, v := range e.results {
		switch {
		case v == resultUnfinished:
			s.Postponed++
			continue
		case v == resultEqual && !e.catchUp: // a catch-up exchange does not check whether the peer lacks records
			s.Clean++
			if p := (peerPartition{e.peer, e.shares[i].partition}); !c.clean[p].IsZero() { // the partition is still shared
				c.clean[p] = began
			}
		}
		s.Exchanges++
	}
}

// setCatchUpProgress records how many partitions this node owns, and how many of them have pending merges.
func (c *statsCollector) setCatchUpProgress(owned, behind int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.stats.CatchUp.Partitions, c.stats.CatchUp.Done = owned, owned-behind
}

func (c *statsCollector) addScrubbedLeaf(damaged bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.stats.Scrub.Leaves++
	if damaged {
		c.stats.Scrub.Damaged++
	}
}

func (c *statsCollector) addScrubbedValues(checked, lost, repaired int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.stats.Scrub.Values += uint64(checked)
	c.stats.Scrub.ValuesLost += uint64(lost)
	c.stats.Scrub.ValuesRepaired += uint64(repaired)
}

// updateOwnership stops tracking the pairs of peer and partition that are not in ownership, and starts
// tracking the new pairs at now.
func (c *statsCollector) updateOwnership(now time.Time, ownership *ownershipMap) {
	c.mu.Lock()
	defer c.mu.Unlock()
	clean := make(map[peerPartition]time.Time)
	for _, n := range ownership.peers {
		for _, s := range n.shares {
			p := peerPartition{n.id, s.partition}
			clean[p] = now
			if at, ok := c.clean[p]; ok {
				clean[p] = at
			}
		}
	}
	c.clean = clean
}

// Stats returns a snapshot of the counters.
func (x *Exchanger) Stats() Stats {
	c := &x.collector
	c.mu.Lock()
	defer c.mu.Unlock()
	s := c.stats
	for _, at := range c.clean { // finds the minimum, so the iteration order does not matter
		if s.OldestClean.IsZero() || at.Before(s.OldestClean) {
			s.OldestClean = at
		}
	}
	return s
}
