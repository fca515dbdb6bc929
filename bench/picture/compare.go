package picture

import (
	"fmt"
	"math"

	"github.com/dustin/go-humanize"

	"github.com/starling-kv/starling/bench"
)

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
