package sim

import (
	"context"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// expireUnconfirmed gives the key an expiry, and waits until it has passed. No write confirms it.
func (s *renewalScene) expireUnconfirmed(ttl time.Duration) {
	s.t.Helper()
	s.must(s.mutate(0, quorum.All, coordinator.Op{Verb: coordinator.VerbExpire, Ends: time.Now().Add(ttl).UnixMilli()}))
	s.wait(ttl + 2*time.Second)
}

func (s *renewalScene) putSloppily(ttl time.Duration) {
	s.t.Helper()
	s.runBesideRelease08(func() {
		s.must(s.put(0, coordinator.Put{Options: coordinator.Options{Sloppy: true}, Value: []byte("7"), TTL: ttl}))
	})
}

// expectExpiringKey checks whether queries and listings find the key, with its value, its expiry and its first field.
func (s *renewalScene) expectExpiringKey(want bool) {
	s.t.Helper()
	s.must(s.callCoordinator(s.replicas[1], func(ctx context.Context, c *coordinator.Coordinator) error {
		got, err := c.Query(ctx, queryAll(s.subject))
		if err != nil {
			return err
		}
		listed, err := c.List(ctx, coordinator.List{Bucket: s.subject.Bucket})
		for part, exists := range map[string]bool{
			"value": got.Own.Exists, "expiry": got.Expiry != 0, "field": got.Items[0].Exists, "listed name": len(listed.Keys) > 0,
		} {
			if exists != want {
				s.t.Errorf("the key's %s exists: %v, want %v", part, exists, want)
			}
		}
		if got.Items[1].Exists {
			s.t.Error("a field from before the first expiry is visible")
		}
		return err
	}))
}

// The TTL of a value of release 0.8 applies to the whole key, although its put has left an older expiry in the record.
func TestTTLAfterUnconfirmedExpiry(t *testing.T) {
	for _, policy := range []bucket.Policy{bucket.Siblings, bucket.LWW} {
		for _, ttl := range []time.Duration{time.Second, -time.Second} { // a delayed request stores an expiry that has passed
			playRenewalScene(t, bucket.Change{Policy: policy}, func(s *renewalScene) {
				s.must(s.mutate(0, quorum.All, addTo(hashField(1), 1)))
				s.wait(2 * time.Second)
				s.expireUnconfirmed(ttl)
				s.putSloppily(renewalTTL)
				s.must(s.mutate(0, quorum.All, addTo(hashField(0), 1)))
				s.expectExpiringKey(true)
				s.wait(renewalTTL)
				s.expectExpiringKey(false)
				s.expectValueCount(s.replicas[0], 0, "after the TTL")
				s.must(s.mutate(0, quorum.All, addTo(hashField(0), 5), addTo(kv.Item{}, 3)))
				s.expectCounter(hashField(0), "5")
				s.expectCounter(kv.Item{}, "3")
			})
		}
	}
}

// The write that finally confirms an expiry must not extend it to the TTL of a later value, because that value has a sibling.
func TestUnconfirmedExpirySparesSiblings(t *testing.T) {
	for _, isPut := range []bool{true, false} {
		for _, isMissed := range []bool{false, true} {
			playRenewalScene(t, bucket.Change{Policy: bucket.Siblings}, func(s *renewalScene) {
				s.expireUnconfirmed(time.Second)
				heal := func() {}
				if isMissed {
					heal = s.isolate(2)
				}
				s.must(s.put(2, coordinator.Put{Options: coordinator.Options{W: quorum.LocalQuorum}, Value: []byte("permanent")}))
				s.wait(time.Second)
				s.putSloppily(time.Second)
				s.wait(2 * time.Second)
				want := 1
				if isPut {
					s.must(s.put(0, coordinator.Put{Value: []byte("8")}))
					want++
				} else {
					s.must(s.mutate(0, quorum.Quorum, coordinator.Op{Verb: coordinator.VerbExpire}))
				}
				heal()
				s.wait(time.Second)
				s.expectValueCount(s.replicas[0], want, "after the write that confirms the expiry")
			})
		}
	}
}
