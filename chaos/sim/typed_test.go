package sim

import (
	"context"
	"testing"
	"time"

	"github.com/starling-kv/starling/chaos/sim/check"
	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// The checker accepts a double count only before the final query, and only if stored receipts will cancel it.
func TestCheckerCatchesDoubleCounts(t *testing.T) {
	for _, c := range []struct {
		name               string
		fault              plan.FaultKind
		retryID            uint64
		shown              string
		isFinal, isAllowed bool
	}{
		{name: "the first receipt is on a stopped node", fault: plan.Kill, shown: "2", isAllowed: true},
		{name: "the first receipt is lost", fault: plan.Wipe, shown: "2"},
		{name: "no receipt links the attempts", fault: plan.Kill, retryID: 1, shown: "2"},
		{name: "two attempts count three times", fault: plan.Kill, shown: "3"},
		{name: "the duplicate stays", fault: plan.Kill, shown: "2", isFinal: true},
	} {
		playRenewalScene(t, bucket.Change{Policy: bucket.LWW}, func(s *renewalScene) {
			s.subject, s.replicas = s.key(0), s.ownersOf(s.key(0), 3)
			for replica := range 2 { // lets each node learn that all members support mutations
				s.must(s.mutate(replica, quorum.All, addTo(hashField(0), 1)))
			}
			s.isolate(0)
			issued := time.Now()
			for replica, id := range []uint64{0, c.retryID} {
				s.must(s.callCoordinator(s.replicas[replica], func(ctx context.Context, co *coordinator.Coordinator) error {
					_, err := co.Mutate(ctx, coordinator.Mutation{
						Options: coordinator.Options{W: quorum.LocalQuorum}, Key: s.subject, Ops: []coordinator.Op{addTo(kv.Item{}, 1)},
						WriteID: kv.NewWriteID(issued, func() uint64 { return id }),
					})
					return err
				}))
			}
			s.injectFault(plan.Fault{Kind: c.fault, Node: s.replicas[0].index})
			s.history.Ops = []*check.Operation{{Op: plan.Op{Kind: plan.AddToCounter}, Begin: 1, End: 2, Outcome: check.OK}}
			query := &check.Operation{Op: plan.Op{Kind: plan.Query}, Begin: 3, End: 4}
			if c.isFinal {
				query.End = 0
			}
			s.checkQueryResult(query, coordinator.QueryResult{
				Own: coordinator.Entry{Exists: true, Data: []byte(c.shown)}, Items: make([]coordinator.Entry, plan.HashFields),
			})
			if (len(s.violations) == 0) != c.isAllowed {
				s.t.Errorf("%s: got the violations %v", c.name, s.violations)
			}
		})
	}
}
