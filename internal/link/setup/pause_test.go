package setup

import (
	"context"
	"fmt"
	"testing"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// addLayout returns the view with a further layout, whose members have the IDs from 1 to size.
func addLayout(t *testing.T, v ring.View, size kv.NodeID) ring.View {
	t.Helper()
	members := make([]ring.Member, 0, size)
	for id := range size {
		members = append(members, ring.Member{ID: id + 1, Name: fmt.Sprint("n", int(id)), Address: fmt.Sprint("n:", int(id)+1), Weight: 1})
	}
	layout, err := ring.Compute(ring.ClusterID{1}, uint64(len(v.Active())+1), members, 64, v.Newest())
	if err == nil {
		v, err = v.With(layout)
	}
	if err != nil {
		t.Fatal(err)
	}
	return v
}

func TestCensus(t *testing.T) {
	type ids = []kv.NodeID
	three := addLayout(t, ring.View{}, 3)
	for name, c := range map[string]struct {
		census census
		isLost bool
	}{
		"one node twice": {census{view: three, factors: []int{3}, wiped: ids{1}, removed: ids{1}}, false},
		"half":           {census{view: three, factors: []int{2}, removed: ids{1}}, false},
		"mixed":          {census{view: three, factors: []int{3}, wiped: ids{1}, removed: ids{2}}, true},
		"all":            {census{view: three, factors: []int{3}, wiped: ids{1, 2, 3}}, true},
		"second n":       {census{view: three, factors: []int{3, 1}, wiped: ids{1}}, true},
		"joining nodes":  {census{view: addLayout(t, three, 5), factors: []int{3}, removed: ids{4, 5}}, false},
	} {
		if got := c.census.hasLostMajority(); got != c.isLost {
			t.Errorf("%s: got %t", name, got)
		}
	}
}

// newReplicaPair returns two of the three replicas of a linked bucket, while a fourth node is joining.
func newReplicaPair(t *testing.T) (n, other *fakeNode) {
	t.Helper()
	w := newFakeWorld(t)
	w.mustAddLink(t)
	n, other = w.clusters["b"][0], w.clusters["b"][1]
	n.view = addLayout(t, addLayout(t, ring.View{}, 3), 4)
	other.view = n.view
	return n, other
}

func TestReviewOfLossWaits(t *testing.T) {
	n, other := newReplicaPair(t)
	n.losses++
	for _, obstacle := range []*bool{&n.isBehind, &other.isDown} {
		*obstacle = true
		_ = n.reviewLoss(t.Context(), "carts")
		requireError(t, n.CheckLoss("carts"), "loss of its disk")
		*obstacle = false
	}
	requireError(t, n.reviewLoss(t.Context(), "carts"), "<nil>")
	requireError(t, n.CheckLoss("carts"), "<nil>")
}

func TestReviewOfChangeWaits(t *testing.T) {
	n, other := newReplicaPair(t)
	n.gone = []kv.NodeID{3}
	for _, obstacle := range []*bool{&n.isBehind, &other.isDown} {
		*obstacle = true
		if _ = n.reviewChange(t.Context()); n.HasReviewedChange(n.view.Digest()) {
			t.Error("the change goes on")
		}
		*obstacle = false
	}
	if err := n.reviewChange(t.Context()); err != nil || !n.HasReviewedChange(n.view.Digest()) || n.HasReviewedChange(1) {
		t.Error("the review must count for exactly one view:", err)
	}
	if n.losses++; n.HasReviewedChange(n.view.Digest()) {
		t.Error("the review outlasts the merged data")
	}
}

func TestReviewLearnsOfEarlierPause(t *testing.T) {
	n, other := newReplicaPair(t)
	other.isDown = true
	requireError(t, other.pauseLinks(t.Context(), "carts"), "<nil>")
	n.losses, other.isDown = 1, false
	requireError(t, n.reviewLoss(t.Context(), "carts"), "<nil>")
	requireError(t, n.CheckLoss("carts"), "link resync")
}

func TestMissedResyncDoesNotEndLaterPause(t *testing.T) {
	n, other := newReplicaPair(t)
	requireError(t, n.pauseLinks(t.Context(), "carts"), "<nil>")
	other.isDown = true
	requireError(t, n.resumeLinks(t.Context(), "carts"), "<nil>")
	requireError(t, n.CheckLoss("carts"), "<nil>")
	other.isDown = false
	requireError(t, other.pauseLinks(t.Context(), "carts"), "<nil>")
	requireError(t, n.CheckLoss("carts"), "link resync")
}

func TestOutdatedViewPausesNothing(t *testing.T) {
	n, other := newReplicaPair(t)
	n.gone, other.view = []kv.NodeID{2, 3}, addLayout(t, n.view, 1)
	requireError(t, n.ReviewReplicas(t.Context(), "carts"), "cannot tell")
	requireError(t, n.CheckLoss("carts"), "<nil>")
}

func TestReviewsWithoutLinksSendNothing(t *testing.T) {
	n := newFakeWorld(t).clusters["a"][0]
	n.view, n.world = addLayout(t, addLayout(t, ring.View{}, 3), 1), nil // any message panics
	if !n.HasReviewedChange(1) || n.reviewChange(t.Context()) != nil || n.ReviewReplicas(t.Context(), "carts") != nil {
		t.Error("a change waits for links that do not exist")
	}
}

func TestDamageCountsByPartition(t *testing.T) {
	for partition, want := range map[uint16]string{1: "link resync", 2: "<nil>"} {
		n, other := newReplicaPair(t)
		other.suspects = []uint16{partition}
		requireError(t, n.NoteRepair(t.Context(), 1), "<nil>")
		requireError(t, n.CheckLoss("carts"), "damaged records")
		requireError(t, n.reviewRepairs(t.Context(), "carts"), "<nil>")
		requireError(t, n.CheckLoss("carts"), want)
		if n.mayNeedRefill("carts") != n.isPaused("carts") {
			t.Error("exactly a pause needs a refill")
		}
	}
}

// forgetfulCluster has other nodes that lose their tables just before each sync.
type forgetfulCluster struct{ Cluster }

func (forgetfulCluster) SyncTable(context.Context) []string { return nil }

func TestReviewNoticesLostPause(t *testing.T) {
	n, other := newReplicaPair(t)
	other.isDown = true
	requireError(t, other.pauseLinks(t.Context(), "carts"), "<nil>")
	n.losses, other.isDown, n.cfg.Cluster = 1, false, forgetfulCluster{n}
	requireError(t, n.reviewLoss(t.Context(), "carts"), "cannot tell")
}
