package budget

import (
	"math"
	"time"
)

// A Share says how much a job may work. Below 1, it is the fraction of the time in which the job works, one step at a time.
// From 1 upward, it is the number of steps that may run concurrently.
type Share float64

const (
	// MinShare is the lowest share that a budget grants. Most jobs have a higher minimum.
	MinShare Share = 1.0 / 32
	// Unlimited is the share on a node without clients.
	Unlimited Share = math.MaxInt32

	startShare Share = 1.0 / 4 // for work that begins on a node with clients
	maxShare   Share = 16
	growth     Share = 1.25 // per window in which the clients were served in time
)

const (
	// fastLatency is where the scale of a histogram begins. Requests that are faster count as equally fast.
	fastLatency = 500 * time.Microsecond
	// binsPerDoubling is the resolution of a histogram, and bins is its size, which reaches half a minute.
	binsPerDoubling, bins = 4, 64
	// toleratedBins is how far the 99th percentile may rise above the usual one: by about half.
	toleratedBins = 2
	// The usual latency is that of the last usualWindows windows, or of the last usualRequests requests if those took longer.
	usualWindows, usualRequests = 8, 500
	// enoughRequests is the number of requests that a 99th percentile needs.
	enoughRequests = 100
	// relearnWindows is how long the share must stay low before the higher latency counts as usual. The cause is then not the
	// background work, but a change such as a slower disk or heavier requests.
	relearnWindows = 40
)

// histogram counts requests by latency, on a logarithmic scale.
type histogram [bins]float64

// findBin returns the index of a latency in a histogram: the exponent of a float, and the first two bits of its fraction.
func findBin(latency time.Duration) int {
	const shift = 23 - 2
	ratio := float32(max(latency, fastLatency)) / float32(fastLatency)
	return min(int((math.Float32bits(ratio)-math.Float32bits(1))>>shift), bins-1)
}

func (h *histogram) countRequests() (n float64) {
	for _, count := range h {
		n += count
	}
	return n
}

// findP99 returns the bin of the 99th percentile, or 0 if the histogram is empty.
func (h *histogram) findP99() int {
	left := h.countRequests() / 100
	for bin := bins - 1; bin > 0; bin-- {
		if left -= h[bin]; left < 0 {
			return bin
		}
	}
	return 0
}

// window describes the time between two decisions.
type window struct {
	latencies    histogram // of the clients' requests
	hadWork      bool      // background work was in progress
	isOverloaded bool      // requests wait for a processor, which their measured latency shows only in part
}

// control is the state of the feedback loop that chooses the share.
type control struct {
	share      Share
	usual      histogram // the latencies that clients see without background work
	lowWindows int       // consecutive windows with a share below startShare
}

// decideShare returns the state after a window. It halves the share if the clients' 99th percentile was well above the usual one,
// and otherwise raises it. The comparison is relative, so a node that is always slow gives its jobs as much as a fast one.
func decideShare(c control, w *window) control {
	p99, usual := w.latencies.findP99(), c.usual.findP99()
	isKnown, isFaster := c.usual.countRequests() >= enoughRequests, p99 < usual-binsPerDoubling
	switch {
	case !w.hadWork:
		c.share = startShare
	case w.isOverloaded || (isKnown && p99 > usual+toleratedBins):
		c.share = max(c.share/2, MinShare)
	case isFaster && w.latencies.countRequests() >= enoughRequests:
		// A stall has inflated the usual latency. If the share grew now, the harm that it does would become the new usual latency.
	default:
		c.share = min(c.share*growth, maxShare)
	}
	if c.lowWindows++; c.share >= startShare {
		c.lowWindows = 0
	}
	// Learning from every window would raise the limit along with the harm that the work does.
	if !w.hadWork || !isKnown || c.lowWindows > relearnWindows || isFaster {
		kept := 1 - min(1.0/usualWindows, w.latencies.countRequests()/usualRequests)
		for bin, count := range w.latencies {
			c.usual[bin] = kept*c.usual[bin] + count
		}
	}
	return c
}
