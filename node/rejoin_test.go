package node

import (
	"errors"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"go.uber.org/zap"
	"go.uber.org/zap/zaptest"

	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/internal/recovery"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/membership"
	"github.com/starling-kv/starling/node/transport"
	"github.com/starling-kv/starling/ring"
)

// startWithTakenName starts a node whose name belongs to another node, and waits for it to exit. It returns
// the closed node and its error.
func startWithTakenName(t *testing.T, cfg Config) (*Node, error) {
	t.Helper()
	n, err := Start(t.Context(), cfg, zaptest.NewLogger(t, zaptest.Level(zap.FatalLevel)))
	if err != nil {
		t.Fatal(err)
	}
	failed := n.Wait()
	if _, ok := errors.AsType[*membership.IdentityError](failed); !ok {
		t.Errorf("the node exited with %v, want a name conflict", failed)
	}
	return n, errors.Join(failed, n.Close())
}

// rejoinEmpty starts a node with an empty directory and a member's name. Like starling serve, it restarts the
// node after the name conflict, so that the node can replace the member.
func rejoinEmpty(t *testing.T, cfg Config) *Node {
	t.Helper()
	cfg.RejoinEmpty = true
	n, failed := startWithTakenName(t, cfg)
	if err := n.Rejoin(failed); err != nil {
		t.Fatal(err)
	}
	return startNode(t, cfg)
}

func isMember(n, of *Node) bool {
	_, is := of.Views().Durable().Newest().Member(n.ID())
	return is
}

// A node with an empty directory does not replace a member that is alive. Once the member is down, the others
// replace it with the new node, and reject the member's old directory from then on.
func TestRejoinReplacesTheLostMember(t *testing.T) {
	t.Parallel()
	nodes := startCluster(t, 3)
	put := doRequest(t, http.MethodPut, nodes[0].ClientURL()+"/v1/kv/b/ann?w=3", nil, strings.NewReader("milk"))
	if put.status != http.StatusNoContent {
		t.Fatal(put)
	}
	n := rejoinEmpty(t, testConfig(t, 2, 3, []string{nodes[0].gossip.Address(), nodes[1].gossip.Address()}))
	waitReady(t, n)
	waitFor(t, "the others see both nodes of that name", func() bool {
		return nodes[0].gossip.Alive(n.ID()) && nodes[0].gossip.Alive(nodes[2].ID()) && n.gossip.Alive(nodes[2].ID())
	})
	r := replacer{changeService: changeService{n}}
	if err := r.tryReplace(t.Context()); err != nil || isMember(n, nodes[0]) || !nodes[2].IsAdmitted() {
		t.Errorf("a live member was replaced: %v", err)
	}

	former := nodes[2].cfg
	if err := nodes[2].Close(); err != nil {
		t.Fatal(err)
	}
	waitFor(t, "the new node is a member", func() bool { return isMember(n, nodes[0]) && !isMember(nodes[2], nodes[0]) })
	if held, _, err := n.Replica().Inspect(kv.Key{Bucket: "b", Name: "ann"}); err != nil || held.Absent() {
		t.Errorf("the replacement holds %+v, error %v", held, err)
	}
	if why := startAndAwaitExit(t, former); !errors.Is(why, transport.ErrGone) {
		t.Errorf("the replaced directory exited with %v, want ErrGone", why)
	}

	cfg := n.cfg
	cfg.RejoinEmpty = false
	if err := n.Close(); err != nil {
		t.Fatal(err)
	}
	again := startNode(t, cfg)
	waitReady(t, again)
	waitFor(t, "the replacement is a live member", func() bool { return nodes[0].gossip.Alive(again.ID()) && isMember(again, nodes[1]) })
}

