package coordinator

import "github.com/starling-kv/starling/ring"

// ActiveEpoch returns the epoch in which this node writes as the home of a partition. It returns 0 if the node
// is not the home, or has not written in its term yet. A home catches up before it writes, so a quorum refuses
// all earlier epochs by then.
func (c *Sequencer) ActiveEpoch(partition uint16) uint64 {
	t := c.homes.findTerm(ring.Partition(partition), c.Local.HomeNumber(partition))
	if t == nil || t.steps.Load() == 0 {
		return 0
	}
	return t.number
}
