package rebalance

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// fakeCluster is a set of nodes that communicate without delay and never need to copy data.
type fakeCluster struct {
	mu    sync.Mutex
	nodes map[kv.NodeID]*fakeNode
	down  []kv.NodeID
}

// fakeNode holds the layouts of one node. It implements [Layouts].
type fakeNode struct {
	*fakeCluster
	id        kv.NodeID
	view      ring.View
	prospect  ring.Prospect
	wants     bool
	maxActive int // highest number of ring layouts that were active at the same time
}

func (h *fakeNode) Known() (ring.View, ring.Prospect) {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.view, h.prospect.Under(h.view)
}

func (h *fakeNode) mergeState(v ring.View, p ring.Prospect) error {
	merged, err := h.view.Merge(v)
	h.view, h.prospect = merged, h.prospect.Merge(p)
	h.maxActive = max(h.maxActive, len(merged.Active()))
	if _, stays := merged.Member(h.id); !stays && !h.wants {
		h.down = append(h.down, h.id) // a node that has left exits immediately
	}
	return err
}

var errDown = errors.New("down")

func (h *fakeNode) Sync(_ context.Context, id kv.NodeID) (Status, error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	o := h.nodes[id]
	if slices.Contains(h.down, id) || slices.Contains(h.down, h.id) {
		return Status{}, errDown
	}
	err := errors.Join(o.mergeState(h.view, h.prospect), h.mergeState(o.view, o.prospect))
	return Status{
		View: o.view.Digest(), PendingView: o.view.Ahead(o.prospect).Digest(), Registered: true, Synced: true, WantsToJoin: o.wants,
	}, err
}

func (h *fakeNode) UpdateView(fn func(ring.View) (ring.View, error)) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	next, err := fn(h.view)
	if err != nil {
		return err
	}
	return h.mergeState(next, ring.Prospect{})
}

func (h *fakeNode) Alive(id kv.NodeID) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return !slices.Contains(h.down, id)
}

func (*fakeNode) RoundTrip(kv.NodeID) time.Duration { return 0 }

func (h *fakeNode) Newcomers() []ring.Member {
	h.mu.Lock()
	defer h.mu.Unlock()
	var list []ring.Member
	for id, o := range h.nodes {
		if _, member := h.view.Ahead(h.prospect).Member(id); !member && !slices.Contains(h.down, o.id) {
			list = append(list, ring.Member{ID: id, Name: id.String(), Address: id.String() + ":1", Weight: 1})
		}
	}
	return list
}

func (h *fakeNode) ApplyPlan(_ context.Context, p Plan) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.mergeState(p.View, p.Prospect)
}

func (*fakeNode) Balance(context.Context) error { return nil }

func (h *fakeNode) Admit(_ context.Context, newcomers []ring.Member) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	members := slices.DeleteFunc(append(newcomers, h.view.Newest().Members()...), func(m ring.Member) bool { return h.prospect.IsGone(m.ID) })
	next, err := h.view.Succeed(members)
	if err != nil {
		return err
	}
	return h.mergeState(h.view, ring.Prospect{Proposed: next})
}

// runRebalancers runs the rebalancers of all nodes for one minute.
func (w *fakeCluster) runRebalancers() {
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	for _, h := range w.nodes {
		s := New(Config{Self: h.id, Layouts: h, Log: zap.NewNop()})
		running.Go(func() { s.Run(ctx) })
	}
	time.Sleep(time.Minute)
	cancel()
	running.Wait()
}

// newFakeCluster returns a cluster of nodes, some of which are members of the initial ring layout. The other
// nodes want to join. For example, newFakeCluster(t, 3, 5) has five nodes, of which three are members.
func newFakeCluster(t *testing.T, members, all int) *fakeCluster {
	t.Helper()
	w := &fakeCluster{nodes: make(map[kv.NodeID]*fakeNode)}
	var first []ring.Member
	for i := range all {
		id := kv.NodeID(i + 1)
		w.nodes[id] = &fakeNode{fakeCluster: w, id: id, wants: i >= members}
		if i < members {
			first = append(first, ring.Member{ID: id, Name: id.String(), Address: id.String() + ":1", Weight: 1})
		}
	}
	l, err := ring.Compute(ring.ClusterID{1}, 1, first, 64, nil)
	if err != nil {
		t.Fatal(err)
	}
	v, err := ring.View{}.With(l)
	if err != nil {
		t.Fatal(err)
	}
	for _, h := range w.nodes {
		h.view = v
	}
	return w
}

