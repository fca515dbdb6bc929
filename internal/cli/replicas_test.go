package cli

import (
	"maps"
	"testing"

	"github.com/starling-kv/starling/node/api/schema"
)

// What is compared is what the first n_max owners hold; others hold leftovers.
func TestCompareOwners(t *testing.T) {
	owners := []string{"n1", "n2", "n3", "n4"}
	line := func(hash string, nMax uint8) schema.RecordDigest {
		return schema.RecordDigest{Bucket: "b", Key: "k", Hash: hash, NMax: nMax}
	}
	for _, tt := range []struct {
		name                         string
		held                         map[string]schema.RecordDigest
		divergent, missing, leftover int
	}{
		{"the same", map[string]schema.RecordDigest{"n1": line("a", 3), "n2": line("a", 3), "n3": line("a", 3)}, 0, 0, 0},
		{"one differs", map[string]schema.RecordDigest{"n1": line("a", 3), "n2": line("b", 3), "n3": line("a", 3)}, 1, 0, 0},
		{"one lacks it", map[string]schema.RecordDigest{"n1": line("a", 3), "n3": line("a", 3)}, 0, 1, 0},
		{"the widest n counts", map[string]schema.RecordDigest{"n1": line("a", 2), "n2": line("b", 3)}, 1, 1, 0},
		{"held by one that does not own it", map[string]schema.RecordDigest{"n1": line("a", 1), "n4": line("b", 1)}, 0, 0, 1},
	} {
		t.Run(tt.name, func(t *testing.T) {
			d := partitionKeys{}
			for node, h := range tt.held {
				d.addLine(node, h)
			}
			r := d.compareOwners(owners)
			if r.Keys != 1 || r.Divergent != tt.divergent || r.Missing != tt.missing || r.Leftover != tt.leftover {
				t.Errorf("%+v", r)
			}
			if named := len(r.Examples) == 1; named != (tt.divergent+tt.missing > 0) {
				t.Errorf("examples: %v", r.Examples)
			}
		})
	}
}

// TestCompareOwnersOfItems: an item that one owner lacks is named, though the owners hold the same of the
// key's other items. Its key counts once.
func TestCompareOwnersOfItems(t *testing.T) {
	d := partitionKeys{}
	for _, held := range []struct{ node, item, hash string }{
		{"n1", "a", "1"}, {"n2", "a", "1"}, {"n1", "m", "2"}, {"n1", "n", "3"}, {"n2", "n", "4"}, {"n1", "z", "5"}, {"n2", "z", "5"},
	} {
		d.addLine(held.node, schema.RecordDigest{Bucket: "b", Key: "k", Kind: "set", Item: held.item, Hash: held.hash, NMax: 2})
	}
	r := d.compareOwners([]string{"n1", "n2"})
	if r.Keys != 1 || r.Divergent != 1 || r.Missing != 1 || len(r.Examples) != 2 || r.Nodes["n1"] != 4 || r.Nodes["n2"] != 3 {
		t.Fatalf("%+v", r)
	}
	held := map[string]string{"n1": "2", "n2": ""}
	if e := r.Examples[0]; e.Key != "b/k" || e.Kind != "set" || e.Item != "m" || !maps.Equal(e.Hashes, held) {
		t.Errorf("%+v", e)
	}
}

func TestReplicaReportsAddUp(t *testing.T) {
	total, part := newReplicaReport(), newReplicaReport()
	part.Keys, part.Divergent, part.Nodes["n1"] = 2, 1, 2
	part.Examples = make([]replicaDifference, maxExamples-1)
	total.merge(part)
	total.merge(part)
	if total.Keys != 4 || total.Divergent != 2 || !maps.Equal(total.Nodes, map[string]int{"n1": 4}) || len(total.Examples) != maxExamples {
		t.Errorf("%+v", total)
	}
}
