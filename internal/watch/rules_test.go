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

func news(name string, at kv.Moment, digest uint64) kv.News {
	return kv.News{Key: kv.Key{Bucket: "b", Name: name}, At: at, Digest: digest, Clock: vclock.Clock{{Actor: 1, Counter: uint64(at)}}}
}

func TestGather(t *testing.T) {
	item := news("set", 5, 50)
	item.Key = item.Key.Of(kv.ItemSet, "milk")
	receipt := news("n", 6, 60)
	receipt.Key = receipt.Key.Of(kv.ItemReceipt, "1")
	got := gather([]kv.News{news("ann", 1, 10), news("bob", 2, 20), news("ann", 3, 30), news("x", 4, 40), item, receipt}, "")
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
		n := news("set", kv.Moment(1+i), uint64(1+i))
		n.Key = n.Key.Of(kv.ItemSet, strconv.Itoa(i))
		all, reply = append(all, n), AppendNews(reply, n)
	}
	if len(reply) > mostParts+1 {
		t.Errorf("the reply of a scan has %d records", len(reply))
	}
	for _, reported := range [][]kv.News{all, reply} {
		c := gather(reported, "")[0]
		if len(c.records) > mostParts || len(c.digests) > 0 || !c.truncated || c.at != members {
			t.Errorf("%d records, %d digests, truncated: %v, last change at %d", len(c.records), len(c.digests), c.truncated, c.at)
		}
	}
}

// In all cases there is one partition, with nodes 1 to 3 as its replicas.
func TestJudge(t *testing.T) {
	const floor, now = kv.Moment(100), kv.Moment(1000)
	kept, forgot, younger := Memory{Floor: floor}, Memory{Floor: floor, Forgot: map[uint16]kv.Moment{0: 600}}, Memory{Floor: now}
	at := func(all ...kv.Moment) (p Positions) {
		for i, m := range all {
			p = p.Merge(position(kv.NodeID(i+1), m))
		}
		return p
	}
	for _, tt := range []struct {
		name     string
		cursor   Cursor
		memories map[kv.NodeID]Memory
		current  []kv.NodeID
		want     verdict
	}{
		{"nothing was told yet", Cursor{}, map[kv.NodeID]Memory{1: forgot, 2: forgot, 3: forgot}, nil, goesOn},
		{"all remember", Cursor{Heard: at(500, 500, 500)}, map[kv.NodeID]Memory{1: kept, 2: kept, 3: kept}, nil, goesOn},
		{"a delete was forgotten", Cursor{Heard: at(500, 500, 500)}, map[kv.NodeID]Memory{1: forgot, 2: kept, 3: kept}, nil, begins},
		{"it had been told", Cursor{Heard: at(700, 500, 500)}, map[kv.NodeID]Memory{1: forgot, 2: kept, 3: kept}, nil, goesOn},
		{"one was emptied", Cursor{Heard: at(500, 500, 500)}, map[kv.NodeID]Memory{1: younger, 2: kept, 3: kept}, nil, goesOn},
		{"one came new, and the others are followed", Cursor{Heard: at(0, 500, 500)}, map[kv.NodeID]Memory{1: kept}, []kv.NodeID{2, 3}, goesOn},
		{"all were emptied", Cursor{Heard: at(500, 500, 500)}, map[kv.NodeID]Memory{1: younger, 2: younger, 3: younger}, nil, begins},
		{"one was emptied, the others are away", Cursor{Heard: at(500, 500, 500)}, map[kv.NodeID]Memory{1: younger}, nil, unsure},
		{
			"cut off during the first list",
			Cursor{Until: at(500, 500, 500), Next: merkle.Leaves / 2},
			map[kv.NodeID]Memory{1: forgot, 2: forgot, 3: forgot},
			nil, begins,
		},
	} {
		owners := func(uint16) []kv.NodeID { return []kv.NodeID{1, 2, 3} }
		got := tt.cursor.judge(1, owners, tt.memories, func(id kv.NodeID) bool { return slices.Contains(tt.current, id) })
		if got != tt.want {
			t.Errorf("%s: %d, want %d", tt.name, got, tt.want)
		}
	}
}

func TestCursorTravels(t *testing.T) {
	c := Cursor{Heard: position(1, 5).Merge(position(2, 7)), Until: position(2, 9), Next: 300}
	ring := vclock.NewKeyring([]byte("secret"), nil, time.Now)
	token, err := ring.Open(ring.Seal(c.Token(), "watch/b", "a"), "watch/b", "a")
	if got := Resumed(token); err != nil || !got.Heard.Equal(c.Heard) || !got.Until.Equal(c.Until) || got.Next != c.Next {
		t.Errorf("%v came back as %v, %v", c, got, err)
	}
}

func TestMessages(t *testing.T) {
	n := []kv.News{news("ann", 1, 10), news("bob", 1<<60, 20)}
	reply := ScanReply{News: n, Next: 70_000, Until: 5, Memory: Memory{Floor: 3, Forgot: map[uint16]kv.Moment{7: 4}}}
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
