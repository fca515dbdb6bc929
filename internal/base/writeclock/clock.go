// Package writeclock estimates the cluster's time from response headers, so that a client with a wrong clock can create write IDs.
// The Python and TypeScript clients follow the same rule, which docs/proxies.md describes.
package writeclock

import (
	"maps"
	"net/http"
	"strconv"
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

	maxExactRoundTrip = 2 * time.Second // the upper bound from a slower response would be too far in the future
	driftDivisor      = 10_000          // the local clock may drift by this fraction of the time that passes
)

// sample says how far an endpoint's clock is ahead of the local one.
type sample struct {
	offset        time.Duration
	local, uptime time.Time // when it was taken, by the local clock and by the monotonic clock
}

// isStale reports whether the sample is old, or was taken before the local clock was set.
func (s sample) isStale(local time.Time) bool {
	age := time.Since(s.uptime)
	return age > sampleLifetime || (local.Sub(s.local)-age).Abs() > toleratedJump
}

// Bounds are the earliest and the latest time that the cluster can have.
type Bounds struct{ Earliest, Latest time.Time }

// Clock prefers the bounds from X-Starling-Time. Without them, it keeps a sample of each endpoint's Date, and applies the smallest
// offset. It then leaves the local time unchanged as long as any endpoint agrees with it. It is safe for concurrent use.
type Clock struct {
	local func() time.Time

	mu      sync.Mutex
	samples map[string]sample
	refused *time.Duration // the offset in the write ID that was refused last

	bounds   Bounds
	boundsAt sample // when the bounds held
}

// New returns a clock that corrects the given local one.
func New(local func() time.Time) *Clock {
	return &Clock{local: func() time.Time { return local().Round(0) }, samples: map[string]sample{}}
}

// FindBounds returns the bounds of the cluster's present time, or false if no recent response has had the exact time.
func (c *Clock) FindBounds() (Bounds, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.advanceBounds()
}

func (c *Clock) advanceBounds() (Bounds, bool) {
	local := c.local()
	if c.boundsAt.isStale(local) {
		return Bounds{}, false
	}
	age := time.Since(c.boundsAt.uptime)
	longest := max(age, local.Sub(c.boundsAt.local)) // the monotonic clock may stop while the device sleeps
	return Bounds{c.bounds.Earliest.Add(age - age/driftDivisor), c.bounds.Latest.Add(longest + longest/driftDivisor)}, true
}

// ObserveExact narrows the bounds by the X-Starling-Time of a response that has just arrived, or replaces them if it contradicts them.
func (c *Clock) ObserveExact(header string, roundTrip time.Duration) {
	millis, err := strconv.ParseInt(header, 10, 64)
	if err != nil || roundTrip > maxExactRoundTrip {
		return
	}
	b := Bounds{time.UnixMilli(millis), time.UnixMilli(millis + 1).Add(roundTrip)}
	c.mu.Lock()
	defer c.mu.Unlock()
	if known, ok := c.advanceBounds(); ok && !known.Earliest.After(b.Latest) && !b.Earliest.After(known.Latest) {
		if known.Earliest.After(b.Earliest) {
			b.Earliest = known.Earliest
		}
		if known.Latest.Before(b.Latest) {
			b.Latest = known.Latest
		}
	}
	c.bounds, c.boundsAt = b, sample{local: c.local(), uptime: time.Now()}
}

// Until returns how long it takes until the cluster's time has certainly reached t, or zero without bounds. The limit on the result
// matters only if that time has gone back.
func (c *Clock) Until(t time.Time) time.Duration {
	b, ok := c.FindBounds()
	if !ok {
		return 0
	}
	return min(t.Sub(b.Earliest), 2*maxExactRoundTrip)
}

// Now returns the time for a new write ID, as far as the Date headers tell it.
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
	_, isExact := c.advanceBounds()
	return len(c.samples) == 0 || (len(c.samples) == 1 && !isSampled && !isExact && c.chooseOffset() != 0)
}

func (c *Clock) dropStaleSamples() {
	local := c.local()
	maps.DeleteFunc(c.samples, func(_ string, s sample) bool { return s.isStale(local) })
}

// Observe records the Date header of a response that has just arrived. A missing header confirms the current estimate.
func (c *Clock) Observe(endpoint, date string, roundTrip time.Duration) {
	if roundTrip > maxRoundTrip {
		return
	}
	s := sample{local: c.local(), uptime: time.Now()}
	remote, err := http.ParseTime(date)
	c.mu.Lock()
	defer c.mu.Unlock()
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
