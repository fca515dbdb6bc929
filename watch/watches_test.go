package watch

import (
	"context"
	"slices"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/vclock"
)

// cluster is three members that take in the same changes at the same moments. It is [Nodes] and [Reader].
type cluster struct {
	mu      sync.Mutex
	news    []kv.News
	last    map[string]kv.News
	changed chan struct{}
	reads   int
	scanned func(kv.NodeID, ScanRequest, *ScanReply) error // may change the answer of a scan
}

// start is the moment before the first change.
const start kv.Moment = 1

// watched runs a test in virtual time. The test ends its watchers by the end of the context.
func watched(t *testing.T, test func(context.Context, *cluster, *Watches)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		t.Helper()
		c := &cluster{last: make(map[string]kv.News), changed: make(chan struct{})}
		w := New(c, c, nil)
		defer w.Close()
		test(t.Context(), c, w)
	})
}

// write changes the values of keys, and waits until every watcher has done what it can.
func (c *cluster) write(names ...string) { c.change(1, names) }

// change raises the clocks of the keys' own records by so much: by 0 if only an item changes.
func (c *cluster) change(by uint64, names []string) {
	c.mu.Lock()
	for _, name := range names {
		at := start + kv.Moment(len(c.news)) + 1
		clock := vclock.Clock{{Actor: 1, Counter: c.last[name].Clock.Counter(1) + by}}
		c.last[name] = kv.News{Key: kv.Key{Bucket: "b", Name: name}, At: at, Digest: uint64(at), Clock: clock}
		c.news = append(c.news, c.last[name])
	}
	close(c.changed)
	c.changed = make(chan struct{})
	c.mu.Unlock()
	time.Sleep(time.Second)
	synctest.Wait()
}

func (*cluster) Members() []kv.NodeID                { return []kv.NodeID{1, 2, 3} }
func (*cluster) Partitions() int                     { return 1 }
func (c *cluster) Owners(string, uint16) []kv.NodeID { return c.Members() }
func (*cluster) Partition(kv.Key) uint16             { return 0 }

func (c *cluster) after(since kv.Moment) (news []kv.News, until kv.Moment, changed <-chan struct{}) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Clone(c.news[max(since, start)-start:]), start + kv.Moment(len(c.news)), c.changed
}

func (c *cluster) News(ctx context.Context, member kv.NodeID, req NewsRequest) (NewsReply, error) {
	defer time.Sleep(time.Duration(member/2) * time.Millisecond) // the first member reports first, the others together
	ctx, cancel := context.WithTimeout(ctx, req.Wait)
	defer cancel()
	for {
		news, until, changed := c.after(req.Since)
		if len(news) > 0 || req.Since == 0 || ctx.Err() != nil {
			return NewsReply{News: news, Until: until, Whole: true}, nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
		}
	}
}

func (c *cluster) Scan(_ context.Context, member kv.NodeID, req ScanRequest) (r ScanReply, err error) {
	r.Next = merkle.Leaves
	if r.News, r.Until, _ = c.after(req.Since); c.scanned != nil {
		err = c.scanned(member, req, &r)
	}
	return r, err
}

// Get returns the moment of the key's last change as its value.
func (c *cluster) Get(_ context.Context, g coordinator.Get) (coordinator.Got, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.reads++
	n := c.last[g.Key.Name]
	value := coordinator.Value{Data: strconv.AppendUint(nil, uint64(n.At), 10)}
	return coordinator.Got{Values: []coordinator.Value{value}, Token: vclock.Token{Floor: n.Clock}}, nil
}

func (*cluster) Look(context.Context, coordinator.Look) (coordinator.Looked, error) {
	return coordinator.Looked{}, nil
}

// client is a watcher, and the last value that it was sent of each key.
type client struct {
	knows map[string]string
}

func (v *client) watch(ctx context.Context, w *Watches, from Cursor, before func()) {
	v.knows = make(map[string]string)
	_ = w.Follow(ctx, Query{Bucket: "b"}, from, func(events []*Event, _ Cursor) error {
		if len(events) > 0 && before != nil {
			before()
		}
		for _, e := range events {
			v.knows[e.Key] = string(e.Got.Values[0].Data)
		}
		return nil
	})
}

func (v *client) expect(t *testing.T, c *cluster) {
	t.Helper()
	synctest.Wait() // orders the watcher's writes before these reads
	for name, n := range c.last {
		if want := strconv.FormatUint(uint64(n.At), 10); v.knows[name] != want {
			t.Fatalf("the watcher takes %s for %q, and it is %q", name, v.knows[name], want)
		}
	}
}

func TestOneReadForAllWatchers(t *testing.T) {
	watched(t, func(ctx context.Context, c *cluster, w *Watches) {
		clients := make([]client, 1000)
		for i := range clients {
			go clients[i].watch(ctx, w, Cursor{}, nil)
		}
		time.Sleep(time.Second)
		const changes = 20
		for i := range changes {
			c.write(strconv.Itoa(i % 7))
		}
		if c.reads != changes {
			t.Errorf("%d changes, each reported by 3 members, took %d reads", changes, c.reads)
		}
		for i := range clients {
			clients[i].expect(t, c)
		}
	})
}

func TestStalledWatcherIsBoundedAndMissesNothing(t *testing.T) {
	watched(t, func(ctx context.Context, c *cluster, w *Watches) {
		var v client
		resumed := make(chan struct{})
		go v.watch(ctx, w, Cursor{}, func() { <-resumed })
		time.Sleep(time.Second)
		for round := range 20 {
			names := make([]string, 1000)
			for i := range names {
				names[i] = strconv.Itoa(round*500 + i)
			}
			c.write(names...)
		}
		if f := w.feeds["b"]; f.dropped == 0 || f.size > mostBytes {
			t.Errorf("the feed has dropped %d entries, and keeps %d bytes", f.dropped, f.size)
		}
		close(resumed)
		time.Sleep(time.Second)
		v.expect(t, c)
	})
}

// A client that comes from another node has keys read for it alone. An item changes right after such a read.
func TestItemChangesWhileWatcherCatchesUp(t *testing.T) {
	watched(t, func(ctx context.Context, c *cluster, w *Watches) {
		var first, second client
		go first.watch(ctx, w, Cursor{}, nil)
		time.Sleep(time.Second)
		c.write("other")
		heard := c.last["other"].At
		c.write("cart")
		resumed := make(chan struct{})
		from := Cursor{Heard: position(1, heard).Merge(position(2, heard)).Merge(position(3, heard+1))}
		go second.watch(ctx, w, from, func() { <-resumed })
		time.Sleep(time.Second)
		c.change(0, []string{"cart"})
		close(resumed)
		time.Sleep(time.Second)
		delete(c.last, "other") // the cursor is behind it
		second.expect(t, c)
	})
}

// The one member that holds a key fails in the middle of a client's first scan.
func TestMemberThatFailsKeepsItsPosition(t *testing.T) {
	watched(t, func(ctx context.Context, c *cluster, w *Watches) {
		c.write("cart")
		failed := false
		c.scanned = func(member kv.NodeID, req ScanRequest, r *ScanReply) error {
			switch {
			case member != 3:
				r.News = nil
			case !req.Begins && !failed:
				failed = true
				return errAway
			}
			return nil
		}
		var v client
		go v.watch(ctx, w, Cursor{}, nil)
		time.Sleep(time.Minute)
		v.expect(t, c)
	})
}
