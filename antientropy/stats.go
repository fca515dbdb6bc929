package antientropy

import (
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/internal/diagnostics/repairlog"
	"github.com/starling-kv/starling/kv"
)

// Stats holds the counters of the exchanges that this node has initiated since it started.
type Stats struct {
	Exchanges uint64 // completed comparisons of one partition with one peer
	Clean     uint64 // completed comparisons that found no difference
	Postponed uint64 // comparisons that were aborted and will be retried
	// KeysDiffer counts the keys that differed, excluding writes in flight. KeysRepaired counts how many of
	// those keys were made equal on both nodes. Both include the missing keys that were pulled in bulk, except for rebalancing.
	KeysDiffer, KeysRepaired uint64
	// StreamedRecords and StreamedBytes count the data that was pulled in bulk, as whole Merkle leaves.
	StreamedRecords, StreamedBytes uint64
	// ComparedBytes is the total size of comparison requests and replies. It does not include transferred
	// records.
	ComparedBytes uint64
	// OldestClean shows how far anti-entropy is behind. Every partition of this node has been found equal to
	// each of its other replicas at this time or later. For a partition and replica that have never matched,
	// the time at which the node began to track them is used. OldestClean is zero if this node shares no
	// partition.
	OldestClean time.Time
	// Unmatched counts the pairs of a partition and a replica that have never matched. Unless it is zero, OldestClean does not
	// prove that the replicas were ever equal.
	Unmatched int
	// CatchUp reports the progress of catching up after data loss or during rebalancing.
	CatchUp CatchUp
	Scrub   ScrubStats
}

// CatchUp reports a node's progress in merging its partitions from the other replicas. Nothing is pending if
// Done equals Partitions.
type CatchUp struct {
	Partitions int // number of partitions that this node owns
	Done       int // number of owned partitions that need no more data from other replicas
	// Records and Bytes count the data fetched in bulk for catching up since the node started.
	Records, Bytes uint64
}

// ScrubStats holds the counters of the scrub of the local disk.
type ScrubStats struct {
	Leaves  uint64 // number of Merkle leaves checked
	Damaged uint64 // number of checks that found a damaged leaf
	// Values counts the checked values that are stored outside their records. ValuesLost counts those that
	// were damaged or missing, and ValuesRepaired those that were then fetched from another replica.
	Values, ValuesLost, ValuesRepaired uint64
}

// statsCollector accumulates [Stats]. It is safe for concurrent use.
type statsCollector struct {
	rebalanced atomic.Uint64 // see [MergeStatus.Fetched]

	mu    sync.Mutex
	stats Stats
	clean map[peerPartition]lastMatch
}

// lastMatch says when two replicas of a partition were last found equal.
type lastMatch struct {
	at      time.Time // if they have never matched, the time at which the node began to track them
	matched bool
}

// peerPartition identifies a partition that this node shares with a particular peer.
type peerPartition struct {
	peer      kv.NodeID
	partition uint16
}

// addExchange adds the counters of a finished or failed exchange to the totals. The argument began is its
// start time.
func (c *statsCollector) addExchange(e *exchange, began time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	s := &c.stats
	s.KeysDiffer += e.stats.differ
	s.KeysRepaired += e.stats.repaired
	s.ComparedBytes += e.stats.comparedBytes
	for i, v := range e.results {
		switch {
		case v == resultUnfinished:
			s.Postponed++
			continue
		case v == resultEqual && !e.isCatchUp(): // a catch-up exchange only pulls, so it cannot prove that the two replicas are equal
			s.Clean++
			// skip a partition that the two nodes no longer both replicate
			if p := (peerPartition{e.peer, e.shares[i].partition}); !c.clean[p].at.IsZero() {
				c.clean[p] = lastMatch{at: began, matched: true}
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

// updateOwnership adapts the statistics to a new ring layout. They track, for each peer and shared partition,
// when the two replicas were last found equal. Pairs that no longer exist are dropped, and new pairs start at
// the current time.
func (c *statsCollector) updateOwnership(now time.Time, ownership *ownershipMap) {
	c.mu.Lock()
	defer c.mu.Unlock()
	clean := make(map[peerPartition]lastMatch)
	for _, n := range ownership.peers {
		for _, s := range n.shares {
			p := peerPartition{n.id, s.partition}
			clean[p] = lastMatch{at: now}
			if last, ok := c.clean[p]; ok {
				clean[p] = last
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
	for _, last := range c.clean { // finds a minimum and a count, so the iteration order does not matter
		if s.OldestClean.IsZero() || last.at.Before(s.OldestClean) {
			s.OldestClean = last.at
		}
		if !last.matched {
			s.Unmatched++
		}
	}
	return s
}

// addStreamed counts one bulk transfer. The counters do not wait for the end of the exchange, which can take long.
func (c *statsCollector) addStreamed(got exchangeStats, catchUp bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.stats.KeysDiffer += got.bulkRepaired
	c.stats.KeysRepaired += got.bulkRepaired
	c.stats.StreamedRecords += got.records
	c.stats.StreamedBytes += got.bytes
	if catchUp {
		c.stats.CatchUp.Records += got.records
		c.stats.CatchUp.Bytes += got.bytes
	}
}

// addToRepairLog records a finished or failed exchange, if it transferred keys or proved that the replicas are equal.
func (e *exchange) addToRepairLog(took time.Duration) {
	isIdle := !e.isCatchUp() && !slices.ContainsFunc(e.results, func(r syncResult) bool { return r != resultEqual })
	if e.stats.sent+e.stats.received == 0 && !isIdle {
		return
	}
	entry := repairlog.Entry{
		Kind: repairlog.AntiEntropy, Partitions: len(e.shares), Hashes: e.stats.hashes, Sent: e.stats.sent, Received: e.stats.received,
	}
	switch {
	case e.purpose == forOperator:
		entry.Reason = repairlog.Manual
	case slices.ContainsFunc(e.shares, func(s sharedPartition) bool { return e.isRebalancing(s.partition) }):
		entry.Reason = repairlog.Rebalancing
	case e.isCatchUp():
		entry.Reason = repairlog.CatchUp
	}
	e.RepairLog.Add(entry, took, e.peer)
}
