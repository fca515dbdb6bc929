package ring

import (
	"math"
	"slices"

	"github.com/starling-kv/starling/kv"
)

// optimalMoves returns the fewest partition replicas that any placement algorithm would have to copy for a
// change of members. The new placement must give each member the load in quota, and spread owners evenly over
// zones. The result is -1 if that is impossible.
//
// optimalMoves is a slow but exact reference for Compute. It solves a minimum-cost flow from partitions
// through zones to members.
func optimalMoves(from, to *Layout, n int, quota map[kv.NodeID]int) int {
	n = min(n, to.width)
	pop := newPopulation(to.members, to.partitions)
	rule := pop.zoneRuleFor(n)
	zones := len(pop.zones)
	var g flow
	source, sink := g.addVertices(1), g.addVertices(1)
	partition, zone, owner := g.addVertices(to.partitions), g.addVertices(to.partitions*zones), g.addVertices(len(to.members))
	forced := 0
	for p := range to.partitions {
		g.addArc(source, partition+p, n, 0)
		for z, ms := range pop.zones {
			pz := zone + p*zones + z
			// A large negative cost forces the flow to give each zone its minimum number of the partition's
			// owners.
			g.addArc(partition+p, pz, rule.least[z], -demand)
			g.addArc(partition+p, pz, rule.most[z]-rule.least[z], 0)
			forced += rule.least[z]
			for _, m := range ms {
				cost := 1
				if slices.Contains(first(from, p, n), to.members[m].ID) {
					cost = 0
				}
				g.addArc(pz, owner+int(m), 1, cost)
			}
		}
	}
	for i, m := range to.members {
		g.addArc(owner+i, sink, quota[m.ID], 0)
	}
	total, cost := g.solve(source, sink)
	if total != n*to.partitions || cost+demand*forced < 0 || cost+demand*forced >= demand {
		return -1
	}
	return cost + demand*forced
}

const demand = 1 << 20

// flow is a flow network whose arcs have capacities and costs.
type flow struct {
	arcs []arc
	from [][]int // for each vertex, the indexes of its outgoing arcs
}

type arc struct{ to, capacity, cost int }

// addVertices adds count vertices and returns the index of the first.
func (g *flow) addVertices(count int) int {
	g.from = append(g.from, make([][]int, count)...)
	return len(g.from) - count
}

// addArc adds an arc and, at the next index, its residual arc.
func (g *flow) addArc(from, to, room, cost int) {
	g.from[from] = append(g.from[from], len(g.arcs))
	g.from[to] = append(g.from[to], len(g.arcs)+1)
	g.arcs = append(g.arcs, arc{to, room, cost}, arc{from, 0, -cost})
}

// solve computes a minimum-cost maximum flow by sending one unit at a time along the cheapest path.
func (g *flow) solve(source, sink int) (total, cost int) {
	for {
		price, via := g.cheapestPaths(source)
		if price[sink] == math.MaxInt {
			return total, cost
		}
		for v := sink; v != source; v = g.arcs[via[v]^1].to {
			g.arcs[via[v]].capacity--
			g.arcs[via[v]^1].capacity++
		}
		total++
		cost += price[sink]
	}
}

// cheapestPaths runs the queue-based Bellman-Ford algorithm from source.
func (g *flow) cheapestPaths(source int) (price, via []int) {
	price, via = make([]int, len(g.from)), make([]int, len(g.from))
	queued := make([]bool, len(g.from))
	for v := range price {
		price[v] = math.MaxInt
	}
	price[source] = 0
	for queue := []int{source}; len(queue) > 0; {
		u := queue[0]
		queue = queue[1:]
		queued[u] = false
		for _, i := range g.from[u] {
			a := g.arcs[i]
			if a.capacity == 0 || price[u]+a.cost >= price[a.to] {
				continue
			}
			price[a.to], via[a.to] = price[u]+a.cost, i
			if !queued[a.to] {
				queued[a.to] = true
				queue = append(queue, a.to)
			}
		}
	}
	return price, via
}
