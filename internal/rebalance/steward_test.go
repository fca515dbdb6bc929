package rebalance

import (
	"context"
	"errors"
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
	maxActive int // highest number of layouts that were active at the same time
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

func (h *fakeNode) Consult(_ context.Context, id kv.NodeID) (Status, error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	o := h.nodes[id]
	if slices.Contains(h.down, id) || slices.Contains(h.down, h.id) {
		return Status{}, errDown
	}
	err := errors.Join(o.mergeState(h.view, h.prospect), h.mergeState(o.view, o.prospect))
	return Status{View: o.view.Digest(), Ahead: o.view.Ahead(o.prospect).Digest(), Settled: true, Synced: true, Wants: o.wants}, err
}

func (h *fakeNode) Change(fn func(ring.View) (ring.View, error)) error {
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

func (h *fakeNode) Carry(_ context.Context, p Plan) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.mergeState(p.View, p.Prospect)
}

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
		s := NewSteward(StewardConfig{Self: h.id, Layouts: h, Log: zap.NewNop()})
		running.Go(func() { s.Run(ctx) })
	}
	time.Sleep(time.Minute)
	cancel()
	running.Wait()
}

// newFakeCluster returns a cluster of all nodes. The first members of them form the initial layout, and the
// rest want to join.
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
				t.Errorf("%v knew of %d layouts at once: both have to be in force for a while", id, h.maxActive)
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
			t.Error("a newcomer was taken in")
		}
		w.down = nil
		w.runRebalancers()
		if v, _ := w.nodes[2].Known(); len(v.Members()) != 4 || len(v.Active()) != 1 {
			t.Errorf("%d members", len(v.Members()))
		}
	})
}

// Two concurrent change requests can produce a layout with a member that is gone. The rebalancer must remove
// that member.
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

// A node that was down may return with a proposal that another proposal superseded long ago.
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
			t.Errorf("%d layouts were in force at once", most)
		}
	})
}

// A running change waits for a member that is down, and then continues under another leader.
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

// A leaving member exits after the last step, so it must not lead the change even if it has the smallest ID.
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
