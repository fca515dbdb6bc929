package setup

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/link"
	"github.com/starling-kv/starling/kv"
)

func requireError(t *testing.T, err error, want string) {
	t.Helper()
	if !strings.Contains(fmt.Sprint(err), want) {
		t.Errorf("got %v, want %q", err, want)
	}
}

func TestCloneLeavesPeerAlone(t *testing.T) {
	for _, obstacle := range []link.Obstacle{link.ObstacleRolledBack, link.ObstacleStarting, link.ObstacleLocal} {
		w := newFakeWorld(t)
		w.mustAddLink(t)
		a := w.clusters["a"]
		if a[0].status.Obstacle, a[1].status.Obstacle = obstacle, obstacle; obstacle == link.ObstacleRolledBack {
			_, err := a[0].Resync(t.Context(), "carts")
			requireError(t, err, "--local")
			requireError(t, w.addLink(t.Context(), "a", "b", AddLinkRequest{}), "--local")
			requireError(t, w.addLink(t.Context(), "b", "a", AddLinkRequest{}), "keep this cluster's data")
		}
		if _, err := a[0].Remove(t.Context(), "carts", "", false); err != nil {
			t.Fatal(err)
		}
		w.requireLinks(t, 2, 0)
		requireError(t, w.addLink(t.Context(), "b", "a", AddLinkRequest{}), "data to keep")
	}
}

func TestAddInWrongClusterAdvisesTheOther(t *testing.T) {
	w := newFakeWorld(t)
	w.clusters["a"][0].records[0] = []kv.Record{newRecord(kv.ValueOf(nil), 3, nil)}
	requireError(t, w.addLink(t.Context(), "a", "b", AddLinkRequest{}), "run the command in the other cluster")
}

func TestDrainWaitsForBothDirections(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, name := range []string{"a", "b"} {
			w := newFakeWorld(t)
			w.mustAddLink(t)
			for lag, want := range map[time.Duration]string{10 * time.Second: "<nil>", time.Hour: "--force"} {
				w.clusters[name][1].status.Lag = lag
				requireError(t, w.clusters["a"][0].Drain(t.Context(), "carts", ""), want)
			}
		}
	})
}

func TestOnlyLossesAfterTheLinkCount(t *testing.T) {
	w := newFakeWorld(t)
	n := w.clusters["b"][1]
	for _, want := range []string{"<nil>", "loss of its disk"} {
		n.losses++
		w.mustAddLink(t)
		requireError(t, n.CheckLoss("carts"), want)
	}
}

func TestPowerCutDoesNotHideLostDisk(t *testing.T) {
	w := newFakeWorld(t)
	w.mustAddLink(t)
	n := w.clusters["b"][1]
	n.losses, n.cuts = 1, 1
	requireError(t, n.CheckLoss("carts"), "loss of its disk")
}

func TestDrainWaitsForRefill(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFakeWorld(t)
		w.mustAddLink(t)
		n := w.clusters["b"][1]
		n.cuts++
		for _, want := range []string{"--force", "--force", "<nil>"} { // unreviewed, reviewed, requested
			requireError(t, w.clusters["a"][0].Drain(t.Context(), "carts", ""), want)
			requireError(t, n.CheckLoss("carts"), "<nil>")
			requireError(t, n.reviewLoss(t.Context(), "carts"), "<nil>")
		}
	})
}

func TestCloneOfUnfinishedAddLeavesPeerAlone(t *testing.T) {
	w := newFakeWorld(t)
	w.mustAddLink(t)
	a := w.clusters["a"]
	l := a[0].getEntry("carts").Links()[0]
	l.State = bucket.LinkAdding
	for _, n := range a {
		n.table = bucket.Table{}.MergeLink("carts", l)
	}
	_, err := a[0].Remove(t.Context(), "carts", "", false)
	requireError(t, err, "<nil>")
	w.requireLinks(t, 2, 0)
}
