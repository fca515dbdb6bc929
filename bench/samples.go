package bench

import (
	"slices"
	"sync"
	"time"
)

// Sample describes one finished request.
type Sample struct {
	Op       Operation
	Due, End time.Time // the scheduled time, and the time of the response or the error
	Err      error
}

// SampleLog collects every request of a load, including those of the warm-up. It is safe for concurrent use.
type SampleLog struct {
	mu      sync.Mutex
	samples Samples
}

func (l *SampleLog) add(s Sample) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.samples = append(l.samples, s)
}

// Samples returns the requests that have finished so far.
func (l *SampleLog) Samples() Samples {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.SortedFunc(slices.Values(l.samples), func(a, b Sample) int { return a.Due.Compare(b.Due) })
}

// Samples is a list of requests in the order of their scheduled times.
type Samples []Sample

// DueWithin returns the requests that were scheduled in the period [from, from+length).
func (all Samples) DueWithin(from time.Time, length time.Duration) Samples {
	findFirst := func(at time.Time) int {
		i, _ := slices.BinarySearchFunc(all, at, func(s Sample, at time.Time) int { return s.Due.Compare(at) })
		return i
	}
	return all[findFirst(from):findFirst(from.Add(length))]
}

// Filter returns the requests for which keep returns true.
func (all Samples) Filter(keep func(Sample) bool) Samples {
	return slices.DeleteFunc(slices.Clone(all), func(s Sample) bool { return !keep(s) })
}

// Summary holds the number and the latency of some requests. Unlike in a [Result], the latency includes the
// failed requests, each with the time until its error.
type Summary struct {
	Requests int64            `json:"requests"`
	Failed   int64            `json:"failed"`
	Errors   map[string]int64 `json:"errors,omitempty"` // failed requests by kind
	Latency  Latency          `json:"latency"`
}

// Summarize counts the requests and computes their latency.
func (all Samples) Summarize() Summary {
	var counts Counts
	h := newHistogram()
	for _, s := range all {
		recordLatency(h, s.End.Sub(s.Due))
		if s.Err != nil {
			counts.addErrors(errorKind(s.Err), 1)
		}
	}
	return Summary{int64(len(all)), counts.Failed(), counts.Errors, latencyOf(h)}
}
