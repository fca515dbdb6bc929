package httpd

import (
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"
)

// The bound stays within its own bounds, goes down only under strain and up only
// without, and only where it is in the way.
func TestLimiterBounds(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		l := newLimiter(rapid.IntRange(1, 2000).Draw(t, "most"), nil)
		limit := rapid.IntRange(l.least, l.most).Draw(t, "limit")
		used := rapid.IntRange(0, limit).Draw(t, "used")
		late := time.Duration(rapid.Int64Range(0, int64(4*lateLimit)).Draw(t, "late"))
		next := l.after(limit, used, late)
		switch {
		case next < l.least || next > l.most:
			t.Fatalf("%d is not within %d and %d", next, l.least, l.most)
		case late > lateLimit && next > limit, late <= lateLimit && next < limit:
			t.Fatalf("from %d to %d when timers are %v late", limit, next, late)
		case next > limit && used < limit/2:
			t.Fatalf("from %d to %d while %d are under way", limit, next, used)
		}
	})
}

// A machine on which timers are as late as there are requests under way settles
// where they are as late as they may be, comes down to it fast, and goes back up.
func TestLimiterFollowsTheStrain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var perRequest time.Duration
		var l *limiter
		l = newLimiter(1024, func() time.Duration { return time.Duration(l.used) * perRequest })
		flood := func(d time.Duration) {
			for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(adjustEvery) {
				for l.underWay() > l.bound() {
					l.give()
				}
				l.adjust(time.Now())
				for l.underWay() < l.bound() {
					l.join()
				}
			}
		}
		perRequest = lateLimit / 200
		flood(time.Second)
		for range 100 {
			flood(100 * time.Millisecond)
			if n := l.bound(); n < 150 || n > 250 {
				t.Fatalf("%d requests are let in where the machine keeps up with 200", n)
			}
		}
		perRequest = 0
		flood(3 * time.Second)
		if n := l.bound(); n != 1024 {
			t.Errorf("%d requests are let in by a machine that keeps up", n)
		}
		perRequest = time.Second
		flood(time.Second)
		if n := l.bound(); n != fewRequests {
			t.Errorf("%d requests are let in by a machine that others keep busy", n)
		}
	})
}

// A crowd is requests that wait for the last place of a limiter.
type crowd struct {
	*limiter

	order   []int // who was let in: one at a time
	refused atomic.Int64
}

func newCrowd(places int) *crowd {
	c := &crowd{limiter: newLimiter(places, nil)}
	for range places {
		c.join()
	}
	return c
}

// come has these wait, one after the other.
func (c *crowd) come(visitors ...int) {
	for _, i := range visitors {
		go func() {
			if _, ok := c.take(longestWait, nil); ok {
				c.order = append(c.order, i)
			} else {
				c.refused.Add(1)
			}
		}()
		synctest.Wait()
	}
}

// next has the place given up after some time.
func (c *crowd) next(after time.Duration) {
	time.Sleep(after)
	c.give()
	synctest.Wait()
}

// check compares who was let in, in their order, and how many were refused.
func (c *crowd) check(t *testing.T, refused int64, order ...int) {
	t.Helper()
	if !slices.Equal(c.order, order) || c.refused.Load() != refused {
		t.Errorf("%v were let in, not %v, and %d refused, not %d", c.order, order, c.refused.Load(), refused)
	}
}

// Requests wait in turn. Once the first of them has been late for a while, the last
// comes first, and who is overtaken is refused.
func TestLimiterLetsACrowdPass(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCrowd(1)
		c.come(0, 1, 2, 3, 4)
		c.next(fairWait)
		c.next(fairWait) // late from here on
		c.next(surge)
		c.come(5, 6)
		c.next(1)
		c.next(0)
		time.Sleep(longestWait)
		c.check(t, 2, 0, 1, 2, 6, 5)
		c.come(7, 8)
		c.next(fairWait)
		c.next(0)
		c.next(0)
		c.check(t, 2, 0, 1, 2, 6, 5, 7, 8)
		if c.underWay() != 0 || c.waiting.Len() != 0 {
			t.Errorf("%d are under way, %d wait", c.underWay(), c.waiting.Len())
		}
	})
}

// Who is late when a crowd has passed is still let in, also while a slow request stays.
func TestLimiterLetsInTheLate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCrowd(2)
		c.come(0, 1, 2)
		c.next(2 * fairWait) // late from here on
		c.next(2 * surge)
		c.next(0)
		c.check(t, 0, 0, 2, 1)
	})
}

// Who gives up takes no room.
func TestLimiterGivenUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newLimiter(1, nil)
		l.join()
		done := make(chan struct{})
		if waited, ok := l.take(5*time.Millisecond, done); ok || waited != 5*time.Millisecond {
			t.Errorf("let in: %v, after %v", ok, waited)
		}
		close(done)
		if waited, ok := l.take(longestWait, done); ok || waited != 0 {
			t.Errorf("let in: %v, after %v", ok, waited)
		}
		if l.give(); l.underWay() != 0 {
			t.Errorf("%d are under way", l.underWay())
		}
	})
}

// However many come and go, no more are under way than there is room for, and
// no room is lost.
func TestLimiterUnderCrowds(t *testing.T) {
	l := newLimiter(4, nil)
	var inside, done, refused atomic.Int64
	var crowd sync.WaitGroup
	for range 32 {
		crowd.Go(func() {
			for range 200 {
				if _, ok := l.take(time.Microsecond, nil); !ok {
					refused.Add(1)
					continue
				}
				if n := inside.Add(1); n > 4 {
					t.Errorf("%d are under way", n)
				}
				runtime.Gosched()
				inside.Add(-1)
				l.give()
				done.Add(1)
			}
		})
	}
	crowd.Wait()
	if l.underWay() != 0 || l.waiting.Len() != 0 || done.Load() == 0 || done.Load()+refused.Load() != 32*200 {
		t.Errorf("%d are under way, %d wait, %d done, %d refused", l.underWay(), l.waiting.Len(), done.Load(), refused.Load())
	}
}
