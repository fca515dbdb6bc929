package cluster

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/internal/base/deadline"
)

const (
	// clockPrecision is how closely a wrong clock is corrected, if the network is fast enough.
	clockPrecision = 50 * time.Millisecond
	// clockTimeout limits each of the two steps of a measurement.
	clockTimeout = 2 * time.Second
	// clockInterval is how often a follower measures the cluster's clock.
	clockInterval = time.Minute
)

// clock estimates the cluster's time of day. It advances with the monotonic clock, so setting the local clock does not affect it.
type clock struct {
	started time.Time
	origin  atomic.Int64 // the cluster's time at started, in Unix nanoseconds
}

func newClock(now time.Time) *clock {
	c := &clock{started: time.Now()}
	c.origin.Store(now.UnixNano())
	return c
}

// Now returns the estimate.
func (c *clock) Now() time.Time {
	return time.Unix(0, c.origin.Load()).Add(time.Since(c.started)).UTC()
}

// clockOffset bounds how far a member's clock is ahead of the estimate.
type clockOffset struct {
	member    Member
	low, high time.Duration
}

// measureOffset reads a member's clock. Every release reports it in the Date header, which has whole seconds.
func (s *router) measureOffset(ctx context.Context, c *clock, o Member) (clockOffset, error) {
	sent := c.Now()
	date, err := s.network.FetchDate(ctx, o.URL+"/cluster")
	return clockOffset{member: o, low: date.Sub(c.Now()), high: date.Add(time.Second).Sub(sent)}, err
}

// measureOffsets returns the offsets of the members that respond, except those that know their clocks to be wrong.
func (s *router) measureOffsets(ctx context.Context, c *clock) (offsets []clockOffset) {
	ctx, cancel := withTimeout(ctx, clockTimeout)
	defer cancel()
	var mu sync.Mutex
	var requests sync.WaitGroup
	for _, o := range s.ReachableMembers() {
		requests.Go(func() {
			if offset, err := s.measureOffset(ctx, c, o); err == nil && o.Self.ClockOffset == 0 {
				mu.Lock()
				defer mu.Unlock()
				offsets = append(offsets, offset)
			}
		})
	}
	requests.Wait()
	return offsets
}

// adjustClock sets c to the median of the members' clocks, if at least the given number of them respond. It keeps an estimate that
// fits the median's second, so a command on a machine with a correct clock needs only one request for each member.
func (s *router) adjustClock(ctx context.Context, c *clock, needed int) {
	offsets := s.measureOffsets(ctx, c)
	if len(offsets) < needed {
		return
	}
	slices.SortFunc(offsets, func(a, b clockOffset) int {
		return cmp.Or(cmp.Compare(a.low, b.low), cmp.Compare(a.member.Name, b.member.Name))
	})
	median := offsets[(len(offsets)-1)/2]
	if median.low <= 0 && 0 <= median.high {
		return
	}
	// Each further response narrows the bounds, most of all the one in which the second changes.
	ctx, cancel := withTimeout(ctx, clockTimeout)
	defer cancel()
	for median.high-median.low > 2*clockPrecision && deadline.Sleep(ctx, clockPrecision) == nil {
		next, err := s.measureOffset(ctx, c, median.member)
		if err != nil {
			break
		}
		median.low, median.high = max(median.low, next.low), min(median.high, next.high)
	}
	c.origin.Add(int64(median.low + (median.high-median.low)/2))
}

// trackClock adjusts c until ctx ends. It ignores a minority of the members, whose median may be far from the cluster's.
func (s *router) trackClock(ctx context.Context, c *clock) {
	for deadline.Sleep(ctx, clockInterval) == nil {
		s.mu.Lock()
		majority := len(s.members)/2 + 1
		s.mu.Unlock()
		s.adjustClock(ctx, c, majority)
	}
}
