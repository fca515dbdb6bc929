package session

import (
	"math"
	"slices"
	"time"

	"github.com/starling-kv/starling/kv"
)

// maxReports is how many reports a replica keeps from each peer. An older report lets a read return an older token, for
// which more replicas are caught up.
const maxReports = 32

// heldMark is the mark of a peer from which this node has merged the mark's partitions.
type heldMark struct {
	mark    Mark
	expires time.Time
}

// evidence holds the marks and reports of one epoch, by peer. Its methods take a key's replicas, which must include self.
type evidence struct {
	self    kv.NodeID
	epoch   uint64
	marks   map[kv.NodeID]heldMark
	reports map[kv.NodeID][]Report // oldest first
}

func newEvidence(self kv.NodeID, epoch uint64) *evidence {
	return &evidence{self: self, epoch: epoch, marks: make(map[kv.NodeID]heldMark), reports: make(map[kv.NodeID][]Report)}
}

func (e *evidence) addReport(from kv.NodeID, r Report) {
	kept := e.reports[from]
	e.reports[from] = append(kept[max(0, len(kept)+1-maxReports):], r)
}

// findCaughtUpTime returns a time such that this node has every write that was on a majority before it, or 0.
func (e *evidence) findCaughtUpTime(partition uint16, replicas []kv.NodeID, now time.Time) kv.HLC {
	times := make([]kv.HLC, 0, kv.MaxN)
	for _, id := range replicas {
		if id == e.self {
			times = append(times, math.MaxUint64)
		} else if held := e.marks[id]; now.Before(held.expires) && hasPartition(held.mark.Partitions, partition) {
			times = append(times, held.mark.Time)
		}
	}
	slices.Sort(times)
	slices.Reverse(times)
	return pickMajority(times, replicas)
}

// findSettledTime returns a time by which a majority had this node's change with the given sequence number, or 0.
func (e *evidence) findSettledTime(partition uint16, replicas []kv.NodeID, change kv.Moment) kv.HLC {
	coversChange := func(r Report) bool { return r.Sequence >= change && hasPartition(r.Partitions, partition) }
	times := make([]kv.HLC, 0, kv.MaxN)
	for _, id := range replicas {
		if id == e.self {
			times = append(times, 0) // the time of each report includes this node's clock
		} else if i := slices.IndexFunc(e.reports[id], coversChange); i >= 0 {
			times = append(times, e.reports[id][i].Time)
		}
	}
	slices.Sort(times)
	return pickMajority(times, replicas)
}

// pickMajority returns the element of times that completes a majority of the replicas, or 0 if there are too few.
func pickMajority(times []kv.HLC, replicas []kv.NodeID) kv.HLC {
	if last := len(replicas) / 2; last < len(times) {
		return times[last]
	}
	return 0
}

func hasPartition(sorted []uint16, partition uint16) bool {
	_, found := slices.BinarySearch(sorted, partition)
	return found
}
