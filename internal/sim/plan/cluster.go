package plan

import (
	"fmt"
	"slices"
	"strconv"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// Partitions of every simulated cluster: few, so that keys share them.
const Partitions = 8

// NodeID is the same in all runs, for the sake of readable traces.
func NodeID(index int) kv.NodeID { return kv.NodeID(index + 1) }

// Members describes the first so many machines.
func Members(nodes int) []ring.Member {
	members := make([]ring.Member, nodes)
	for i := range members {
		members[i] = ring.Member{ID: NodeID(i), Name: "n" + strconv.Itoa(i), Address: fmt.Sprintf("n%d:1", i), Weight: 1}
	}
	return members
}

// initialView is the one layout of a cluster.
func initialView(nodes int) ring.View {
	layout, err := ring.Compute(ring.ClusterID{1}, 1, Members(nodes), Partitions, nil)
	if err != nil {
		panic(err) // the members are right
	}
	view, err := ring.View{}.With(layout)
	if err != nil {
		panic(err) // an empty view takes any layout
	}
	return view
}

// InitialView is the one layout of the cluster.
func (p Plan) InitialView() ring.View {
	v := initialView(p.Nodes)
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
		panic(err) // the members are right
	}
	return v
}

// HomedBucket has the one key of scene homed.
const HomedBucket = "homed"

func (p Plan) Key(k int) kv.Key {
	key := DefaultKey(k)
	if k == p.HomedKey-1 {
		key.Bucket = HomedBucket
	}
	return key
}

func DefaultKey(k int) kv.Key { return kv.Key{Bucket: "b", Name: "k" + strconv.Itoa(k)} }

// zoneOf is that of a node: they are dealt over the zones in turn.
func (p Plan) zoneOf(node int) string { return "z" + strconv.Itoa(node%p.Zones) }

// QuorumsOverlap reports whether an owner must be in the answers to both. Operations by
// zones have all nodes as owners.
func (p Plan) QuorumsOverlap(r, w Op) bool {
	if r.BucketDefaults || w.BucketDefaults {
		return r.BucketDefaults && w.BucketDefaults // quorums, whatever n the bucket has
	}
	switch coordinator.LocalQuorum {
	case r.ZoneQuorum:
		return w.ZoneQuorum == coordinator.EachQuorum || w.ZoneQuorum == r.ZoneQuorum && p.zoneOf(r.Node) == p.zoneOf(w.Node)
	case w.ZoneQuorum:
		return r.ZoneQuorum == coordinator.EachQuorum
	}
	return r.R+w.W > max(r.N, w.N)
}

// ZoneWithoutQuorum returns a zone in which fewer nodes acknowledged the write than it asked
// for, if there is one.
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
