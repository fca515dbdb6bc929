package quorum

import (
	"fmt"
	"slices"

	"github.com/starling-kv/starling/hints"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// Plan says which nodes take part in a request for one key, according to one view of the ring.
type Plan struct {
	View      ring.View // the ring layouts known to this node; at least one is active
	Partition ring.Partition
	N         int
	// Groups holds one list for each active ring layout (there are two during rebalancing): the key's first N
	// replicas. Only these replicas count toward r and w.
	Groups [][]kv.NodeID
	// Factors is set if the bucket's keys may have been written with another n than N, because the bucket's n is changing or
	// requests have chosen their own. The request needs a quorum for each of these values: see [Plan.WithFactors].
	//
	// MaxN is the largest of those values and N. It is 0 in the usual case, where all keys were written with
	// N.
	Factors bucket.Factors
	MaxN    int
}

// NewPlan returns the plan for a key with exactly n replicas. It fails if v has no ring layout yet. A request gets its plan
// from message.Options.BuildPlan instead, because its bucket's n may be changing.
func NewPlan(v ring.View, key kv.Key, n int) (Plan, error) {
	if v.Newest() == nil {
		return Plan{}, &kv.Error{
			Code: kv.CodeNotReady, Outcome: kv.NotApplied,
			Message: "this node has no layout yet: wait until the cluster is bootstrapped, or join the node to a cluster",
		}
	}
	return NewPartitionPlan(v, v.Partition(key.Hash()), n), nil
}

// NewPartitionPlan returns the plan for the keys of a partition.
func NewPartitionPlan(v ring.View, p ring.Partition, n int) Plan {
	return Plan{View: v, Partition: p, N: n, Groups: v.OwnersByLayout(p, n)}
}

// Owners returns the key's first k replicas in every active ring layout, without duplicates. The caller may
// modify the slice.
func (p Plan) Owners(k int) []kv.NodeID { return slices.Clone(p.View.Owners(p.Partition, k)) }

// RestrictTo returns a plan that reads only from the replica id.
func (p Plan) RestrictTo(id kv.NodeID) Plan {
	p.Groups, p.Factors, p.MaxN = [][]kv.NodeID{{id}}, 0, 0
	return p
}

// Owns reports whether id is one of the replicas that count toward r and w.
func (p Plan) Owns(id kv.NodeID) bool {
	return slices.ContainsFunc(p.Groups, func(g []kv.NodeID) bool { return slices.Contains(g, id) })
}

// MayCoordinate reports whether id is one of the first N replicas. A replica for only another of the plan's factors may not.
func (p Plan) MayCoordinate(id kv.NodeID) bool { return p.View.Owns(id, p.Partition, p.N) }

// Fallbacks returns the nodes that may take the place of unreachable replicas, in the order of the key's
// preference list in the newest ring layout.
func (p Plan) Fallbacks() []kv.NodeID {
	return hints.FallbackNodes(p.View.Newest().Owners(p.Partition), func(id kv.NodeID) bool { return p.Owns(id) || p.IsMarkedDown(id) })
}

// Keeps reports whether the node id should store the record r. That depends on the largest replication factor
// that r was written with.
func (p Plan) Keeps(id kv.NodeID, r kv.Record) bool {
	return int(r.NMax) >= max(p.N, p.MaxN) || p.View.Owns(id, p.Partition, int(r.NMax))
}

// NodeName returns the name by which operators know a node.
func (p Plan) NodeName(id kv.NodeID) string {
	if m, ok := p.View.Member(id); ok {
		return m.Name
	}
	return id.String()
}

// IsMarkedDown reports whether the operator has marked a node as down. Requests do not try such a node.
func (p Plan) IsMarkedDown(id kv.NodeID) bool {
	m, ok := p.View.Member(id)
	return ok && m.State == ring.StateDown
}

// RepliesNeeded returns how many replies c requires. If several ring layouts are active, it returns the
// largest of their requirements.
func (p Plan) RepliesNeeded(c Count) int {
	if c.ByZone() || p.MaxN > 0 {
		return p.NewTally(c).Need()
	}
	return maxNeeded(c, p.Groups)
}

// CheckCount returns an error if a cluster of this size, or with these zones, can never supply the replies
// that c requires. The argument what is "r" or "w", for the error message.
func (p Plan) CheckCount(what string, c Count) error {
	if c.kind == countLocalQuorum {
		return p.checkZone(what, c)
	}
	if !c.IsNumber() {
		return nil
	}
	switch count, owners := c.number, len(p.Groups[0]); {
	case count < 1:
		return invalidCount("%s=%d is too low: use at least 1", what, count)
	case count > p.N:
		return invalidCount("%s=%d requires more replies than n=%d has replicas: lower %s or raise n", what, count, p.N, what)
	case count > owners:
		return invalidCount("%s=%d cannot be reached: n=%d has only %d replicas in a cluster of %d members: "+
			"lower %s to at most %d, or use %s=quorum for a majority of the existing replicas",
			what, count, p.N, owners, len(p.View.Newest().Members()), what, owners, what)
	}
	return nil
}

// invalidCount returns the error for an r or w that the cluster cannot satisfy.
func invalidCount(format string, args ...any) error {
	return &kv.Error{Code: kv.CodeBadRequest, Outcome: kv.NotApplied, Message: fmt.Sprintf(format, args...)}
}

// WithFactors returns a copy of p that also needs a quorum for each of the given replication factors. For
// example, if p.N is 5 and the factors include 3, a request also needs a quorum of the first 3 replicas. A
// read then finds the writes that were made with n=3.
func (p Plan) WithFactors(w bucket.Factors) Plan {
	if w == 0 || w == bucket.FactorsOf(p.N) { // the common case: there is no replication factor other than p.N
		return p
	}
	layouts := len(p.View.Active())
	for _, n := range w.All() {
		groups := p.View.OwnersByLayout(p.Partition, n)
		known := slices.ContainsFunc(slices.Collect(slices.Chunk(p.Groups, layouts)), func(block [][]kv.NodeID) bool {
			// Check whether the plan already requires a quorum of exactly these replicas. That happens if n
			// equals p.N, or if the cluster is so small that two replication factors select the same nodes.
			return slices.EqualFunc(groups, block, slices.Equal)
		})
		if !known {
			p.Groups = append(slices.Clip(p.Groups), groups...)
		}
		p.MaxN = max(p.MaxN, n, p.N)
	}
	p.Factors |= w
	return p
}

// WidenWrite returns the plan and the w for a write that must also be stored like one with the larger replication factor n.
// A w that is the smallest majority of p.N stays so for n. For example, w=1 with p.N=1 needs two of three replicas, and not all.
func (p Plan) WidenWrite(n int, w Count) (Plan, Count) {
	if !w.ByZone() && w.Of(p.N) == Quorum.Of(p.N) {
		w = Quorum
	}
	return p.WithFactors(bucket.FactorsOf(n)), w
}

// NewZonelessTally returns a Tally that counts replies toward c, regardless of the replicas' zones.
func (p Plan) NewZonelessTally(c Count) *Tally {
	t := NewTally(c, p.Groups)
	if p.MaxN == 0 { // the common case: the bucket has a single n
		return t
	}
	layouts := len(p.View.Active())
	t.setNeeds(func(i int) int {
		if i < layouts {
			return neededIn(c, p.Groups[i])
		}
		return c.neededAmong(p.N, p.Groups[i])
	})
	return t
}

// CanSample reports whether requests under the plan may be sampled for starling whatif, which estimates the
// effect of other r and w values. It is false during rebalancing, or if the bucket's keys have several values of n.
// A request then waits for several replica sets, and may need more replies than r or w says.
func (p Plan) CanSample() bool { return len(p.Groups) == 1 }

// QuorumAtLeast returns c, or a quorum if c requires fewer replies or is a per-zone count. Procedures (atomic
// commands and scripts) need a quorum, because each must see the writes of the previous one.
func (p Plan) QuorumAtLeast(c Count) Count {
	if c.ByZone() || c.IsNumber() && c.number < Quorum.Of(p.N) {
		return Quorum
	}
	return c
}