func TestNewcomersJoinTogether(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFakeCluster(t, 1, 3)
		w.runRebalancers()
		for id, h := range w.nodes {
			if v, p := h.Known(); len(v.Active()) != 1 || v.Newest().Version() != 2 || len(v.Members()) != 3 || p.Proposed != nil {
				t.Errorf("%v: layout %d, %d active, %d members", id, v.Newest().Version(), len(v.Active()), len(v.Members()))
			}
			if h.maxActive != 2 {
				t.Errorf("%v had at most %d active layouts, want 2", id, h.maxActive)
			}
		}
	})
}

func TestNobodyJoinsWhileAMemberIsDown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFakeCluster(t, 3, 4)
		w.down = []kv.NodeID{2}
		w.runRebalancers()
		if v, p := w.nodes[1].Known(); v.Newest().Version() != 1 || p.Proposed != nil {
			t.Error("a new node was added while a member was down")
		}
		w.down = nil
		w.runRebalancers()
		if v, _ := w.nodes[2].Known(); len(v.Members()) != 4 || len(v.Active()) != 1 {
			t.Errorf("%d members", len(v.Members()))
		}
	})
}

// Two concurrent change requests can produce a ring layout that still names a permanently removed node. The
// rebalancer must drop that node from the layout.
func TestGoneMemberIsDroppedFromLayout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFakeCluster(t, 4, 4)
		w.down = []kv.NodeID{4}
		w.nodes[2].prospect.Gone = []kv.NodeID{4}
		w.runRebalancers()
		if v, p := w.nodes[1].Known(); len(v.Members()) != 3 || len(v.Active()) != 1 || p.Proposed != nil {
			t.Errorf("%d members, %d layouts", len(v.Members()), len(v.Active()))
		}
	})
}

// A node that was down returns with a proposed ring layout that was superseded long ago. The cluster must not
// adopt it.
func TestStaleProposal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFakeCluster(t, 4, 6)
		late, err := w.nodes[1].view.Succeed(w.nodes[1].view.Newest().Members()[1:])
		if err != nil {
			t.Fatal(err)
		}
		w.down = []kv.NodeID{6}
		w.runRebalancers()
		w.down, w.nodes[6].prospect.Proposed = nil, late
		w.runRebalancers()
		v, p := w.nodes[2].Known()
		if len(v.Members()) != 6 || len(v.Active()) != 1 || p.Proposed != nil {
			t.Errorf("%d members, %d layouts, proposed is %v", len(v.Members()), len(v.Active()), p.Proposed != nil)
		}
		if most := w.nodes[2].maxActive; most != 2 {
			t.Errorf("%d layouts were active at the same time, want 2", most)
		}
	})
}

// reconcilingNode is a [fakeNode] that rejects withdrawals as a real node does.
type reconcilingNode struct{ *fakeNode }

func (h reconcilingNode) Sync(_ context.Context, id kv.NodeID) (Status, error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	o := h.nodes[id]
	o.view, _ = o.prospect.Reconcile(o.view, h.view, o.id, h.id) // an error leaves the view unchanged
	h.view, _ = h.prospect.Reconcile(h.view, o.view, h.id, o.id)
	if h.view.Digest() != o.view.Digest() {
		return Status{}, errNotConverged
	}
	return Status{}, nil
}

// Node 1 is absent from a layout, but returns in time to lead its adoption. Node 2 has withdrawn the layout meanwhile, and tells
// only the leader. The other members do not accept that news from an absent member.
func TestWithdrawalThatOnlyAnAbsentLeaderPassesOn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFakeCluster(t, 5, 5)
		old := w.nodes[1].view
		planned, planErr := old.Succeed(old.Members())
		next, _ := old.Bypass(planned, ring.Outage{Absent: []kv.NodeID{1}})
		adopted, adoptErr := old.With(next)
		withdrawn, withdrawErr := old.Withdraw(next)
		if err := errors.Join(planErr, adoptErr, withdrawErr); err != nil {
			t.Fatal(err)
		}
		var running sync.WaitGroup
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		for id, h := range w.nodes {
			if h.view = adopted; id <= 2 {
				h.view = withdrawn
			}
		}
		for id, h := range w.nodes {
			running.Go(func() { New(Config{Self: id, Layouts: reconcilingNode{h}, Log: zap.NewNop()}).Run(ctx) })
		}
		running.Wait()
		for id, h := range w.nodes {
			if h.view.Digest() != withdrawn.Digest() {
				t.Errorf("node %d still uses the withdrawn layout", id)
			}
		}
	})
}

