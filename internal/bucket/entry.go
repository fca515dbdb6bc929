package bucket

import (
	"cmp"
	"fmt"
	"maps"
	"math/bits"
	"slices"
	"time"

	"github.com/starling-kv/starling/kv"
)

// Policy says how a bucket resolves concurrent writes.
type Policy uint8

// The conflict policies. Their numbers are stored on disk and must never be reused.
const (
	Siblings Policy = iota // keep all values until a write that has seen them replaces them
	LWW                    // last write wins; writes need no causal context
)

var policyNames = [...]string{Siblings: "siblings", LWW: "lww"}

// ParsePolicy is the inverse of [Policy.String].
func ParsePolicy(s string) (Policy, error) {
	for p, name := range policyNames {
		if s == name {
			return Policy(p), nil
		}
	}
	return 0, fmt.Errorf("unknown policy %q: use siblings, or lww for last write wins", s)
}

// IsLWW reports whether the last write wins.
func (p Policy) IsLWW() bool { return p == LWW }

// String returns the name of the policy.
func (p Policy) String() string {
	if int(p) < len(policyNames) {
		return policyNames[p]
	}
	return fmt.Sprintf("policy %d", uint8(p))
}

// Properties are a bucket's request defaults and limits. A zero field means that the cluster's setting
// applies.
type Properties struct {
	N           int
	R, W        string        // default read and write quorums, such as "2" or "quorum"
	TTL         time.Duration // default TTL for values written without one
	MaxValue    int           // maximum value size in bytes
	MaxSiblings int

	// ReplicasOnly keeps the bucket's records on its n replicas, so that garbage collection needs no other node.
	ReplicasOnly bool
	ReapAfter    time.Duration // age at which tombstones are garbage-collected
	HomeZone     string        // zone whose replicas are tried first as homes: see [Table.ResolveHomeZones]

	Quota uint64 // bytes of names and values at which the bucket stops growing; 0 for no limit

	// unknownFields preserves the encoded fields that a later release has added.
	unknownFields string
}

// Factors is the set of replication factors with which a bucket's values may have been written. A request
// that specifies no n needs a quorum for every factor. For example, with the factors 3 and 5 it needs a
// quorum of the first 3 replicas and a quorum of the first 5.
type Factors uint16

// FactorsOf returns the set that contains only n, or the empty set if n is out of range.
func FactorsOf(n int) Factors {
	if n < 1 || n > kv.MaxN {
		return 0
	}
	return 1 << (n - 1)
}

// Has reports whether n is in the set.
func (w Factors) Has(n int) bool { return w&FactorsOf(n) != 0 }

// Below returns the factors that are smaller than n.
func (w Factors) Below(n int) Factors { return w & (FactorsOf(n) - 1) }

// All returns the factors in ascending order.
func (w Factors) All() []int {
	all := make([]int, 0, bits.OnesCount16(uint16(w)))
	for n := 1; n <= kv.MaxN; n++ {
		if w.Has(n) {
			all = append(all, n)
		}
	}
	return all
}

// Stamp identifies a change by its hybrid timestamp and the node that made it.
type Stamp struct {
	At kv.HLC
	By kv.NodeID
}

// Compare orders stamps by time, then by node ID.
func (s Stamp) Compare(o Stamp) int {
	return cmp.Or(cmp.Compare(s.At, o.At), cmp.Compare(s.By, o.By))
}

// Entry is the state of one bucket in a [Table]. Entries merge field by field, as the package comment
// describes.
type Entry struct {
	Properties // zero if the bucket is deleted

	// Generation is the number of times that the bucket has been created, which can happen again after a
	// delete.
	Generation uint64

	First    Stamp  // when and by which node this generation of the bucket was created
	Created  Policy // the conflict policy that the bucket was created with
	Switched bool   // the conflict policy was switched to last write wins after creation

	Last    Stamp // when and by which node the bucket was last changed
	Deleted bool  // the most recent change was a delete

	// HasHomes is set if the bucket is linearizable: one replica, the key's home, orders the writes of each
	// key. Deleting the bucket does not clear the flag. The bucket's records survive the delete, and still
	// depend on their homes.
	HasHomes bool
	// LeaderlessUntil is the time of the change that turned homes on, or 0 once the migration after it has ended. Until then,
	// any member may hold the only copy of a write that was acknowledged without a home.
	LeaderlessUntil kv.HLC

	// When the bucket's replication factor changes or it gets homes, every node must migrate its values.
	// These fields track that migration:
	//
	//   - Uses holds the factors that stored values may still have, in ascending order.
	//   - MigratedAt is the time of the latest bucket change that all nodes have finished migrating. When it
	//     advances, the factors that were last used up to that time are removed from Uses.
	//   - Factors holds the same factors as Uses, as a set.
	Uses       []Use
	MigratedAt kv.HLC
	Factors    Factors
	// Migrated lists the nodes that have moved their values to the current replication factor since the
	// bucket's last change, sorted by ID.
	Migrated []kv.NodeID

	links   *linkSet  // nil if the bucket has never had a link
	indexes *indexSet // nil if the bucket has never had a secondary index
}

// Use records that a bucket's values may have been written with the replication factor N. Last is the time of
// the latest change to or from N.
type Use struct {
	N    uint8
	Last kv.HLC
}

