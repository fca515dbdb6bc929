package picture

import "math"

// Timeline describes a run with injected faults. Times are in seconds, and latencies in milliseconds.
type Timeline struct {
	Seconds float64
	Steps   []Step
	Faults  []Fault
}

// Step is one short interval of a run.
type Step struct {
	At           float64
	Good, Failed float64 // successful and failed requests per second
	Median, P99  float64 // latency of the successful requests; 0 if there were none
}

// Fault holds the times at which a fault was injected and removed, and at which the cluster had recovered.
type Fault struct {
	Name                     string
	Begun, Healed, Recovered float64
}

const (
	faultColor, recoveryColor = "#f3d2cb", "#fbf0d5"
	labelSpace                = 110 // space above the charts for the names of faults, in pixels
)

// Draw draws throughput and latency over time, with the faults shaded in the background.
func (t Timeline) Draw() []byte {
	rates := []curve{{name: "succeeded"}, {name: "failed", color: 3}}
	times := []curve{{name: "p99", color: 4}, {name: "median", color: 2}}
	most, fastest, slowest := 0.0, math.Inf(1), 0.0
	for _, s := range t.Steps {
		rates[0].points, rates[1].points = append(rates[0].points, point{s.At, s.Good}), append(rates[1].points, point{s.At, s.Failed})
		most = max(most, s.Good, s.Failed)
		if s.Median > 0 {
			p99, median := &times[len(times)-2], &times[len(times)-1]
			p99.points, median.points = append(p99.points, point{s.At, s.P99}), append(median.points, point{s.At, s.Median})
			fastest, slowest = min(fastest, s.Median), max(slowest, s.P99)
		} else if len(times[len(times)-1].points) > 0 { // start new curves, so that no line crosses an outage
			times = append(times, curve{color: times[0].color}, curve{color: times[1].color})
		}
	}
	x := linearAxis("time (s)", t.Seconds)
	s := newCanvas(chartWidth, 2*chartHeight+labelSpace)
	s.drawTitle("faults (red) and recovery (yellow)")
	s.addf(`<g transform="translate(0 %d)">`, labelSpace)
	s.drawFaultNames(&x, t.Faults)
	s.inCell(0, 0, func() {
		s.drawFaults(&x, t.Faults)
		s.drawChart("", x, linearAxis("requests a second", 1.3*most), rates)
	})
	s.inCell(1, 0, func() {
		s.drawFaults(&x, t.Faults)
		s.drawChart("latency of the requests that succeeded", x, latencyAxis(0.8*fastest, 3*slowest), times)
	})
	s.addf(`</g>`)
	return s.finish()
}

func (s *svg) drawFaults(x *axis, faults []Fault) {
	for _, f := range faults {
		begun, healed, recovered := x.xPosition(f.Begun), x.xPosition(f.Healed), x.xPosition(f.Recovered)
		s.drawRect(healed, top, recovered-healed, bottom-top, recoveryColor)
		s.drawRect(begun, top, max(healed-begun, 0.5), bottom-top, faultColor)
	}
}

// drawFaultNames labels the faults above the first chart, and skips labels that would overlap.
func (s *svg) drawFaultNames(x *axis, faults []Fault) {
	free := 0.0
	for _, f := range faults {
		if at := x.xPosition((f.Begun+f.Healed)/2) + 3; at >= free {
			name := f.Name
			if len(name) > 22 {
				name = name[:20] + "…"
			}
			s.addf(`<text transform="translate(%.1f %d) rotate(-90)" font-size="10">%s</text>`, at, top-4, escapeXML(name))
			free = at + 10
		}
	}
}

// xPosition returns the horizontal pixel position of a value.
func (a *axis) xPosition(v float64) float64 { return left + a.fraction(v)*(right-left) }
