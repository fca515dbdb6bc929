package watch

import (
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

func newReport(name string, at kv.Moment, digest uint64) kv.News {
	return kv.News{Key: kv.Key{Bucket: "b", Name: name}, At: at, Digest: digest, Clock: vclock.Clock{{Actor: 1, Counter: uint64(at)}}}
}

func TestGroupByKey(t *testing.T) {
	item := newReport("set", 5, 50)
	item.Key = item.Key.Of(kv.ItemSet, "milk")
	receipt := newReport("n", 6, 60)
	receipt.Key = receipt.Key.Of(kv.ItemReceipt, "1")
	got := groupByKey([]kv.News{
		newReport("ann", 1, 10), newReport("bob", 2, 20), newReport("ann", 3, 30), newReport("x", 4, 40), item, receipt,
	}, "")
	names := make([]string, 0, len(got))
	for _, c := range got {
		names = append(names, c.key.Name)
	}
	if want := []string{"bob", "ann", "x", "set"}; !slices.Equal(names, want) {
		t.Errorf("%v, want %v: each key once, in the order of its last change", names, want)
	}
	if ann := got[1]; len(ann.records) != 1 || ann.at != 3 || len(ann.digests) != 2 {
		t.Errorf("%+v: want both reports merged", ann)
	}
}

// A lone expiry may belong to a collection whose items have yet to arrive. One that has replaced something proves a delete.
func TestExpiryThatReplacedTombstoneShowsDelete(t *testing.T) {
	by := func(actor vclock.Actor) kv.Author {
		return kv.Author{N: 3, Stamp: 5, Session: 1, Mint: func() vclock.Actor { return actor }}
	}
	deleted, _ := kv.Record{}.Emptied(by(1))
	for name, c := range map[string]struct {
		before kv.Record
		want   bool
	}{
		"nothing":                       {kv.Record{}, false},
		"a tombstone of its own actor":  {deleted, true},
		"a tombstone from another node": {kv.Record{}.Merge(deleted), true},
	} {
		own, _ := c.before.Replace(func(kv.Version) bool { return true }).Expire(1<<41, by(2)) // release 0.7 drops the tombstone
		if got := showsDelete(&coordinator.Absence{Own: own}); got != c.want {
			t.Errorf("the expiry has replaced %s: showsDelete = %t, want %t", name, got, c.want)
		}
	}
}

func TestLargeCollectionTakesBoundedSpace(t *testing.T) {
	const members = 100_000
	all, reply := make([]kv.News, 0, members), []kv.News(nil)
	for i := range members {
		n := newReport("set", kv.Moment(1+i), uint64(1+i))
		n.Key = n.Key.Of(kv.ItemSet, strconv.Itoa(i))
		all, reply = append(all, n), AppendChange(reply, n)
	}
	if len(reply) > maxItemsPerChange+1 {
		t.Errorf("the reply of a scan has %d records", len(reply))
	}
	for _, reported := range [][]kv.News{all, reply} {
		c := groupByKey(reported, "")[0]
		if len(c.records) > maxItemsPerChange || len(c.digests) > 0 || !c.truncated || c.at != members {
			t.Errorf("%d records, %d digests, truncated: %v, last change at %d", len(c.records), len(c.digests), c.truncated, c.at)
		}
	}
}

func TestNoticeShowsNoDelete(t *testing.T) {
	own := kv.Record{}.WithNotice(kv.NewWriteID(time.Now(), func() uint64 { return 1 }))
	if showsDelete(&coordinator.Absence{Own: own}) {
		t.Error("a record that holds only a notice counts as deleted")
	}
}

// A replica that has missed the first expiry gives the key a second one, which applies to the items written since.
func TestSecondExpiryIsScheduled(t *testing.T) {
	start := time.Unix(1_800_000_000, 0)
	expire := func(actor vclock.Actor, at, end time.Duration, reach kv.Reach) kv.Record {
		by := kv.Author{N: 3, Stamp: kv.HLC(0).Next(start.Add(at)), Session: 1, Mint: func() vclock.Actor { return actor }, Reach: reach}
		r, _ := kv.Record{}.Expire(start.Add(end).UnixMilli(), by)
		return r
	}
	own := expire(1, 0, time.Minute, kv.ReachMajority).Merge(expire(2, 2*time.Minute, time.Hour, kv.ReachMinority))
	first := nextExpiry(own, start.UnixMilli())
	if second := nextExpiry(own, first+1); first != start.Add(time.Minute).UnixMilli() || second != start.Add(time.Hour).UnixMilli() {
		t.Errorf("expiries at %d and %d, want a minute and an hour after %d", first, second, start.UnixMilli())
	}
}
