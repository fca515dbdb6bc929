package reap

import (
	"errors"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
)

type fakeLinks struct {
	released map[string]kv.Moment
	floor    kv.Moment
}

func (l *fakeLinks) Released(name string, _ uint16) kv.Moment { return l.released[name] }

func (l *fakeLinks) Floor() kv.Moment { return l.floor }

// linkBuckets links the buckets b and c on all hosts.
func (c *cluster) linkBuckets(r *Reaper) *fakeLinks {
	table := bucket.Table{}.MergeLink("b", bucket.Link{ID: 1}).MergeLink("c", bucket.Link{ID: 2})
	links := &fakeLinks{released: map[string]kv.Moment{}}
	r.Buckets, r.Links, r.Rate = func() bucket.Table { return table }, links, 1<<30
	for _, h := range c.hosts {
		h.links = table.LinksDigest()
	}
	return links
}

func withSequence(r kv.Record, at kv.Moment) kv.Record {
	r.Mine.At = at
	return r
}

func countReaped(t *testing.T, r *Reaper) int {
	t.Helper()
	got, err := r.Reap(t.Context(), 1)
	if err != nil || got.isBlocked() {
		t.Fatalf("the pass returned %+v (error %v)", got, err)
	}
	return got.Reaped
}

func TestGarbageWaitsForItsPosition(t *testing.T) {
	expired, live := siblingSpec{written: ago(2 * time.Hour), expires: ago(time.Hour)}, siblingSpec{written: ago(time.Hour), concurrent: true}
	for name, test := range map[string]struct {
		record           kv.Record
		at, floor, needs kv.Moment
	}{
		"a tombstone":         {deleted, 7, 3, 7},
		"an expired value":    {recordOf(expired), 7, 3, 7},
		"an expired sibling":  {recordOf(expired, live), 7, 3, 7},
		"a long clock":        {overwrittenRecord(20, live), 7, 3, 7},
		"no sequence number":  {deleted, 0, 3, 3},
		"no number, no floor": {deleted, 0, 0, 1},
	} {
		c := newCluster(t, 3)
		r, h := c.newReaper(1)
		links := c.linkBuckets(r)
		c.putAll(1, withSequence(test.record, test.at), keysOf(h.view, 1, 1)...)
		links.floor, links.released["b"] = test.floor, test.needs-1
		before := countReaped(t, r)
		links.released["b"]++
		if after := countReaped(t, r); before != 0 || after != 1 {
			t.Errorf("%s: %d records were collected before the release, and %d after it", name, before, after)
		}
	}
}

func TestOutageHoldsOnlyItsBucketAndCausesNoScans(t *testing.T) {
	trials.SkipUnlessSlow(t)
	c := newCluster(t, 3)
	r, h := c.newReaper(1)
	links, counts := c.linkBuckets(r), map[string]int{}
	for _, key := range keysOf(h.view, 1, 4*minSpanRecords) {
		for _, key.Bucket = range []string{"b", "c", "unlinked"} {
			if h.view.Partition(key.Hash()) == 1 {
				counts[key.Bucket]++
				c.putAll(1, withSequence(deleted, kv.Moment(counts[key.Bucket])), key)
			}
		}
	}
	counter := keysOf(h.view, 1, 4*minSpanRecords+1)[4*minSpanRecords]
	c.putAll(1, counterOf(30, ago(time.Hour)), counter)
	c.putAll(1, withSequence(older, 1000), counter.Receipt(idAt(ago(time.Hour))))
	for _, step := range []struct {
		b, c kv.Moment
		want int
	}{{0, 0, counts["unlinked"] + 1}, {0, 1000, counts["c"]}, {500, 1000, 500}, {501, 1000, 1}, {1000, 1000, counts["b"] - 501}} {
		links.released["b"], links.released["c"] = step.b, step.c
		got := countReaped(t, r)
		countReaped(t, r) // the removal of the receipt makes its counter due once
		scans := h.scans
		c.now = c.now.Add(time.Hour)
		if countReaped(t, r); got != step.want || h.scans != scans {
			t.Errorf("%+v: %d records were collected, and an idle pass made %d scans", step, got, h.scans-scans)
		}
	}
}

func TestRoundNeedsTheLinksOfItsScan(t *testing.T) {
	for _, phase := range []string{"scan", "confirm", "apply"} {
		c := newCluster(t, 3)
		r, h := c.newReaper(1)
		c.putAll(1, deleted, keysOf(h.view, 1, 1)...)
		c.before = func(to kv.NodeID, what string) error {
			if what == phase {
				c.hosts[to-1].links = 1
			}
			return nil
		}
		if phase == "scan" {
			h.onScan = func() { c.linkBuckets(r).released["b"] = 1 }
		}
		_, err := r.Reap(t.Context(), 1)
		if _, refused := errors.AsType[*RefusedError](err); c.countRecords() != 3 || refused == (phase == "apply") {
			t.Errorf("with a link added before the %s, %d copies are left (error %v)", phase, c.countRecords(), err)
		}
	}
}

func TestLinkedRecordsGetNoTotalsTrimsOrCuts(t *testing.T) {
	hidden := recordOf(siblingSpec{written: ago(3 * time.Hour)},
		siblingSpec{written: ago(2 * time.Hour), expires: ago(time.Hour), concurrent: true})
	for name, record := range map[string]kv.Record{
		"an idle counter":               counterOf(20, ago(time.Hour)),
		"a busy counter":                counterOf(20, ago(time.Minute)),
		"a busy value":                  overwrittenRecord(20, siblingSpec{written: noon}),
		"a value behind an expired one": hidden,
	} {
		for _, isLinked := range []bool{false, true} {
			it, _ := Rules{}.withDefaults().evaluateBusy(subject{record: record, lastWriteWins: true, isLinked: isLinked}, noon)
			if needsAllCopies := len(it.Totals)+len(it.Trims) > 0 || it.Cut != 0; needsAllCopies == isLinked {
				t.Errorf("%s, linked %t: %+v", name, isLinked, it)
			}
		}
	}
}
