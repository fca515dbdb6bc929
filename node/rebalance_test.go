package node

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/internal/recovery/quarantine"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
	"github.com/starling-kv/starling/ring"
)

// A new node serves requests before it is a member, and reports whether it wants to join. Without JoinManual
// it becomes a member automatically.
func TestNewcomer(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	nodes := startCluster(t, 3)
	for i, manual := range []bool{true, false} {
		cfg := testConfig(t, 3+i, 3, []string{nodes[0].gossip.Address()})
		cfg.JoinManual = manual
		n := startNode(t, cfg)
		waitReady(t, n)
		if !manual {
			waitFor(t, "the new node is a member", func() bool { _, is := n.Views().Current().Member(n.ID()); return is })
			continue
		}
		if _, member := n.Views().Current().Member(n.ID()); member {
			t.Error("the node joined despite JoinManual")
		}
		var newcomers []ring.Member
		waitFor(t, "the members know the newcomer", func() bool {
			newcomers = nodes[0].Newcomers()
			return len(newcomers) == 1
		})
		status, err := nodes[0].Sync(ctx, n.ID())
		if err != nil || status.WantsToJoin || status.View != nodes[0].Views().Current().Digest() {
			t.Errorf("%+v, %v", status, err)
		}
	}
}

// If a join is cancelled after the new node has copied its share of the data, the node moves those records to
// quarantine, where they are not served. Otherwise a later join could bring back keys that were deleted in
// the meantime.
func TestCancelledJoinQuarantinesCopies(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	nodes := startCluster(t, 1)
	put := doRequest(t, http.MethodPut, nodes[0].ClientURL()+"/v1/kv/b/ann", nil, strings.NewReader("milk"))
	if put.status != http.StatusNoContent {
		t.Fatal(put)
	}
	cfg := testConfig(t, 1, 1, []string{nodes[0].gossip.Address()})
	cfg.JoinManual = true
	n := startNode(t, cfg)
	waitReady(t, n)
	view := nodes[0].Views().Durable()
	newcomers := nodes[0].Newcomers
	waitFor(t, "the member knows the newcomer", func() bool { return len(newcomers()) == 1 })

	stopped := ring.Member{ID: 9, Name: "away", Address: "away.invalid:1", Weight: 1}
	members := append(newcomers(), stopped, view.Members()[0])
	next, err := view.Succeed(members)
	if err != nil {
		t.Fatal(err)
	}
	if err := nodes[0].Propose(ctx, ring.Prospect{Proposed: next}, false); err != nil {
		t.Fatal(err)
	}
	hasRecords := func() bool {
		for p := range view.Partitions() {
			if n.Store().CountBelow(uint16(p), kv.MaxN+1) > 0 {
				return true
			}
		}
		return false
	}
	waitFor(t, "the joining node has copied the record", hasRecords)
	if err := nodes[0].Views().Change(func(v ring.View) (ring.View, error) { return v.Withdraw(next) }); err != nil {
		t.Fatal(err)
	}
	waitFor(t, "the copy is in quarantine", func() bool { return !hasRecords() && n.Quarantine().Len() == 1 })
	waitReady(t, n)
	if got := doRequest(t, http.MethodGet, n.ClientURL()+"/v1/kv/b/ann", nil, nil); got.body != "milk" {
		t.Errorf("read through the non-member: %+v", got)
	}
}

