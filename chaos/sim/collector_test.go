package sim

import (
	"context"
	"slices"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/kv"
)

// collectionCommands returns the Redis commands that add one element to a collection, and count its elements.
func collectionCommands(kind kv.ItemKind, key string) (add, count []string) {
	switch kind {
	case kv.ItemSet:
		return []string{"SADD", key, "a"}, []string{"SCARD", key}
	case kv.ItemHash:
		return []string{"HSET", key, "a", "1"}, []string{"HLEN", key}
	case kv.ItemZSet:
		return []string{"ZADD", key, "1", "a"}, []string{"ZCARD", key}
	case kv.ItemList:
		return []string{"RPUSH", key, "a"}, []string{"LLEN", key}
	case kv.ItemStream:
		return []string{"XADD", key, "*", "a", "1"}, []string{"XLEN", key}
	case kv.ItemReceipt:
	}
	return nil, nil
}

// mustCall runs a Redis command at a machine, and ends the test if it fails.
func (r *linearRun) mustCall(t *testing.T, m *machine, database int, args ...string) []string {
	t.Helper()
	reply, ok := r.callDirectly(m, database, args...)
	if !ok {
		t.Fatalf("%s at %s: %q", args[0], m.name, reply)
	}
	return reply
}

// TestCollectorSparesEveryKind removes the expiry of one collection of each kind, which leaves records that look
// like garbage. So many deleted keys share their Merkle leaf that the scan proposes those records before it has
// seen their items. The members must refuse.
func TestCollectorSparesEveryKind(t *testing.T) {
	trials.SkipUnlessSlow(t)
	synctest.Test(t, func(t *testing.T) {
		r := newLinearRun(1, LinearConfig{}, 3)
		r.start()
		defer r.stop()
		r.putBucket(wholeDB, true)
		home, kinds := r.owners[0], kv.CollectionKinds()
		var names []string
		for n := 0; len(names) < 17*reap.MaxItems; n++ {
			if key := (kv.Key{Bucket: r.databases[wholeDB], Name: strconv.Itoa(1e7 + n)}); key.Leaf() == 0 {
				names = append(names, key.Name)
			}
		}
		for i, kind := range kinds {
			add, _ := collectionCommands(kind, names[i])
			r.mustCall(t, home, wholeDB, add...)
			r.mustCall(t, home, wholeDB, "EXPIRE", names[i], "3600")
			r.mustCall(t, home, wholeDB, "PERSIST", names[i])
		}
		r.wait(plan.IDMemory)
		restart := r.startFault(plan.Kill, r.owners[2], nil, healTimeout) // holds up the collector until all keys are due
		for batch := range slices.Chunk(names[len(kinds):], 500) {
			set := []string{"MSET"}
			for _, name := range batch {
				set = append(set, name, "1")
			}
			r.mustCall(t, home, wholeDB, set...)
			r.mustCall(t, home, wholeDB, append([]string{"DEL"}, batch...)...)
		}
		r.wait(3 * time.Second)
		restart()
		for deadline := r.sched.Now() + healTimeout; len(r.recordDigestsOf(home)) > reap.MaxItems; r.wait(5 * time.Second) {
			if r.sched.Now() > deadline {
				t.Fatal("the tombstones were not collected")
			}
		}
		for i, kind := range kinds {
			_, count := collectionCommands(kind, names[i])
			if got := r.mustCall(t, home, wholeDB, count...); !slices.Equal(got, []string{"1"}) {
				t.Errorf("the %v has %q elements, want 1", kind, got)
			}
		}
	})
}

// A replica has missed a delete, and learns a round's number before the round's request reaches it. It sends the deleted
// value under that number, and only then receives the tombstone. If it confirmed the round, nothing would reject that message.
func TestRoundNumberArrivesBeforeItsRound(t *testing.T) {
	playNarrowScene(t, func(s narrowScene) {
		reaper, peer, slow := s.replicas[0], s.replicas[1], s.replicas[2]
		s.deleteAndCollect() // the first round reserves numbers, which would wait for the slow replica
		s.overwriteKey(reaper, s.key, "deleted")
		previous := peer.process.Replica().ReapNumber(s.partition)
		resume := s.w.net.Stall(linksBetween(slow, reaper, peer)...)
		s.runStep("delete", func(ctx context.Context) error {
			_, err := reaper.process.Coordinator().Put(ctx, coordinator.Put{Key: s.key, Tombstone: true, Overwrite: true})
			return err
		})
		s.runUntil("the peer has confirmed a round", func() bool { return peer.process.Replica().StoredReapNumber(s.partition) > previous })

		tombstone := s.copyRecord(peer, 3)
		s.runStep("learn the number", func(ctx context.Context) error { return slow.process.Replica().Raise(ctx, s.partition, tombstone.Reap) })
		value := s.copyRecord(slow, 3)
		if err := s.mergeCopy(slow, tombstone); err != nil {
			s.t.Fatal(err)
		}
		resume()
		// The message arrives right after the first removal, because the stalled delete can cause another round later.
		s.runUntil("the peer has removed its tombstone", func() bool { return !s.holdsCopy(peer) })
		if s.mergeCopy(peer, value) == nil {
			s.t.Fatal("the deleted value is back")
		}
		s.runUntil("the tombstone is garbage-collected", s.isGone)
	})
}
