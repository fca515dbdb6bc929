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
	// complete is set once this node has fetched the partition from all other replicas, in every active ring
	// layout. The node has then fully caught up, even if replicas are added later, so the list in merged is
	// discarded.
	complete bool
	merged   []source // sorted by node ID
}

// source is a replica from which the partition has been merged.
type source struct {
	id     kv.NodeID
	starts uint64 // the replica's restart counter at the time when its data was copied
	// final is true if this replica's data never has to be fetched again. Otherwise a restart of the replica
	// forces a new fetch, because the replica may have lost data too.
	final bool
}

// withSource returns a copy of c which records that the partition's data has been fetched from replica id.
// starts is the replica's restart counter at the time of the fetch.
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

// pendingSources returns the replicas from which this node must still fetch the partition. It considers all
// of owners except self. A replica that has restarted since the last fetch is pending again, because it may
// have a different disk now. starts(id) must return a node's latest known restart counter.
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

// markFinal returns a copy of c that marks the replicas whose data never has to be fetched again, even if
// they restart. For example, once this node has fetched from a partition's first three replicas, it has
// caught up on all keys with replication factor 3. Those three replicas are then marked.
//
// owners holds one preference list for each active ring layout. The rule must hold in all of the lists.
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
