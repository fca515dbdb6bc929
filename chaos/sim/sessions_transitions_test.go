package sim

import (
	"context"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/internal/session"
	"github.com/starling-kv/starling/internal/tablesync"
	"github.com/starling-kv/starling/kv"
)

// A removed node may keep running. The removal must not finish while that node serves sessions by itself, because the
// clocks of the new replicas may be behind its marks.
func TestRemovalOutwaitsMarks(t *testing.T) {
	playSessionScene(t, 4, func(s *sessionScene) {
		s.cutLinks(s.c, without(s.w.machines, s.c)...)
		s.mustRead(new(sessionUser), s.c, questionKey)
		s.completeChange(s.a, rebalance.KindRemove, s.c)
		if s.tryRead(new(sessionUser), s.c, questionKey) == nil {
			s.t.Error("the removed node still serves sessions")
		}
	})
}

// enableHomesExceptAtC makes the bucket linearizable. The replica c learns of that only in the next periodic sync.
func (s *sessionScene) enableHomesExceptAtC() {
	s.t.Helper()
	type update = tablesync.Message[bucket.Table]
	for _, m := range without(s.w.machines, s.c) {
		s.runStep("enable homes at "+m.name, func(context.Context) error {
			receiver, _ := m.process.BucketAdmin().(interface {
				Told(u update) (update, error)
			})
			_, err := receiver.Told(update{Table: m.process.Buckets().EnableHomes(questionKey.Bucket)})
			return err
		})
	}
}

// writeAndReadAtC writes through a home while c is cut off. A read at c may then fail, but must not miss the write.
func (s *sessionScene) writeAndReadAtC() {
	s.t.Helper()
	var ann sessionUser
	s.cutLinks(s.c, without(s.w.machines, s.c)...)
	s.mustWrite(&ann, s.others[0], questionKey)
	if b, _ := s.c.process.Buckets().Get(questionKey.Bucket); b.HasHomes {
		s.t.Fatal("the replica has learned of the homes too early")
	}
	_ = s.tryRead(&ann, s.c, questionKey)
}

func TestWriteAtAHomePassesEarlierMarks(t *testing.T) {
	playSessionScene(t, 4, func(s *sessionScene) {
		s.b.advanceClock(20 * time.Second)
		s.w.wait(session.Interval + time.Second)
		s.enableHomesExceptAtC()
		s.writeAndReadAtC()
	})
}

// The home cannot adopt a clock that is two minutes ahead, so the cut-off replica holds a mark that is later than the home's tokens.
// Either the switch must wait for that replica, or the replica must not serve the bucket by itself.
func TestSwitchToHomesNeedsNoClocks(t *testing.T) {
	for _, name := range []string{questionKey.Bucket, "redis-0~one"} {
		playSessionScene(t, 3, func(s *sessionScene) {
			var ann sessionUser
			key := kv.Key{Bucket: name, Name: questionKey.Name}
			replicas, _ := s.w.splitByOwnership(key)
			home, fast, unaware := replicas[0], replicas[1], replicas[2]
			fast.advanceClock(55 * time.Second)
			fast.process.Clock().Adopt(fast.process.Clock().Now() + kv.Instant((55 * time.Second).Milliseconds()))
			s.w.wait(session.Interval + time.Second)
			s.cutLinks(unaware, home, fast)
			_ = s.w.runCall("turn homes on", func(ctx context.Context) error {
				ctx, cancel := context.WithTimeout(ctx, time.Second)
				defer cancel()
				_, err := home.process.PutBucket(ctx, name, bucket.Change{Home: true})
				return err
			})
			if b, _ := home.process.Buckets().Get(name); b.HasHomes != (name != questionKey.Bucket) {
				s.t.Fatalf("bucket %s: HasHomes is %t while a member is cut off", name, b.HasHomes)
			}
			s.mustWrite(&ann, home, key)
			_ = s.tryRead(&ann, unaware, key) // may fail, but must not miss the write
		})
	}
}

func TestReplicaUnawareOfHomesGetsNoMarks(t *testing.T) {
	playSessionScene(t, 4, func(s *sessionScene) {
		s.enableHomesExceptAtC()
		reconnect := s.cutLinks(s.c, s.a)
		s.mustRead(new(sessionUser), s.a, questionKey) // the home begins its term before the clock jumps
		s.w.wait(100 * time.Millisecond)
		reconnect()
		s.b.advanceClock(20 * time.Second)
		s.w.wait(session.Interval + time.Second)
		s.writeAndReadAtC()
	})
}

// A new home spreads a write that only it had. The write's timestamp is older than the marks of the replica that lacks it.
func TestReadAtAHomePassesEarlierMarks(t *testing.T) {
	playSessionScene(t, 3, func(s *sessionScene) {
		var bob sessionUser
		reconnect := s.strandWrite()
		s.w.wait(session.Interval + time.Second)
		s.cutLinks(s.c, s.a, s.b)
		reconnect()
		s.enableHomesExceptAtC()
		s.mustRead(&bob, s.a, questionKey)
		_ = s.tryRead(&bob, s.c, questionKey) // may fail, but must not go back
	})
}

func TestNodeUnawareOfHomesReadsAtTheHome(t *testing.T) {
	playSessionScene(t, 3, func(s *sessionScene) {
		s.enableHomesExceptAtC()
		s.read.R = quorum.Quorum
		if s.mustRead(new(sessionUser), s.c, questionKey); s.a.process.Coordinator().Stats().Homes == 0 {
			s.t.Error("the session has bypassed the home")
		}
	})
}
