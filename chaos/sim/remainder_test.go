package sim

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

// The scenes in this file delete the value of a key that expires. Its last replica coordinates the delete.

func (s *overwriteScene) setField(i int) {
	s.t.Helper()
	s.must(s.mutate(0, quorum.Quorum, coordinator.Op{Verb: coordinator.VerbSet, Item: hashField(i), Value: []byte("v")}))
}

func (s *overwriteScene) expectField(want bool) {
	s.t.Helper()
	s.must(s.callCoordinator(s.replicas[0], func(ctx context.Context, c *coordinator.Coordinator) error {
		got, err := c.Query(ctx, coordinator.Query{Key: s.subject, Items: []kv.Item{hashField(0)}})
		if err == nil && got.Items[0].Exists != want {
			s.t.Errorf("the field exists: %v, want %v", !want, want)
		}
		return err
	}))
}

// runBesideRelease08 calls do while the replicas believe that one of them runs release 0.8. The TTL of a value that do writes
// thus applies to the whole key.
func (s *renewalScene) runBesideRelease08(do func()) {
	announce := func(n release.Number) {
		for i, m := range s.replicas {
			m.process.NoteRelease(transport.Hello{Node: s.replicas[(i+1)%len(s.replicas)].id, Release: n})
		}
	}
	announce(release.V08)
	defer announce(release.Current)
	do()
}

// putExpiring stores a number on all replicas, with a TTL of release 0.8 or with an expiry of the whole key.
func (s *overwriteScene) putExpiring(isExplicit bool) {
	s.t.Helper()
	ops := []coordinator.Op{{Verb: coordinator.VerbSet, Value: []byte("7"), Ends: time.Now().Add(renewalTTL).UnixMilli()}}
	if isExplicit {
		ops = append(ops, coordinator.Op{Verb: coordinator.VerbExpire, Ends: ops[0].Ends})
		ops[0].Ends = 0
	}
	s.runBesideRelease08(func() { s.must(s.mutate(0, quorum.All, ops...)) })
	s.wait(stepGap)
}

// deleteValue deletes the key's value in the named way, and returns the collections that the reply reports.
func (s *overwriteScene) deleteValue(way string, o coordinator.Options) (left []kv.ItemKind) {
	s.t.Helper()
	s.must(s.callCoordinator(s.replicas[2], func(ctx context.Context, c *coordinator.Coordinator) error {
		got, err := c.Get(ctx, coordinator.Get{Key: s.subject, Options: coordinator.Options{R: quorum.One}})
		p := coordinator.Put{Options: o, Key: s.subject, Tombstone: true, WriteID: s.newID(0), FirstAttempt: true}
		switch {
		case err != nil:
			return err
		case way == "counter":
			_, err = c.Clear(ctx, coordinator.Mutation{Options: o, Key: s.subject, WriteID: p.WriteID, FirstAttempt: true}, 0)
			return err
		case way == "context":
			p.Token = got.Token
		case way == "condition":
			p.Condition.IfMatch = []uint64{got.ETag}
		default:
			p.Overwrite = true
		}
		done, err := c.Put(ctx, p)
		left = done.Kinds
		return err
	}))
	return left
}

func forEachDelete(t *testing.T, play func(s *overwriteScene, way string, isExplicit bool, o coordinator.Options)) {
	t.Helper()
	for _, policy := range []bucket.Policy{bucket.Siblings, bucket.LWW} {
		for _, way := range []string{"overwrite", "context", "condition", "counter"} {
			for name, c := range map[string]struct {
				isExplicit bool
				options    coordinator.Options
			}{
				"value's TTL":  {},
				"key's expiry": {isExplicit: true},
				"w=1":          {true, coordinator.Options{W: quorum.One}},
				"local_quorum": {true, coordinator.Options{W: quorum.LocalQuorum}},
				"sloppy":       {true, coordinator.Options{Sloppy: way != "counter"}},
			} {
				t.Run(fmt.Sprint(policy, ",", way, ",", name), func(t *testing.T) {
					playOverwriteScene(t, policy, func(s *overwriteScene) { play(s, way, c.isExplicit, c.options) })
				})
			}
		}
	}
}

// TestDeleteKeepsExpiryOfItems has a coordinator that has missed the key's only item.
func TestDeleteKeepsExpiryOfItems(t *testing.T) {
	forEachDelete(t, func(s *overwriteScene, way string, isExplicit bool, o coordinator.Options) {
		s.putExpiring(isExplicit)
		heal := s.missWrites()
		s.setField(0)
		if left := s.deleteValue(way, o); way != "counter" && !slices.Equal(left, []kv.ItemKind{kv.ItemHash}) {
			s.t.Errorf("the reply reports the collections %v, want the hash", left)
		}
		heal()
		s.expectField(true)
		s.wait(renewalTTL)
		s.expectField(false)
		s.setField(1) // makes the expiry final
		s.expectField(false)
	})
}

// TestDeletedKeyHasNoExpiry deletes a key whose only item was removed, and writes it again without reading it.
func TestDeletedKeyHasNoExpiry(t *testing.T) {
	forEachDelete(t, func(s *overwriteScene, way string, isExplicit bool, o coordinator.Options) {
		s.setField(0)
		s.putExpiring(isExplicit)
		heal := s.missWrites()
		s.must(s.mutate(0, quorum.Quorum, coordinator.Op{Verb: coordinator.VerbRemove, Item: hashField(0)}))
		if left := s.deleteValue(way, o); len(left) > 0 {
			s.t.Errorf("the reply reports the collections %v, want none", left)
		}
		heal()
		s.wait(stepGap)
		s.setField(0)
		s.wait(2 * renewalTTL)
		s.expectField(true)
	})
}

func TestLoneDeleteKeepsExpiry(t *testing.T) {
	for _, way := range []string{"overwrite", "context", "counter"} {
		playAlone(t, func(s *overwriteScene, w quorum.Count) {
			s.putExpiring(true)
			heal := s.isolate(2)
			s.setField(0)
			s.deleteValue(way, coordinator.Options{W: w})
			heal()
			s.wait(time.Minute)
			s.expectField(false)
		})
	}
}

// TestDeleteRevivesNoItem deletes a value whose TTL has already hidden the key's items. A sloppy write cannot record that expiry.
func TestDeleteRevivesNoItem(t *testing.T) {
	playOverwriteScene(t, bucket.Siblings, func(s *overwriteScene) {
		s.setField(0)
		s.putExpiring(false)
		s.wait(2 * renewalTTL)
		p := overwriteWith()
		p.Sloppy = true
		s.must(s.put(2, p))
		s.expectField(false)
	})
}

// TestLateCleanupKeepsExpiry delivers the second step of a removal of the last item after another item has been added.
func TestLateCleanupKeepsExpiry(t *testing.T) {
	playOverwriteScene(t, bucket.Siblings, func(s *overwriteScene) {
		heal := s.missWrites()
		s.setField(0)
		s.must(s.mutate(0, quorum.Quorum, coordinator.Op{Verb: coordinator.VerbExpire, Ends: time.Now().Add(renewalTTL).UnixMilli()}))
		s.must(s.mutate(2, quorum.Quorum, coordinator.Op{Verb: coordinator.VerbSettle}))
		heal()
		s.wait(2 * renewalTTL)
		s.expectField(false)
	})
}
