package antientropy

import (
	"errors"
	"math/rand/v2"
	"reflect"
	"slices"
	"testing"

	"github.com/starling-kv/starling/kv"
)

// scanCounter wraps a node and counts its calls of ScanOutlines.
type scanCounter struct {
	*node

	count int
}

func (s *scanCounter) ScanOutlines(partition uint16, first, last uint8, fn func(kv.Key, kv.Record, uint64) error) error {
	s.count++
	return s.node.ScanOutlines(partition, first, last, fn)
}

// TestAdjacentRangesShareAScan checks that adjacent leaves are read by few scans, and that each leaf still
// gets exactly its own entries and errors.
func TestAdjacentRangesShareAScan(t *testing.T) {
	withCluster(t, 1, 3, 8, func(c *cluster) {
		c.load(4000, 3)
		local := &scanCounter{node: c.nodes[0]}
		var list []keyRange
		for partition := range uint16(8) {
			for leaf := range 256 {
				if rand.IntN(3) > 0 {
					list = append(list, keyRange{part: Part{Partition: partition, Leaf: uint8(leaf)}, minN: 3})
				}
			}
		}
		compare := func() (damaged int) {
			t.Helper()
			scanRanges(local, list, func(i int, held []Entry, err error) {
				alone, same := scanAdjacent(c.nodes[0], list[i:i+1])
				if !reflect.DeepEqual(held, alone[0]) || errors.Is(err, kv.ErrDamaged) != errors.Is(same, kv.ErrDamaged) {
					t.Errorf("%d records at %+v, %v; a separate scan gives %d, %v", len(held), list[i], err, len(alone[0]), same)
				}
				if err != nil {
					damaged++
				}
			})
			return damaged
		}
		if compare(); local.count > len(list)/20 {
			t.Errorf("%d scans for %d leaves", local.count, len(list))
		}
		for k := range c.nodes[0].records {
			at := Part{Partition: c.nodes[0].partition(k), Leaf: k.Leaf()}
			if slices.ContainsFunc(list, func(p keyRange) bool { return p.part == at }) {
				c.nodes[0].corruptRecord(k, false)
				break
			}
		}
		if n := compare(); n != 1 {
			t.Errorf("%d damaged leaves", n)
		}
	})
}
