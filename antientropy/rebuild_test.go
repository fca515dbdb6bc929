package antientropy

import (
	"slices"
	"testing"

	"github.com/starling-kv/starling/kv"
)

func TestFullSourcesComeFirst(t *testing.T) {
	ranked, records := rankSources([]kv.NodeID{1, 2, 3, 4}, map[kv.NodeID]uint64{1: 10, 2: 90, 4: 100})
	if !slices.Equal(ranked, []kv.NodeID{2, 4, 1}) || records != 100 {
		t.Errorf("got the sources %v with %d records", ranked, records)
	}
}

func TestOnlyANearlyEmptyNodeCopiesInBulk(t *testing.T) {
	for _, c := range []struct {
		offered, held uint64
		want          bool
	}{{255, 0, false}, {256, 0, true}, {5000, 1000, true}, {4999, 1000, false}, {0, 1000, false}} {
		if got := isWorthBulk(c.offered, c.held, 256); got != c.want {
			t.Errorf("%+v: got %t", c, got)
		}
	}
}

func TestRunsCoverThePlanInOrder(t *testing.T) {
	for _, sizes := range [][]uint64{{1}, {1, 1, 1, 1, 1, 1, 1, 1}, {100, 1, 1}, {1, 1, 100}, {3, 50, 2, 50, 1, 1}} {
		plan := make([]bulkPart, 0, len(sizes))
		var total uint64
		for i, size := range sizes {
			plan, total = append(plan, bulkPart{partition: uint16(i), records: size}), total+size
		}
		runs := divideParts(plan, total, 4)
		isSame := func(a, b bulkPart) bool { return a.partition == b.partition }
		if len(runs) > 4 || !slices.EqualFunc(slices.Concat(runs...), plan, isSame) || len(sizes) == 8 && len(runs) != 4 {
			t.Errorf("%v: got %v", sizes, runs)
		}
	}
}
