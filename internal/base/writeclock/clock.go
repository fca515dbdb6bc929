// Package writeclock estimates the cluster's time from Date headers, so that a client with a wrong clock can create write IDs.
// The Python and TypeScript clients follow the same rule, which docs/retries.md describes.
package writeclock

import (
	"maps"
	"net/http"
	"sync"
	"time"
)

const (
	dateResolution = time.Second
	toleratedSkew  = time.Second
	toleratedJump  = 2 * time.Second
	maxRoundTrip   = 10 * time.Second // a slower response would agree with almost any clock
	sampleLifetime = 10 * time.Minute
	refusalMargin  = 30 * time.Second // offsets this close to a refused one count as refused too
)

// sample says how far an endpoint's clock is ahead of the local one.
type sample struct {
	offset        time.Duration
	date          string    // the header that it was taken from
	local, uptime time.Time // when it was taken, by the local clock and by the monotonic clock
}

// Clock keeps a sample for each endpoint, and applies the smallest offset. It therefore leaves the local time unchanged as long as
// any endpoint agrees with it. It is safe for concurrent use.
type Clock struct {
	local func() time.Time

	mu      sync.Mutex
	samples map[string]sample
	refused *time.Duration // the offset in the write ID that was refused last
}

// New returns a clock that corrects the given local one.
func New(local func() time.Time) *Clock {
	return &Clock{local: func() time.Time { return local().Round(0) }, samples: map[string]sample{}}
}

// Now returns the time for a new write ID.
func (c *Clock) Now() time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.local().Add(c.chooseOffset())
}

func (c *Clock) chooseOffset() (offset time.Duration) {
	found := false
	for _, s := range c.samples {
		isRefused := c.refused != nil && (s.offset-*c.refused).Abs() < refusalMargin
		if !isRefused && (!found || s.offset.Abs() < offset.Abs()) {
			offset, found = s.offset, true
		}
	}
	return offset
}

// NeedsSample reports whether to request the endpoint's time before creating a write ID. That is so if there is no current sample,
// or if the only one comes from another endpoint and contradicts the local clock.
func (c *Clock) NeedsSample(endpoint string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.dropStaleSamples()
	_, isSampled := c.samples[endpoint]
	return len(c.samples) == 0 || (len(c.samples) == 1 && !isSampled && c.chooseOffset() != 0)
}

// dropStaleSamples drops the samples that are old, or were taken before the local clock was set.
func (c *Clock) dropStaleSamples() {
	local, uptime := c.local(), time.Now()
	maps.DeleteFunc(c.samples, func(_ string, s sample) bool {
		age := uptime.Sub(s.uptime)
		return age > sampleLifetime || (local.Sub(s.local)-age).Abs() > toleratedJump
	})
}

// Observe records the Date header of a response that has just arrived. A missing header confirms the current estimate.
func (c *Clock) Observe(endpoint, date string, roundTrip time.Duration) {
	if roundTrip > maxRoundTrip {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if last := c.samples[endpoint]; date != "" && date == last.date && time.Since(last.uptime) < dateResolution {
		return // the responses within one second all say the same
	}
	s := sample{date: date, local: c.local(), uptime: time.Now()}
	remote, err := http.ParseTime(date)
	c.dropStaleSamples()
	lowest := remote.Sub(s.local)
	highest := lowest + dateResolution + roundTrip
	switch previous := c.samples[endpoint].offset; {
	case err != nil:
		s.offset = c.chooseOffset()
	case lowest <= previous && previous <= highest:
		s.offset = previous
	case lowest >= toleratedSkew || highest <= -toleratedSkew:
		s.offset = highest // err toward the future, because a retry may spare data that is newer than its ID
	}
	c.samples[endpoint] = s
}

// NoteRefusal records that the cluster has refused the first attempt with an ID that has the given time. Until the next refusal, the
// clock ignores the endpoints that report such a time. A proxy with a wrong Date would otherwise fail every write.
func (c *Clock) NoteRefusal(issued time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.refused = new(issued.Sub(c.local()))
}
