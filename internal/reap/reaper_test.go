package reap

import (
	"context"
	"errors"
	"reflect"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

func mustReap(t *testing.T, r *Reaper, want Result) {
	t.Helper()
	got, err := r.Reap(t.Context(), 1)
	if err != nil {
		t.Error(err)
	}
	if !reflect.DeepEqual(got, want) {
		t.Errorf("got  %+v\nwant %+v", got, want)
	}
}

func TestReap(t *testing.T) {
	c := newCluster(t, 3)
	r, h := c.newReaper(1)
	keys := keysOf(h.view, 1, 5)
	c.putAll(1, deleted, keys[0])
	c.putAll(1, recordOf(siblingSpec{written: ago(time.Hour), expires: ago(time.Hour)},
		siblingSpec{written: ago(time.Hour), concurrent: true}), keys[1])
	c.putAll(1, overwrittenRecord(20, siblingSpec{written: ago(time.Hour)}), keys[2])
	c.putAll(1, older, keys[3])
	c.putAll(0, deleted, keysOf(h.view, 0, 1)[0])
	c.hosts[1].records[kv.Slot{Target: 3, Partition: 1, Key: keys[0]}] = deleted
	delete(c.hosts[2].records, kv.Slot{Partition: 1, Key: keys[0]})

	mustReap(t, r, Result{Rounds: 1, Confirmed: 3, Reaped: 3})
	for _, h := range c.hosts {
		if len(h.records) != 4 || h.number[1] != 1 || h.number[0] != 0 {
			t.Errorf("%v holds %d records under numbers %v", h.id, len(h.records), h.number)
		}
		if got := h.records[kv.Slot{Partition: 1, Key: keys[1]}]; len(got.Live) != 1 || len(got.Clock) != 2 {
			t.Errorf("%v: expired: %+v", h.id, got.Set)
		}
		if got := h.records[kv.Slot{Partition: 1, Key: keys[2]}]; len(got.Live) != 1 || len(got.Clock) != 1 {
			t.Errorf("%v: folded: %+v", h.id, got.Set)
		}
	}
	mustReap(t, r, Result{})
	if want := (Stats{Rounds: 1, Confirmed: 3, Reaped: 3, Scanned: 7}); !reflect.DeepEqual(r.Stats(), want) {
		t.Errorf("%+v", r.Stats())
	}
}

// Each garbage collection round is identified by a number, which must be chosen at random. A new round could
// otherwise reuse the number of an earlier round that was forgotten when a disk was lost.
func TestNumbersAreRandom(t *testing.T) {
	numbers := make(map[uint64]bool)
	for random := range uint64(2) {
		c := newCluster(t, 3)
		r, h := c.newReaper(1)
		r.Random = func() uint64 { return random }
		c.putAll(1, deleted, keysOf(h.view, 1, 1)...)
		mustReap(t, r, Result{Rounds: 1, Confirmed: 1, Reaped: 1})
		numbers[h.number[1]] = true
	}
	if len(numbers) != 2 {
		t.Errorf("two independent rounds used the numbers %v, want two different ones", numbers)
	}
}

// A record must not be garbage-collected if one member does not confirm it, and must be reported as still
// waiting.
func TestReapOnlyWhatAllConfirm(t *testing.T) {
	c := newCluster(t, 3)
	r, h := c.newReaper(1)
	keys := keysOf(h.view, 1, 3)
	c.putAll(1, deleted, keys...)
	for i, other := range slices.DeleteFunc(slices.Clone(c.hosts), func(o *host) bool { return o == h }) {
		other.records[kv.Slot{Partition: 1, Key: keys[i]}] = older
	}
	oldest := ago(48 * time.Hour)
	mustReap(t, r, Result{Rounds: 1, Confirmed: 1, Reaped: 1, Oldest: oldest})
	if c.countRecords() != 6 {
		t.Errorf("%d records are left", c.countRecords())
	}
	c.putAll(1, deleted, keys[:2]...)
	mustReap(t, r, Result{Rounds: 1, Confirmed: 2, Reaped: 2})
	if c.countRecords() != 0 || h.number[1] != 2 {
		t.Errorf("%d records are left, number %d", c.countRecords(), h.number[1])
	}
}

// Members that agree to none of the proposed records must not raise their round numbers.
func TestReapStopsWhenNothingIsLeft(t *testing.T) {
	c := newCluster(t, 3)
	r, h := c.newReaper(1)
	key := keysOf(h.view, 1, 1)[0]
	c.putAll(1, older, key)
	h.records[kv.Slot{Partition: 1, Key: key}] = deleted
	mustReap(t, r, Result{Rounds: 1, Oldest: ago(48 * time.Hour)})
	var numbers uint64
	for _, h := range c.hosts {
		numbers += h.number[1]
	}
	if numbers != 1 {
		t.Errorf("%d numbers were raised", numbers)
	}
}

// A member that keeps refusing must not make the other members raise their round numbers again and again.
func TestRefusingMemberIsAskedFirst(t *testing.T) {
	for _, outOfSync := range []bool{false, true} {
		c := newCluster(t, 3)
		r, h := c.newReaper(1)
		c.putAll(1, deleted, keysOf(h.view, 1, 1)...)
		refusing, willing := c.hosts[h.id%3], c.hosts[(h.id+1)%3]
		refusing.outOfSync, refusing.restoring = outOfSync, !outOfSync
		for range 5 {
			if _, err := r.Reap(t.Context(), 1); (err != nil) != outOfSync {
				t.Fatalf("out of sync: %t, error: %v", outOfSync, err)
			}
		}
		if h.number[1] != 5 || willing.number[1] != 1 {
			t.Errorf("the reaper has the number %d and the willing member %d, want 5 and 1", h.number[1], willing.number[1])
		}
	}
}

// Each phase makes one call to the reaper itself, and concurrent calls to the others, whose timeout grows with distance.
func TestRoundTripsDoNotAddUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 12)
		r, h := c.newReaper(1)
		c.roundTrip, r.Timeout = 400*time.Millisecond, 100*time.Millisecond
		c.putAll(1, deleted, keysOf(h.view, 1, 1)...)
		begun := time.Now()
		mustReap(t, r, Result{Rounds: 1, Confirmed: 1, Reaped: 1})
		if took := time.Since(begun); took != 4*c.roundTrip || c.countRecords() != 0 {
			t.Errorf("the round took %v, and left %d records", took, c.countRecords())
		}
	})
}

