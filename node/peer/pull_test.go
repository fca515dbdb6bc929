package peer

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

func TestPull(t *testing.T) {
	withTrio(t, func(c *trio) {
		local, remote := c.stores[0], c.stores[1]
		keys := keysNamed("absent", "a", "unreadable", "b", "external")
		remote.records[keys[1]], remote.records[keys[2]], remote.records[keys[3]], remote.records[keys[4]] = "A", "U", "B", "external"
		remote.unreadable[keys[2]] = true
		held, err := c.clients[0].Pull(c.ctx, nodeID(1), keys, false)
		if err != nil || !slices.Equal(held, []bool{true, true, false, true, true}) {
			t.Errorf("held %v, %v", held, err)
		}
		if len(local.records) != 3 || local.records[keys[1]] != "A" || local.records[keys[4]] != "value" {
			t.Errorf("local records: %v", local.records)
		}
		if !slices.Equal(local.calls, []string{"sync"}) || !slices.Equal(c.stubs[1].recordedCalls(), []string{"value external"}) {
			t.Errorf("local calls %q, remote calls %q", local.calls, c.stubs[1].recordedCalls())
		}
		held, err = c.clients[0].Pull(c.ctx, nodeID(1), keys[1:2], true)
		if err != nil || !held[0] || local.records[keys[1]] != "A and hints" {
			t.Errorf("with fallback records: held %v, error %v, local records %v", held, err, local.records)
		}
		if _, err := c.clients[0].Pull(c.ctx, nodeID(0), keys, false); !errors.Is(err, errSelfPull) {
			t.Errorf("from itself: %v", err)
		}
	})
}

func TestPullInPages(t *testing.T) {
	withTrio(t, func(c *trio) {
		keys := make([]kv.Key, 2*maxPullKeys+10)
		for i := range keys {
			keys[i] = kv.Key{Bucket: "b", Name: fmt.Sprint("k", i)}
			c.stores[1].records[keys[i]] = "v"
		}
		c.stores[1].pageLen = 1000
		held, err := c.clients[0].Pull(c.ctx, nodeID(1), keys, false)
		if err != nil || slices.Contains(held, false) || len(c.stores[0].records) != len(keys) {
			t.Errorf("%d local records, error %v", len(c.stores[0].records), err)
		}
		if pages := len(c.stores[1].calls); pages != 3 {
			t.Errorf("%d pages", pages)
		}
	})
}

// A pulling node must reject records from a source that is behind it in tombstone garbage collection. The
// source then advances to the puller's garbage collection round, if it is able to, and reads the records
// again. Records from a source that is ahead must be accepted.
func TestPullAndReapNumbers(t *testing.T) {
	keys := keysNamed("a", "b")
	for _, tt := range []struct {
		name          string
		local, remote uint64
		stubborn      bool
		held          bool
		after         uint64 // the garbage collection round that the source must have reached after the pull
		asked         []string
	}{
		{"equal", 5, 5, false, true, 5, []string{"keys"}},
		{"the source is ahead", 4, 5, false, true, 5, []string{"keys"}},
		{"the source is behind", 6, 5, false, true, 6, []string{"keys", "raise", "keys"}},
		{"the source is behind and cannot catch up", 6, 5, true, false, 5, []string{"keys", "raise", "keys", "raise", "keys"}},
	} {
		withTrio(t, func(c *trio) {
			local, remote := c.stores[0], c.stores[1]
			local.reap, remote.reap, remote.failRaise = tt.local, tt.remote, tt.stubborn
			remote.records[keys[0]], remote.records[keys[1]] = "A", "B"
			held, err := c.clients[0].Pull(c.ctx, nodeID(1), keys, false)
			if err != nil || held[0] != tt.held || held[1] != tt.held || (len(local.records) == 2) != tt.held {
				t.Errorf("%s: held %v, %v", tt.name, held, err)
			}
			if remote.reap != tt.after || local.reap != tt.local || !slices.Equal(remote.calls, tt.asked) {
				t.Errorf("%s: local reap number %d, remote %d, remote calls %q", tt.name, local.reap, remote.reap, remote.calls)
			}
		})
	}
}

