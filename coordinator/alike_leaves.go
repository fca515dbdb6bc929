package coordinator

import (
	"context"
	"time"

	"github.com/starling-kv/starling/merkle"
)

// A new home need not learn each key where it holds the same as a quorum. It asks for the leaves of
// their trees once, before it decides anything.

// leafSet are leaves of the tree of a partition.
type leafSet [merkle.Leaves / 64]uint64

func (s *leafSet) add(leaf uint8)      { s[leaf/64] |= 1 << (leaf % 64) }
func (s *leafSet) has(leaf uint8) bool { return s[leaf/64]>>(leaf%64)&1 != 0 }

// term is the time of this node as the home of a partition.
type term struct {
	number uint64
	alike  leafSet // in which it held the same as a quorum at the beginning
	begun  time.Time
}

// alikeWithQuorum returns the leaves in which this node holds what a quorum does, as the home with a
// number. If the owners do not answer soon there are none: each key is learnt when it is needed.
func (d *decision) alikeWithQuorum(ctx context.Context, number uint64) (alike leafSet) {
	ctx, cancel := d.within(ctx, homePatience)
	defer cancel()
	q := query{key: d.key, need: Quorum, home: number, under: &Under{Leaves: uint8(d.pl.n)}}
	found, err := d.collect(ctx, d.pl, q)
	if err != nil {
		return alike
	}
	var all [][]merkle.Node
	here := false
	for _, r := range found.replies {
		if r.err == nil && r.Standing && r.Under != nil && len(r.Under.Leaves) == merkle.Leaves {
			all, here = append(all, r.Under.Leaves), here || r.from == d.Self
		}
	}
	for leaf := 0; here && leaf < merkle.Leaves; leaf++ {
		same := true
		for _, other := range all[1:] {
			same = same && other[leaf] == all[0][leaf]
		}
		if same {
			alike.add(uint8(leaf))
		}
	}
	return alike
}