// A topology change must wait for a member that is down, and then continue even though another member now
// leads it.
func TestAChangeWaitsForAMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFakeCluster(t, 3, 4)
		if err := w.nodes[3].Admit(t.Context(), w.nodes[3].Newcomers()); err != nil {
			t.Fatal(err)
		}
		w.down = []kv.NodeID{1}
		w.runRebalancers()
		if v, p := w.nodes[2].Known(); len(v.Active()) != 1 || p.Proposed == nil {
			t.Errorf("%d layouts are active, proposed is %v", len(v.Active()), p.Proposed)
		}
		w.down = nil
		w.runRebalancers()
		if v, _ := w.nodes[1].Known(); len(v.Members()) != 4 || len(v.Active()) != 1 {
			t.Errorf("%d members, %d layouts", len(v.Members()), len(v.Active()))
		}
	})
}

// The member with the smallest ID normally drives a topology change. A leaving member must not do so, because
// it exits before it can announce that the change is complete.
func TestMemberWithSmallestIDLeaves(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFakeCluster(t, 4, 4)
		h := w.nodes[1]
		next, err := h.view.Succeed(h.view.Newest().Members()[1:])
		if err != nil {
			t.Fatal(err)
		}
		if err := h.mergeState(h.view, ring.Prospect{Proposed: next}); err != nil {
			t.Fatal(err)
		}
		w.runRebalancers()
		for id := kv.NodeID(2); id <= 4; id++ {
			if v, _ := w.nodes[id].Known(); len(v.Members()) != 3 || len(v.Active()) != 1 {
				t.Errorf("%v: %d members, %d layouts", id, len(v.Members()), len(v.Active()))
			}
		}
	})
}

const (
	lossyNodes  = 200
	latency     = 2 * time.Millisecond // network latency in one direction
	fsyncTime   = 5 * time.Millisecond // time that a node takes to sync a ring layout to disk
	maxCopyTime = 2 * time.Second      // longest time that a node takes to copy its data
	lossRate    = 100                  // one in this many messages is lost
	downNodes   = 3                    // number of members that are down at the start
	downTime    = 5 * time.Second
	frameBytes  = 32 // approximate transport overhead per message
)

// lossyCluster is a set of nodes that exchange encoded messages over a network with latency and packet loss.
type lossyCluster struct {
	mu      sync.Mutex
	random  *rand.Rand
	nodes   map[kv.NodeID]*lossyNode
	layouts map[layoutDelivery]int // how often each ring layout was sent to each node
}

type layoutDelivery struct {
	to     kv.NodeID
	layout ring.Hash
}

// traffic counts the messages and bytes of one node.
type traffic struct{ calls, sent, received int }

// lossyNode is a test node that runs the real Syncer and Rebalancer. It implements [Layouts] and [LocalNode].
type lossyNode struct {
	*lossyCluster
	id         kv.NodeID
	syncer     *Syncer
	rebalancer *Rebalancer

	// The following fields are guarded by lossyCluster.mu.
	down        bool
	view        ring.View
	prospect    ring.Prospect
	pendingView uint64    // digest of the active and proposed layouts when the node began its simulated copy
	copied      time.Time // when the node finishes copying
	traffic     traffic
}

func (c *lossyNode) Known() (ring.View, ring.Prospect) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.view, c.prospect.Under(c.view)
}

func (c *lossyNode) Learn(_ kv.NodeID, v ring.View, p ring.Prospect) error {
	time.Sleep(fsyncTime)
	c.mu.Lock()
	defer c.mu.Unlock()
	merged, err := c.view.Merge(v)
	if err != nil {
		return err
	}
	c.view, c.prospect = merged, c.prospect.Merge(p).Under(merged)
	if pending := c.view.Ahead(c.prospect).Digest(); pending != c.pendingView {
		c.pendingView, c.copied = pending, time.Now().Add(time.Duration(c.random.Int64N(int64(maxCopyTime))))
	}
	c.rebalancer.Wake()
	return nil
}

