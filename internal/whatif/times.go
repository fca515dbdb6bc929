package whatif

import (
	"math"
	"time"
)

// Histogram is a histogram of durations. The first bin ends at 16 µs, and each further bin ends about a fifth
// later than the previous one. Trailing empty bins are omitted.
type Histogram []uint32

const (
	firstEdge     = 16 * time.Microsecond
	binsPerOctave = 4
	lastBin       = 22 * binsPerOctave // starts above one minute, the longest request timeout
)

// binStart returns the lower bound of a bin.
func binStart(bin int) time.Duration {
	if bin == 0 {
		return 0
	}
	return time.Duration(float64(firstEdge) * math.Exp2(float64(bin-1)/binsPerOctave))
}

// interpolateBin returns the duration at the given fraction of a bin's width.
func interpolateBin(bin int, fraction float64) time.Duration {
	return binStart(bin) + time.Duration(fraction*float64(binStart(bin+1)-binStart(bin)))
}

func binOf(d time.Duration) int {
	if d < firstEdge {
		return 0
	}
	return min(1+int(binsPerOctave*math.Log2(float64(d)/float64(firstEdge))), lastBin)
}

func (t *Histogram) grow(bins int) {
	if more := bins - len(*t); more > 0 {
		*t = append(*t, make(Histogram, more)...)
	}
}

func (t *Histogram) add(d time.Duration) {
	bin := binOf(d)
	t.grow(bin + 1)
	(*t)[bin]++
}

func (t *Histogram) merge(o Histogram) {
	t.grow(len(o))
	for bin, count := range o {
		(*t)[bin] += count
	}
}

func (t *Histogram) total() (sum float64) {
	for _, count := range *t {
		sum += float64(count)
	}
	return sum
}

// quantile returns the q-quantile, or 0 for an empty histogram.
func (t *Histogram) quantile(q float64) time.Duration {
	left := q * t.total()
	for bin, count := range *t {
		if count > 0 && left <= float64(count) {
			return interpolateBin(bin, left/float64(count))
		}
		left -= float64(count)
	}
	return 0
}

// shareUpTo returns the fraction of durations that are at most d. The histogram must not be empty.
func (t *Histogram) shareUpTo(d time.Duration) float64 {
	var below float64
	for bin, count := range *t {
		from, to := binStart(bin), binStart(bin+1)
		if d <= from {
			break
		}
		below += float64(count) * min(1, float64(d-from)/float64(to-from))
	}
	return below / t.total()
}
