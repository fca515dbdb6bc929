package watch

import (
	"context"
	"errors"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/vclock"
)

// cluster fakes three members that apply the same changes with the same sequence numbers. It implements
// [Nodes] and [Reader].
type cluster struct {
	mu      sync.Mutex
	news    []kv.News
	last    map[string]kv.News
	changed chan struct{}
	reads   int
	scanned func(kv.NodeID, ScanRequest, *ScanReply) error // if set, may modify or fail the reply to a scan
	down    kv.NodeID                                      // this member fails every request
	former  kv.NodeID                                      // this member is no longer a replica of any key
	delay   time.Duration                                  // how long the next read sleeps after it has fetched the value
	layout  atomic.Uint64                                  // result of SettledLayout

	failReads atomic.Bool
	restarted atomic.Bool   // polls find that member 1 has restarted, and has had no changes since
	gap       atomic.Uint64 // the latest gap that polls report
	roundTrip time.Duration // how long a poll travels to a member other than 1
}

// start is every fake node's sequence number before its first change.
const start kv.Moment = 1

// withHub runs a test in virtual time. The test's watchers stop when its context is canceled.
func withHub(t *testing.T, test func(context.Context, *cluster, *Hub)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		t.Helper()
		c := &cluster{last: make(map[string]kv.News), changed: make(chan struct{})}
		c.layout.Store(1)
		w := New(c, c, newFakeStore(), new(PendingLogs), nil)
		defer w.Close()
		test(t.Context(), c, w)
	})
}

// write changes the values of the keys, and gives the watchers time to process the changes.
func (c *cluster) write(names ...string) { c.applyChanges(1, names) }

func (c *cluster) setDown(member kv.NodeID) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.down = member
}

func (c *cluster) isDown(member kv.NodeID) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.down == member
}

// cursor returns the cursor of a client that has received every change so far.
func (c *cluster) cursor() (out Cursor) {
	_, now, _ := c.changesAfter(0)
	for _, id := range c.Members() {
		out = out.advanceNode(id, now)
	}
	return out
}

