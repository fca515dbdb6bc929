package watch

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/kv"
)

// checkSynced checks how many keys the client knew at each event that said that it had caught up.
func (v *client) checkSynced(t *testing.T, want ...int) {
	t.Helper()
	if synctest.Wait(); !slices.Equal(v.synced, want) {
		t.Errorf("the watcher caught up with %v keys, want %v", v.synced, want)
	}
}

func TestSyncedFollowsTheExistingKeys(t *testing.T) {
	withHub(t, func(ctx context.Context, c *cluster, w *Hub) {
		c.write(numberedKeys(200)...)
		c.setDown(1)
		for _, tc := range []struct {
			query Query
			from  Cursor
			want  []int
		}{
			{Query{}, Cursor{}, nil},
			{Query{Synced: true}, Cursor{}, []int{200}},
			{Query{Synced: true, Prefix: "empty"}, Cursor{}, []int{0}},
			{Query{Synced: true, Now: true}, Cursor{}, []int{0}},
			{Query{Synced: true}, c.cursor(), []int{0}},
			{Query{Synced: true}, c.cursor().advanceNode(2, 1000), []int{200}}, // after a reset
		} {
			v := client{query: tc.query}
			go v.watch(ctx, w, tc.from, nil)
			time.Sleep(20 * time.Millisecond)
			v.checkSynced(t, tc.want...)
		}
	})
}

// A write is acknowledged before the watch begins, but the feed is still reading it, so its log looks complete.
func TestSyncedWaitsForALaggingFeed(t *testing.T) {
	withHub(t, func(ctx context.Context, c *cluster, w *Hub) {
		c.delay = 3 * time.Second
		from, v := c.cursor(), client{query: Query{Synced: true}}
		go new(client).watch(ctx, w, from, nil)
		c.write()
		c.write("k")
		go v.watch(ctx, w, from, nil)
		time.Sleep(3 * time.Second)
		v.checkSynced(t, 1)
	})
}

// During the scan, all members hand off their records, and then receive them back under another layout.
func TestSyncedWaitsForRecordsThatMoved(t *testing.T) {
	withHub(t, func(ctx context.Context, c *cluster, w *Hub) {
		c.write("k")
		c.delay = 3 * time.Second
		c.scanned = func(member kv.NodeID, req ScanRequest, r *ScanReply) error {
			if r.Changes = nil; member == 1 && !req.WantHistory {
				c.layout.Add(1)
				c.write("k")
			}
			return nil
		}
		v := client{query: Query{Synced: true}}
		go v.watch(ctx, w, Cursor{}, nil)
		time.Sleep(5 * time.Second)
		v.checkSynced(t, 1)
	})
}

func TestSyncedIsRepeatedAfterAReset(t *testing.T) {
	withHub(t, func(ctx context.Context, c *cluster, w *Hub) {
		c.write("k")
		c.setDown(3)
		v := client{query: Query{Synced: true}}
		go v.watch(ctx, w, c.cursor().advanceNode(3, 1000), nil)
		c.write()
		c.setDown(0)
		time.Sleep(3 * time.Second)
		v.checkSynced(t, 0, 1)
	})
}