// The two nodes must agree on the ring layouts before any record is transferred.
func TestPullAgreesOnTheView(t *testing.T) {
	old := viewOf(t, 3, nil)
	next := viewOf(t, 2, old.Active()[0])
	keys := keysNamed("a")
	for _, tt := range []struct {
		name       string
		behind     int
		askedHere  []string
		askedThere []string
	}{
		{"the puller is behind", 0, []string{"learn", "sync"}, []string{"keys", "keys"}},
		{"the source is behind", 1, []string{"sync"}, []string{"keys", "learn", "keys"}},
	} {
		withTrio(t, func(c *trio) {
			c.stores[1-tt.behind].view = next
			c.stores[1].records[keys[0]] = "A"
			held, err := c.clients[0].Pull(c.ctx, nodeID(1), keys, false)
			if err != nil || !held[0] {
				t.Errorf("%s: held %v, %v", tt.name, held, err)
			}
			if !slices.Equal(c.stores[0].calls, tt.askedHere) || !slices.Equal(c.stores[1].calls, tt.askedThere) {
				t.Errorf("%s: local calls %q, remote calls %q", tt.name, c.stores[0].calls, c.stores[1].calls)
			}
		})
	}
}

// A pull must retry a key that fails, without affecting other keys. An error that concerns the whole node
// must end the pull, with the records merged so far synced to disk.
func TestPullThatFails(t *testing.T) {
	keys := keysNamed("a", "b", "c")
	errChanged := errors.New("changed meanwhile")
	busy := errBusy("a test")
	stale := func(c *trio) error { return &message.StaleViewError{View: c.stores[0].view} }
	for _, tt := range []struct {
		name string
		plan func(c *trio)
		held []bool
		err  error
	}{
		{"one key fails temporarily", func(c *trio) { c.stores[0].mergeErrs[keys[1]] = []error{errChanged} }, []bool{true, true, true}, nil},
		{"the view changes meanwhile", func(c *trio) { c.stores[0].mergeErrs[keys[1]] = []error{stale(c)} }, []bool{true, true, true}, nil},
		{
			"one key always fails", func(c *trio) { c.stores[0].mergeErrs[keys[1]] = []error{errChanged, errChanged, errChanged, nil} },
			[]bool{true, false, true},
			nil,
		},
		{
			"not owned", func(c *trio) { c.stores[0].mergeErrs[keys[1]] = []error{message.ErrNotOwner, nil} },
			[]bool{true, false, true},
			nil,
		},
		{"this node is busy", func(c *trio) { c.stores[0].mergeErrs[keys[1]] = []error{busy} }, []bool{true, false, false}, busy},
		{
			"the deadline passes", func(c *trio) { c.stores[0].mergeErrs[keys[1]] = []error{context.DeadlineExceeded} },
			[]bool{true, false, false},
			context.DeadlineExceeded,
		},
		{"the disk fails", func(c *trio) { c.stores[0].syncErr = errChanged }, []bool{false, false, false}, errChanged},
		{
			"the source is down", func(c *trio) { c.net.SetDown(nodeID(1), true) },
			[]bool{false, false, false},
			transport.ErrRefused,
		},
	} {
		withTrio(t, func(c *trio) {
			c.stores[1].pageLen = 2
			for _, k := range keys {
				c.stores[1].records[k] = "v"
			}
			tt.plan(c)
			held, err := c.clients[0].Pull(c.ctx, nodeID(1), keys, false)
			if !slices.Equal(held, tt.held) || !errors.Is(err, tt.err) {
				t.Errorf("%s: held %v, %v", tt.name, held, err)
			}
			if c.stores[0].merged != 0 {
				t.Errorf("%s: %d merged, not synced", tt.name, c.stores[0].merged)
			}
		})
	}
}

// A source serves a limited number of pulls concurrently, and rejects further ones as busy.
func TestSourceIsBounded(t *testing.T) {
	withTrio(t, func(c *trio) {
		remote := c.stores[1]
		remote.wait = make(chan bool)
		ask := func() error {
			_, err := c.clients[0].Pull(c.ctx, nodeID(1), keysNamed("a"), false)
			return err
		}
		var waiting sync.WaitGroup
		for range maxPulls {
			waiting.Go(func() {
				if err := ask(); err != nil {
					t.Error(err)
				}
			})
		}
		synctest.Wait()
		if err := ask(); !isOverloadedError(err) {
			t.Errorf("pull %d: %v", maxPulls+1, err)
		}
		close(remote.wait)
		waiting.Wait()
		if err := ask(); err != nil {
			t.Error(err)
		}
	})
}

// leafKeys returns n keys and the sorted Merkle tree leaves that contain them.
func leafKeys(n int) (keys []kv.Key, leaves []uint8) {
	for i := range n {
		k := kv.Key{Bucket: "b", Name: fmt.Sprint("k", i)}
		keys = append(keys, k)
		leaves = append(leaves, k.Leaf())
	}
	slices.Sort(leaves)
	return keys, slices.Compact(leaves)
}