func (c *lossyNode) Status() Status {
	c.mu.Lock()
	defer c.mu.Unlock()
	s := Status{View: c.view.Digest(), PendingView: c.pendingView, Registered: true, Synced: !time.Now().Before(c.copied), Partitions: 100}
	s.Progress = c.rebalancer.Progress()
	if !s.Synced {
		s.Behind = s.Partitions
	}
	return s
}

func (c *lossyNode) Ready() bool { return c.rebalancer.Ready() }

func (c *lossyNode) Sync(ctx context.Context, id kv.NodeID) (Status, error) {
	if id == c.id {
		return c.Status(), nil
	}
	return c.syncer.Sync(ctx, id, c.send)
}

func (c *lossyNode) UpdateView(fn func(ring.View) (ring.View, error)) error {
	v, _ := c.Known()
	next, err := fn(v)
	if err != nil {
		return err
	}
	return c.Learn(c.id, next, ring.Prospect{})
}

func (c *lossyNode) Alive(id kv.NodeID) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return !c.nodes[id].down
}

func (*lossyNode) RoundTrip(kv.NodeID) time.Duration { return 0 }

func (*lossyNode) Newcomers() []ring.Member { return nil }

func (*lossyNode) Admit(context.Context, []ring.Member) error { return nil }

func (*lossyNode) Balance(context.Context) error { return nil }

func (*lossyNode) ApplyPlan(context.Context, Plan) error { return nil }

// send encodes a message, delivers it to a node, and returns the decoded reply.
func (c *lossyNode) send(ctx context.Context, to kv.NodeID, w SyncMessage) (Reply, error) {
	there := c.nodes[to]
	request, err := c.deliver(ctx, c, there, w.Append(nil), w)
	if err != nil {
		return Reply{}, err
	}
	if w, err = DecodeSyncMessage(request); err != nil {
		return Reply{}, err
	}
	reply, err := there.syncer.Handle(c.id, w)
	if err != nil {
		return Reply{}, err
	}
	if w.Ready && w.ViewDigest == reply.Message.ViewDigest && w.ProspectDigest == reply.Message.ProspectDigest {
		there.rebalancer.MarkReady(c.id)
	}
	answer, err := c.deliver(ctx, there, c, reply.Append(nil), reply.Message)
	if err != nil {
		return Reply{}, err
	}
	return DecodeReply(answer)
}

// deliver passes a message from one node to another, or drops it at random.
func (w *lossyCluster) deliver(ctx context.Context, from, to *lossyNode, message []byte, holds SyncMessage) ([]byte, error) {
	w.mu.Lock()
	size := len(message) + frameBytes
	from.traffic.calls++
	from.traffic.sent += size
	lost := w.random.IntN(lossRate) == 0
	down := from.down || to.down
	if !lost && !down {
		to.traffic.received += size
		v, _ := holds.DecodeView()
		p, _ := holds.DecodeProspect()
		for _, l := range append(slices.Clone(v.Active()), p.Proposed) {
			if l != nil {
				w.layouts[layoutDelivery{to.id, l.Hash()}]++
			}
		}
	}
	w.mu.Unlock()
	if down {
		return nil, errDown
	}
	if lost {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	time.Sleep(latency)
	return message, nil
}

// newLossyCluster returns count nodes. All but the last are members, and one member holds a proposal that
// adds the last.
func newLossyCluster(tb testing.TB, count int) *lossyCluster {
	tb.Helper()
	w := &lossyCluster{random: rand.New(rand.NewPCG(1, 2)), nodes: make(map[kv.NodeID]*lossyNode), layouts: make(map[layoutDelivery]int)}
	members := make([]ring.Member, 0, count)
	for i := range count {
		members = append(members, ring.Member{
			ID: kv.NodeID(i+1) << 40, Name: fmt.Sprintf("node-%d", i+1), Address: fmt.Sprintf("10.0.%d.%d:7001", i/250, i%250), Weight: 1,
		})
	}
	first, err := ring.Compute(ring.ClusterID{1}, 1, members[:count-1], 1024, nil)
	if err != nil {
		tb.Fatal(err)
	}
	v, err := ring.View{}.With(first)
	if err != nil {
		tb.Fatal(err)
	}
	for _, m := range members {
		c := &lossyNode{lossyCluster: w, id: m.ID, view: v, pendingView: v.Digest()}
		c.syncer = NewSyncer(c)
		c.rebalancer = New(Config{Self: m.ID, Layouts: c, N: 3, Log: zap.NewNop()})
		w.nodes[m.ID] = c
	}
	next, err := v.Succeed(members)
	if err != nil {
		tb.Fatal(err)
	}
	operator := w.nodes[members[count/2].ID]
	operator.prospect = ring.Prospect{Proposed: next}
	operator.pendingView = v.Ahead(operator.prospect).Digest()
	return w
}

// hasConverged reports whether every node has version 2 as its only active ring layout.
func (w *lossyCluster) hasConverged() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, c := range w.nodes {
		if len(c.view.Active()) != 1 || c.view.Newest().Version() != 2 {
			return false
		}
	}
	return true
}

