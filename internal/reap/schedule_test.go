package reap

import (
	"fmt"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// largePartition is a scanned partition of one host. It has many plain keys, and a set that fills several spans.
type largePartition struct {
	*cluster

	reaper         *Reaper
	set            kv.Key
	plain, members []kv.Key
}

func newLargePartition(t *testing.T) largePartition {
	t.Helper()
	p := largePartition{cluster: newCluster(t, 1)}
	p.reaper, _ = p.newReaper(1)
	p.reaper.Rate = 1 << 30
	names := keysOf(p.hosts[0].view, 1, 4*minSpanRecords)
	p.set, p.plain = names[0], names[1:]
	for i := range 6 * minSpanRecords {
		p.members = append(p.members, p.set.Of(kv.ItemSet, fmt.Sprintf("%04d", i)))
	}
	p.putAll(1, older, p.plain...)
	p.putAll(1, older, p.members...)
	p.reaper.runCycle(t.Context())
	return p
}

// expectAfter lets time pass, and checks how many records the next cycles remove, and how many spans they read at most.
func (p largePartition) expectAfter(wait time.Duration, removed, spans int) {
	p.t.Helper()
	p.now = p.now.Add(wait)
	records, before := p.countRecords(), p.reaper.Stats().Scanned
	for range 4 {
		p.reaper.runCycle(p.t.Context())
	}
	s := p.reaper.Stats()
	if got := records - p.countRecords(); got != removed || int(s.Scanned-before) > spans*minSpanRecords || !s.BlockedSince.IsZero() {
		p.t.Fatalf("removed %d records and read %d, want %d and at most %d; %+v", got, s.Scanned-before, removed, spans*minSpanRecords, s)
	}
}

func TestSparseGarbageCostsOneSpan(t *testing.T) {
	p := newLargePartition(t)
	p.putAll(1, recordOf(siblingSpec{written: p.now}), append(p.members, p.plain...)...)
	p.expectAfter(time.Hour, 0, 0)

	p.putAll(1, recordOf(siblingSpec{written: p.now, expires: p.now.Add(time.Hour)}), p.plain[7])
	p.putAll(1, recordOf(siblingSpec{written: p.now, deletes: true}), p.members[400])
	p.expectAfter(time.Hour, 0, 0)
	p.expectAfter(time.Minute, 1, 2)
	p.expectAfter(23*time.Hour, 1, 2) // the second span is that of the set's own record
}

func TestExpiryOfAKeyReachesAllItsSpans(t *testing.T) {
	p := newLargePartition(t)
	p.putAll(1, recordOf(siblingSpec{written: p.now, expires: p.now.Add(time.Hour)}), p.set)
	p.putAll(1, recordOf(siblingSpec{written: p.now, expires: p.now.Add(2 * time.Hour)}), p.set)
	p.expectAfter(90*time.Minute, 0, 8)
	p.expectAfter(31*time.Minute, len(p.members)+1, 10)
	if n := len(p.reaper.schedules.get(1).spans); n > 6 {
		t.Errorf("%d spans are left for %d records", n, p.countRecords())
	}
	if p.reaper.schedules.drop(1); p.reaper.schedules.bytes.Load() != 0 {
		t.Error("a dropped schedule still counts as memory")
	}
}

// A replica that has missed a key's expiry gives it a second one, which applies to the items written since.
func TestSecondExpiryReachesItems(t *testing.T) {
	for _, order := range []string{"items first", "expiry first"} {
		t.Run(order, func(t *testing.T) {
			p := newLargePartition(t)
			expire := func(actor vclock.Actor, in time.Duration, reach kv.Reach) kv.Record {
				by := kv.Author{N: 3, Stamp: toHLC(p.now), Session: 1, Mint: func() vclock.Actor { return actor }, Reach: reach}
				r, _ := kv.Record{}.Expire(p.now.Add(in).UnixMilli(), by)
				return r
			}
			first := expire(8, time.Minute, kv.ReachMajority)
			p.putAll(1, first, p.set)
			p.now = p.now.Add(2 * time.Minute)
			both, item := first.Merge(expire(9, time.Hour, kv.ReachMinority)), recordOf(siblingSpec{written: p.now})
			if order == "expiry first" {
				p.putAll(1, recordOf(siblingSpec{written: p.now.Add(2 * time.Hour)}), p.members...) // too late for either expiry
				p.putAll(1, both, p.set)
				p.expectAfter(0, 0, 10)
			}
			p.putAll(1, item, p.members...)
			p.expectAfter(p.reaper.Rescan, 0, 10)
			p.putAll(1, both, p.set)
			p.expectAfter(time.Minute, 0, 10)
			p.expectAfter(time.Hour, len(p.members)+1, 10)
		})
	}
}

// A repair can deliver an item from before its key's cut long after the other items were collected.
func TestItemArrivesAfterItsKeyWasCut(t *testing.T) {
	p := newLargePartition(t)
	own := recordOf(siblingSpec{written: p.now})
	own.Notes = &kv.Notes{Cut: toHLC(p.now.Add(-time.Second))}
	p.putAll(1, own, p.set)
	p.expectAfter(time.Minute, len(p.members), 10)
	for range 2 {
		p.putAll(1, own, p.set)
		p.expectAfter(time.Hour, 0, 0)
		p.putAll(1, older, p.members[0])
		p.expectAfter(p.reaper.Rescan, 1, 2)
		p.reaper.schedules.drop(1) // as after a restart, the scan must now find the cut
		p.expectAfter(0, 0, 4)
	}
}

// A record that waits for an item in a distant span must not be proposed, and must follow that item.
func TestRecordWaitsForADistantItem(t *testing.T) {
	p := newLargePartition(t)
	neighbor := p.set
	for i := 0; neighbor == p.set || neighbor.Leaf() != p.set.Leaf() || p.hosts[0].view.Partition(neighbor.Hash()) != 1; i++ {
		neighbor.Name = "neighbor" + strconv.Itoa(i)
	}
	p.putAll(1, recordOf(siblingSpec{written: p.now, deletes: true}), neighbor.Of(kv.ItemSet, "a"))
	p.putAll(1, deleted, neighbor, p.set)
	p.expectAfter(0, 0, 4)
	p.expectAfter(time.Hour, 0, 0)
	p.expectAfter(23*time.Hour, 2, 6)
}

// A record that is committed behind a running scan must not be forgotten.
func TestCommitDuringAScan(t *testing.T) {
	c := newCluster(t, 1)
	r, h := c.newReaper(1)
	names := keysOf(h.view, 1, 2)
	c.putAll(1, older, names[0])
	h.onScan = func() { c.putAll(1, deleted, names[1]) }
	mustReap(t, r, Result{})
	h.onScan = nil
	mustReap(t, r, Result{Rounds: 1, Confirmed: 1, Reaped: 1})
}

func TestUnnoticedGarbageIsFoundEventually(t *testing.T) {
	p := newLargePartition(t)
	p.hosts[0].records[kv.Slot{Partition: 1, Key: p.plain[0]}] = deleted
	p.expectAfter(maxScanAge, 1, 10)
}

func TestNoteCommitDoesNotAllocate(t *testing.T) {
	p := newLargePartition(t)
	receipt := receiptOf(vclock.Dot{Actor: 1, Counter: 1})
	for i, next := range []kv.Record{older, deleted, receipt, recordOf(siblingSpec{written: p.now, expires: p.now.Add(time.Hour)})} {
		for _, key := range []kv.Key{p.set, p.members[300], p.set.Receipt(idAt(p.now))} {
			if n := testing.AllocsPerRun(10, func() { p.reaper.NoteCommit(1, key, &older, &next) }); n > 0 {
				t.Errorf("record %d of %v: %v allocations", i, key, n)
			}
		}
	}
}

// The rate limit must not cap the collection itself, or clients could write garbage faster.
func TestGarbageIsNotThrottled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 1)
		r, h := c.newReaper(1)
		r.Rate = MaxItems
		c.putAll(1, deleted, keysOf(h.view, 1, 6*MaxItems)...)
		begun := time.Now()
		if r.runCycle(t.Context()); c.countRecords() > 0 || time.Since(begun) > 2*time.Second {
			t.Errorf("%d records are left after %v", c.countRecords(), time.Since(begun))
		}
	})
}

// A value with a TTL leaves the disk although its key has items, and they stay.
func TestEndedValueLeavesItsItems(t *testing.T) {
	for _, hasExpiry := range []bool{false, true} {
		p := newLargePartition(t)
		by := kv.Author{N: 3, Stamp: toHLC(p.now), Mint: func() vclock.Actor { return 1 }, MarksTTL: true}
		own, _, _ := by.Apply(p.set, &kv.Op{Verb: kv.VerbSet, Value: []byte("v"), Ends: p.now.Add(48 * time.Hour).UnixMilli()}, kv.Record{})
		if hasExpiry {
			own, _ = own.Expire(0, by)
		}
		p.putAll(1, own, p.set)
		p.expectAfter(49*time.Hour, 0, 20)
		if left, err := p.reaper.Local.Get(1, p.set); err != nil || left.Shows(0) {
			t.Errorf("with an expiry: %v; the key's record is %+v (%v), want it without the value", hasExpiry, left, err)
		}
	}
}