// applyChanges reports a change of each named key, and advances the key's version vector by the given amount.
// Pass 0 to simulate a write to an element of a collection: elements have their own records, so the key's
// version stays the same.
func (c *cluster) applyChanges(by uint64, names []string) {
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

func (*cluster) Members() []kv.NodeID { return []kv.NodeID{1, 2, 3} }

func (*cluster) Partitions() int { return 1 }

func (*cluster) PartitionRange(string) (first, end int) { return 0, 1 }

func (c *cluster) LongestRoundTrip() time.Duration { return c.roundTrip }

func (c *cluster) Owners(string, uint16) []kv.NodeID {
	return slices.DeleteFunc(c.Members(), func(id kv.NodeID) bool { return id == c.former })
}

func (*cluster) Partition(kv.Key) uint16 { return 0 }

func (c *cluster) SettledLayout() uint64 { return c.layout.Load() }

func (c *cluster) Retention(string) time.Duration { return time.Minute }

func (c *cluster) changesAfter(since kv.Moment) (news []kv.News, until kv.Moment, changed <-chan struct{}) {
	c.mu.Lock()
	defer c.mu.Unlock()
	until = start + kv.Moment(len(c.news))
	return slices.Clone(c.news[min(max(since, start), until)-start:]), until, c.changed
}

func (c *cluster) Changes(ctx context.Context, member kv.NodeID, req ChangesRequest) (ChangesReply, error) {
	if _, ok := ctx.Deadline(); !ok {
		return ChangesReply{}, errors.New("the transport refuses a call without a deadline")
	}
	if member != 1 {
		time.Sleep(c.roundTrip)
	}
	// member 1 reports a change immediately, and members 2 and 3 both 1 ms later
	defer time.Sleep(time.Duration(member/2) * time.Millisecond)
	ctx, cancel := context.WithTimeout(ctx, req.Wait)
	defer cancel()
	for {
		news, until, changed := c.changesAfter(req.Since)
		if c.isDown(member) {
			return ChangesReply{}, errUnavailable
		}
		if member == 1 && c.restarted.Load() {
			news, until = nil, kv.FirstMoment(1)
		}
		if len(news) > 0 || req.Since == 0 || ctx.Err() != nil {
			return ChangesReply{Changes: news, Until: until, Complete: true, Gap: kv.Moment(c.gap.Load())}, nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
		}
	}
}

func (c *cluster) Scan(_ context.Context, member kv.NodeID, req ScanRequest) (r ScanReply, err error) {
	if c.isDown(member) {
		return r, errUnavailable
	}
	r.Next = merkle.Leaves
	r.Changes, r.Until, _ = c.changesAfter(req.Since)
	r.Changes = slices.DeleteFunc(r.Changes, func(n kv.News) bool { return LeafOf(0, n.Key) < req.Next })
	if c.scanned != nil {
		err = c.scanned(member, req, &r)
	}
	return r, err
}

// Get returns the sequence number of the key's last change as its value.
func (c *cluster) Get(_ context.Context, g coordinator.Get) (coordinator.GetResult, error) {
	if c.failReads.Load() {
		return coordinator.GetResult{}, errUnavailable
	}
	c.mu.Lock()
	c.reads++
	n, delay := c.last[g.Key.Name], c.delay
	c.delay = 0
	c.mu.Unlock()
	time.Sleep(delay)
	value := coordinator.Value{Data: strconv.AppendUint(nil, uint64(n.At), 10)}
	return coordinator.GetResult{Values: []coordinator.Value{value}, Token: vclock.Token{Floor: n.Clock}}, nil
}

func (*cluster) Query(context.Context, coordinator.Query) (coordinator.QueryResult, error) {
	return coordinator.QueryResult{}, nil
}

func (*cluster) KindsOf(context.Context, coordinator.Options, kv.Key) ([]kv.ItemKind, error) {
	return []kv.ItemKind{0}, nil
}

func (c *cluster) FindReadQuorum(_ context.Context, _ string, candidates []kv.NodeID) (nodes []kv.NodeID, view uint64, err error) {
	if nodes = slices.DeleteFunc(slices.Clone(candidates), c.isDown); len(nodes) < 2 {
		return nil, 0, errUnavailable
	}
	return nodes[:2], c.layout.Load(), nil
}

// client is a watcher that remembers the last value it received for each key.
type client struct {
	latest  map[string]string
	history []string // all received values, in order
	query   Query
	batches int
	resets  int
	synced  []int // the number of known keys at each event with Synced
	cursor  Cursor
}

func (v *client) watch(ctx context.Context, w *Hub, from Cursor, before func()) {
	v.latest = make(map[string]string)
	v.query.Bucket = "b"
	_ = w.Follow(ctx, v.query, from, func(events []*Event, at Cursor) error {
		v.cursor = at
		if len(events) > 0 && before != nil {
			before()
		}
		for _, e := range events {
			if e.Synced {
				v.synced = append(v.synced, len(v.latest))
				continue
			}
			if e.Reset {
				clear(v.latest)
				v.resets++
				continue
			}
			v.latest[e.Key] = string(e.Result.Values[0].Data)
			v.history = append(v.history, v.latest[e.Key])
		}
		v.batches++
		return nil
	})
}

func (v *client) checkUpToDate(t *testing.T, c *cluster) {
	t.Helper()
	synctest.Wait() // makes the watcher's writes visible to the reads below
	for name, n := range c.last {
		if want := strconv.FormatUint(uint64(n.At), 10); v.latest[name] != want {
			t.Fatalf("the watcher's value of %s is %q, want %q", name, v.latest[name], want)
		}
	}
}

func TestOneReadForAllWatchers(t *testing.T) {
	withHub(t, func(ctx context.Context, c *cluster, w *Hub) {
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
			clients[i].checkUpToDate(t, c)
		}
	})
}

func TestStalledWatcherIsBoundedAndMissesNothing(t *testing.T) {
	withHub(t, func(ctx context.Context, c *cluster, w *Hub) {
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
		if f := w.feeds["b"]; f.dropped == 0 || f.size > maxLogBytes {
			t.Errorf("the feed has dropped %d entries, and keeps %d bytes", f.dropped, f.size)
		}
		close(resumed)
		time.Sleep(time.Second)
		v.checkUpToDate(t, c)
	})
}

// When a client resumes a watch, some keys are read again just for that client, and older events for those
// keys are dropped. If an element of a collection changes right after such a read, the client must still get
// an event.
func TestItemChangesWhileWatcherCatchesUp(t *testing.T) {
	withHub(t, func(ctx context.Context, c *cluster, w *Hub) {
		var first, second client
		go first.watch(ctx, w, Cursor{}, nil)
		time.Sleep(time.Second)
		c.write("other")
		heard := c.last["other"].At
		c.write("cart")
		resumed := make(chan struct{})
		from := Cursor{Delivered: singlePosition(1, heard).Merge(singlePosition(2, heard)).Merge(singlePosition(3, heard+1))}
		go second.watch(ctx, w, from, func() { <-resumed })
		time.Sleep(time.Second)
		c.applyChanges(0, []string{"cart"})
		close(resumed)
		time.Sleep(time.Second)
		delete(c.last, "other") // the client's cursor already covers this key's change, so no event is expected
		second.checkUpToDate(t, c)
	})
}

