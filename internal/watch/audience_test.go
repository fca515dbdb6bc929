package watch

import (
	"context"
	"maps"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/kv"
)

func TestChangeCostsOnlyItsWatchers(t *testing.T) {
	withHub(t, func(ctx context.Context, c *cluster, w *Hub) {
		var steps atomic.Int64
		w.yield = func(place uint64) {
			if place == xxhash.Sum64String("follow") {
				steps.Add(1)
			}
		}
		prefixes := numberedKeys(200) // they overlap: 1, 12, 123
		clients := make([]client, len(prefixes))
		for i, prefix := range prefixes {
			clients[i].query.Prefix = prefix
			go clients[i].watch(ctx, w, Cursor{}, nil)
		}
		c.write()
		steps.Store(0)
		if c.write("other"); steps.Load() != 0 || c.reads != 0 {
			t.Errorf("a key without watchers caused %d steps of watchers and %d reads", steps.Load(), c.reads)
		}
		if c.write("123"); steps.Load() > 30 {
			t.Errorf("a key with three watchers caused %d steps", steps.Load())
		}
		for i, prefix := range prefixes {
			if got := len(clients[i].history); (got == 1) != strings.HasPrefix("123", prefix) { //nolint:gocritic // 123 is the key
				t.Errorf("the watcher of %s received %d events", prefix, got)
			}
		}
	})
}

// The log evicts the entries that a watcher sleeps through. Its cursor must advance anyway, without a scan.
func TestSleeperSkipsEvictedEntries(t *testing.T) {
	withHub(t, func(ctx context.Context, c *cluster, w *Hub) {
		c.scanned = func(kv.NodeID, ScanRequest, *ScanReply) error {
			t.Error("a member was scanned")
			return nil
		}
		v := client{query: Query{Prefix: "ann/"}}
		go v.watch(ctx, w, c.cursor(), nil)
		c.write()
		c.write(numberedKeys(maxLogEntries / 2)...)
		c.write("ann/1")
		c.write("other")
		time.Sleep(heartbeat)
		if synctest.Wait(); len(v.history) != 1 || !v.cursor.Equal(c.cursor()) {
			t.Errorf("the watcher received %v and the cursor %v, want one event and %v", v.history, v.cursor, c.cursor())
		}
	})
}

// The feed skips changes of a member while a watcher sleeps, so the watcher needs a scan of that member.
func TestSleeperDoesNotSkipAGap(t *testing.T) {
	withHub(t, func(ctx context.Context, c *cluster, w *Hub) {
		var scanned atomic.Bool
		c.scanned = func(_ kv.NodeID, _ ScanRequest, r *ScanReply) error {
			scanned.Store(true)
			r.Until = start + 10
			return nil
		}
		go new(client).watch(ctx, w, c.cursor(), nil)
		c.write()
		f := w.feeds["b"]
		f.restartMember(f.members[1], start+10, false)
		if time.Sleep(2 * heartbeat); !scanned.Load() {
			t.Error("the watcher has skipped the gap")
		}
	})
}

func TestUnreadChangeReachesALaterWatcher(t *testing.T) {
	withHub(t, func(ctx context.Context, c *cluster, w *Hub) {
		from, ann, bob := c.cursor(), client{query: Query{Prefix: "ann/"}}, client{query: Query{Prefix: "bob/"}}
		go ann.watch(ctx, w, from, nil)
		c.write()
		c.write("bob/1")
		briefly, cancel := context.WithTimeout(ctx, time.Second)
		defer cancel()
		if bob.watch(briefly, w, from, nil); len(bob.history) != 1 {
			t.Errorf("the watcher received %v, want one event", bob.history)
		}
		time.Sleep(2 * feedLinger)
		synctest.Wait()
		if left := slices.Collect(maps.Keys(w.feeds["b"].audiences.byPrefix)); !slices.Equal(left, []string{"ann/"}) {
			t.Errorf("the index has the prefixes %q", left)
		}
	})
}