func TestAllGarbageCountsAsBlocked(t *testing.T) {
	for name, garbage := range map[string]kv.Record{
		"an expired value": recordOf(siblingSpec{written: ago(time.Hour), expires: ago(time.Hour)}),
		"a long clock":     overwrittenRecord(20, siblingSpec{written: ago(time.Hour)}),
	} {
		c := newCluster(t, 3)
		r, h := c.newReaper(1)
		other, keys := c.hosts[h.id%3], keysOf(h.view, 1, 2)
		expectBlocked := func(when string, want bool) {
			t.Helper()
			r.runCycle(t.Context())
			if s := r.Stats(); s.BlockedSince.IsZero() == want || !s.Oldest.IsZero() {
				t.Errorf("%s, %s: %+v, want blocked: %t", name, when, s, want)
			}
		}
		c.putAll(1, garbage, keys[0])
		c.unreachable[other.id] = true
		expectBlocked("with a member down", true)

		clear(c.unreachable)
		c.putAll(1, garbage, keys[1])
		other.records[kv.Slot{Partition: 1, Key: keys[1]}] = older
		expectBlocked("declined once", false)
		expectBlocked("declined twice", true)
		c.putAll(1, garbage, keys[1])
		expectBlocked("after a repair", false)
	}
}

func TestReapInBatches(t *testing.T) {
	c := newCluster(t, 3)
	r, h := c.newReaper(1)
	c.putAll(1, deleted, keysOf(h.view, 1, 2*MaxItems+3)...)
	mustReap(t, r, Result{Rounds: 3, Confirmed: 2*MaxItems + 3, Reaped: 2*MaxItems + 3})
	if c.countRecords() != 0 || h.number[1] != 3 {
		t.Errorf("%d records are left, number %d", c.countRecords(), h.number[1])
	}
}

var errLost = errors.New("lost")