// After a rebalancing, each record is stored on its new replicas and nowhere else. It can be read through
// every node, and its tombstone is garbage-collected after a delete.
func TestCleanupAfterRebalancing(t *testing.T) {
	t.Parallel()
	const keys, partitions = 200, 16
	nodes := make([]*Node, 4)
	seeds := make([]string, 0, len(nodes))
	for i := range nodes {
		cfg := testConfig(t, i, len(nodes), seeds)
		cfg.Partitions = partitions
		cfg.Repairs = RepairOptions{ReapEvery: 100 * time.Millisecond, Reap: reap.Rules{After: time.Second, IDMemory: time.Second}}
		nodes[i] = startNode(t, cfg)
		seeds = append(seeds, nodes[i].gossip.Address())
	}
	for _, n := range nodes {
		waitReady(t, n)
	}
	url := func(n *Node, i int) string { return fmt.Sprintf("%s/v1/kv/b/k%d", n.ClientURL(), i) }
	for i := range keys {
		if res := doRequest(t, http.MethodPut, url(nodes[i%4], i), nil, strings.NewReader("milk")); res.status != http.StatusNoContent {
			t.Fatalf("put: %d %s", res.status, res.body)
		}
	}
	err := nodes[0].Views().Change(func(v ring.View) (ring.View, error) {
		members := append([]ring.Member(nil), v.Newest().Members()...)
		members[0].Weight, members[1].Weight = 1, 3
		next, err := v.Succeed(members)
		if err != nil {
			return v, err
		}
		old := v.Newest().Hash()
		v, err = v.With(next)
		if err != nil {
			return v, err
		}
		return v.Retire(old)
	})
	if err != nil {
		t.Fatal(err)
	}
	waitFor(t, "no node holds unowned records", func() bool {
		held, unowned := uint64(0), uint64(0)
		for _, n := range nodes {
			if len(n.Views().Durable().Retired()) == 0 {
				return false // this node has not received the new ring layout yet
			}
			unowned += n.RepairStats().Cleanup.Unowned
			for p := range uint16(partitions) {
				held += n.Store().CountBelow(p, 255)
			}
		}
		return unowned == 0 && held == 3*keys
	})
	dropped := uint64(0)
	for i := range keys {
		for _, n := range nodes {
			if res := doRequest(t, http.MethodGet, url(n, i), nil, nil); res.status != http.StatusOK || res.body != "milk" {
				t.Fatalf("get: %d %s", res.status, res.body)
			}
		}
		if res := doRequest(t, http.MethodDelete, url(nodes[i%4], i)+"?overwrite=true", nil, nil); res.status != http.StatusNoContent {
			t.Fatalf("delete: %d %s", res.status, res.body)
		}
	}
	for _, n := range nodes {
		dropped += n.RepairStats().Cleanup.Dropped
	}
	if dropped == 0 {
		t.Error("no record was moved")
	}
	waitFor(t, "the tombstones are garbage-collected", func() bool {
		for _, n := range nodes {
			for p := range uint16(partitions) {
				if n.Store().CountBelow(p, 255) > 0 {
					return false
				}
			}
		}
		return true
	})
}

// A node that was removed while it was down is rejected when it returns, and exits. On its next start it is a
// new node that does not join automatically, and its old records are in quarantine.
func TestRemovedNodeComesBack(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	nodes := startCluster(t, 3)
	put := doRequest(t, http.MethodPut, nodes[0].ClientURL()+"/v1/kv/b/ann?w=3", nil, strings.NewReader("milk"))
	if put.status != http.StatusNoContent {
		t.Fatal(put)
	}
	cfg, former := nodes[2].cfg, nodes[2].ID()
	if err := nodes[2].Close(); err != nil {
		t.Fatal(err)
	}
	if err := nodes[0].Propose(ctx, ring.Prospect{Gone: []kv.NodeID{former}}, false); err != nil {
		t.Fatal(err)
	}

	why := startAndAwaitExit(t, cfg)
	if !errors.Is(why, transport.ErrGone) || !strings.Contains(why.Error(), "quarantine") {
		t.Errorf("the removed node exited with %v, want ErrGone", why)
	}
	n := startNode(t, cfg)
	waitReady(t, n)
	if n.ID() == former || n.ID() == 0 {
		t.Errorf("the restarted node has the id %v, want a new one", n.ID())
	}
	waitFor(t, "the old record is in quarantine", func() bool { return n.Quarantine().Len() == 1 })
	if became, removed := resolveQuarantined(t, n, "restore", listQuarantine(t, n)["ann"]); became != quarantine.AlreadyPresent || !removed {
		t.Errorf("restoring a record that the others hold: %s, removed %t", became, removed)
	}
	if got := doRequest(t, http.MethodGet, n.ClientURL()+"/v1/kv/b/ann", nil, nil); got.body != "milk" {
		t.Errorf("through the new node: %+v", got)
	}
	waitFor(t, "the members see the new node", func() bool { return nodes[0].gossip.Alive(n.ID()) })
	if status, err := nodes[0].Sync(ctx, n.ID()); err != nil || status.WantsToJoin {
		t.Errorf("the new node must not join automatically: %+v, %v", status, err)
	}
}

