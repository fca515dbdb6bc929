package picture

import "math"

// FaultChart shows the latency of one or more systems under the same fault. Times are in seconds.
type FaultChart struct {
	Title  string
	Faults []Fault // the periods to shade
	Traces []Trace
}

// Trace is the latency of one system over time.
type Trace struct {
	Name   string
	Points []TracePoint
}

// TracePoint describes the requests that were scheduled in one short interval.
type TracePoint struct {
	At      float64 `json:"at"` // middle of the interval
	Slowest float64 `json:"slowest_ms"`
	Failed  int64   `json:"failed,omitempty"`
}

// FaultGrid draws rows of charts. All charts have the same axes, and traces with the same name have the same color.
func FaultGrid(rows [][]FaultChart, seconds float64) []byte {
	const legendSpace = 8 // factor by which the axis extends above the slowest request
	colors := map[string]int{}
	columns, fastest, slowest := 1, math.Inf(1), 0.0
	for _, row := range rows {
		columns = max(columns, len(row))
		for _, chart := range row {
			for _, t := range chart.Traces {
				if _, ok := colors[t.Name]; !ok {
					colors[t.Name] = len(colors)
				}
				for _, p := range t.Points {
					fastest, slowest = min(fastest, p.Slowest), max(slowest, p.Slowest)
				}
			}
		}
	}
	x, y := linearAxis("time at which the request was scheduled (s)", seconds), latencyAxis(0.8*fastest, legendSpace*slowest)
	y.label = "slowest request (ms)"
	s := newSVG(max(1, len(rows)), columns)
	for i, row := range rows {
		for j, chart := range row {
			s.inCell(i, j, func() { s.drawFaultChart(x, y, chart, colors) })
		}
	}
	return s.finish()
}

// drawFaultChart draws the traces of one chart, and a cross on each point with failed requests.
func (s *svg) drawFaultChart(x, y axis, chart FaultChart, colors map[string]int) {
	curves := make([]curve, len(chart.Traces))
	var failures []point
	for i, t := range chart.Traces {
		curves[i] = curve{name: t.Name, color: colors[t.Name]}
		for _, p := range t.Points {
			curves[i].points = append(curves[i].points, point{p.At, p.Slowest})
			if p.Failed > 0 {
				failures = append(failures, point{p.At, p.Slowest})
			}
		}
	}
	s.drawFaults(&x, chart.Faults)
	s.drawChart(chart.Title, x, y, curves)
	for _, p := range failures {
		s.drawText(x.xPosition(p.x), bottom-y.fraction(p.y)*(bottom-top)+4, "middle", "×")
	}
	if len(failures) > 0 {
		s.drawText(right-8, top+textHeight, "end", "× requests failed")
	}
}
