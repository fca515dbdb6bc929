package quorum

import (
	"testing"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/coordinator/internal/coordtest"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// While a bucket's replication factor changes, coordinators may know different sets of factors. A quorum read
// and a quorum write must still share a replica, as long as both coordinators know one common factor.
func TestQuorumsOverlapAcrossFactors(t *testing.T) {
	view := coordtest.View(t, coordtest.Layout(t, 1, nil, coordtest.Members(7)...))
	rapid.Check(t, func(t *rapid.T) {
		anyFactor := func() bucket.Factors { return bucket.FactorsOf(rapid.IntRange(1, 9).Draw(t, "n")) }
		common := anyFactor()
		request := func() *Tally {
			factors := common
			for range rapid.IntRange(0, 2).Draw(t, "changes") {
				factors |= anyFactor()
			}
			p, err := NewPlan(view, key, rapid.SampledFrom(factors.All()).Draw(t, "present n"))
			if err != nil {
				t.Fatal(err)
			}
			if rapid.Bool().Draw(t, "a number") {
				return p.WithFactors(factors).NewTally(Exactly(Quorum.Of(p.N)))
			}
			return p.WithFactors(factors).NewTally(Quorum)
		}
		read, write := request(), request()
		for _, id := range rapid.Permutation(view.Owners(view.Partition(key.Hash()), kv.MaxN)).Draw(t, "answers") {
			if read.Progress() != Reached {
				read.Yes(id)
				write.No(id, ErrNoReply)
			}
		}
		if read.Progress() != Reached || write.Progress() != Lost {
			t.Fatal("a write can succeed without any replica that replied to the read")
		}
	})
}
