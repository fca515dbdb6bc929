package recovery

import (
	"cmp"
	"slices"

	"github.com/starling-kv/starling/kv"
)

// catchup is what a fallen node has merged of one partition since it fell. It
// is a value: operations return new ones.
type catchup struct {
	epoch uint64 // of the fall that it makes up for
	// complete is set once the partition was merged from all owners that it had in
	// any active layout: then no owner of later is needed. Others are forgotten.
	complete bool
	merged   []source // by ascending id
}

// source is an owner whose records of the partition were merged.
type source struct {
	id     kv.NodeID
	starts uint64 // of the source when they were
	// final is set once the partition counted for some n with this source among
	// the owners: then it does not matter if the source starts again.
	final bool
}

// withSource returns c with a source merged.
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

// pendingSources returns those of owners other than self that are still to be merged:
// never merged, or merged before they started again, since when their disk may be
// another. starts tells how often a node is known to have started.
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

// markFinal returns c after a look at which n can be served. Once the first n
// owners in every active layout are merged, the partition counts for that n, and
// these sources are final. owners are the owner lists of the partition, one for
// each active layout.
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

// mergeWith returns what either has recorded of one epoch; of two, the later one.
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
