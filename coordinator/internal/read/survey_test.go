package read

import (
	"slices"
	"testing"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
)

// Only replicas that have counted their items take part in the comparison of collections.
func TestCollectionsDiffer(t *testing.T) {
	set := func(items kv.Items) []message.ItemCount {
		counts := make([]message.ItemCount, len(message.ItemKinds))
		counts[slices.Index(message.ItemKinds, kv.ItemSet)] = message.ItemCount{Items: items, Known: true}
		return counts
	}
	one, other, none := set(kv.Items{Records: 1, Sum: 1}), set(kv.Items{Records: 1, Sum: 2}), set(kv.Items{})
	for name, c := range map[string]struct {
		counts [][]message.ItemCount
		differ bool
	}{
		"equal, with an empty fallback node": {[][]message.ItemCount{one, one, none}, false},
		"a replica does not respond":         {[][]message.ItemCount{one, nil, none}, false},
		"a replica has other items":          {[][]message.ItemCount{one, other, none}, true},
		"a replica has no items":             {[][]message.ItemCount{none, one, none}, true},
	} {
		ex := Explanation{Replicas: []ReplicaState{{Owner: true}, {Owner: true}, {}}}
		if ex.addCollections(c.counts, 0); slices.Contains(ex.CollectionsDiffer, kv.ItemSet) != c.differ {
			t.Errorf("%s: differing collections %v", name, ex.CollectionsDiffer)
		}
	}
}
