package chaos

import (
	"runtime/pprof"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/starling-kv/starling/internal/base/workerpool"
)

// minTrendSamples is the length of the shortest series whose trend is meaningful.
const minTrendSamples = 30

// faultCycle is the number of samples after which the kinds of fault repeat.
const faultCycle = 5

// maxPoolGrowth is the share by which the average of a pooled resource may grow. Its floor has a narrower limit.
const maxPoolGrowth = 0.25

// trend holds the typical values of the second and the last third of a series. The first third is ignored, because caches are still
// filling. Each cycle of faults counts as one value, because the samples depend on the preceding fault. The median of the cycles then
// hides single spikes, and a saw-tooth that repeats a few times in each third.
type trend struct{ early, late float64 }

// findTrend needs at least two samples. The function summarize reduces a cycle to one value.
func findTrend(series []float64, summarize func(cycle []float64) float64) trend {
	findMedian := func(part []float64) float64 {
		var values []float64
		for cycle := range slices.Chunk(part, faultCycle) {
			values = append(values, summarize(cycle))
		}
		slices.Sort(values)
		return (values[(len(values)-1)/2] + values[len(values)/2]) / 2
	}
	n := len(series)
	return trend{findMedian(series[n/3 : 2*n/3]), findMedian(series[2*n/3:])}
}

func computeMean(values []float64) (mean float64) {
	for _, value := range values {
		mean += value / float64(len(values))
	}
	return mean
}

// growthLimit is the growth that counts as noise: a share of the earlier value, or an absolute amount if that is more.
type growthLimit struct {
	share, amount float64
	// isPooled means that the resource rises for a while and is then returned, such as the connections after a fault or the buffers of
	// a compaction. The average then depends on how many samples hit such a moment. The limit therefore applies to the floor, which is
	// the lowest sample of a cycle. A leak is never returned, so it raises the floor as much as the average.
	isPooled bool
}

var (
	heapLimit      = growthLimit{share: 0.1, amount: 3, isPooled: true}
	goroutineLimit = growthLimit{share: 0.05, amount: 10, isPooled: true}
	openFileLimit  = growthLimit{share: 0.1, amount: 8, isPooled: true}
)

// checkSeries reports whether a series levels off, and returns the trend that decides it.
func (l growthLimit) checkSeries(series []float64) (_ trend, isLevel bool) {
	isWithin := func(t trend, share float64) bool { return t.late-t.early <= max(share*t.early, l.amount) }
	average := findTrend(series, computeMean)
	switch {
	case !l.isPooled:
		return average, isWithin(average, l.share)
	case !isWithin(average, maxPoolGrowth):
		return average, false
	}
	floor := findTrend(series, slices.Min)
	return floor, isWithin(floor, l.share)
}

// countGoroutines counts the goroutines in a profile of the format debug=1, except for the idle workers of a [workerpool.Pool]. Those
// exit after a second without work, so they cannot leak. A worker that is stuck in a task counts.
func countGoroutines(profile string) (count int) {
	_, stacks, _ := strings.Cut(profile, "\n") // the first line has the total
	for stack := range strings.SplitSeq(stacks, "\n\n") {
		copies, _, _ := strings.Cut(stack, " @")
		_, frames, _ := strings.Cut(stack, "\n#\t")
		if innermost, _, _ := strings.Cut(frames, "\n"); !strings.Contains(innermost, "workerpool.(*Pool).runWorker+") {
			n, _ := strconv.Atoi(copies)
			count += n
		}
	}
	return count
}

func makeHourOfSamples(valueAt func(minute int) int) []float64 {
	series := make([]float64, 60)
	for minute := range series {
		series[minute] = float64(valueAt(minute))
	}
	return series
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
		for _, isPooled := range []bool{false, true} {
			limit := growthLimit{share: 0.25, amount: 2, isPooled: isPooled}
			if got, isLevel := limit.checkSeries(makeHourOfSamples(c.valueAt)); isLevel != c.isLevel {
				t.Errorf("%s, pooled = %t: the trend is %v, want level = %t", name, isPooled, got, c.isLevel)
			}
		}
	}
}

func TestTrendTellsLeaksFromPools(t *testing.T) {
	// As in TestSoak, a partition isolates the node in two cycles of the second third, and in three of the last. Each time, 60 more
	// connections stay open for two samples.
	pooled := func(minute int) int {
		if slices.ContainsFunc([]int{1, 8, 18, 26, 33, 43, 51, 58}, func(at int) bool { return minute == at || minute == at+1 }) {
			return 160
		}
		return 100
	}
	for name, c := range map[string]struct {
		leakedAt func(minute int) int
		isLevel  bool
	}{
		"no leak":                   {func(int) int { return 0 }, true},
		"one for each fault":        {func(m int) int { return m }, false},
		"three for each cycle":      {func(m int) int { return m / faultCycle * 3 }, false},
		"leak that begins late":     {func(m int) int { return 2 * max(0, m-40) }, false},
		"pool that grows each time": {func(m int) int { return (pooled(m) - 100) * m / 20 }, false},
	} {
		series := makeHourOfSamples(func(m int) int { return pooled(m) + c.leakedAt(m) })
		for _, limit := range []growthLimit{heapLimit, goroutineLimit, openFileLimit} {
			if got, isLevel := limit.checkSeries(series); isLevel != c.isLevel {
				t.Errorf("%s, limit %v: the trend is %v, want level = %t", name, limit, got, c.isLevel)
			}
		}
	}
}

func TestCountGoroutinesOmitsOnlyIdleWorkers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		pool, finishFirst, finishRest := workerpool.New(), make(chan struct{}), make(chan struct{})
		defer pool.Close()
		defer close(finishRest)
		for _, finish := range []chan struct{}{finishFirst, finishFirst, finishFirst, finishRest, finishRest} {
			pool.Do(func() { <-finish })
		}
		close(finishFirst)
		synctest.Wait()
		var profile strings.Builder
		if err := pprof.Lookup("goroutine").WriteTo(&profile, 1); err != nil {
			t.Fatal(err)
		}
		header, _, _ := strings.Cut(profile.String(), "\n")
		if want := "goroutine profile: total " + strconv.Itoa(countGoroutines(profile.String())+3); header != want {
			t.Errorf("the count must omit exactly the three idle workers, so the profile should begin with %q:\n%s", want, &profile)
		}
	})
}
