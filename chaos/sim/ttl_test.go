package sim

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/starling-kv/starling/chaos/sim/virtual"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

func (s *renewalScene) expectValueCount(at *machine, want int, when string) {
	s.t.Helper()
	s.must(s.callCoordinator(at, func(ctx context.Context, c *coordinator.Coordinator) error {
		got, err := c.Get(ctx, coordinator.Get{Key: s.subject, Options: coordinator.Options{R: quorum.All}})
		if err == nil && len(got.Values) != want {
			s.t.Errorf("%s, the key has %d values, want %d", when, len(got.Values), want)
		}
		return err
	}))
}

// A change of the key's items misses a value with a long TTL, and applies the bucket's short default.
func TestDefaultTTLYieldsToMissedValue(t *testing.T) {
	const defaultTTL = 10 * time.Second
	for _, policy := range []bucket.Policy{bucket.Siblings, bucket.LWW} {
		playRenewalScene(t, bucket.Change{Policy: policy, Properties: bucket.Properties{TTL: defaultTTL}}, func(s *renewalScene) {
			s.wait(time.Second)
			heal := s.isolate(2)
			s.must(s.put(2, coordinator.Put{Options: coordinator.Options{W: quorum.One}, Value: []byte("v"), TTL: time.Hour}))
			s.wait(time.Second)
			s.must(s.mutate(0, quorum.Quorum, addTo(hashField(0), 1)))
			heal()
			s.wait(defaultTTL)
			s.must(s.mutate(0, quorum.Quorum, addTo(hashField(0), 1)))
			s.expectValueCount(s.replicas[0], 1, "after the default TTL")
			s.expectCounter(hashField(0), "2")
			s.must(s.mutate(0, quorum.All, coordinator.Op{Verb: coordinator.VerbExpire, Ends: time.Now().Add(time.Second).UnixMilli()}))
			s.wait(2 * time.Second)
			s.expectValueCount(s.replicas[0], 0, "after an explicit expiry")
		})
	}
}

// A replica pauses just as a write is forwarded to it, so the write goes to another. The first applies it late, and cannot reach the
// others.
func TestForwardedAttemptsExpireTogether(t *testing.T) {
	playRenewalScene(t, bucket.Change{Policy: bucket.LWW}, func(s *renewalScene) {
		s.wait(stepGap)
		forwarder := s.machines[slices.IndexFunc(s.machines, func(m *machine) bool { return !slices.Contains(s.replicas, m) })]
		late := -1
		s.net.Drops = func(l virtual.Link, m transport.Method) bool {
			if m == methodForward && late < 0 {
				late = slices.IndexFunc(s.replicas, func(r *machine) bool { return r.id == l.To })
				for _, other := range without(s.replicas, s.replicas[late]) {
					s.net.Cut(virtual.Link{From: other.id, To: l.To}, virtual.Link{From: l.To, To: other.id})
				}
				s.net.Pause(l.To, stepGap)
			}
			return false
		}
		s.must(s.putThrough(forwarder, coordinator.Put{Options: coordinator.Options{W: quorum.One}, Value: []byte("7"), TTL: renewalTTL}))
		s.must(s.mutate((late+1)%3, quorum.Quorum, addTo(kv.Item{}, 1)))
		s.wait(renewalTTL)
		s.expectValueCount(forwarder, 0, "after the TTL")
	})
}

// A client's first attempt reaches a replica after the retry, which that replica has missed, has expired.
// A late write with a majority searches the other replicas even without a TTL, so only the second case tests the rule for TTLs.
func TestLateAttemptDoesNotRestartTTL(t *testing.T) {
	t.Run("majority", func(t *testing.T) { playLateAttempt(t, coordinator.Options{}) })
	t.Run("one", func(t *testing.T) { playLateAttempt(t, coordinator.Options{W: quorum.One}) })
}

func playLateAttempt(t *testing.T, options coordinator.Options) {
	t.Helper()
	playRenewalScene(t, bucket.Change{Policy: bucket.Siblings}, func(s *renewalScene) {
		s.wait(stepGap)
		put := coordinator.Put{Value: []byte("7"), TTL: renewalTTL, WriteID: kv.NewWriteID(time.Now(), func() uint64 { return 1 })}
		put.Options = options
		heal := s.isolate(2)
		s.must(s.put(0, put))
		s.must(s.mutate(0, quorum.Quorum, coordinator.Op{Verb: coordinator.VerbExpire, Ends: time.Now().Add(time.Second).UnixMilli()}))
		s.wait(1500 * time.Millisecond)
		heal()
		put.FirstAttempt = true
		s.must(s.put(2, put))
		s.expectValueCount(s.replicas[0], 0, "after the late attempt")
	})
}
