package standby

import (
	"fmt"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

func buildPoint(number uint64) *Point {
	at := time.Unix(int64(number), 0)
	link := backup.Link{Chain: "chain", Number: number, File: strconv.FormatUint(number, 10)}
	return &Point{Position: repository.Position{Cluster: "primary", Link: link, Oldest: at, Ended: at}}
}

// buildReports describes nodes that hold the given points. They can go back to point 1.
func buildReports(t *testing.T, numbers []uint64) (reports, ring.View) {
	t.Helper()
	all, members := make(reports, 0, len(numbers)), make([]ring.Member, 0, len(numbers))
	for i, number := range numbers {
		r := report{id: kv.NodeID(i + 1), Status: NodeStatus{State: StateFollowing, Point: buildPoint(number)}}
		r.Runs = []pointRun{{First: 1, Last: *r.Status.Point}}
		all = append(all, r)
		members = append(members, ring.Member{ID: r.id, Name: fmt.Sprint("n", i), Address: fmt.Sprint("n", i, ":1"), Weight: 1})
	}
	layout, err := ring.Compute(ring.ClusterID{1}, 1, members, 64, nil)
	if err != nil {
		t.Fatal(err)
	}
	view, err := ring.View{}.With(layout)
	if err != nil {
		t.Fatal(err)
	}
	return all, view
}

// One node has just stored a point, and the others could only load it from the repository.
func TestForcedPointDoesNotNeedRepository(t *testing.T) {
	all, view := buildReports(t, []uint64{5, 5, 5, 5, 5, 6})
	p, err := all.choosePoint(promotion{
		view: view, defaultN: 3, factors: []int{3}, own: all[0].Status, isForced: true, isRepositoryUsable: true,
	})
	if err != nil || p.Link.Number != 5 {
		t.Errorf("got %v, %v, want point 5", p, err)
	}
}

func TestUnservedKeys(t *testing.T) {
	all, view := buildReports(t, []uint64{1, 1, 1})
	for i, hasData := range []bool{true, false, false} {
		all[i].Status.State, all[i].Vote.HasData = StatePromoted, hasData
	}
	if got := all.describeUnserved(view, []int{3}); got != "" {
		t.Errorf("with all nodes up: %s", got)
	}
	if got := all.describeUnserved(view, []int{1, 3}); !strings.Contains(got, "n=1 may be missing") {
		t.Errorf("with n=1: %q", got)
	}
	all[1].Status.State, all[2].Status.State = StateUnreachable, StateUnreachable
	if got := all.describeUnserved(view, []int{3}); !strings.Contains(got, "no read quorum") {
		t.Errorf("with two nodes down: %q", got)
	}
}

func TestUndoLogIsBounded(t *testing.T) {
	for _, c := range []struct {
		log  []undoEntry
		want int
	}{
		{[]undoEntry{{Bytes: 1}, {Bytes: 1}}, 0},
		{[]undoEntry{{Bytes: 1}, {Bytes: 2 * maxUndoBytes}}, 1},
		{[]undoEntry{{Bytes: 1}, {Bytes: maxUndoBytes - 1}, {Bytes: 1}}, 1},
		{make([]undoEntry, maxUndoEntries+3), 3},
	} {
		if got := countExcessEntries(c.log); got != c.want {
			t.Errorf("%d of %d entries are dropped, want %d", got, len(c.log), c.want)
		}
	}
}
