package sim

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/collections"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
)

// The scenes in this file send first attempts to a key that has had more writes than it remembers ids.

func (s *overwriteScene) forgetIDs() {
	s.t.Helper()
	for range kv.MaxIDs + 1 {
		s.wait(time.Millisecond)
		s.must(s.put(0, coordinator.Put{Value: []byte("newer"), Overwrite: true, WriteID: s.newID(0), FirstAttempt: true}))
	}
}

func listRemovals() []coordinator.Put {
	return []coordinator.Put{overwriteWith(), {Ops: []coordinator.Op{{Verb: coordinator.VerbRemove}}}}
}

// TestForgottenRetryIsNotRepeated delivers the first attempt to a replica that has seen all writes, and to one that has seen none.
func TestForgottenRetryIsNotRepeated(t *testing.T) {
	trials.SkipUnlessSlow(t)
	set := coordinator.Put{Ops: []coordinator.Op{{Verb: coordinator.VerbSet, Value: []byte("7")}}}
	// A retry with a majority leaves a pin, and one without leaves a marker.
	for policy, w := range map[bucket.Policy]quorum.Count{bucket.Siblings: quorum.Quorum, bucket.LWW: quorum.One} {
		for i, p := range append(listRemovals(), overwriteWith("7"), coordinator.Put{Value: []byte("7")}, set) {
			t.Run(fmt.Sprint(policy, i), func(t *testing.T) {
				playOverwriteScene(t, policy, func(s *overwriteScene) {
					heal := s.isolate(2)
					p.WriteID, p.W = s.newID(0), w
					s.must(s.put(0, p))
					s.forgetIDs()
					s.wait(time.Second)
					p.FirstAttempt, p.W = true, quorum.Quorum
					if s.put(2, p) == nil {
						t.Error("the isolated replica has acknowledged the write")
					}
					s.missWrites()
					heal()
					s.expectRefusedID(s.put(2, p))
					s.expectRefusedID(s.put(0, p))
					s.expectValues("newer")
				})
			})
		}
	}
}

// TestFirstAttemptAfterHomesAreTurnedOn has its retry applied while the bucket is leaderless.
func TestFirstAttemptAfterHomesAreTurnedOn(t *testing.T) {
	field := hashField(0)
	for _, ops := range [][]coordinator.Op{{addTo(field, 1)}, {{Verb: coordinator.VerbRemove, Item: field}}, nil} {
		playOverwriteScene(t, bucket.LWW, func(s *overwriteScene) {
			m := coordinator.Mutation{Key: s.subject, Ops: ops, WriteID: s.newID(0)}
			send := func(ctx context.Context, c *coordinator.Coordinator) (err error) {
				if ops == nil {
					_, err = collections.Store{Sampler: coordinator.Sampler{Coordinator: c}}.Clear(ctx, m, field.Kind)
				} else {
					_, err = c.Mutate(ctx, m)
				}
				return err
			}
			s.must(s.callCoordinator(s.replicas[0], send))
			s.must(s.mutate(0, quorum.Quorum, coordinator.Op{Verb: coordinator.VerbSet, Item: field, Value: []byte("5")}))
			s.must(s.callCoordinator(s.replicas[0], func(ctx context.Context, _ *coordinator.Coordinator) error {
				_, err := s.replicas[0].process.PutBucket(ctx, s.subject.Bucket, bucket.Change{KeepPolicy: true, Home: true})
				return err
			}))
			m.FirstAttempt = true
			s.expectRefusedID(s.callCoordinator(s.replicas[0], send))
			s.expectCounter(field, "5")
		})
	}
}

func TestSlowClockIncrementsBesideRetries(t *testing.T) {
	playOverwriteScene(t, bucket.LWW, func(s *overwriteScene) {
		s.forgetIDs()
		s.must(s.put(0, coordinator.Put{Value: []byte("5"), Overwrite: true, WriteID: s.newID(0)}))
		s.must(s.put(0, coordinator.Put{Ops: []coordinator.Op{addTo(kv.Item{}, 1)}, WriteID: s.newID(-time.Minute), FirstAttempt: true}))
		s.expectValues("6")
	})
}

// TestSlowClockOverwritesBusyKey has only a retry that is older than the write, so the write cannot be late.
func TestSlowClockOverwritesBusyKey(t *testing.T) {
	trials.SkipUnlessSlow(t)
	play := func(s *overwriteScene, p coordinator.Put, want []string) {
		s.must(s.put(0, coordinator.Put{Value: []byte("retried"), WriteID: s.newID(-time.Minute)}))
		s.forgetIDs()
		p.WriteID, p.FirstAttempt = s.newID(-10*time.Second), true
		s.must(s.put(0, p))
		s.expectValues(want...)
	}
	forEachOverwrite(t, play)
	playOverwriteScene(t, bucket.LWW, func(s *overwriteScene) { play(s, listRemovals()[1], nil) })
}

// TestFastClockLeavesKeyWritable fills a key's ids with future ones. The retry among them must stop only its own first attempt.
func TestFastClockLeavesKeyWritable(t *testing.T) {
	for _, hasHomes := range []bool{false, true} {
		playRenewalScene(t, bucket.Change{Policy: bucket.LWW, Home: hasHomes}, func(r *renewalScene) {
			s := &overwriteScene{renewalScene: r}
			s.wait(stepGap)
			retried := coordinator.Put{Value: []byte("retried"), WriteID: s.newID(time.Minute)}
			s.must(s.put(0, retried))
			for range kv.MaxIDs + 1 {
				s.wait(time.Millisecond)
				s.must(s.put(0, coordinator.Put{Value: []byte("fast"), WriteID: s.newID(time.Minute), FirstAttempt: true}))
			}
			s.must(s.put(0, coordinator.Put{Value: []byte("correct"), WriteID: s.newID(time.Second), FirstAttempt: true}))
			retried.FirstAttempt = true
			s.expectRefusedID(s.put(0, retried))
			s.wait(time.Minute)
			s.expectRefusedID(s.put(0, retried))
			s.expectValues("correct")
		})
	}
}