// run runs all rebalancers until done returns true, and returns the elapsed time.
func (w *lossyCluster) run(ctx context.Context, done func() bool) time.Duration {
	ctx, cancel := context.WithTimeout(ctx, time.Hour)
	defer cancel()
	begun := time.Now()
	var running sync.WaitGroup
	for _, c := range w.nodes {
		running.Go(func() { c.rebalancer.Run(ctx) })
	}
	for !done() && ctx.Err() == nil {
		time.Sleep(20 * time.Millisecond)
	}
	took := time.Since(begun)
	cancel()
	running.Wait()
	return took
}

func (w *lossyCluster) setDown(ids []kv.NodeID, down bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, id := range ids {
		w.nodes[id].down = down
		w.nodes[id].rebalancer.Wake() // a real node wakes its rebalancer at startup
	}
}

// nodesByTraffic returns the nodes sorted by the number of bytes that they sent.
func (w *lossyCluster) nodesByTraffic() []*lossyNode {
	all := make([]*lossyNode, 0, len(w.nodes))
	for _, c := range w.nodes {
		all = append(all, c)
	}
	slices.SortFunc(all, func(a, b *lossyNode) int { return cmp.Compare(a.traffic.sent, b.traffic.sent) })
	return all
}

// A node joins 199 members, some of which are down at first. All nodes must converge quickly, and no layout
// may be sent to a node twice.
func TestTwoHundredNodesAgree(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newLossyCluster(t, lossyNodes)
		away := []kv.NodeID{1 << 40, 20 << 40, 120 << 40}[:downNodes]
		w.setDown(away, true)
		back := time.AfterFunc(downTime, func() { w.setDown(away, false) })
		defer back.Stop()
		took := w.run(t.Context(), w.hasConverged)
		if took > 30*time.Second {
			t.Errorf("convergence took %v, want at most 30 s", took)
		}
		all := w.nodesByTraffic()
		for _, c := range all {
			t.Logf("%v sent %d bytes in %d messages, received %d bytes", c.id, c.traffic.sent, c.traffic.calls, c.traffic.received)
		}
		v, _ := all[0].Known()
		t.Logf("%d nodes agreed after %v; a view takes %d bytes; half of the nodes sent up to %d bytes, one %d",
			lossyNodes, took, len(v.Append(nil)), all[lossyNodes/2].traffic.sent, all[lossyNodes-1].traffic.sent)
		again := 0
		for _, times := range w.layouts {
			again += times - 1
		}
		if again > 0 || len(w.layouts) > lossyNodes {
			t.Errorf("%d layouts were sent to %d nodes, plus %d duplicates", len(w.layouts), lossyNodes, again)
		}
	})
}

// The leader sends few messages while a change waits for hours for a member that is down.
func TestALongWaitCostsLittle(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newLossyCluster(t, lossyNodes)
		w.setDown([]kv.NodeID{120 << 40}, true)
		pass := func(d time.Duration) {
			begun := time.Now()
			w.run(t.Context(), func() bool { return time.Since(begun) >= d })
		}
		pass(15 * time.Second)
		leader := w.nodes[1<<40]
		waited := leader.rebalancer.Progress()
		waited.Stalled += time.Hour
		leader.rebalancer.setProgress(waited)
		pass(15 * time.Second)
		before := leader.traffic
		pass(time.Minute)
		calls, bytes := (leader.traffic.calls-before.calls)/60, (leader.traffic.sent-before.sent)/60
		t.Logf("a leader of %d nodes sends %d messages of %d bytes a second while a change waits", lossyNodes, calls, bytes)
		if calls > 50 {
			t.Errorf("the leader sends %d messages a second", calls)
		}
	})
}
