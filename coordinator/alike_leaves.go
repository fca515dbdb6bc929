package coordinator

import (
	"context"
	"fmt"
	"time"

	"github.com/starling-kv/starling/merkle"
)

// A new home need not catch up with a key whose Merkle leaf is the same on a quorum that includes the home. It compares
// the leaves once per term and bucket. Each bucket needs its own comparison: the quorum depends on the bucket's n, and
// replicas accept writes without a home until a home has sent them a request for that bucket.

// leafSet is a set of leaves of a partition's Merkle tree.
type leafSet [merkle.Leaves / 64]uint64

func (s *leafSet) add(leaf uint8)      { s[leaf/64] |= 1 << (leaf % 64) }
func (s *leafSet) has(leaf uint8) bool { return s[leaf/64]>>(leaf%64)&1 != 0 }

// compareLeaves makes sure that the term has compared the leaves for the request's bucket.
func (d *decision) compareLeaves(ctx context.Context) error {
	t, name := d.term, d.key.Bucket
	if _, compared := t.bucketState(name); compared {
		return nil
	}
	d.awaitTurn()
	mine := *d // the request may go on, and change d, before the goroutine has begun
	compared := d.homes.flights.DoChan(fmt.Sprint(t.partition, t.number, " ", name), func() (any, error) {
		equal := mine.findEqualLeaves(mine.Lifetime)
		t.mu.Lock()
		defer t.mu.Unlock()
		t.buckets[name] = bucketInTerm{equal: equal, since: time.Now()}
		return equal, nil
	})
	select {
	case <-compared:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// findEqualLeaves returns the leaves in which this node holds the same as a quorum. It returns none if the replicas do
// not reply soon, or while n or the layout changes: the home then catches up with each key when it is used.
func (d *decision) findEqualLeaves(ctx context.Context) (equal leafSet) {
	if len(d.pl.Groups) > 1 || d.pl.MaxN != 0 {
		return equal
	}
	ctx, cancel := d.WithTimeout(ctx, HomeDiskTimeout)
	defer cancel()
	found, err := d.Collect(ctx, d.pl, d.quorumRequest(&Under{Leaves: uint8(d.pl.N)}))
	if err != nil {
		return equal
	}
	var all [][]merkle.Node
	here := false
	for _, r := range found.Replies {
		if r.Err == nil && r.Standing && r.Under != nil && len(r.Under.Leaves) == merkle.Leaves {
			all, here = append(all, r.Under.Leaves), here || r.From == d.Self
		}
	}
	for leaf := 0; here && leaf < merkle.Leaves; leaf++ {
		same := true
		for _, other := range all[1:] {
			same = same && other[leaf] == all[0][leaf]
		}
		if same {
			equal.add(uint8(leaf))
		}
	}
	return equal
}
