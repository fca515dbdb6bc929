package sim

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/core"
)

// renewalScene has a key with one replica in each of three zones, and two fallback nodes. Only the last replica
// receives the renewal of the key's expiry, and the first coordinates a write after the old expiry time.
type renewalScene struct {
	*world

	t        *testing.T
	subject  kv.Key
	replicas []*machine
}

const renewalTTL = 5 * time.Second

func playRenewalScene(t *testing.T, change bucket.Change, play func(*renewalScene)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(plan.Plan{Seed: 1, Nodes: 5, Zones: 3, Keys: 1, Length: time.Second, Repairs: core.RepairOptions{Exchange: time.Hour}})
		w.start()
		defer w.stop()
		s := &renewalScene{world: w, t: t, subject: kv.Key{Bucket: "sessions", Name: "ann"}}
		s.replicas = w.ownersOf(s.subject, 3)
		s.must(w.callCoordinator(s.replicas[0], func(ctx context.Context, _ *coordinator.Coordinator) error {
			_, err := s.replicas[0].process.PutBucket(ctx, s.subject.Bucket, change)
			return err
		}))
		play(s)
	})
}

func (s *renewalScene) must(err error) {
	s.t.Helper()
	if err != nil {
		s.t.Fatal(err)
	}
}

func (s *renewalScene) mutate(replica int, w quorum.Count, ops ...coordinator.Op) error {
	return s.callCoordinator(s.replicas[replica], func(ctx context.Context, c *coordinator.Coordinator) error {
		_, err := c.Mutate(ctx, coordinator.Mutation{Options: coordinator.Options{W: w}, Key: s.subject, Ops: ops})
		return err
	})
}

func (s *renewalScene) put(replica int, p coordinator.Put) error {
	return s.putThrough(s.replicas[replica], p)
}

func (s *renewalScene) putThrough(m *machine, p coordinator.Put) error {
	p.Key = s.subject
	return s.callCoordinator(m, func(ctx context.Context, c *coordinator.Coordinator) error {
		_, err := c.Put(ctx, p)
		return err
	})
}

func (s *renewalScene) isolate(replica int) (heal func()) {
	return s.injectFault(plan.Fault{Kind: plan.Isolate, Node: s.replicas[replica].index, For: healTimeout})
}

// renewAtLastReplica sets a counter to 100 with an expiry, removes the expiry at an isolated replica, and waits until
// the other replicas take the key for expired.
func (s *renewalScene) renewAtLastReplica(counter kv.Item) (heal func()) {
	s.t.Helper()
	expire := coordinator.Op{Verb: coordinator.VerbExpire, Ends: time.Now().Add(renewalTTL).UnixMilli()}
	s.must(s.mutate(0, quorum.All, addTo(counter, 100), expire))
	heal = s.isolate(2)
	s.must(s.mutate(2, quorum.LocalQuorum, coordinator.Op{Verb: coordinator.VerbExpire}))
	s.wait(2 * renewalTTL)
	return heal
}

func (s *renewalScene) expectCounter(counter kv.Item, want string) {
	s.t.Helper()
	s.wait(5 * time.Second)
	s.must(s.callCoordinator(s.replicas[0], func(ctx context.Context, c *coordinator.Coordinator) error {
		q := coordinator.Query{Options: coordinator.Options{R: quorum.All}, Key: s.subject, Items: []kv.Item{hashField(0)}}
		got, err := c.Query(ctx, q)
		entry := got.Own
		if err == nil && counter.Kind != 0 {
			entry = got.Items[0]
		}
		if string(entry.Data) != want {
			s.t.Errorf("the counter in the %v is %q, want %s", counter.Kind, entry.Data, want)
		}
		return err
	}))
}

func addTo(counter kv.Item, amount int64) coordinator.Op {
	return coordinator.Op{Verb: coordinator.VerbAdd, Item: counter, Amount: kv.Number{Whole: amount}}
}

