package sim

import (
	"testing"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// In this history, a counter is incremented after its bucket's n has been lowered.
func TestReceiptsAfterLoweringN(t *testing.T) { runLinked(t, 443, playRandomLinks) }

// One request raises a counter's n. The earlier receipt never reaches the added replicas, but the later receipts must.
func TestReceiptsWithASmallerN(t *testing.T) {
	runLinked(t, 1, func(r *linkRun) {
		c := r.addCluster(3, 1, 0)
		for _, n := range []int{1, 3, 1} {
			r.runOp(c, linkedOp{key: linkedCounter, options: coordinator.Options{N: n}})
		}
		byN := make(map[uint8]int)
		for key, record := range c.mergeDisks() {
			if key.Kind == kv.ItemReceipt {
				byN[record.NMax]++
			}
		}
		if byN[1] != 1 || byN[3] != 2 {
			t.Errorf("receipts by n: %v, want one with n=1 and two with n=3", byN)
		}
		r.deleteAll(c)
	})
}