// While one member is unreachable, no garbage collection round may start. The round could not finish, and it
// would have a cost: each member that agrees to it raises its round number, and so rejects the replication
// messages in flight.
func TestReapWithoutAMember(t *testing.T) {
	c := newCluster(t, 3)
	r, h := c.newReaper(1)
	c.putAll(1, deleted, keysOf(h.view, 1, 1)...)
	absent := h.id%3 + 1
	c.unreachable[absent] = true
	got, err := r.Reap(t.Context(), 1)
	want := Result{Refused: 1, Oldest: ago(48 * time.Hour), Missing: []kv.NodeID{absent}}
	if err == nil || !reflect.DeepEqual(got, want) {
		t.Errorf("%+v, %v", got, err)
	}
	if c.countRecords() != 3 || h.number[1] != 0 {
		t.Errorf("%d records are left, number %d", c.countRecords(), h.number[1])
	}
	delete(c.unreachable, absent)
	mustReap(t, r, Result{Rounds: 1, Confirmed: 1, Reaped: 1})
}

func TestReapRefused(t *testing.T) {
	for _, tt := range []struct {
		name    string
		hinder  func(c *cluster, other *host)
		mend    func(c *cluster, other *host)
		missing bool
		number  uint64 // number of the partition's latest garbage collection round once a retry has succeeded
	}{
		{
			"a request is lost",
			func(c *cluster, other *host) {
				c.before = func(to kv.NodeID, what string) error { return lostAt(to == other.id && what == "confirm") }
			},
			func(c *cluster, _ *host) { c.before = func(kv.NodeID, string) error { return nil } }, true, 2,
		},
		{
			"a reply is lost",
			func(c *cluster, other *host) {
				c.after = func(to kv.NodeID, what string) error { return lostAt(to == other.id && what == "confirm") }
			},
			func(c *cluster, _ *host) { c.after = func(kv.NodeID, string) error { return nil } }, true, 2,
		},
		{
			"a member is out of sync",
			func(_ *cluster, other *host) { other.outOfSync = true }, func(_ *cluster, other *host) { other.outOfSync = false }, true, 2,
		},
		{
			"a member has a different view",
			func(c *cluster, other *host) { other.view = viewOf(c.t, 4, partitions) },
			func(c *cluster, other *host) { other.view = viewOf(c.t, 3, partitions) }, true, 2,
		},
		{
			"a member's number keeps rising",
			func(c *cluster, other *host) {
				c.before = func(to kv.NodeID, _ string) error {
					if to == other.id {
						other.number[1] += 5
					}
					return nil
				}
			},
			func(c *cluster, _ *host) { c.before = func(kv.NodeID, string) error { return nil } }, false, 0,
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			c := newCluster(t, 3)
			r, h := c.newReaper(1)
			c.putAll(1, deleted, keysOf(h.view, 1, 1)...)
			other := c.hosts[h.id%3]
			tt.hinder(c, other)
			got, err := r.Reap(t.Context(), 1)
			if err == nil || got.Confirmed != 0 || c.countRecords() != 3 || got.Oldest.IsZero() ||
				slices.Contains(got.Missing, other.id) != tt.missing {
				t.Errorf("%+v, %v, %d left", got, err, c.countRecords())
			}
			if r.Stats().Refused != 1 {
				t.Errorf("%+v", r.Stats())
			}
			tt.mend(c, other)
			mustReap(t, r, Result{Rounds: 1, Confirmed: 1, Reaped: 1})
			if c.countRecords() != 0 || tt.number != 0 && h.number[1] != tt.number {
				t.Errorf("%d left, number %d", c.countRecords(), h.number[1])
			}
		})
	}
}

func lostAt(here bool) error {
	if here {
		return errLost
	}
	return nil
}

// If a member already knows a higher garbage collection round number, the round must succeed after one retry.
func TestReapAboveTheHighestNumber(t *testing.T) {
	c := newCluster(t, 3)
	r, h := c.newReaper(1)
	c.putAll(1, deleted, keysOf(h.view, 1, 1)...)
	c.hosts[h.id%3].number[1] = 41
	mustReap(t, r, Result{Rounds: 2, Confirmed: 1, Reaped: 1})
	if h.number[1] != 42 {
		t.Errorf("number %d", h.number[1])
	}
}