func TestPullLeaves(t *testing.T) {
	keys, leaves := leafKeys(1000)
	for _, pageLen := range []int{1, 7, 1000, 2000} {
		withTrio(t, func(c *trio) {
			local, remote := c.stores[0], c.stores[1]
			remote.pageLen = pageLen
			for _, k := range keys {
				remote.records[k] = "value"
			}
			remote.records[keys[5]] = "external"
			pulled, err := c.clients[0].PullLeaves(c.ctx, nodeID(1), 0, leaves, kv.Key{})
			records, bytes := pulled.Records, pulled.Bytes
			if err != nil || records != 1000 || len(local.records) != 1000 {
				t.Errorf("pages of %d: %d records pulled, %d stored, error %v", pageLen, records, len(local.records), err)
			}
			if bytes < 5000 || bytes > 5020 || local.merged != 0 {
				t.Errorf("pages of %d: %d bytes, %d not synced", pageLen, bytes, local.merged)
			}
			if _, err := c.clients[0].PullLeaves(c.ctx, nodeID(0), 0, leaves, kv.Key{}); !errors.Is(err, errSelfPull) {
				t.Errorf("from itself: %v", err)
			}
		})
	}
}

// PullLeaves either stores all records of the leaves or returns an error. Records that this node does not own
// are skipped.
func TestPullLeavesThatFails(t *testing.T) {
	keys, leaves := leafKeys(10)
	errChanged := errors.New("changed meanwhile")
	for _, tt := range []struct {
		name  string
		plan  func(c *trio)
		local int // expected number of local records; -1 means any
		ok    bool
	}{
		{"one key fails temporarily", func(c *trio) { c.stores[0].mergeErrs[keys[1]] = []error{errChanged, errChanged} }, 10, true},
		{"one key always fails", func(c *trio) {
			c.stores[0].mergeErrs[keys[1]] = []error{errChanged, errChanged, errChanged, errChanged}
		}, -1, false},
		{"not owned", func(c *trio) { c.stores[0].mergeErrs[keys[1]] = []error{message.ErrNotOwner} }, 9, true},
		{"the source's reap number is low", func(c *trio) { c.stores[0].reap = 3 }, 10, true},
		{"the source's reap number stays low", func(c *trio) { c.stores[0].reap, c.stores[1].failRaise = 3, true }, 0, false},
		{"the source has damaged records", func(c *trio) { c.stores[1].unreadable[keys[3]] = true }, 9, false},
		{"this node is busy", func(c *trio) { c.stores[0].mergeErrs[keys[1]] = []error{errBusy("a test")} }, -1, false},
		{"the disk fails", func(c *trio) { c.stores[0].syncErr = errChanged }, 10, false},
		{"the source is down", func(c *trio) { c.net.SetDown(nodeID(1), true) }, 0, false},
		{"endless pages", func(c *trio) { c.stores[1].endless = true }, 10, false},
	} {
		withTrio(t, func(c *trio) {
			local, remote := c.stores[0], c.stores[1]
			remote.pageLen = 3
			for _, k := range keys {
				remote.records[k] = "v"
			}
			tt.plan(c)
			pulled, err := c.clients[0].PullLeaves(c.ctx, nodeID(1), 0, leaves, kv.Key{})
			records := pulled.Records
			if (err == nil) != tt.ok || tt.local >= 0 && len(local.records) != tt.local || tt.ok && records != tt.local {
				t.Errorf("%s: %d records pulled, %d stored, error %v", tt.name, records, len(local.records), err)
			}
			if local.merged != 0 {
				t.Errorf("%s: %d merged, not synced", tt.name, local.merged)
			}
		})
	}
}

func TestRequestRepair(t *testing.T) {
	keys := keysNamed("a", "unreadable")
	for _, tt := range []struct {
		name     string
		to, from int // indexes of the repair's target and source nodes; a source of -1 means the caller
		source   int
	}{
		{"from the caller", 1, -1, 0},
		{"from the caller, by id", 1, 0, 0},
		{"from a third node", 1, 2, 2},
		{"the caller repairs itself", 0, 2, 2},
	} {
		withTrio(t, func(c *trio) {
			source, to := c.stores[tt.source], c.stores[tt.to]
			source.records[keys[0]], source.records[keys[1]] = "A", "U"
			source.unreadable[keys[1]] = true
			to.capacity = 7
			held, capacity, pause, err := c.clients[0].RequestRepair(c.ctx, nodeID(tt.to), kv.NodeID(tt.from+1), keys, false)
			if err != nil || !slices.Equal(held, []bool{true, false}) || capacity != 7 || pause != 0 {
				t.Errorf("%s: held %v, capacity %d, pause %v, %v", tt.name, held, capacity, pause, err)
			}
			if to.records[keys[0]] != "A" || to.merged != 0 {
				t.Errorf("%s: holds %v, %d not synced", tt.name, to.records, to.merged)
			}
		})
	}
}

