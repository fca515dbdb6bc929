package node

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/recovery/quarantine"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
	"github.com/starling-kv/starling/ring"
)

// A node that is removed while it is down is refused when it comes back, and ends.
// Started again it is a new node, which joins nothing by itself, and what it held is
// in quarantine.
func TestRemovedNodeComesBack(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	nodes := startCluster(t, 3)
	put := request(t, http.MethodPut, nodes[0].ClientURL()+"/kv/b/ann?w=3", nil, strings.NewReader("milk"))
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

	why := ending(t, cfg)
	if !errors.Is(why, transport.ErrGone) || !strings.Contains(why.Error(), "quarantine") {
		t.Errorf("it ended with: %v", why)
	}
	n := startNode(t, cfg)
	waitReady(t, n)
	if n.ID() == former || n.ID() == 0 {
		t.Errorf("it is %v still", n.ID())
	}
	await(t, "what it held is in quarantine", func() bool { return n.Quarantine().Len() == 1 })
	if became, removed := decide(t, n, "restore", listOf(t, n)["ann"]); became != quarantine.There || !removed {
		t.Errorf("restoring what the others have: %s, removed %t", became, removed)
	}
	if got := request(t, http.MethodGet, n.ClientURL()+"/kv/b/ann", nil, nil); got.body != "milk" {
		t.Errorf("through the new node: %+v", got)
	}
	await(t, "the others see it", func() bool { return nodes[0].gossip.Alive(n.ID()) })
	if status, err := nodes[0].Consult(ctx, n.ID()); err != nil || status.Wants {
		t.Errorf("it wants to join: %+v, %v", status, err)
	}
}

// A node that half of the members or fewer removed comes back at once, though the others
// have not noticed yet that the former one has ended.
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
		t.Errorf("it ended with: %v", why)
	}
	if err := nodes[2].Close(); err != nil {
		t.Error(err)
	}
	n := startNode(t, cfg)
	waitReady(t, n)
	await(t, "the others see it", func() bool { return nodes[0].gossip.Alive(n.ID()) && nodes[1].gossip.Alive(n.ID()) })
}

// The name of a node that was removed may go to another one. What the former one held
// is not lost with it: its directory goes on under any other name.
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
	await(t, "no layout names it", func() bool { return len(nodes[0].Views().Durable().Members()) == 2 })
	next := former
	next.Dir = t.TempDir()
	waitReady(t, startNode(t, next))
	until(t, "the former one hears that it is gone", func() bool {
		why := ending(t, former)
		if !errors.Is(why, transport.ErrGone) && !strings.Contains(why.Error(), "choose another name") { // gossip may be faster
			t.Fatalf("the former one ended with: %v", why)
		}
		// A process can hear that it is gone while it is ending for its name. Its next start then has a new id.
		return errors.Is(why, transport.ErrGone) || !strings.Contains(why.Error(), "this node is "+nodes[2].ID().String())
	})
	if why := ending(t, former); !strings.Contains(why.Error(), "choose another name") {
		t.Errorf("the new one of the same name ended with: %v", why)
	}
	former.Name = "n9"
	n := startNode(t, former)
	until(t, "it is ready under another name", func() bool {
		got := request(t, http.MethodGet, n.ClientURL()+"/readyz?verbose", nil, nil)
		// Who ends for its name leaves without a word: the others may take it for alive
		// under that name for a while, and then it ends again.
		if strings.Contains(got.body, "belongs to node n3") {
			if err := n.Close(); err != nil {
				t.Error(err)
			}
			n = startNode(t, former)
		}
		return got.status == http.StatusOK
	})
}
