package membership_test

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/memberlist"
	"go.uber.org/goleak"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"go.uber.org/zap/zaptest/observer"

	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/membership"
	"github.com/starling-kv/starling/node/membership/membershiptest"
	"github.com/starling-kv/starling/ring"
)

func TestMain(m *testing.M) {
	// Memberlist's Shutdown does not wait for a probe in progress.
	goleak.VerifyTestMain(m, goleak.IgnoreAnyFunction("github.com/hashicorp/memberlist.(*Memberlist).probeNode"))
}

var testSecrets = secret.Set{[]byte("thirty-two bytes, known to every node")}

// world is a set of nodes on an in-memory network, running in virtual time.
type world struct {
	t   *testing.T
	net *membershiptest.Network
	rng *rand.Rand
	mu  sync.Mutex

	nodes []*node
}

// inWorld runs f in a synctest bubble, with a network whose latency is 1 to 3 ms.
func inWorld(t *testing.T, f func(w *world)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		w := &world{t: t, net: new(membershiptest.Network), rng: rand.New(rand.NewPCG(1, 2))}
		w.net.Latency = func(_, _ string) time.Duration { return time.Millisecond + time.Duration(w.random()%2e6) }
		t.Cleanup(func() { time.Sleep(time.Minute) }) // runs last, to let memberlist's leftover goroutines finish
		f(w)
	})
}

func (w *world) random() uint64 {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.rng.Uint64()
}

// node is a test node: a disk, an address and, once started, its most recent Gossip instance.
type node struct {
	*membership.Gossip
	w         *world
	cfg       membership.Config
	addr      string
	disk      *membershiptest.Disk
	views     *membership.Views
	transport *membershiptest.Transport
	logs      *observer.ObservedLogs

	startsSlowly bool // whether the node uses a slowTransport
}

// slowTransport delays the start of memberlist, which asks for the address both before and after it starts to listen.
type slowTransport struct{ memberlist.NodeAwareTransport }

func (s slowTransport) FinalAdvertiseAddr(ip string, port int) (net.IP, int, error) {
	time.Sleep(4 * time.Second)
	return s.NodeAwareTransport.FinalAdvertiseAddr(ip, port)
}

// addNode creates node number i with an empty disk and the given nodes as seeds. It does not start the node.
func (w *world) addNode(i int, seeds ...int) *node {
	n := &node{w: w, addr: gossipAddr(i), disk: new(membershiptest.Disk)}
	n.cfg = membership.Config{
		Name:        fmt.Sprintf("n%d", i),
		ID:          kv.NodeID(0xa0 + uint64(i)),
		PeerAddress: fmt.Sprintf("10.0.0.%d:7947", i),
		ClientURL:   fmt.Sprintf("http://10.0.0.%d:8700", i),
		Weight:      1,
		Secrets:     testSecrets,
		Random:      w.random,
		Peers:       n.disk,
	}
	for _, s := range seeds {
		n.cfg.Seeds = append(n.cfg.Seeds, gossipAddr(s))
	}
	w.nodes = append(w.nodes, n)
	return n
}

func gossipAddr(i int) string { return fmt.Sprintf("10.0.0.%d:7946", i) }

// tryStart starts the node on its existing disk, like a new process.
func (n *node) tryStart() error {
	core, logs := observer.New(zapcore.InfoLevel)
	n.logs = logs
	n.cfg.Log = zap.New(core)
	n.cfg.Start++
	var err error
	if n.views, err = membership.OpenViews(n.disk, n.disk); err != nil {
		return err
	}
	if n.transport, err = n.w.net.Listen(n.addr); err != nil {
		return err
	}
	if n.cfg.Transport = n.transport; n.startsSlowly {
		n.cfg.Transport = slowTransport{n.transport}
	}
	n.Gossip, err = membership.Start(n.cfg, n.views)
	return err
}

func (n *node) start() *node {
	n.w.t.Helper()
	if err := n.tryStart(); err != nil {
		n.w.t.Fatalf("start %s: %v", n.cfg.Name, err)
	}
	g := n.Gossip
	n.w.t.Cleanup(func() { g.Close() })
	return n
}

// kill stops the node without notifying the others.
func (n *node) kill() {
	n.transport.Shutdown()
	n.Close()
}

