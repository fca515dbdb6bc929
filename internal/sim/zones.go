package sim

import (
	"slices"
	"strconv"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/ring"
)

// zoneOf is that of a node: they are dealt over the zones in turn.
func (p Plan) zoneOf(node int) string { return "z" + strconv.Itoa(node%p.Zones) }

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

// buildZoned cuts a zone off from the others, or some of it, while clients write and read
// in it and outside with quorums by zones.
func (s *sceneBuilder) buildZoned() {
	s.Zones = 2 + s.rng.IntN(2)
	unreachable := s.rng.IntN(s.Zones)
	end := s.between(500*time.Millisecond, 3*time.Second)
	for far := range s.Nodes {
		for near := range s.Nodes {
			if far%s.Zones == unreachable && near%s.Zones != unreachable && s.rng.IntN(4) > 0 {
				s.addFault(s.between(0, 20*time.Millisecond), end, Cut, far, near)
			}
		}
	}
	counts := []coordinator.Count{{}, coordinator.EachQuorum, coordinator.LocalQuorum}
	for at := 10 * time.Millisecond; at < 2*end; at += s.between(20*time.Millisecond, 300*time.Millisecond) {
		write := s.addZoneOp(at, Write, counts[s.rng.IntN(3)])
		write.Timeout = s.between(100*time.Millisecond, time.Second) | 1
		read := s.addZoneOp(at+s.between(time.Millisecond, 200*time.Millisecond), Read, counts[s.rng.IntN(3)])
		read.Client, read.Context = s.client+1, NoContext
	}
}

// addZoneOp adds an operation on all nodes, through any of them.
func (s *sceneBuilder) addZoneOp(at time.Duration, kind OpKind, count coordinator.Count) *Op {
	o := s.addOp(at, kind, s.rng.IntN(s.Nodes), s.Nodes/2+1)
	o.N, o.R, o.ZoneQuorum = s.Nodes, o.W, count
	if count == coordinator.LocalQuorum {
		o.R, o.W = 1, 1
	}
	return o
}