// A member that misses the request to remove a tombstone keeps it and replicates it to the others again. The
// next garbage collection round must then remove it.
func TestApplyLost(t *testing.T) {
	c := newCluster(t, 3)
	r, h := c.newReaper(1)
	key := keysOf(h.view, 1, 1)[0]
	c.putAll(1, deleted, key)
	c.before = func(to kv.NodeID, what string) error { return lostAt(to != h.id && what == "apply") }
	mustReap(t, r, Result{Rounds: 1, Confirmed: 1, Reaped: 1})
	if c.countRecords() != 2 {
		t.Errorf("%d left", c.countRecords())
	}
	c.before = func(kv.NodeID, string) error { return nil }
	c.putAll(1, deleted, key)
	mustReap(t, r, Result{Rounds: 1, Confirmed: 1, Reaped: 1})
	if c.countRecords() != 0 {
		t.Errorf("%d left", c.countRecords())
	}
}

// If the node that drives garbage collection fails to remove the records from its own store, its next scan
// must find them again.
func TestApplyFailsLocally(t *testing.T) {
	c := newCluster(t, 3)
	r, h := c.newReaper(1)
	c.putAll(1, deleted, keysOf(h.view, 1, 1)...)
	c.before = func(to kv.NodeID, what string) error { return lostAt(to == h.id && what == "apply") }
	if got, err := r.Reap(t.Context(), 1); !errors.Is(err, errLost) || got.Confirmed != 1 || got.Reaped != 0 {
		t.Errorf("%+v, %v", got, err)
	}
	c.before = func(kv.NodeID, string) error { return nil }
	mustReap(t, r, Result{Rounds: 1, Confirmed: 1, Reaped: 1})
}

// An unreadable record does not block the garbage collection of other records.
func TestReapDespiteDamage(t *testing.T) {
	c := newCluster(t, 3)
	r, h := c.newReaper(1)
	c.putAll(1, deleted, keysOf(h.view, 1, 1)...)
	h.scanErr = errDamaged
	if got, err := r.Reap(t.Context(), 1); !errors.Is(err, errDamaged) || got.Reaped != 1 {
		t.Errorf("%+v, %v", got, err)
	}
}

// A partition must be scanned again only when a record has become old enough to collect.
func TestRescanOnlyWhenNeeded(t *testing.T) {
	c := newCluster(t, 3)
	r, h := c.newReaper(1)
	keys := keysOf(h.view, 1, 2)
	looks := func(want bool) {
		t.Helper()
		before := h.scans
		if _, err := r.Reap(t.Context(), 1); err != nil {
			t.Error(err)
		}
		if got := h.scans > before; got != want {
			t.Errorf("scanned = %v, want %v", got, want)
		}
	}
	looks(true)
	looks(false)
	c.putAll(1, older, keys[0])
	looks(false)
	c.now = c.now.Add(100 * time.Hour)
	looks(false)
	c.putAll(1, recordOf(siblingSpec{deletes: true, written: c.now}), keys[1])
	looks(false)
	c.now = c.now.Add(24*time.Hour - time.Millisecond)
	looks(false)
	c.now = c.now.Add(time.Millisecond)
	looks(true)
	if c.countRecords() != 3 {
		t.Errorf("%d left", c.countRecords())
	}
}

// A bucket's ReapAfter applies to its own tombstones only, including those that an earlier scan has seen.
func TestReapAfterOfABucket(t *testing.T) {
	c := newCluster(t, 3)
	r, h := c.newReaper(1)
	key := keysOf(h.view, 1, 1)[0]
	setReapAfter := func(name string, after time.Duration) {
		table, err := r.Buckets().Put(name, bucket.Change{Properties: bucket.Properties{ReapAfter: after}}, 1, c.now)
		if err != nil {
			t.Fatal(err)
		}
		r.Buckets = func() bucket.Table { return table }
	}
	expectAfter := func(wait time.Duration, records int) {
		t.Helper()
		c.now = c.now.Add(wait)
		if r.runCycle(t.Context()); c.countRecords() != records {
			t.Fatalf("%d records are left, want %d", c.countRecords(), records)
		}
	}
	c.putAll(1, recordOf(siblingSpec{deletes: true, written: c.now}), key)
	setReapAfter("unrelated", time.Hour)
	expectAfter(2*time.Hour, 3)
	setReapAfter(key.Bucket, 100*time.Hour)
	expectAfter(50*time.Hour, 3)
	setReapAfter(key.Bucket, time.Minute)
	expectAfter(0, 0)
	c.putAll(1, recordOf(siblingSpec{deletes: true, written: c.now}), key)
	expectAfter(time.Minute-time.Second, 3)
	expectAfter(time.Second, 0)
}

