package chaos

import (
	"slices"
	"testing"
)

// minTrendSamples is the length of the shortest series whose trend is meaningful.
const minTrendSamples = 30

// faultCycle is the number of samples after which the kinds of fault repeat.
const faultCycle = 5

// trend holds the typical values of the second and the last third of a series. The first third is ignored, because caches are still
// filling. Each cycle of faults is averaged, because the values depend on the preceding fault. The median of the cycles then hides
// single spikes, and a saw-tooth that repeats a few times in each third.
type trend struct{ early, late float64 }

// findTrend needs at least two samples.
func findTrend(series []float64) trend {
	findMedian := func(part []float64) float64 {
		var means []float64
		for cycle := range slices.Chunk(part, faultCycle) {
			sum := 0.0
			for _, value := range cycle {
				sum += value
			}
			means = append(means, sum/float64(len(cycle)))
		}
		slices.Sort(means)
		return (means[(len(means)-1)/2] + means[len(means)/2]) / 2
	}
	n := len(series)
	return trend{findMedian(series[n/3 : 2*n/3]), findMedian(series[2*n/3:])}
}

// growthLimit is the growth that counts as noise: a share of the earlier value, or an absolute amount if that is more.
type growthLimit struct{ share, amount float64 }

func (t trend) isLevel(limit growthLimit) bool {
	return t.late-t.early <= max(limit.share*t.early, limit.amount)
}

func TestTrendTellsLeaksFromNoise(t *testing.T) {
	for name, c := range map[string]struct {
		valueAt func(minute int) int
		isLevel bool
	}{
		"zero":                         {func(int) int { return 0 }, true},
		"falling":                      {func(m int) int { return 100 - m }, true},
		"cache that fills":             {func(m int) int { return 10 * min(m, 25) }, true},
		"spike at the end":             {func(m int) int { return 100 + m/58*1000 }, true},
		"saw-tooth":                    {func(m int) int { return 30 + m%7*20 }, true},
		"small step":                   {func(m int) int { return 4 + m/40*2 }, true},
		"leak after one kind of fault": {func(m int) int { return 100 + m%5/4*20*m }, false},
		"leak":                         {func(m int) int { return 100 + 3*m }, false},
		"leak that begins late":        {func(m int) int { return 100 + 5*max(0, m-40) }, false},
		"leak under a saw-tooth":       {func(m int) int { return 30 + m%7*20 + 3*m }, false},
	} {
		series := make([]float64, 60)
		for minute := range series {
			series[minute] = float64(c.valueAt(minute))
		}
		if got := findTrend(series); got.isLevel(growthLimit{0.25, 2}) != c.isLevel {
			t.Errorf("%s: the trend is %v, want level = %t", name, got, c.isLevel)
		}
	}
}
