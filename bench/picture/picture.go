// Package picture draws benchmark results as SVG charts. The same results always give the same bytes.
package picture

import (
	"fmt"
	"maps"
	"math"
	"slices"

	"github.com/starling-kv/starling/bench"
)

// Run draws the latency of a run by percentile, and its throughput over time.
func Run(r bench.Result) []byte {
	all := []curve{{name: "all", points: latenciesOf(r.Curve)}}
	for i, kind := range slices.Sorted(maps.Keys(r.ByKind)) {
		all = append(all, curve{kind, i + 1, latenciesOf(r.ByKind[kind].Curve)})
	}
	if len(all) == 2 {
		all = all[:1] // with one kind of operation, both curves are equal
	}
	s := newSVG(2, 1)
	s.place(0, 0, func() { s.latencies(fmt.Sprintf("workload %s, %d connections", r.Workload.Name, r.Connections), all) })
	s.place(1, 0, func() { s.timeline(r.Timeline) })
	return s.end()
}

func latenciesOf(measured []bench.Point) []point {
	points := make([]point, 0, len(measured))
	for _, p := range measured {
		if p.Latency > 0 { // zero cannot be shown on a logarithmic axis
			points = append(points, point{100 / (100 - p.Percentile), p.Latency})
		}
	}
	return points
}

// drawLatencies draws latency by percentile, with both axes logarithmic.
func (s *svg) latencies(title string, all []curve) {
	least, most := point{math.Inf(1), math.Inf(1)}, point{}
	for _, c := range all {
		for _, p := range c.points {
			least = point{min(least.x, p.x), min(least.y, p.y)}
			most = point{max(most.x, p.x), max(most.y, p.y)}
		}
	}
	s.chart(title, percentiles(least.x, most.x), latencies(least.y, most.y), all)
}

// drawThroughput draws the requests per second over time.
func (s *svg) timeline(seconds []bench.Second) {
	done := make([]point, 0, len(seconds))
	var most point
	for _, second := range seconds {
		p := point{second.At, second.Rate()}
		most = point{max(most.x, p.x), max(most.y, p.y)}
		done = append(done, p)
	}
	s.chart("throughput", linear("time (s)", most.x), linear("requests a second", 1.1*most.y), []curve{{points: done}})
}
