package usage

import (
	"cmp"
	"maps"
	"math"
	"slices"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/ring"
)

// This file decides which replica's total to believe. The first replica that responds would not do:
//
//  1. A bucket fills up to its quota while that replica is down, paused or partitioned.
//  2. The replica returns, and reports its old total until it has caught up.
//  3. All nodes accept writes again. After missed deletes, they would refuse writes instead.
//
// Hints show which writes a replica has missed, but they can be dropped, and their holder can be down. So each node also reports the
// peers with which it has not compared its data since it lost contact.

// Lag is what the members know about missed writes.
type Lag struct {
	missed     map[kv.NodeID]map[uint16]int      // the hints for each node, by partition
	uncompared map[kv.NodeID]map[kv.NodeID]int64 // each node's [schema.NodeUsage.Uncompared]
}

// AssessLag combines the reports of the members that are able to measure. It divides these into the nodes that are up to date, as far
// as anyone knows, and the lagging ones.
func AssessLag(reports map[kv.NodeID]schema.NodeUsage) (lag Lag, current, lagging []kv.NodeID) {
	lag = Lag{make(map[kv.NodeID]map[uint16]int), make(map[kv.NodeID]map[kv.NodeID]int64)}
	for id, r := range reports {
		lag.uncompared[id] = r.Uncompared
		for target, counts := range r.Hints {
			if lag.missed[target] == nil {
				lag.missed[target] = make(map[uint16]int)
			}
			for p, count := range counts {
				lag.missed[target][p] += count
			}
		}
	}
	all := slices.Sorted(maps.Keys(reports))
	current = slices.DeleteFunc(slices.Clone(all), func(id kv.NodeID) bool { return len(lag.missed[id]) > 0 })
	// Both ends of a broken connection report it. The node that was away has lost more peers, so it is set aside first.
	slices.SortStableFunc(all, func(a, b kv.NodeID) int { return cmp.Compare(len(lag.uncompared[b]), len(lag.uncompared[a])) })
	for _, id := range all {
		isUncompared := func(peer kv.NodeID) bool { _, is := lag.uncompared[id][peer]; return is }
		if !slices.Contains(current, id) || slices.ContainsFunc(current, isUncompared) {
			current, lagging = slices.DeleteFunc(current, func(c kv.NodeID) bool { return c == id }), append(lagging, id)
		}
	}
	return lag, current, lagging
}

// stillInContact is the [source.lastContact] of a replica that has compared its data with another, and has not lost it since.
const stillInContact = math.MaxInt64

// A source is a replica that has measured a partition.
type source struct {
	id          kv.NodeID
	missed      int   // the number of keys that it is known to lack
	lastContact int64 // when it lost the last of the other replicas, in Unix milliseconds
}

func (s source) isCurrent() bool { return s.missed == 0 && s.lastContact == stillInContact }

func (l Lag) assessSource(id kv.NodeID, p int, replicas []kv.NodeID) source {
	if len(replicas) == 1 {
		return source{id: id, lastContact: stillInContact}
	}
	s := source{id: id, missed: l.missed[id][uint16(p)]}
	for _, other := range replicas {
		if lost, isLost := l.uncompared[id][other]; isLost {
			s.lastContact = max(s.lastContact, lost)
		} else if other != id {
			s.lastContact = stillInContact
		}
	}
	return s
}

// listSources returns the replicas of a bucket that have measured the partition p. Only the first can be among m.Asked.
func (m Measurement) listSources(dst []source, p, n int) []source {
	owners := m.Layout.Owners(ring.Partition(p))
	owners = owners[:min(n, len(owners))]
	if rank := findFirst(owners, m.Asked); rank >= 0 && m.Reports[owners[rank]].Layout != "" {
		dst = append(dst, m.Lag.assessSource(owners[rank], p, owners))
	}
	for _, id := range m.Lagging {
		if slices.Contains(owners, id) && m.Reports[id].Layout != "" {
			dst = append(dst, m.Lag.assessSource(id, p, owners))
		}
	}
	return dst
}

// chooseSource returns the replica that lacks the fewest writes in a partition. It never refuses a lagging one if there is no other,
// because all replicas lag while a flood overloads them, which is when a quota matters most.
func (m Measurement) chooseSource(p, n int) (best source, found bool) {
	var buffer [kv.MaxN]source
	sources := m.listSources(buffer[:0], p, n)
	if len(sources) == 0 {
		return best, false
	}
	return slices.MinFunc(sources, func(a, b source) int {
		return cmp.Or(cmp.Compare(a.missed, b.missed), cmp.Compare(b.lastContact, a.lastContact))
	}), true
}
