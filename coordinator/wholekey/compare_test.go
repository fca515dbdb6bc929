package wholekey

import (
	"testing"

	"github.com/starling-kv/starling/kv"
)

// The parts of a split change lack the items that the key had, so they cannot restore a key that has expired since.
func TestForceAppliesNoPatchToOtherContents(t *testing.T) {
	member := func(name string) kv.Op { return kv.Op{Item: kv.Item{Kind: kv.ItemSet, Name: name}} }
	from, to := Contents{Items: []kv.Op{member("a")}, ItemExpiry: 1}, Contents{Items: []kv.Op{member("a"), member("b")}}
	for maxBytes, want := range map[int]bool{1: false, 1 << 20: true} {
		c := comparison{Change: &SplitChange(kv.Key{Bucket: "b", Name: "k"}, from, to, true, maxBytes)[0]}
		if got := c.checkGuard(2, new(Outcome)); got != want {
			t.Errorf("with parts of %d bytes, the guard returns %t", maxBytes, got)
		}
	}
}
