package plan

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/starling-kv/starling/chaos/sim/random"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// Partitions is the number of partitions in a simulated cluster. It is small, so that keys share
// partitions.
const Partitions = 8

// NodeID returns the node ID of the machine with the given index. IDs are the same in all runs, which keeps
// traces readable.
func NodeID(index int) kv.NodeID { return kv.NodeID(index + 1) }

// Members returns the ring members of a cluster with the given number of nodes.
func Members(nodes int) []ring.Member {
	members := make([]ring.Member, nodes)
	for i := range members {
		members[i] = ring.Member{ID: NodeID(i), Name: "n" + strconv.Itoa(i), Address: fmt.Sprintf("n%d:1", i), Weight: 1}
	}
	return members
}

// initialView returns the ring layout of a new cluster with the given number of nodes and no zones.
func initialView(nodes int) ring.View { return computeView(nodes, Partitions) }

func computeView(nodes, partitions int) ring.View {
	layout, err := ring.Compute(ring.ClusterID{1}, 1, Members(nodes), partitions, nil)
	if err != nil {
		panic(err) // unreachable: the member list is valid
	}
	view, err := ring.View{}.With(layout)
	if err != nil {
		panic(err) // unreachable: adding the first ring layout cannot fail
	}
	return view
}

// InitialView returns the ring layout with which the cluster starts, including its zones.
func (p Plan) InitialView() ring.View {
	partitions := Partitions
	for partitions < p.Nodes*p.PartitionsPerNode {
		partitions *= 2
	}
	v := computeView(p.Nodes, partitions)
	if p.Zones == 0 {
		return v
	}
	members := slices.Clone(v.Members())
	for i := range members {
		members[i].Zone = p.zoneOf(i)
	}
	layout, err := v.Succeed(members)
	if err == nil {
		v, err = ring.View{}.With(layout)
	}
	if err != nil {
		panic(err) // unreachable: the member list is valid
	}
	return v
}

// HomedBucket is the bucket that some scenarios make linearizable, so that one replica (the home) orders all
// writes to a key. It holds a single key.
const HomedBucket = "homed"

// Key returns the key with the number k, in the bucket where this plan stores it.
func (p Plan) Key(k int) kv.Key {
	key := DefaultKey(k)
	if k == p.HomedKey-1 {
		key.Bucket = HomedBucket
	}
	return key
}

// DefaultKey returns the key with the number k in the default bucket.
func DefaultKey(k int) kv.Key { return kv.Key{Bucket: "b", Name: "k" + strconv.Itoa(k)} }

// zoneOf returns the zone of a node. Nodes are assigned to zones round-robin.
func (p Plan) zoneOf(node int) string { return "z" + strconv.Itoa(node%p.Zones) }

// DrawRoundTrip returns a seed's round-trip time between regions, from 20 to 400 ms, or 0 if the run has no regions.
func DrawRoundTrip(seed uint64, regions bool) time.Duration {
	if !regions {
		return 0
	}
	return time.Duration(20+random.NewRand(seed, random.SaltDelay).IntN(381)) * time.Millisecond
}

// Distance returns the round-trip time between two nodes. Each zone is a region. Nodes without zones are spread over three
// regions, as if the operator had not declared them.
func (p Plan) Distance(a, b kv.NodeID) time.Duration {
	if regions := kv.NodeID(cmp.Or(p.Zones, 3)); a%regions == b%regions {
		return 0
	}
	return p.RoundTrip
}

// QuorumsOverlap reports whether the quorums of the read r and the write w must have a replica in common. For
// an operation with a per-zone quorum, it assumes that every node is a replica of the key.
func (p Plan) QuorumsOverlap(r, w Op) bool {
	if r.BucketDefaults || w.BucketDefaults {
		// Default quorums overlap each other, whatever the bucket's n is. An overlap with an explicit quorum
		// is not guaranteed.
		return r.BucketDefaults && w.BucketDefaults
	}
	switch coordinator.LocalQuorum {
	case r.ZoneQuorum:
		return w.ZoneQuorum == coordinator.EachQuorum || w.ZoneQuorum == r.ZoneQuorum && p.zoneOf(r.Node) == p.zoneOf(w.Node)
	case w.ZoneQuorum:
		return r.ZoneQuorum == coordinator.EachQuorum
	}
	return r.R+w.W > max(r.N, w.N)
}

// ZoneWithoutQuorum returns a zone in which the write o required a majority, but fewer nodes acknowledged it.
// short is false if there is no such zone.
func (p Plan) ZoneWithoutQuorum(o Op, acked []string) (zone string, short bool) {
	if o.ZoneQuorum == (coordinator.Count{}) {
		return "", false
	}
	members, have := make(map[string]int), make(map[string]int)
	for i := range p.Nodes {
		if o.ZoneQuorum == coordinator.LocalQuorum && p.zoneOf(i) != p.zoneOf(o.Node) {
			continue
		}
		members[p.zoneOf(i)]++
		if slices.Contains(acked, "n"+strconv.Itoa(i)) {
			have[p.zoneOf(i)]++
		}
	}
	for i := range p.Nodes {
		if zone = p.zoneOf(i); 2*have[zone] <= members[zone] && members[zone] > 0 {
			return zone, true
		}
	}
	return "", false
}
