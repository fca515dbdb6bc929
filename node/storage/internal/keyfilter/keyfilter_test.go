package keyfilter

import (
	"math/rand/v2"
	"testing"
)

// A leaf's filters must match every added key and few others, however often they have grown.
func TestGrowingLeaf(t *testing.T) {
	const leaf, keys = 255, 10 * LargeLeaf
	random, filters := rand.New(rand.NewPCG(1, 2)), NewFilters(true, &Budget{Limit: 1 << 20})
	hashes := make([]uint64, keys)
	for i := range hashes {
		hashes[i] = random.Uint64()
		filters.Add(leaf, hashes[i], i+1)
	}
	check := func(state string, maxFalse int) {
		t.Helper()
		falseMatches := 0
		for i, hash := range hashes {
			if !filters.Has(leaf, hash) || filters.Has(leaf-1, hash) {
				t.Fatalf("%s: key %d is missing from its leaf, or matches another leaf", state, i)
			}
			if filters.Has(leaf, random.Uint64()) {
				falseMatches++
			}
		}
		if falseMatches > maxFalse {
			t.Errorf("%s: %d of %d other keys match, want at most %d", state, falseMatches, keys, maxFalse)
		}
	}
	check("grown", keys/20)
	filters.ReplaceLeaf(leaf, hashes)
	check("rebuilt", keys/1000)
	if filters.ResetLeaf(leaf, 0); filters.Has(leaf, hashes[0]) {
		t.Error("a key matches after its leaf was reset")
	}
}
