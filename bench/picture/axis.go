package picture

import (
	"math"
	"strconv"

	"github.com/dustin/go-humanize"
)

// axis maps values to positions along one side of a chart.
type axis struct {
	label       string
	least, most float64
	log         bool
	ticks       []tick
}

type tick struct {
	value float64
	label string
}

// fraction returns the position of v, from 0 at the start of the axis to 1 at its end.
func (a *axis) part(v float64) float64 {
	if a.log {
		return math.Log(v/a.least) / math.Log(a.most/a.least)
	}
	return (v - a.least) / (a.most - a.least)
}

// linearAxis returns an axis from zero to most, with ticks at round numbers.
func linear(label string, most float64) axis {
	if most <= 0 {
		most = 1
	}
	step := math.Pow(10, math.Floor(math.Log10(most)))
	switch {
	case most/step < 2:
		step /= 5
	case most/step < 5:
		step /= 2
	}
	a := axis{label: label, most: most}
	for i := 0.0; i*step <= most*1.0001; i++ {
		a.ticks = append(a.ticks, tick{i * step, humanize.Commaf(math.Round(i*step*1e6) / 1e6)})
	}
	return a
}

// latencyAxis returns a logarithmic axis with ticks at 1, 2 and 5 times each power of ten.
func latencies(least, most float64) axis {
	if least <= 0 || least >= most { // no usable range, so use a default
		least, most = 0.01, 10
	}
	a := axis{label: "latency (ms)", least: least, most: most, log: true}
	digits := []float64{1, 2, 5}
	if most/least > 1e4 {
		digits = digits[:1]
	}
	for decade := math.Pow(10, math.Floor(math.Log10(least))); decade <= most; decade *= 10 {
		for _, digit := range digits {
			if v := digit * decade; v >= least && v <= most {
				a.ticks = append(a.ticks, tick{v, humanize.Commaf(math.Round(v*1e6) / 1e6)})
			}
		}
	}
	return a
}

// percentileAxis returns an axis on which each additional nine takes the same space. Percentile p has the
// value 100/(100-p), so 10 is p90 and 100 is p99.
func percentiles(least, most float64) axis {
	if least >= most {
		least, most = 1, 100
	}
	a := axis{label: "percentile", least: least, most: most, log: true}
	for _, x := range []float64{2, 10, 100, 1e3, 1e4, 1e5, 1e6} {
		if x >= least && x <= most {
			a.ticks = append(a.ticks, tick{x, strconv.FormatFloat(100-100/x, 'g', -1, 64)})
		}
	}
	return a
}