// A node can pull from itself, to merge the records that it held as a fallback node in a sloppy quorum into
// its own data.
func TestRepairFromSelf(t *testing.T) {
	withTrio(t, func(c *trio) {
		me, keys := c.stores[0], keysNamed("a")
		me.records[keys[0]] = "A"
		held, _, _, err := c.clients[0].RequestRepair(c.ctx, nodeID(0), 0, keys, true)
		if err != nil || !held[0] || me.records[keys[0]] != "A and hints" || me.merged != 0 {
			t.Errorf("held %v, %v, holds %v, %d not synced", held, err, me.records, me.merged)
		}
		if _, _, _, err := c.clients[0].RequestRepair(c.ctx, nodeID(0), 0, keys, false); err == nil {
			t.Error("a node pulled its own records from itself")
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
		{"no keys", 0, nil, nil, "0 keys", false},
		{"too many keys", 0, slices.Repeat(keysNamed("a"), maxKeys+1), nil, "4097 keys", false},
		{"the source is the target", nodeID(1), keysNamed("a"), nil, errSelfPull.Error(), false},
		{"the source is not a member", 0xabc, keysNamed("a"), nil, "0000000000000abc", false},
		{"no capacity", 0, keysNamed("a"), func(c *trio) { c.stores[1].capacity = 0 }, "accepts no records", true},
		{"the source is down", nodeID(2), keysNamed("a"), func(c *trio) { c.net.SetDown(nodeID(2), true) }, "0000000000000003", false},
		{"the target is down", 0, keysNamed("a"), func(c *trio) { c.net.SetDown(nodeID(1), true) }, "refused", false},
		{
			"the target's store is busy", 0, keysNamed("a"),
			func(c *trio) { c.stores[1].mergeErrs[keysNamed("a")[0]] = []error{errBusy("a test")} },
			"a test", true,
		},
	} {
		withTrio(t, func(c *trio) {
			if tt.plan != nil {
				tt.plan(c)
			}
			_, capacity, _, err := c.clients[0].RequestRepair(c.ctx, nodeID(1), tt.from, tt.keys, false)
			if err == nil || !strings.Contains(err.Error(), tt.reason) || isOverloadedError(err) != tt.busy || capacity != 0 {
				t.Errorf("%s: capacity %d, error %v", tt.name, capacity, err)
			}
			if len(c.stores[1].records) > 0 {
				t.Errorf("%s: the target stored a record", tt.name)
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
			_, _, _, err := c.clients[0].RequestRepair(c.ctx, nodeID(1), 0, keysNamed("a"), false)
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
			t.Errorf("repair request %d: got %v, want an overload error", maxRepairs+1, err)
		}
		close(c.stores[0].wait)
		waiting.Wait()
		if asked := c.stores[0].calls; len(asked) != maxRepairs {
			t.Errorf("received calls %q", asked)
		}
		c.stores[1].capacity = 1
		if _, capacity, pause, err := c.clients[0].RequestRepair(c.ctx, nodeID(1), 0, keysNamed("a"), false); err != nil || capacity != 1 ||
			pause != 0 {
			t.Errorf("capacity %d, pause %v, error %v", capacity, pause, err)
		}
	})
}

// If the two nodes know different ring layouts, they must exchange them and retry the repair request.
func TestRepairAgreesOnTheView(t *testing.T) {
	old := viewOf(t, 3, nil)
	next := viewOf(t, 2, old.Active()[0])
	for behind := range 2 {
		withTrio(t, func(c *trio) {
			c.stores[1-behind].view = next
			c.stores[0].records[keysNamed("a")[0]] = "A"
			held, _, _, err := c.clients[0].RequestRepair(c.ctx, nodeID(1), 0, keysNamed("a"), false)
			if err != nil || !held[0] || c.stores[0].view.Digest() != next.Digest() || c.stores[1].view.Digest() != next.Digest() {
				t.Errorf("node %d is behind: held %v, %v", behind, held, err)
			}
		})
	}
}
