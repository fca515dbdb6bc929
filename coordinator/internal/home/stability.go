package home

import (
	"slices"
	"time"
)

// A partition's home is unstable if one node has taken it over unstableTakeovers times within unstableWindow. Counting by
// partition tells this apart from a restart or a failover, which moves the homes of many partitions once.
const (
	unstableTakeovers = 4
	unstableWindow    = 5 * time.Minute
	// takeoverSpacing is the time within which takeovers count as one, because rivals may take turns during one failover.
	takeoverSpacing = 5 * time.Second
)

// takeoverHistory records when this node became the home of one partition. It only informs operators.
type takeoverHistory struct {
	epoch uint64                       // of this node's latest term
	times [unstableTakeovers]time.Time // newest first
}

// addTerm returns the history with a new term, which follows the epoch previous. A term that follows this node's own is not a
// change of home.
func (h takeoverHistory) addTerm(previous, epoch uint64, now time.Time) takeoverHistory {
	if previous != h.epoch && now.Sub(h.times[0]) >= takeoverSpacing {
		copy(h.times[1:], h.times[:])
		h.times[0] = now
	}
	h.epoch = epoch
	return h
}

func (h takeoverHistory) isUnstable(now time.Time) bool {
	return now.Sub(h.times[unstableTakeovers-1]) < unstableWindow
}

// ListUnstableHomes returns the partitions that this node keeps taking over from other homes, in ascending order.
func (sq *Sequencer) ListUnstableHomes() (partitions []int) {
	sq.homes.mu.Lock()
	defer sq.homes.mu.Unlock()
	now := time.Now()
	for p, history := range sq.homes.takeovers {
		if history.isUnstable(now) {
			partitions = append(partitions, int(p))
		}
	}
	slices.Sort(partitions)
	return partitions
}