// A new client gets the existing keys from a scan of all members. The only member that holds a key fails once
// during that scan. The scan must ask that member again, so that the client still receives the key.
func TestMemberThatFailsKeepsItsPosition(t *testing.T) {
	withHub(t, func(ctx context.Context, c *cluster, w *Hub) {
		c.write("cart")
		failed := false
		c.scanned = func(member kv.NodeID, req ScanRequest, r *ScanReply) error {
			switch {
			case member != 3:
				r.Changes = nil
			case !req.WantHistory && !failed:
				failed = true
				return errUnavailable
			}
			return nil
		}
		var v client
		go v.watch(ctx, w, Cursor{}, nil)
		time.Sleep(time.Minute)
		v.checkUpToDate(t, c)
	})
}

func numberedKeys(n int) []string {
	names := make([]string, n)
	for i := range names {
		names[i] = strconv.Itoa(i)
	}
	return names
}

// A client that was disconnected in the middle of a batch resumes from before that batch. It may already have
// seen the latest value, so it must not receive older ones.
func TestResumedWatcherNeverGoesBack(t *testing.T) {
	withHub(t, func(ctx context.Context, c *cluster, w *Hub) {
		var first, resumed client
		go first.watch(ctx, w, Cursor{}, nil)
		time.Sleep(time.Second)
		from := c.cursor()
		for range 3 {
			c.write("k")
		}
		go resumed.watch(ctx, w, from, nil)
		time.Sleep(time.Second)
		resumed.checkUpToDate(t, c)
		if len(resumed.history) != 1 {
			t.Errorf("the resumed watcher received %v, want only the last value", resumed.history)
		}
	})
}

// A slow read of a changed key finishes after a client has already received a newer value of that key. The
// client must not be sent the older value.
func TestSlowReadOfTheFeedIsNotSent(t *testing.T) {
	withHub(t, func(ctx context.Context, c *cluster, w *Hub) {
		var first, second client
		go first.watch(ctx, w, Cursor{}, nil)
		time.Sleep(time.Second)
		from := c.cursor()
		c.write(append(numberedKeys(maxBatchEvents), "k")...) // so many keys that k falls into the client's second batch of events
		released := make(chan struct{})
		go second.watch(ctx, w, from, func() { <-released })
		time.Sleep(time.Second)
		c.mu.Lock()
		c.delay = 4 * time.Second
		c.mu.Unlock()
		c.write("k")
		c.write("k")
		close(released)
		time.Sleep(10 * time.Second)
		second.checkUpToDate(t, c)
		if ofK := second.history[maxBatchEvents:]; slices.Min(ofK) != second.latest["k"] {
			t.Errorf("the watcher received %v for one key", ofK)
		}
	})
}

// A client resumes its watch while member 3, which was scanning its records for the client, is down. Only
// that member holds the first keys. The client must still get events from the other members, and must get
// those keys once member 3 is back.
func TestScanOfADeadMemberIsAbandoned(t *testing.T) {
	withHub(t, func(ctx context.Context, c *cluster, w *Hub) {
		c.write(numberedKeys(100)...)
		from := c.cursor()
		from.Delivered, from.Until, from.Next = withoutNode(from.Delivered, 3), singlePosition(3, positionOf(from.Delivered, 3)), merkle.Leaves/2
		c.setDown(3)
		var v client
		go v.watch(ctx, w, from, nil)
		time.Sleep(5 * time.Second)
		if c.write("later"); v.latest["later"] == "" {
			t.Error("the dead member blocks events from the other members")
		}
		c.setDown(0)
		time.Sleep(5 * time.Second)
		v.checkUpToDate(t, c)
	})
}

// A cursor stores the position (a Merkle leaf) from which an unfinished scan continues. Release 0.3 left that
// position in the cursor after a scan had failed. A new scan must ignore the position, or it would skip the
// keys before it.
func TestOldCursorWithALeftoverLeaf(t *testing.T) {
	withHub(t, func(ctx context.Context, c *cluster, w *Hub) {
		token := vclock.Token{Floor: c.cursor().Delivered, Reap: merkle.Leaves / 2}
		c.write(numberedKeys(100)...)
		var v client
		go v.watch(ctx, w, CursorFromToken(token), nil)
		time.Sleep(time.Second)
		v.checkUpToDate(t, c)
	})
}

