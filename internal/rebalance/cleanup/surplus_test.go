package cleanup

import (
	"reflect"
	"testing"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

const partitions = 64

// addLayout returns v with a new layout of the given members. The older layouts stay active.
func addLayout(t *testing.T, v ring.View, ids ...kv.NodeID) ring.View {
	t.Helper()
	members := make([]ring.Member, len(ids))
	for i, id := range ids {
		members[i] = ring.Member{ID: id, Name: "n" + id.String(), Address: id.String() + ":1", Weight: 1}
	}
	next, err := ring.Compute(ring.ClusterID{1}, 1, members, partitions, nil)
	if v.Newest() != nil {
		next, err = v.Succeed(members)
	}
	if err == nil {
		v, err = v.With(next)
	}
	if err != nil {
		t.Fatal(err)
	}
	return v
}

// retireOlder retires all layouts except the newest.
func retireOlder(t *testing.T, v ring.View) ring.View {
	t.Helper()
	for _, l := range v.Active()[1:] {
		var err error
		if v, err = v.Retire(l.Hash()); err != nil {
			t.Fatal(err)
		}
	}
	return v
}

func TestIsStableMember(t *testing.T) {
	three := addLayout(t, ring.View{}, 1, 2, 3)
	both := addLayout(t, three, 1, 2, 4)
	proposal := ring.Prospect{Proposed: both.Newest()}
	for name, c := range map[string]struct {
		view ring.View
		self kv.NodeID
		want bool
	}{
		"one layout":                        {three, 1, true},
		"no layout":                         {ring.View{}, 1, false},
		"no member":                         {three, 4, false},
		"two layouts":                       {both, 1, false},
		"a layout is proposed":              {three.Ahead(proposal), 1, false},
		"a member is gone":                  {three.Ahead(ring.Prospect{Gone: []kv.NodeID{3}}), 1, false},
		"after the change":                  {retireOlder(t, both), 1, true},
		"after the change, who left":        {retireOlder(t, both), 3, false},
		"somebody gone who is not a member": {three.Ahead(ring.Prospect{Gone: []kv.NodeID{9}}), 1, true},
	} {
		if got := isStableMember(c.view, c.self); got != c.want {
			t.Errorf("%s: settled is %v", name, got)
		}
	}
}

func TestIsLeaving(t *testing.T) {
	three := addLayout(t, ring.View{}, 1, 2, 3)
	both := addLayout(t, three, 1, 2, 4)
	for name, c := range map[string]struct {
		view ring.View
		self kv.NodeID
		want bool
	}{
		"stays":              {both, 1, false},
		"comes":              {both, 4, false},
		"leaves":             {both, 3, true},
		"is to leave":        {three.Ahead(ring.Prospect{Proposed: both.Newest()}), 3, true},
		"has left":           {retireOlder(t, both), 3, false},
		"there is no layout": {ring.View{}, 1, false},
		"nothing changes":    {three, 3, false},
	} {
		if got := Leaves(c.view, c.self); got != c.want {
			t.Errorf("%s: leaves is %v", name, got)
		}
	}
}

func TestMinOwnedN(t *testing.T) {
	v := addLayout(t, ring.View{}, 1, 2, 3)
	for p := range ring.Partition(partitions) {
		for i, id := range v.Owners(p, kv.MaxN) {
			if got := minOwnedN(v, id, p); int(got) != i+1 {
				t.Errorf("the owner at place %d owns the records from n_max %d on", i, got)
			}
		}
		if got := minOwnedN(v, 4, p); got <= kv.MaxN {
			t.Errorf("a stranger owns records of n_max %d", got)
		}
	}
}

// Each record is sent to all of its replicas, and is confirmed only when all of them hold it.
func TestBallot(t *testing.T) {
	v := addLayout(t, ring.View{}, 1, 2, 3)
	first := v.Owners(0, 3)
	batch := []Record{{Partition: 0, NMax: 1}, {Partition: 0, NMax: 3}, {Partition: partitions, NMax: 3}}
	all := groupByReplica(v, batch)
	if want := []replicaQuery{{first[0], []int{0, 1}}, {first[1], []int{1}}, {first[2], []int{1}}}; !reflect.DeepEqual(all, want) {
		t.Fatalf("asked are %v, not %v", all, want)
	}
	yes, no := []bool{true, true}, []bool{true, false}
	for name, c := range map[string]struct {
		answers [][]bool // one reply per replica; nil if it did not reply
		want    []Record
	}{
		"nobody answers":          {[][]bool{nil, nil, nil}, nil},
		"all have all":            {[][]bool{yes, yes, yes}, batch[:2]},
		"the first lacks one":     {[][]bool{no, yes, yes}, batch[:1]},
		"the last does not say":   {[][]bool{yes, yes, nil}, batch[:1]},
		"the last lacks a record": {[][]bool{yes, yes, {false}}, batch[:1]},
	} {
		votes := newBallot(all, len(batch))
		for i, held := range c.answers {
			if held != nil {
				votes.addReply(all[i], held)
			}
		}
		if got := votes.confirmedRecords(batch); !reflect.DeepEqual(got, c.want) {
			t.Errorf("%s: %v pass, not %v", name, got, c.want)
		}
	}
}
