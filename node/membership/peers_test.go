package membership

import (
	"sync"
	"testing"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

func TestTable(t *testing.T) {
	none := ring.ClusterID{}
	tab := newPeerTable([]Peer{deadPeer("n3", 3, none), deadPeer("n1", 1, none)})
	tab.putPeer(alivePeer("n2", 2, none))
	tab.putPeer(alivePeer("n3", 3, ours))
	before := tab.snapshot()
	tab.markDead("n2")
	tab.markDead("n9") // an unknown node must be ignored

	got := make([]string, 0, 3)
	for _, p := range tab.snapshot().peers {
		got = append(got, p.Name+" "+p.State.String())
	}
	want := []string{"n1 dead", "n2 dead", "n3 alive"}
	for i := range want {
		if len(got) != len(want) || got[i] != want[i] {
			t.Fatalf("peers %q, want %q", got, want)
		}
	}
	if p, _ := before.findByName("n2"); p.State != Alive {
		t.Error("a snapshot has changed")
	}
	if c := tab.snapshot().liveCluster(); c != ours {
		t.Errorf("cluster of the live peers %s, want %s", c, ours)
	}
	if _, ok := tab.snapshot().findByName("n9"); ok {
		t.Error("markDead added an unknown node")
	}
}

func TestNodeThatLeftIsNotDead(t *testing.T) {
	leaving := newPeer("n1", "a:1", metadata{id: 1, leaving: true})
	tab := newPeerTable(nil)
	tab.putPeer(leaving)
	tab.markDead("n1")
	if p, _ := tab.snapshot().findByName("n1"); p.State != Left {
		t.Errorf("state is %s, want left", p.State)
	}
	tab.putPeer(alivePeer("n1", 1, ring.ClusterID{}))
	if p, _ := tab.snapshot().findByName("n1"); p.State != Alive {
		t.Errorf("state is %s after the node came back, want alive", p.State)
	}
}

// If a node has restarted under another name, a lookup by id returns the live entry.
func TestTwoNamesOfOneID(t *testing.T) {
	for _, peers := range [][]Peer{
		{alivePeer("new", 1, ours), deadPeer("old", 1, ours)},
		{deadPeer("a-old", 1, ours), alivePeer("new", 1, ours)},
	} {
		if p, ok := newRoster(peers).findByID(1); !ok || p.Name != "new" {
			t.Errorf("findByID returned %q, want the live entry", p.Name)
		}
	}
}

func TestTableChangesConcurrently(t *testing.T) {
	tab := newPeerTable(nil)
	var all sync.WaitGroup
	for i := range 50 {
		all.Go(func() {
			id := kv.NodeID(i + 1)
			tab.putPeer(alivePeer(id.String(), id, ours))
			if _, ok := tab.snapshot().findByID(id); !ok {
				t.Errorf("peer %s is missing", id)
			}
		})
	}
	all.Wait()
	if n := len(tab.snapshot().livePeers()); n != 50 {
		t.Errorf("%d live peers, want 50", n)
	}
}

func BenchmarkAlive(b *testing.B) {
	peers := make([]Peer, 0, 1000)
	for i := range 1000 {
		id := kv.NodeID(i + 1)
		peers = append(peers, alivePeer(id.String(), id, ours))
	}
	g := &Gossip{table: newPeerTable(peers)}
	b.ReportAllocs()
	for b.Loop() {
		if !g.Alive(500) {
			b.Fatal("not alive")
		}
	}
}
