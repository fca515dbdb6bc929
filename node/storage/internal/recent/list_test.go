package recent

import (
	"testing"

	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/merkle/segment"
)

// newChange returns the change of one record from a digest to the next.
func newChange(from uint64) segment.Change {
	return segment.Change{Position: []byte("key"), Old: segment.State{Digest: from, NMax: 3}, New: segment.State{Digest: from + 1, NMax: 3}}
}

func TestFullListEvictsOldestChanges(t *testing.T) {
	l, digest := NewList(2*chunkBytes), uint64(1)
	addChanges := func(n int) History {
		for range n {
			l.Add(newChange(digest))
			digest++
		}
		return l.OpenHistory(l.FindNewest(0))
	}
	early, late := addChanges(10), addChanges(10_000)
	for name, c := range map[string]struct {
		history History
		diff    uint64
		want    int
	}{
		"opened before the eviction": {early, 1 ^ 11, 10},
		"opened after the eviction":  {l.OpenHistory(early.newest), 1 ^ 11, 0},
		"partly evicted":             {late, 1 ^ digest, 0},
		"across chunks":              {late, (digest - 1800) ^ digest, 1800},
	} {
		if got := len(c.history.FindChanges([]uint8{0}, []uint64{c.diff})[0]); got != c.want {
			t.Errorf("%s: found %d changes, want %d", name, got, c.want)
		}
	}
}

// A record that leaves the compared tree counts as removed, and one outside that tree does not count at all.
func TestFindCoveredRespectsReplicationFactor(t *testing.T) {
	l, lowered := NewList(0), newChange(2)
	lowered.New.NMax = 1
	peer := map[uint8]merkle.Node{0: merkle.Leaf{Sum: 1, Count: 1}.Node()}
	isCovered := func(leaf merkle.Leaf, minN uint8) bool {
		return l.OpenHistory(l.FindNewest(0)).FindCovered(merkle.Tree{leaf}, minN, peer)[0]
	}
	l.Add(newChange(1))
	l.Add(segment.Change{Position: []byte("other"), Old: segment.State{Digest: 64, NMax: 1}})
	if !isCovered(merkle.Leaf{Sum: 2, Count: 1}, 2) {
		t.Error("the removal of a record that the peer does not share ends the search")
	}
	if l.Add(lowered); isCovered(merkle.Leaf{}, 2) {
		t.Error("the search passes a record that has left the tree")
	}
}

func BenchmarkAdd(b *testing.B) {
	l, c := NewList(16<<20), newChange(1)
	for b.Loop() {
		c.Leaf.Partition = (c.Leaf.Partition + 1) % 256
		l.Add(c)
	}
}