// A node that was removed by only a minority of the members can restart immediately as a new node, even
// before the others have noticed that the old process has exited.
func TestRemovedNodeComesBackAtOnce(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	nodes := startCluster(t, 3)
	cfg, former := nodes[2].cfg, nodes[2].ID()
	cfg.Gossip, cfg.Peer = nodes[2].gossip.Address(), nodes[2].peerAddress()
	if err := nodes[0].Propose(ctx, ring.Prospect{Gone: []kv.NodeID{former}}, true); err != nil {
		t.Fatal(err)
	}
	if why := nodes[2].Wait(); !errors.Is(why, transport.ErrGone) {
		t.Errorf("the removed node exited with %v, want ErrGone", why)
	}
	if err := nodes[2].Close(); err != nil {
		t.Error(err)
	}
	n := startNode(t, cfg)
	waitReady(t, n)
	waitFor(t, "the members see the new node", func() bool { return nodes[0].gossip.Alive(n.ID()) && nodes[1].gossip.Alive(n.ID()) })
}

// A new node may reuse the name of a removed node. The removed node can then no longer start under that name,
// but it can start from its old data directory under a different one.
func TestRemovedNodeLosesItsName(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	nodes := startCluster(t, 3)
	former := nodes[2].cfg
	if err := nodes[2].Close(); err != nil {
		t.Fatal(err)
	}
	known := nodes[0].Views().Durable()
	stay := slices.DeleteFunc(slices.Clone(known.Members()), func(m ring.Member) bool { return m.ID == nodes[2].ID() })
	layout, err := known.Succeed(stay)
	if err != nil {
		t.Fatal(err)
	}
	if err := nodes[0].Propose(ctx, ring.Prospect{Proposed: layout, Gone: []kv.NodeID{nodes[2].ID()}}, false); err != nil {
		t.Fatal(err)
	}
	waitFor(t, "no layout lists the removed node", func() bool { return len(nodes[0].Views().Durable().Members()) == 2 })
	next := former
	next.Dir = t.TempDir()
	holder := startNode(t, next)
	waitReady(t, holder)
	// The layout does not list the new node, so each member gives the name to the first node that it sees.
	waitFor(t, "both members see it", func() bool { return nodes[0].gossip.Alive(holder.ID()) && nodes[1].gossip.Alive(holder.ID()) })
	waitFor(t, "the old node learns of its removal", func() bool {
		why := startAndAwaitExit(t, former)
		// gossip may detect the name conflict first
		if !errors.Is(why, transport.ErrGone) && !strings.Contains(why.Error(), "choose another name") {
			t.Fatalf("the old node exited with %v", why)
		}
		// Check whether the old node has learned of its removal. Usually it then exits with ErrGone. It may
		// also have learned of the removal while exiting for the name conflict. It then restarts under a new
		// node id, so its error no longer names the old id.
		return errors.Is(why, transport.ErrGone) || !strings.Contains(why.Error(), "this node is "+nodes[2].ID().String())
	})
	if why := startAndAwaitExit(t, former); !strings.Contains(why.Error(), "choose another name") {
		t.Errorf("under a new id and the old name, the node exited with %v", why)
	}
	former.Name = "n9"
	n := startNode(t, former)
	waitFor(t, "the node is ready under another name", func() bool {
		got := doRequest(t, http.MethodGet, n.ClientURL()+"/readyz?verbose", nil, nil)
		// The process that failed above exited without telling the cluster. The other nodes may therefore
		// still know this node's id as n3, and reject it as n9. Restart the node if that happens.
		if strings.Contains(got.body, "belongs to node n3") {
			if err := n.Close(); err != nil {
				t.Error(err)
			}
			n = startNode(t, former)
		}
		return got.status == http.StatusOK
	})
}
