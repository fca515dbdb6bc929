package peer

import (
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/starling-kv/starling/kv"
)

func TestRequestRepair(t *testing.T) {
	keys := keysNamed("a", "unreadable")
	for _, tt := range []struct {
		name     string
		to, from int // node indexes; a source of -1 means the caller
		source   int
	}{
		{"from the caller", 1, -1, 0},
		{"from the caller, by name", 1, 0, 0},
		{"from a third", 1, 2, 2},
		{"this node itself", 0, 2, 2},
	} {
		withTrio(t, func(c *trio) {
			source, to := c.stores[tt.source], c.stores[tt.to]
			source.records[keys[0]], source.records[keys[1]] = "A", "U"
			source.unreadable[keys[1]] = true
			to.capacity = 7
			held, capacity, pause, err := c.clients[0].Nudge(c.ctx, nodeID(tt.to), kv.NodeID(tt.from+1), keys, false)
			if err != nil || !slices.Equal(held, []bool{true, false}) || capacity != 7 || pause != 0 {
				t.Errorf("%s: held %v, room %d, pause %v, %v", tt.name, held, capacity, pause, err)
			}
			if to.records[keys[0]] != "A" || to.merged != 0 {
				t.Errorf("%s: holds %v, %d not synced", tt.name, to.records, to.merged)
			}
		})
	}
}

// A node can pull from itself to adopt the fallback records that it keeps for another replica.
func TestRepairFromSelf(t *testing.T) {
	withTrio(t, func(c *trio) {
		me, keys := c.stores[0], keysNamed("a")
		me.records[keys[0]] = "A"
		held, _, _, err := c.clients[0].Nudge(c.ctx, nodeID(0), 0, keys, true)
		if err != nil || !held[0] || me.records[keys[0]] != "A and hints" || me.merged != 0 {
			t.Errorf("held %v, %v, holds %v, %d not synced", held, err, me.records, me.merged)
		}
		if _, _, _, err := c.clients[0].Nudge(c.ctx, nodeID(0), 0, keys, false); err == nil {
			t.Error("pulled from itself")
		}
	})
}

func TestRepairRejected(t *testing.T) {
	for _, tt := range []struct {
		name   string
		from   kv.NodeID
		keys   []kv.Key
		plan   func(c *trio)
		reason string
		busy   bool
	}{
		{"nothing named", 0, nil, nil, "0 keys", false},
		{"too much named", 0, slices.Repeat(keysNamed("a"), maxKeys+1), nil, "4097 keys", false},
		{"from the one who is asked", nodeID(1), keysNamed("a"), nil, errSelfPull.Error(), false},
		{"from a stranger", 0xabc, keysNamed("a"), nil, "0000000000000abc", false},
		{"no room", 0, keysNamed("a"), func(c *trio) { c.stores[1].capacity = 0 }, "takes no more", true},
		{"the source is down", nodeID(2), keysNamed("a"), func(c *trio) { c.net.SetDown(nodeID(2), true) }, "0000000000000003", false},
		{"it is down", 0, keysNamed("a"), func(c *trio) { c.net.SetDown(nodeID(1), true) }, "refused", false},
		{
			"its disk does not keep up", 0, keysNamed("a"),
			func(c *trio) { c.stores[1].mergeErrs[keysNamed("a")[0]] = []error{errBusy("a test")} },
			"a test", true,
		},
	} {
		withTrio(t, func(c *trio) {
			if tt.plan != nil {
				tt.plan(c)
			}
			_, capacity, _, err := c.clients[0].Nudge(c.ctx, nodeID(1), tt.from, tt.keys, false)
			if err == nil || !strings.Contains(err.Error(), tt.reason) || isOverloadedError(err) != tt.busy || capacity != 0 {
				t.Errorf("%s: room %d, %v", tt.name, capacity, err)
			}
			if len(c.stores[1].records) > 0 {
				t.Errorf("%s: something was taken", tt.name)
			}
		})
	}
}

// A node serves a limited number of repair requests concurrently, and rejects the next one as busy before
// doing any work.
func TestRepairsAreBounded(t *testing.T) {
	withTrio(t, func(c *trio) {
		c.stores[0].wait = make(chan bool)
		nudge := func() error {
			_, _, _, err := c.clients[0].Nudge(c.ctx, nodeID(1), 0, keysNamed("a"), false)
			return err
		}
		var waiting sync.WaitGroup
		for range maxRepairs {
			waiting.Go(func() {
				if err := nudge(); err != nil {
					t.Error(err)
				}
			})
		}
		synctest.Wait()
		if err := nudge(); !isOverloadedError(err) {
			t.Errorf("nudge %d: %v", maxRepairs+1, err)
		}
		close(c.stores[0].wait)
		waiting.Wait()
		if asked := c.stores[0].calls; len(asked) != maxRepairs {
			t.Errorf("asked %q", asked)
		}
		c.stores[1].capacity = 1
		if _, capacity, pause, err := c.clients[0].Nudge(c.ctx, nodeID(1), 0, keysNamed("a"), false); err != nil || capacity != 1 || pause != 0 {
			t.Errorf("room %d, pause %v, %v", capacity, pause, err)
		}
	})
}

// If the two nodes have different views, they exchange them and the repair request is retried.
func TestRepairAgreesOnTheView(t *testing.T) {
	old := viewOf(t, 3, nil)
	next := viewOf(t, 2, old.Active()[0])
	for behind := range 2 {
		withTrio(t, func(c *trio) {
			c.stores[1-behind].view = next
			c.stores[0].records[keysNamed("a")[0]] = "A"
			held, _, _, err := c.clients[0].Nudge(c.ctx, nodeID(1), 0, keysNamed("a"), false)
			if err != nil || !held[0] || c.stores[0].view.Digest() != next.Digest() || c.stores[1].view.Digest() != next.Digest() {
				t.Errorf("node %d is behind: held %v, %v", behind, held, err)
			}
		})
	}
}
