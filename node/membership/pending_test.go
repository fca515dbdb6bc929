package membership_test

import (
	"errors"
	"strconv"
	"testing"

	"github.com/starling-kv/starling/node/membership"
	"github.com/starling-kv/starling/node/membership/membershiptest"
	"github.com/starling-kv/starling/ring"
)

// After a proposed ring layout is withdrawn, the next proposal has the same version number. It must be
// accepted, whichever of the two has the higher hash.
func TestProposeAgain(t *testing.T) {
	views := openViews(t, new(membershiptest.Disk))
	p, err := membership.OpenPendingLayouts(new(membershiptest.Disk), views)
	if err != nil {
		t.Fatal(err)
	}
	if err := views.Learn(viewOf(t, newLayout(t, ours, 1, "one"))); err != nil {
		t.Fatal(err)
	}
	for i := range 8 {
		next := newLayout(t, ours, 2, "two"+strconv.Itoa(i))
		if err := p.Learn(ring.Prospect{Proposed: next}); err != nil {
			t.Fatal(err)
		}
		if got := p.Durable().Proposed; got == nil || got.Hash() != next.Hash() {
			t.Fatalf("proposal %d was not learned", i)
		}
		err := views.Change(func(v ring.View) (ring.View, error) { return v.Withdraw(next) })
		if err != nil || p.Durable().Proposed != nil {
			t.Fatalf("a proposal remains after the withdrawal: %v", err)
		}
	}
}

// While rebalancing is paused, anti-entropy must ignore the proposed ring layout. The pause has no effect
// while two layouts are active, because a switch between layouts must finish.
func TestPause(t *testing.T) {
	views := openViews(t, new(membershiptest.Disk))
	p, err := membership.OpenPendingLayouts(new(membershiptest.Disk), views)
	if err != nil {
		t.Fatal(err)
	}
	one, two, three := newLayout(t, ours, 1, "one"), newLayout(t, ours, 2, "two"), newLayout(t, ours, 3, "three")
	if err := errors.Join(views.Learn(viewOf(t, one)), p.Learn(ring.Prospect{Proposed: three, Pauses: 1})); err != nil {
		t.Fatal(err)
	}
	if p.AntiEntropyView().Digest() != views.Current().Digest() {
		t.Error("the anti-entropy view includes a paused proposal")
	}
	if err := views.Learn(viewOf(t, one, two)); err != nil {
		t.Fatal(err)
	}
	if p.AntiEntropyView().Digest() != p.PendingView().Digest() {
		t.Error("with two active layouts, the anti-entropy view differs from the pending view")
	}
}
