package recovery

import (
	"cmp"
	"slices"

	"github.com/starling-kv/starling/kv"
)

// catchup records the replicas from which one partition has been merged since the node's last data loss. It
// is a value type: its operations return modified copies.
type catchup struct {
	epoch uint64 // sequence number of the data loss that is being repaired
	// complete is set once the partition has been merged from all of its replicas in every active ring
	// layout. The field merged is then cleared, and replicas that are added later need not be merged.
	complete bool
	merged   []source // sorted by node ID
}

// source is a replica from which the partition has been merged.
type source struct {
	id     kv.NodeID
	starts uint64 // number of times that the replica had been started when it was merged
	// final is set once this merge, together with merges from other replicas, has brought the partition in
	// sync for some replication factor. A restart of the source replica invalidates a merge only if it is not
	// final.
	final bool
}

// withSource returns a copy of c that records a merge from node id. starts is the number of times that node
// had been started at the time of the merge.
func (c catchup) withSource(id kv.NodeID, starts uint64) catchup {
	c.merged = slices.Clone(c.merged)
	i, found := slices.BinarySearchFunc(c.merged, id, bySource)
	switch {
	case !found:
		c.merged = slices.Insert(c.merged, i, source{id: id, starts: starts})
	case c.merged[i].starts < starts:
		c.merged[i].starts = starts
	}
	return c
}

// pendingSources returns the replicas in owners, other than self, from which the partition must still be
// merged. These were never merged, or have restarted since the merge and so may have a different disk. The
// callback starts returns the number of times that a node is known to have started.
func (c catchup) pendingSources(self kv.NodeID, owners []kv.NodeID, starts func(kv.NodeID) uint64) []kv.NodeID {
	var out []kv.NodeID
	for _, id := range owners {
		if id != self && !c.hasMerged(id, starts) {
			out = append(out, id)
		}
	}
	return out
}

func (c catchup) hasMerged(id kv.NodeID, starts func(kv.NodeID) uint64) bool {
	if c.complete {
		return true
	}
	i, found := slices.BinarySearchFunc(c.merged, id, bySource)
	return found && (c.merged[i].final || c.merged[i].starts >= starts(id))
}

// markFinal returns a copy of c in which completed merges are marked final, so that a later restart of their
// source cannot invalidate them. If, for some n, the first n replicas in every active ring layout have been
// merged, those merges become final. owners holds the partition's replica list for each active layout.
func (c catchup) markFinal(self kv.NodeID, owners [][]kv.NodeID, starts func(kv.NodeID) uint64) catchup {
	most := 0
	for _, list := range owners {
		most = max(most, len(list))
	}
	c.merged = slices.Clone(c.merged)
	for n := range most {
		for _, list := range owners {
			if n < len(list) && list[n] != self && !c.hasMerged(list[n], starts) {
				return c
			}
		}
		for _, list := range owners {
			c.setFinal(list[:min(n+1, len(list))])
		}
	}
	if most > 0 {
		return catchup{epoch: c.epoch, complete: true}
	}
	return c
}

func (c catchup) setFinal(ids []kv.NodeID) {
	for i := range c.merged {
		if slices.Contains(ids, c.merged[i].id) {
			c.merged[i].final = true
		}
	}
}

// mergeWith returns the union of c and o if they belong to the same data loss. Otherwise it returns the one
// for the later data loss.
func (c catchup) mergeWith(o catchup) catchup {
	switch {
	case c.epoch > o.epoch || c.epoch == o.epoch && c.complete:
		return c
	case c.epoch < o.epoch || o.complete:
		return o
	}
	for _, s := range o.merged {
		c = c.withSource(s.id, s.starts)
		if s.final {
			c.setFinal([]kv.NodeID{s.id})
		}
	}
	return c
}

func bySource(s source, id kv.NodeID) int { return cmp.Compare(s.id, id) }
