package watch

import (
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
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
	got := groupByKey([]kv.News{newReport("ann", 1, 10), newReport("bob", 2, 20), newReport("ann", 3, 30), newReport("x", 4, 40), item, receipt}, "")
	names := make([]string, 0, len(got))
	for _, c := range got {
		names = append(names, c.key.Name)
	}
	if want := []string{"bob", "ann", "x", "set"}; !slices.Equal(names, want) {
		t.Errorf("%v, want %v: each key once, in the order of its last change", names, want)
	}
	if ann := got[1]; len(ann.records) != 1 || ann.at != 3 || len(ann.digests) != 2 {
		t.Errorf("%+v: it should have all that was reported", ann)
	}
}

func TestLargeCollectionTakesBoundedSpace(t *testing.T) {
	const members = 100_000
	all, reply := make([]kv.News, 0, members), []kv.News(nil)
	for i := range members {
		n := newReport("set", kv.Moment(1+i), uint64(1+i))
		n.Key = n.Key.Of(kv.ItemSet, strconv.Itoa(i))
		all, reply = append(all, n), AppendNews(reply, n)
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

// In all cases there is one partition, with nodes 1 to 3 as its replicas.
func TestCheckResume(t *testing.T) {
	const floor, now = kv.Moment(100), kv.Moment(1000)
	kept, forgot, younger := RemovalHistory{Floor: floor}, RemovalHistory{Floor: floor, Forgot: map[uint16]kv.Moment{0: 600}}, RemovalHistory{Floor: now}
	at := func(all ...kv.Moment) (p Positions) {
		for i, m := range all {
			p = p.Merge(singlePosition(kv.NodeID(i+1), m))
		}
		return p
	}
	for _, tt := range []struct {
		name      string
		cursor    Cursor
		histories map[kv.NodeID]RemovalHistory
		current   []kv.NodeID
		want      verdict
	}{
		{"nothing was told yet", Cursor{}, map[kv.NodeID]RemovalHistory{1: forgot, 2: forgot, 3: forgot}, nil, canResume},
		{"all remember", Cursor{Heard: at(500, 500, 500)}, map[kv.NodeID]RemovalHistory{1: kept, 2: kept, 3: kept}, nil, canResume},
		{"a delete was forgotten", Cursor{Heard: at(500, 500, 500)}, map[kv.NodeID]RemovalHistory{1: forgot, 2: kept, 3: kept}, nil, mustReset},
		{"it had been told", Cursor{Heard: at(700, 500, 500)}, map[kv.NodeID]RemovalHistory{1: forgot, 2: kept, 3: kept}, nil, canResume},
		{"one was emptied", Cursor{Heard: at(500, 500, 500)}, map[kv.NodeID]RemovalHistory{1: younger, 2: kept, 3: kept}, nil, canResume},
		{"one came new, and the others are followed", Cursor{Heard: at(0, 500, 500)}, map[kv.NodeID]RemovalHistory{1: kept}, []kv.NodeID{2, 3}, canResume},
		{"all were emptied", Cursor{Heard: at(500, 500, 500)}, map[kv.NodeID]RemovalHistory{1: younger, 2: younger, 3: younger}, nil, mustReset},
		{"one was emptied, the others are away", Cursor{Heard: at(500, 500, 500)}, map[kv.NodeID]RemovalHistory{1: younger}, nil, undecided},
		{
			"cut off during the first list",
			Cursor{Until: at(500, 500, 500), Next: merkle.Leaves / 2},
			map[kv.NodeID]RemovalHistory{1: forgot, 2: forgot, 3: forgot},
			nil, mustReset,
		},
	} {
		owners := func(uint16) []kv.NodeID { return []kv.NodeID{1, 2, 3} }
		got := tt.cursor.checkResume(1, owners, tt.histories, func(id kv.NodeID) bool { return slices.Contains(tt.current, id) })
		if got != tt.want {
			t.Errorf("%s: %d, want %d", tt.name, got, tt.want)
		}
	}
}

func TestCursorRoundTrip(t *testing.T) {
	c := Cursor{Heard: singlePosition(1, 5).Merge(singlePosition(2, 7)), Until: singlePosition(2, 9), Next: 300}
	ring := vclock.NewKeyring([]byte("secret"), nil, time.Now)
	token, err := ring.Open(ring.Seal(c.Token(), "watch/b", "a"), "watch/b", "a")
	if got := Resumed(token); err != nil || !got.Heard.Equal(c.Heard) || !got.Until.Equal(c.Until) || got.Next != c.Next {
		t.Errorf("%v came back as %v, %v", c, got, err)
	}
}

func TestMessages(t *testing.T) {
	n := []kv.News{newReport("ann", 1, 10), newReport("bob", 1<<60, 20)}
	reply := ScanReply{News: n, Next: 70_000, Until: 5, Memory: RemovalHistory{Floor: 3, Forgot: map[uint16]kv.Moment{7: 4}}}
	b := reply.Append(nil)
	got, err := DecodeScanReply(b)
	if err != nil || string(got.Append(nil)) != string(b) || got.News[1].At != 1<<60 {
		t.Errorf("%+v came back as %+v, %v", reply, got, err)
	}
	for i := range b {
		if _, err := DecodeScanReply(b[:i]); err == nil {
			t.Errorf("%d of %d bytes pass for all", i, len(b))
		}
	}
}