// In each cycle, a node garbage-collects only the partitions whose first replica it is.
func TestRun(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 3)
		r, h := c.newReaper(1)
		r.Now, r.Rescan = time.Now, time.Nanosecond
		run := func(d time.Duration) Stats {
			ctx, cancel := context.WithTimeout(t.Context(), d)
			defer cancel()
			r.Run(ctx)
			c.now = time.Now()
			return r.Stats()
		}
		run(3 * time.Minute)
		tombstone := recordOf(siblingSpec{deletes: true, written: c.now.Add(-48 * time.Hour)})
		owned := 0
		for p := range uint16(partitions) {
			c.putAll(p, tombstone, keysOf(h.view, p, 1)...)
			if _, first := c.newReaper(p); first == h {
				owned++
			}
		}
		absent := h.id%3 + 1
		c.unreachable[absent] = true
		s := run(3*time.Minute - time.Second)
		if !s.Oldest.Equal(tombstone.LatestStamp().Time()) || !slices.Equal(s.Missing, []kv.NodeID{absent}) ||
			s.Rounds != 0 || s.Refused != uint64(3*owned) {
			t.Errorf("with one member down: %+v", s)
		}
		if blocked := time.Since(s.BlockedSince); blocked > 3*time.Minute || blocked < 2*time.Minute {
			t.Errorf("blocked for %v after an outage of three minutes", blocked)
		}
		delete(c.unreachable, absent)
		s = run(time.Second)
		if !s.BlockedSince.IsZero() {
			t.Errorf("still blocked since %v", s.BlockedSince)
		}
		if !s.Oldest.IsZero() || len(s.Missing) > 0 || s.Reaped != uint64(owned) || c.countRecords() != 3*(partitions-owned) {
			t.Errorf("with all members up: %+v, %d left", s, c.countRecords())
		}
	})
}

// Garbage collection must go on after the cluster's time has stepped back, also if that happens during a cycle.
func TestRunAfterClockStepsBack(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 1)
		r, h := c.newReaper(1)
		steppedBack := false
		r.Now = func() time.Time {
			if h.scans == 0 {
				return time.Now().AddDate(10, 0, 0)
			}
			if !steppedBack { // one partition has been scanned with the wrong time
				steppedBack = true
				for p := range uint16(partitions) {
					c.putAll(p, recordOf(siblingSpec{deletes: true, written: time.Now().Add(-48 * time.Hour)}), keysOf(h.view, p, 1)...)
				}
			}
			return time.Now()
		}
		ctx, cancel := context.WithTimeout(t.Context(), r.Rescan+2*r.Interval)
		defer cancel()
		r.Run(ctx)
		if left := c.countRecords(); left != 0 || !steppedBack {
			t.Errorf("%d tombstones are left; the clock stepped back: %t", left, steppedBack)
		}
	})
}

// Steady writes to a partition must not make the garbage collector rescan it in every cycle.
func TestRunLeavesWrittenPartitionsAlone(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 1)
		r, h := c.newReaper(1)
		r.Now = time.Now
		key := keysOf(h.view, 1, 1)[0]
		looks := make([]int, 0, 12)
		for range 12 { // each iteration runs the reaper for just under a minute, which allows exactly one sweep
			c.putAll(1, recordOf(siblingSpec{deletes: true, written: time.Now()}), key)
			before := h.scans
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute-time.Millisecond)
			r.Run(ctx)
			cancel()
			looks = append(looks, h.scans-before)
		}
		if want := []int{partitions, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0}; !slices.Equal(looks, want) {
			t.Errorf("partitions scanned in each minute: %v, want %v", looks, want)
		}
	})
}

// Scans are rate-limited, so that a large store causes no more load than a small one.
func TestThrottle(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 1)
		r, h := c.newReaper(1)
		r.Rate = 100
		c.putAll(1, older, keysOf(h.view, 1, 500)...)
		begun := time.Now()
		if _, err := r.Reap(t.Context(), 1); err != nil {
			t.Error(err)
		}
		if took := time.Since(begun); took != 5*time.Second {
			t.Errorf("took %v", took)
		}
		c.now = c.now.Add(maxScanAge)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if _, err := r.Reap(ctx, 1); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("after the deadline: %v", err)
		}
	})
}