// A replacement node often listens on the address of the lost member. It must not call the member there,
// because it would reach itself and warn about a copied directory.
func TestReplacementDoesNotCallItself(t *testing.T) {
	t.Parallel()
	nodes := startCluster(t, 3)
	lost, at := nodes[2].ID(), nodes[2].peerAddress()
	if where, known := nodes[0].resolvePeer(lost); !known || where != at {
		t.Errorf("resolvePeer of a member = %q, %v", where, known)
	}
	if err := nodes[2].Close(); err != nil {
		t.Fatal(err)
	}
	cfg := testConfig(t, 2, 3, []string{nodes[0].gossip.Address(), nodes[1].gossip.Address()})
	cfg.Peer, cfg.JoinManual = at, true
	n := rejoinEmpty(t, cfg)
	waitFor(t, "the address of the member is known", func() bool { _, known := n.gossip.Resolve(lost); return known })
	if where, known := n.resolvePeer(lost); known {
		t.Errorf("the lost member is called at %s, the address of the node that replaces it", where)
	}
}

// startAndAwaitExit starts a node that is expected to exit by itself, and returns its error.
func startAndAwaitExit(t *testing.T, cfg Config) error {
	t.Helper()
	n, err := Start(t.Context(), cfg, zaptest.NewLogger(t, zaptest.Level(zap.FatalLevel)))
	if err != nil {
		t.Fatal(err)
	}
	why := make(chan error, 1)
	go func() { why <- n.Wait() }()
	select {
	case err = <-why:
	case <-time.After(30 * time.Second):
		t.Fatal(errors.Join(errors.New("the process is still running after 30 s"), n.Close()))
	}
	if _, member := n.Views().Current().Member(n.ID()); member && n.IsAdmitted() {
		t.Error("the process was admitted as a member")
	}
	return errors.Join(err, n.Close())
}

// A process exits with an explanation in two cases:
//
//   - Its data directory is a copy of a running node's directory.
//   - Its data directory is outdated, because the same node has since run from a newer one. This is detected
//     even while that newer process is down.
func TestDuplicateDirectoriesAreRejected(t *testing.T) {
	t.Parallel()
	if testing.Short() {
		t.Skip("a node on an outdated directory waits 15 s for its original")
	}
	nodes := startCluster(t, 3)
	seeds := []string{nodes[0].gossip.Address(), nodes[1].gossip.Address()}
	copied := testConfig(t, 2, 3, seeds)
	if err := os.CopyFS(copied.Dir, os.DirFS(nodes[2].cfg.Dir)); err != nil {
		t.Fatal(err)
	}
	requireRefusedAsCopy(t, copied)
	if !nodes[2].IsAdmitted() || !nodes[0].gossip.Alive(nodes[2].ID()) {
		t.Error("the original node was displaced by its copy")
	}

	former := testConfig(t, 2, 3, seeds)
	former.Dir = nodes[2].cfg.Dir
	if err := nodes[2].Close(); err != nil {
		t.Fatal(err)
	}
	later := testConfig(t, 2, 3, seeds)
	later.RejoinEmpty = true
	n, failed := startWithTakenName(t, later)
	if err := n.Rejoin(errors.Join(failed, &takeOverError{id: nodes[2].ID()})); err != nil {
		t.Fatal(err)
	}
	n = startNode(t, later)
	waitReady(t, n)
	if err := n.Close(); err != nil {
		t.Fatal(err)
	}
	if err := startAndAwaitExit(t, former); !errors.Is(err, recovery.ErrReplaced) || !strings.Contains(err.Error(), "--rejoin-empty") {
		t.Errorf("a directory that was replaced: %v", err)
	}
	waitReady(t, startNode(t, later))
}

// Rejoin receives the error that stopped a node. It must return that error, instead of recovering, in three
// cases: RejoinEmpty is not set, the data directory is not empty, or the error is not a name conflict.
func TestRejoinRefuses(t *testing.T) {
	t.Parallel()
	nodes := startCluster(t, 1)
	taken := &membership.IdentityError{Name: "n1", ID: 1, HeldBy: 2, Source: "the layout"}
	n := nodes[0]
	doRequest(t, http.MethodPut, n.ClientURL()+"/v1/kv/b/k", nil, strings.NewReader("v"))
	if err := n.Close(); err != nil {
		t.Fatal(err)
	}
	if err := n.Rejoin(taken); !errors.Is(err, taken) || strings.Contains(err.Error(), "empty directory can") {
		t.Errorf("without rejoin-empty: %v", err)
	}
	n.cfg.RejoinEmpty = true
	if err := n.Rejoin(taken); !errors.Is(err, taken) || !strings.Contains(err.Error(), "only an empty directory can") {
		t.Errorf("a directory with records: %v", err)
	}
	if err := n.Rejoin(os.ErrClosed); !errors.Is(err, os.ErrClosed) {
		t.Errorf("an unrelated error: %v", err)
	}
	if _, err := os.Stat(filepath.Join(n.cfg.Dir, "STARLING")); err != nil {
		t.Error(err)
	}
}