// Policy returns the conflict policy in effect. A deleted bucket has the cluster's default.
func (e Entry) Policy() Policy {
	switch {
	case e.Deleted:
		return Siblings
	case e.Switched:
		return LWW
	}
	return e.Created
}

// IsMigrating reports whether some member has yet to copy the bucket's records to the replicas of its current n.
func (e Entry) IsMigrating() bool { return len(e.Uses) > 1 || e.IsMigratingToHomes() }

// IsMigratingToHomes reports whether the bucket has become linearizable, and no home can have used another n than the current
// one. The migration then need not wait for such writes. The change that turns homes on leaves its n in Uses until the
// migration ends. A single factor adds no quorum to any request.
func (e Entry) IsMigratingToHomes() bool {
	return e.HasHomes && (len(e.Uses) == 1 || (e.LeaderlessUntil != 0 && e.LeaderlessUntil >= e.Last.At))
}

// AwaitsChange reports whether this node has learned of the homes from a home's request, and has yet to receive the change
// that turned them on. That change may have set another n too.
func (e Entry) AwaitsChange() bool { return e.LeaderlessUntil > e.Last.At }

// HasMigratedToHomes reports whether all members refuse writes without a home, and have copied the earlier ones to all replicas.
func (e Entry) HasMigratedToHomes() bool { return e.HasHomes && e.MigratedAt != 0 && !e.IsMigrating() }

// nextStamp returns a stamp that is later than every stamp in the entry.
func (e Entry) nextStamp(by kv.NodeID, now time.Time) Stamp {
	return Stamp{At: max(e.First.At, e.Last.At, e.MigratedAt, e.LeaderlessUntil).Next(now), By: by}
}

func (e Entry) merge(o Entry) Entry {
	out := e
	switch {
	case o.Generation > e.Generation:
		out = o
	case o.Generation == e.Generation:
		out = e.mergeSameGeneration(o)
	}
	out.HasHomes, out.LeaderlessUntil = e.HasHomes || o.HasHomes, max(e.LeaderlessUntil, o.LeaderlessUntil)
	out.links, out.indexes = e.links.merge(o.links), e.indexes.merge(o.indexes)
	out.MigratedAt, out.Uses, out.Migrated = max(e.MigratedAt, o.MigratedAt), slices.Concat(e.Uses, o.Uses), nil
	out = out.normalizeUses()
	for _, from := range []Entry{e, o} {
		if from.sameUses(out) {
			out.Migrated = append(slices.Clip(out.Migrated), from.Migrated...)
		}
	}
	slices.Sort(out.Migrated)
	out.Migrated = slices.Compact(out.Migrated)
	return out
}

// sameUses reports whether e and o describe the same migration of a bucket's values to a new replication
// factor. If they do, a node that has finished the migration for one entry has also finished it for the
// other.
func (e Entry) sameUses(o Entry) bool {
	return e.Generation == o.Generation && e.compareChange(o) == 0 && e.MigratedAt == o.MigratedAt && slices.Equal(e.Uses, o.Uses) &&
		e.LeaderlessUntil == o.LeaderlessUntil
}

// normalizeUses tidies the list of the bucket's recent replication factors (e.Uses). It keeps only the newest
// entry for each factor. It drops the entries that are not newer than the last finished migration
// (e.MigratedAt). It then rebuilds the set e.Factors from the list.
func (e Entry) normalizeUses() Entry {
	if e.LeaderlessUntil <= e.MigratedAt {
		e.LeaderlessUntil = 0
	}
	last := make(map[uint8]kv.HLC)
	for _, u := range e.Uses {
		if u.Last > e.MigratedAt {
			last[u.N] = max(last[u.N], u.Last)
		}
	}
	e.Uses, e.Factors = make([]Use, 0, len(last)), 0
	for _, n := range slices.Sorted(maps.Keys(last)) {
		e.Uses = append(e.Uses, Use{n, last[n]})
		e.Factors |= FactorsOf(int(n))
	}
	return e
}

// withFactorChange records that the replication factor changed at the given time. The arguments before and
// now are the old and the new factor.
func (e Entry) withFactorChange(at kv.HLC, before, now int) Entry {
	if before == now && e.HasMigratedToHomes() {
		return e // the bucket's migration to homes has ended, and must not start again
	}
	e.Uses, e.Migrated = append(slices.Clip(e.Uses), Use{uint8(before), at}, Use{uint8(now), at}), nil
	return e.normalizeUses()
}

func (e Entry) mergeSameGeneration(o Entry) Entry {
	out := e
	if e.compareChange(o) < 0 {
		out.Last, out.Deleted, out.Properties = o.Last, o.Deleted, o.Properties
	}
	if cmp.Or(o.First.Compare(e.First), cmp.Compare(o.Created, e.Created)) < 0 {
		out.First, out.Created = o.First, o.Created
	}
	out.Switched = e.Switched || o.Switched
	return out
}

// compareChange orders two entries by the time and node of their last change. These are unique unless a
// node's disk was rolled back, in which case the contents of the changes break the tie.
func (e Entry) compareChange(o Entry) int {
	if c := e.Last.Compare(o.Last); c != 0 {
		return c
	}
	e.links, o.links, e.indexes, o.indexes = nil, nil, nil, nil // they are not part of a change
	return cmp.Compare(string(e.appendChange(nil, extendedVersion)), string(o.appendChange(nil, extendedVersion)))
}