// A client that skipped the existing keys (Query.Now) falls so far behind that deletes it has missed are
// garbage-collected. It is then told to discard its state, and must receive all keys.
func TestResetListsAllKeysDespiteNow(t *testing.T) {
	withHub(t, func(ctx context.Context, c *cluster, w *Hub) {
		c.write("old")
		c.scanned = func(_ kv.NodeID, _ ScanRequest, r *ScanReply) error {
			r.History.Reaped = map[uint16]kv.Moment{0: maxLogEntries}
			return nil
		}
		v, released := client{query: Query{Now: true}}, make(chan struct{})
		go v.watch(ctx, w, Cursor{}, func() { <-released })
		time.Sleep(time.Second)
		c.write("first")
		c.write(numberedKeys(maxLogEntries)...)
		close(released)
		time.Sleep(time.Second)
		v.checkUpToDate(t, c)
	})
}

// A long-polling client disconnects after one batch of events, or in mid-batch if its response grows large.
// Its cursor must have advanced either way. The test covers events from a scan of the records and from the
// log of recent events.
func TestCursorAdvancesWithinABatch(t *testing.T) {
	errStop := errors.New("stop")
	for _, source := range []string{"scan", "log"} {
		withHub(t, func(ctx context.Context, c *cluster, w *Hub) {
			const keys = 1000
			from := c.cursor()
			if source == "log" {
				go new(client).watch(ctx, w, Cursor{}, nil)
				time.Sleep(time.Second)
			}
			c.write(numberedKeys(keys)...)
			seen, events := make(map[string]bool), 0
			for len(seen) < keys && events < 2*keys {
				_ = w.Follow(ctx, Query{Bucket: "b"}, from, func(batch []*Event, c Cursor) error {
					for _, e := range batch {
						seen[e.Key] = true
					}
					events, from = events+len(batch), c
					return errStop
				})
			}
			if len(seen) < keys {
				t.Errorf("%s: %d events covered only %d of %d keys", source, events, len(seen), keys)
			}
		})
	}
}

func TestHeartbeatDespiteOtherKeysChanging(t *testing.T) {
	withHub(t, func(ctx context.Context, c *cluster, w *Hub) {
		v := client{query: Query{Prefix: "quiet"}}
		go v.watch(ctx, w, Cursor{}, nil)
		for range 60 {
			c.write("busy")
		}
		if v.batches < 6 {
			t.Errorf("%d heartbeats in a minute", v.batches)
		}
	})
}

// Member 1 reports a change first. A client resumes with a cursor that has passed the change only for that member. If the
// member may have dropped the record, the cursor can come from a scan that found nothing.
func TestChangeThatItsFirstReporterDropped(t *testing.T) {
	for name, tc := range map[string]struct {
		position kv.Moment
		former   kv.NodeID
		layouts  [2]uint64 // the settled layout at the time of the change, and when the client resumes
		want     int
	}{
		"still stored":                    {position: start + 1, layouts: [2]uint64{1, 1}},
		"lost in a restart":               {position: kv.FirstMoment(1), layouts: [2]uint64{1, 1}, want: 1},
		"handed off":                      {position: start + 1, layouts: [2]uint64{1, 1}, former: 1, want: 1},
		"handed off, and a replica again": {position: start + 1, layouts: [2]uint64{1, 3}, want: 1},
		"a rebalancing has begun":         {position: start + 1, layouts: [2]uint64{1, 0}, want: 1},
		"reported during a rebalancing":   {position: start + 1, layouts: [2]uint64{0, 0}, want: 1},
	} {
		withHub(t, func(ctx context.Context, c *cluster, w *Hub) {
			c.former = tc.former
			c.layout.Store(tc.layouts[0])
			var first, resumed client
			before := c.cursor()
			go first.watch(ctx, w, before, nil)
			c.write()
			c.write("k")
			c.layout.Store(tc.layouts[1])
			c.restarted.Store(!tc.position.SharesStart(start))
			go resumed.watch(ctx, w, before.advanceNode(1, tc.position), nil)
			c.write()
			if resumed.resets > 0 {
				t.Errorf("%s: the client was reset, so its cursor was not used", name)
			}
			if got := len(resumed.history); got != tc.want {
				t.Errorf("%s: got %d events, want %d", name, got, tc.want)
			}
		})
	}
}

