// Package picture draws benchmark results as SVG charts. The same results always give the same bytes.
package picture

import (
	"fmt"
	"maps"
	"math"
	"slices"

	"github.com/dustin/go-humanize"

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

// Comparison draws two charts for each row of a report: the throughput of all variants as bars, and their
// latencies by percentile.
func Comparison(r *bench.Report) ([]byte, error) {
	var rows []bench.ReportRow
	colors := map[string]int{} // each variant has the same color in all rows
	for _, row := range r.Rows {
		if len(row.Cells) > 0 {
			rows = append(rows, row)
		}
		for _, c := range row.Cells {
			if _, ok := colors[c.Variant]; !ok {
				colors[c.Variant] = len(colors)
			}
		}
	}
	if len(rows) == 0 {
		return nil, fmt.Errorf("the report of %d rows has no results to draw", len(r.Rows))
	}
	s := newSVG(len(rows), 2)
	for i, row := range rows {
		s.place(i, 0, func() { s.bars(row, colors) })
		var all []curve
		for _, c := range row.Cells {
			all = append(all, curve{color: colors[c.Variant], points: latenciesOf(c.Curve)})
		}
		s.place(i, 1, func() { s.latencies(row.Name+": latency", all) })
	}
	return s.end(), nil
}

const (
	widestBar  = 26 // in pixels
	letter     = 6.5
	figureRoom = 64 // space for the number after the longest bar
)

// drawBars draws the throughput of each variant as a bar with its name and value.
func (s *svg) bars(row bench.ReportRow, colors map[string]int) {
	s.title(fmt.Sprintf("%s: values of %d bytes, %d connections", row.Name, row.ValueSize, row.Connections))
	from, most := float64(left), 0.0
	for _, c := range row.Cells {
		from = max(from, 20+letter*float64(len(c.Variant)))
		most = max(most, c.Throughput)
	}
	x := linear("requests a second", most*(right-from)/(right-from-figureRoom))
	s.bottomAxis(&x, from)
	room := float64(bottom-top) / float64(len(row.Cells))
	height := min(0.7*room, widestBar)
	for i, c := range row.Cells {
		middle := top + (float64(i)+0.5)*room
		length := x.part(c.Throughput) * (right - from)
		s.text(from-8, middle+4, "end", c.Variant)
		s.rect(from, middle-height/2, length, height, colorOf(colors[c.Variant]))
		s.text(from+length+6, middle+4, "start", humanize.Comma(int64(math.Round(c.Throughput))))
	}
	s.line(from, top, from, bottom, ink)
}