// TestIncrementMissesRenewal increments a counter that seems to have expired, while the replica with its renewal is
// unreachable. The request or its bucket has a w with which that replica alone could acknowledge the renewal.
func TestIncrementMissesRenewal(t *testing.T) {
	for _, c := range []struct {
		bucket  string
		request quorum.Count
	}{{"", quorum.LocalQuorum}, {"", quorum.One}, {"local_quorum", quorum.Quorum}, {"1", quorum.Quorum}} {
		for _, counter := range []kv.Item{{}, hashField(0)} {
			playRenewalScene(t, bucket.Change{Policy: bucket.LWW, Properties: bucket.Properties{W: c.bucket}}, func(s *renewalScene) {
				heal := s.renewAtLastReplica(counter)
				err := s.mutate(0, c.request, addTo(counter, 3))
				if e, ok := errors.AsType[*kv.Error](err); !ok || e.Outcome != kv.NotApplied {
					s.t.Errorf("w=%v in a bucket with w=%q: got %v, want a refusal", c.request, c.bucket, err)
				}
				s.must(s.mutate(0, c.request, addTo(hashField(1), 1))) // a new field discards nothing
				heal()
				s.expectCounter(counter, "100")
			})
		}
	}
}

// TestPutMissesRenewal writes the value of a key that seems to have expired. The write succeeds, and spares the items.
func TestPutMissesRenewal(t *testing.T) {
	for _, o := range []coordinator.Options{{W: quorum.One}, {W: quorum.LocalQuorum}, {Sloppy: true}} {
		playRenewalScene(t, bucket.Change{Policy: bucket.LWW}, func(s *renewalScene) {
			heal := s.renewAtLastReplica(hashField(0))
			s.must(s.put(0, coordinator.Put{Options: o, Value: []byte("new")}))
			heal()
			s.expectCounter(hashField(0), "100")
		})
	}
}

// TestMutationMissesNewerValue replaces a value with a TTL at an isolated replica. The old TTL must not remove the new
// value, even though nothing tells the other replicas that a client has used w=1.
func TestMutationMissesNewerValue(t *testing.T) {
	playRenewalScene(t, bucket.Change{Policy: bucket.LWW}, func(s *renewalScene) {
		s.must(s.put(0, coordinator.Put{Options: coordinator.Options{W: quorum.All}, Value: []byte("7"), TTL: renewalTTL}))
		heal := s.isolate(2)
		s.must(s.put(2, coordinator.Put{Options: coordinator.Options{W: quorum.One}, Value: []byte("100")}))
		s.wait(2 * renewalTTL)
		s.must(s.mutate(0, quorum.Quorum, addTo(kv.Item{}, 3)))
		heal()
		s.expectCounter(kv.Item{}, "103")
	})
}

// TestExpiredValueIsReplacedInOneZone checks that a zone outage does not block a mutation that replaces an expired value.
func TestExpiredValueIsReplacedInOneZone(t *testing.T) {
	playRenewalScene(t, bucket.Change{Policy: bucket.LWW}, func(s *renewalScene) {
		s.must(s.put(0, coordinator.Put{Options: coordinator.Options{W: quorum.All}, Value: []byte("7"), TTL: renewalTTL}))
		heal := s.isolate(0)
		s.wait(2 * renewalTTL)
		s.must(s.mutate(0, quorum.LocalQuorum, coordinator.Op{Verb: coordinator.VerbSet, Value: []byte("8")}))
		heal()
		s.expectCounter(kv.Item{}, "8")
	})
}

// TestLockInTwoZones asks for a lock in two zones that cannot reach each other, and have one replica each.
func TestLockInTwoZones(t *testing.T) {
	playRenewalScene(t, bucket.Change{Policy: bucket.LWW, Properties: bucket.Properties{N: 2}}, func(s *renewalScene) {
		for replica := range 2 { // lets each node learn that all members support mutations
			s.must(s.mutate(replica, quorum.All, addTo(hashField(0), 1)))
		}
		s.isolate(0)
		lock := coordinator.Op{Verb: coordinator.VerbSet, Value: []byte("mine"), Exclusive: true}
		if s.mutate(0, quorum.LocalQuorum, lock) == nil && s.mutate(1, quorum.LocalQuorum, lock) == nil {
			s.t.Error("the lock has two holders")
		}
	})
}