// surveyWithLosses returns the state of a cluster with the members n1, n2 and so on, whose ids are 1, 2 and
// so on. The members named in the argument lost do not reply. For each name in replacements there is a new
// node, whose id is the member's plus 10.
func surveyWithLosses(t *testing.T, members int, lost, replacements string) rebalance.ClusterState {
	t.Helper()
	var k rebalance.ClusterState
	first := make([]ring.Member, 0, members)
	for i := range members {
		name := "n" + string(rune('1'+i))
		m := ring.Member{ID: kv.NodeID(i + 1), Name: name, Address: name + ":1", Weight: 1}
		first = append(first, m)
		n := rebalance.Node{Member: m}
		if !strings.Contains(lost, name) {
			n.Status = &rebalance.Status{}
		}
		k.All = append(k.All, n)
		if strings.Contains(replacements, name) {
			m.ID += 10
			k.All = append(k.All, rebalance.Node{Member: m, Status: &rebalance.Status{WantsToJoin: true}})
		}
	}
	l, err := ring.Compute(ring.ClusterID{1}, 1, first, 16, nil)
	if err != nil {
		t.Fatal(err)
	}
	if k.View, err = k.View.With(l); err != nil {
		t.Fatal(err)
	}
	return k
}

// In every case, a new node with the id 13 is to replace the lost member n3. Depending on the state of the
// other members, the node must wait, join as 13, or give up that id and take over n3's.
func TestChooseReplaceMode(t *testing.T) {
	for _, c := range []struct {
		name               string
		members            int
		lost, replacements string
		down               time.Duration
		change             func(k *rebalance.ClusterState)
		want               replaceMode
		why                string
	}{
		{name: "only the lost member is down", members: 3, lost: "n3", replacements: "n3", want: replaceWithNewID},
		{name: "the member is not down", members: 3, replacements: "n3", want: replaceLater},
		{name: "another member is down too", members: 5, lost: "n3 n4", replacements: "n3", want: replaceLater},
		{name: "another stays down", members: 5, lost: "n3 n4", replacements: "n3", down: time.Minute, want: takeOverID, why: "n4 is down"},
		{name: "another replacement goes second", members: 5, lost: "n3 n4", replacements: "n3 n4", want: replaceWithNewID},
		{name: "another replacement goes first", members: 5, lost: "n2 n3", replacements: "n2 n3", want: replaceLater},
		{name: "half are lost", members: 4, lost: "n3 n4", replacements: "n3 n4", want: takeOverID, why: "2 of 4 members respond"},
		{
			name: "during a rebalancing", members: 3, lost: "n3", replacements: "n3", want: takeOverID, why: "in progress",
			change: func(k *rebalance.ClusterState) {
				next, err := k.View.Succeed(k.View.Newest().Members()[:2])
				if err != nil {
					t.Fatal(err)
				}
				k.Prospect.Proposed = next
			},
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			k := surveyWithLosses(t, c.members, c.lost, c.replacements)
			if c.change != nil {
				c.change(&k)
			}
			got, why := chooseReplaceMode(k, 13, k.View.Newest().Members()[2], c.down)
			if got != c.want || !strings.Contains(why, c.why) || c.why == "" && why != "" {
				t.Errorf("%d %q, want %d %q", got, why, c.want, c.why)
			}
		})
	}
}

// In a cluster of two, the survivor is not a majority and cannot change the ring layout, so the new node must
// take over the lost member's id.
func TestChooseReplaceModeWithTwoMembers(t *testing.T) {
	t.Parallel()
	k := surveyWithLosses(t, 2, "n2", "n2")
	if got, why := chooseReplaceMode(k, 12, k.View.Newest().Members()[1], 0); got != takeOverID || !strings.Contains(why, "1 of 2") {
		t.Errorf("%d %q", got, why)
	}
}
