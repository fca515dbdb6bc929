package hints

import (
	"reflect"
	"testing"

	"github.com/starling-kv/starling/kv"
)

func TestRoute(t *testing.T) {
	owners := func(partition uint16, n int) []kv.NodeID {
		all := map[uint16][]kv.NodeID{1: {2, 3, 4, 5}, 2: {5, 4, 3}}[partition]
		return all[:min(n, len(all))]
	}
	missed := func(target kv.NodeID, partition uint16) entry {
		return entry{Missed: Missed{Target: target, Partition: partition}}
	}
	copied := func(target kv.NodeID, partition uint16, n int) entry {
		d := missed(target, partition)
		d.fallback, d.n = true, n
		return d
	}
	for name, c := range map[string]struct {
		batch     []entry
		requests  []repairRequest
		misrouted []int
	}{
		"nothing":                       {},
		"missed by owners":              {[]entry{missed(2, 1), missed(2, 1)}, []repairRequest{{2, []int{0, 1}}}, nil},
		"missed by one beyond a wide n": {[]entry{missed(5, 1), missed(9, 1)}, []repairRequest{{5, []int{0}}}, []int{1}},
		"copies for owners":             {[]entry{copied(3, 1, 2), copied(3, 2, 3)}, []repairRequest{{3, []int{0, 1}}}, nil},
		"copies for one beyond n": {
			[]entry{copied(3, 2, 2), copied(3, 1, 2)}, []repairRequest{{5, []int{0}}, {4, []int{0}}, {3, []int{1}}}, nil,
		},
		"copies for a non-owner": {
			[]entry{copied(9, 1, 3), copied(9, 2, 1)}, []repairRequest{{2, []int{0}}, {3, []int{0}}, {4, []int{0}}, {5, []int{1}}}, nil,
		},
	} {
		t.Run(name, func(t *testing.T) {
			requests, misrouted := routeBatch(c.batch, owners)
			if !reflect.DeepEqual(requests, c.requests) || !reflect.DeepEqual(misrouted, c.misrouted) {
				t.Errorf("requests %+v, misrouted %v, want %+v, %v", requests, misrouted, c.requests, c.misrouted)
			}
		})
	}
}

func TestRedirect(t *testing.T) {
	m := Missed{Target: 9, Partition: 1, Key: key(1), Since: epoch, Edition: 4}
	to := func(id kv.NodeID) Missed { return Missed{Target: id, Partition: 1, Key: key(1), Since: epoch} }
	for name, c := range map[string]struct {
		owners       []kv.NodeID
		replacements []Missed
		keep         bool
	}{
		"still an owner":              {[]kv.NodeID{2, 9}, nil, true},
		"to others":                   {[]kv.NodeID{2, 3}, []Missed{to(2), to(3)}, false},
		"not to this node":            {[]kv.NodeID{2, self}, []Missed{to(2)}, false},
		"no owners yet":               {nil, nil, true},
		"this node is the only owner": {[]kv.NodeID{self}, nil, false},
	} {
		t.Run(name, func(t *testing.T) {
			replacements, keep := redirectToOwners(m, c.owners, self)
			if keep != c.keep || !reflect.DeepEqual(replacements, c.replacements) {
				t.Errorf("replacements %+v, keep %v", replacements, keep)
			}
		})
	}
}