func (n *node) hasLogged(text string) bool {
	for _, e := range n.logs.All() {
		for _, f := range append(e.Context, zap.String("message", e.Message)) {
			if strings.Contains(f.String, text) || f.Interface != nil && strings.Contains(fmt.Sprint(f.Interface), text) {
				return true
			}
		}
	}
	return false
}

// startCluster starts count nodes, the first of which bootstraps the cluster. It waits until all have the
// ring layout and see each other alive.
func (w *world) startCluster(count int) []*node {
	w.t.Helper()
	nodes := make([]*node, count)
	for i := range nodes {
		nodes[i] = w.addNode(i+1, 1, 2)
	}
	nodes[0].cfg.Bootstrap, nodes[0].cfg.Expect, nodes[0].cfg.Partitions = true, count, 64
	for _, n := range nodes {
		n.start()
	}
	w.waitFor(10*time.Second, "all nodes have the same layout", func() bool { return allAgree(nodes...) })
	w.waitFor(5*time.Second, "all nodes see each other", func() bool { return allAlive(nodes...) })
	return nodes
}

// allAgree reports whether all nodes are ready and have stored the same ring layouts.
func allAgree(nodes ...*node) bool {
	for _, n := range nodes {
		if ready, _ := n.Ready(); !ready || n.views.Durable().Digest() != nodes[0].views.Durable().Digest() {
			return false
		}
	}
	return true
}

// allAlive reports whether every node considers every other node alive.
func allAlive(nodes ...*node) bool {
	for _, n := range nodes {
		for _, m := range nodes {
			if !n.Alive(m.cfg.ID) {
				return false
			}
		}
	}
	return true
}

// nobodySees reports whether none of the others considers n alive.
func nobodySees(n *node, others ...*node) bool {
	for _, o := range others {
		if o.Alive(n.cfg.ID) {
			return false
		}
	}
	return true
}

// sleep advances virtual time by d.
func (w *world) sleep(d time.Duration) { time.Sleep(d) }

// waitFor waits until cond is true, and returns the virtual time that this took. It fails the test after d.
func (w *world) waitFor(d time.Duration, what string, cond func() bool) time.Duration {
	w.t.Helper()
	began := time.Now()
	for !cond() {
		if time.Since(began) > d {
			w.dumpState()
			w.t.Fatalf("timed out after %v waiting until %s", d, what)
		}
		time.Sleep(10 * time.Millisecond)
	}
	return time.Since(began)
}

// dumpState logs each node's readiness and peer list.
func (w *world) dumpState() {
	for _, n := range w.nodes {
		ready, why := n.Ready()
		w.t.Logf("%s: ready %t %s", n.cfg.Name, ready, why)
		for _, p := range n.Peers() {
			w.t.Logf("   %s id %s start %d %s at %s view %x", p.Name, p.ID, p.Start, p.State, p.Address, p.ViewDigest)
		}
	}
}

// peerOf returns what the first node knows about the second from gossip.
func peerOf(n, other *node) membership.Peer {
	n.w.t.Helper()
	for _, p := range n.Peers() {
		if p.Name == other.cfg.Name {
			return p
		}
	}
	n.w.t.Fatalf("%s has never seen %s", n.cfg.Name, other.cfg.Name)
	return membership.Peer{}
}

// allKnowStart reports whether all the other nodes know n's current restart counter.
func allKnowStart(n *node, others ...*node) bool {
	for _, o := range others {
		if peerOf(o, n).Start != n.cfg.Start {
			return false
		}
	}
	return true
}

func addrsOf(nodes ...*node) []string {
	as := make([]string, 0, len(nodes))
	for _, n := range nodes {
		as = append(as, n.addr)
	}
	return as
}

func fatalOf(n *node) *membership.IdentityError {
	select {
	case err := <-n.Fatal():
		var id *membership.IdentityError
		errors.As(err, &id)
		return id
	default:
		return nil
	}
}

func nextLayout(t *testing.T, v ring.View, change func([]ring.Member) []ring.Member) ring.View {
	t.Helper()
	prev := v.Active()[0]
	l, err := ring.Compute(prev.Cluster(), prev.Version()+1, change(append([]ring.Member(nil), prev.Members()...)), prev.Partitions(), prev)
	if err != nil {
		t.Fatal(err)
	}
	next, err := v.With(l)
	if err != nil {
		t.Fatal(err)
	}
	return next
}
