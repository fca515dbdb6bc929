package sim

import (
	"slices"
	"strconv"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/ring"
)

// zone is that of a node: they are dealt over the zones in turn.
func (p Plan) zone(node int) string { return "z" + strconv.Itoa(node%p.Zones) }

// view is the one layout of the cluster.
func (p Plan) view() ring.View {
	v := viewOf(p.Nodes)
	if p.Zones == 0 {
		return v
	}
	members := slices.Clone(v.Members())
	for i := range members {
		members[i].Zone = p.zone(i)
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

// overlap reports whether an owner must be in the answers to both. Operations by
// zones have all nodes as owners.
func (p Plan) overlap(r, w Op) bool {
	if r.Plain || w.Plain {
		return r.Plain && w.Plain // quorums, whatever n the bucket has
	}
	switch coordinator.LocalQuorum {
	case r.Zoned:
		return w.Zoned == coordinator.EachQuorum || w.Zoned == r.Zoned && p.zone(r.Node) == p.zone(w.Node)
	case w.Zoned:
		return r.Zoned == coordinator.EachQuorum
	}
	return r.R+w.W > max(r.N, w.N)
}

// shortZone returns a zone in which fewer nodes acknowledged the write than it asked
// for, if there is one.
func (p Plan) shortZone(o Op, acked []string) (zone string, short bool) {
	if o.Zoned == (coordinator.Count{}) {
		return "", false
	}
	members, have := make(map[string]int), make(map[string]int)
	for i := range p.Nodes {
		if o.Zoned == coordinator.LocalQuorum && p.zone(i) != p.zone(o.Node) {
			continue
		}
		members[p.zone(i)]++
		if slices.Contains(acked, "n"+strconv.Itoa(i)) {
			have[p.zone(i)]++
		}
	}
	for i := range p.Nodes {
		if zone = p.zone(i); 2*have[zone] <= members[zone] && members[zone] > 0 {
			return zone, true
		}
	}
	return "", false
}

// zoned cuts a zone off from the others, or some of it, while clients write and read
// in it and outside with quorums by zones.
func (s *stage) zoned() {
	s.Zones = 2 + s.rng.IntN(2)
	away := s.rng.IntN(s.Zones)
	end := s.between(500*time.Millisecond, 3*time.Second)
	for far := range s.Nodes {
		for near := range s.Nodes {
			if far%s.Zones == away && near%s.Zones != away && s.rng.IntN(4) > 0 {
				s.fault(s.between(0, 20*time.Millisecond), end, Cut, far, near)
			}
		}
	}
	counts := []coordinator.Count{{}, coordinator.EachQuorum, coordinator.LocalQuorum}
	for at := 10 * time.Millisecond; at < 2*end; at += s.between(20*time.Millisecond, 300*time.Millisecond) {
		write := s.byZone(at, Write, counts[s.rng.IntN(3)])
		write.Timeout = s.between(100*time.Millisecond, time.Second) | 1
		read := s.byZone(at+s.between(time.Millisecond, 200*time.Millisecond), Read, counts[s.rng.IntN(3)])
		read.Client, read.Context = s.client+1, NoContext
	}
}

// byZone adds an operation on all nodes, through any of them.
func (s *stage) byZone(at time.Duration, kind Kind, count coordinator.Count) *Op {
	o := s.op(at, kind, s.rng.IntN(s.Nodes), s.Nodes/2+1)
	o.N, o.R, o.Zoned = s.Nodes, o.W, count
	if count == coordinator.LocalQuorum {
		o.R, o.W = 1, 1
	}
	return o
}