// All disks were restored from snapshots, so the members use sequence numbers again that the watcher has passed.
func TestCursorAheadOfTheMembersIsReset(t *testing.T) {
	withHub(t, func(ctx context.Context, c *cluster, w *Hub) {
		var v client
		go v.watch(ctx, w, c.cursor().advanceNode(1, 100).advanceNode(2, 100).advanceNode(3, 100), nil)
		c.write("a")
		c.write("b")
		time.Sleep(3 * pollWait)
		v.checkUpToDate(t, c)
		if v.resets != 1 {
			t.Errorf("the watcher got %d resets, want 1", v.resets)
		}
	})
}

// A long-polling watcher may disconnect before any member has replied to the feed's next poll. It must be reset before the
// members pass its cursor, after which nothing would show that it has missed changes.
func TestShortPollWithACursorAheadIsReset(t *testing.T) {
	withHub(t, func(ctx context.Context, c *cluster, w *Hub) {
		ahead := c.cursor().advanceNode(1, 100).advanceNode(2, 100).advanceNode(3, 100)
		for poll := range 30 {
			var v client
			ctx, cancel := context.WithTimeout(ctx, time.Second)
			v.watch(ctx, w, ahead, nil)
			cancel()
			if v.resets != 1 {
				t.Errorf("poll %d got %d resets, want 1", poll, v.resets)
			}
		}
	})
}

// A cursor from another node may be newer than all that this node has heard from a member.
func TestCursorAheadOfTheLastPollIsNotReset(t *testing.T) {
	withHub(t, func(ctx context.Context, c *cluster, w *Hub) {
		var first, resumed client
		go first.watch(ctx, w, c.cursor(), nil)
		c.write("a")
		c.setDown(2)
		c.write("b")
		go resumed.watch(ctx, w, c.cursor(), nil)
		c.write()
		c.setDown(0)
		time.Sleep(3 * pollWait)
		if synctest.Wait(); resumed.resets != 0 {
			t.Errorf("the watcher got %d resets, want 0", resumed.resets)
		}
	})
}

// All members reply to polls, but reads fail, as they do while too many replicas are catching up.
func TestFailedReadsAreReported(t *testing.T) {
	for _, now := range []bool{false, true} {
		withHub(t, func(ctx context.Context, c *cluster, w *Hub) {
			var reports, unreadable atomic.Int64
			v := client{query: Query{Now: now, OnUnreadable: func(partitions []uint16) error {
				reports.Add(1)
				unreadable.Store(int64(len(partitions)))
				return nil
			}}}
			c.write("k")
			c.failReads.Store(true)
			go v.watch(ctx, w, Cursor{}, nil)
			c.write()
			c.write("k")
			time.Sleep(time.Minute)
			if n := reports.Load(); unreadable.Load() != 1 || n < 6 || n > 15 {
				t.Errorf("now=%t: %d reports in a minute, the last of %d partitions", now, n, unreadable.Load())
			}
			c.failReads.Store(false)
			time.Sleep(3 * time.Second)
			if v.checkUpToDate(t, c); unreadable.Load() != 0 {
				t.Errorf("now=%t: the partition is still reported", now)
			}
		})
	}
}

// A first cursor without a member would make the next connection receive all existing keys of that member.
func TestFirstCursorWaitsForDistantMembers(t *testing.T) {
	withHub(t, func(ctx context.Context, c *cluster, w *Hub) {
		c.roundTrip = 2 * readyTimeout
		var first Cursor
		_ = w.Follow(ctx, Query{Bucket: "b", Now: true}, Cursor{}, func(_ []*Event, at Cursor) error {
			first = at
			return context.Canceled
		})
		if !first.Equal(c.cursor()) {
			t.Errorf("the first cursor is %v, want %v", first, c.cursor())
		}
	})
}

// If a member has garbage-collected changes that the feed missed, the feed must continue from the member's latest change.
func TestFeedSkipsCollectedChanges(t *testing.T) {
	withHub(t, func(ctx context.Context, c *cluster, w *Hub) {
		c.write("k")
		c.scanned = func(_ kv.NodeID, _ ScanRequest, r *ScanReply) error {
			r.History.Reaped = map[uint16]kv.Moment{0: start + 1}
			return nil
		}
		var m member
		if err := newFeed(w, "b").scanMember(ctx, 2, &m, start); err != nil || m.logStart != start+1 {
			t.Errorf("the log starts at %d, want %d; error: %v", m.logStart, start+1, err)
		}
	})
}
