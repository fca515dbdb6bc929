package sim

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/chaos/sim/virtual"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// The scenes in this file strand an attempt on a replica that is cut off, while the others forget its write ID.

// strand stores the first attempt at a put on the last replica only, and returns its retry.
func (s *overwriteScene) strand() (retry coordinator.Put, heal func()) {
	s.t.Helper()
	s.must(s.put(2, coordinator.Put{Tombstone: true, Overwrite: true, Options: coordinator.Options{W: coordinator.All}}))
	heal = s.isolate(2)
	p := coordinator.Put{Value: []byte("stranded"), WriteID: s.newID(0), FirstAttempt: true}
	if s.put(2, p) == nil || len(s.readLocally(2).Values) != 1 {
		s.t.Fatal("the attempt is not stranded")
	}
	p.FirstAttempt = false
	return p, heal
}

// readLocally reads the key with r=1 at a replica.
func (s *overwriteScene) readLocally(at int) (got coordinator.GetResult) {
	s.t.Helper()
	s.must(s.callCoordinator(s.replicas[at], func(ctx context.Context, c *coordinator.Coordinator) (err error) {
		got, err = c.Get(ctx, coordinator.Get{Key: s.subject, Options: coordinator.Options{R: coordinator.One}})
		return err
	}))
	return got
}

func (s *overwriteScene) putUnnumbered(at int) error {
	s.wait(time.Millisecond)
	return s.put(at, coordinator.Put{Value: []byte("newer"), Overwrite: true, WriteID: s.newID(0)})
}

func (s *overwriteScene) countMarkers(at int) (n int) {
	for _, d := range s.readLocally(at).Token.Floor {
		if d.IsMarker() {
			n++
		}
	}
	return n
}

// TestFullPinsRefuseRetries fills a key's pins while a replica is away. Only retries fail, and only until it is back.
func TestFullPinsRefuseRetries(t *testing.T) {
	playOverwriteScene(t, bucket.Siblings, func(s *overwriteScene) {
		retry, heal := s.strand()
		s.must(s.put(0, retry))
		for range kv.MaxPins - 1 {
			s.must(s.putUnnumbered(0))
		}
		e, ok := errors.AsType[*kv.Error](s.putUnnumbered(0))
		if !ok || e.Outcome != kv.NotApplied || !strings.Contains(e.Message, "X-Starling-Attempt") {
			t.Errorf("a retry beyond the limit got %v", e)
		}
		s.must(s.put(0, coordinator.Put{Value: []byte("first"), Overwrite: true, WriteID: s.newID(0), FirstAttempt: true}))
		heal()
		s.wait(time.Minute)
		s.expectValues("first")
		for i := range 200 {
			s.must(s.putUnnumbered(i % 3))
		}
		for at := range s.replicas {
			if n := s.countMarkers(at); n > 64 {
				t.Errorf("replica %d still has %d markers", at, n)
			}
		}
	})
}

// TestOldContextReplacesRetry deletes a value on the replica that has stranded it, with a context from before its retry.
func TestOldContextReplacesRetry(t *testing.T) {
	playOverwriteScene(t, bucket.Siblings, func(s *overwriteScene) {
		retry, heal := s.strand()
		token := s.readLocally(2).Token
		s.must(s.put(0, retry))
		s.wait(message.WriteIDMemory + time.Second)
		resume := []func(){s.stall(0, 2), s.stall(1, 2)}
		heal()
		s.wait(10 * time.Second)
		s.beginPut(s.replicas[2], coordinator.Put{
			Tombstone: true, Token: vclock.Token{Seen: token.Seen, Attempts: token.Attempts}, WriteID: s.newID(0), FirstAttempt: true,
		})
		resume[0]()
		resume[1]()
		s.wait(time.Minute)
		s.expectValues()
	})
}

// TestForwardedRetryIsStranded makes one replica so slow that the forwarding node also tries a second one, whose messages to the
// others are lost. The first attempt then succeeds.
func TestForwardedRetryIsStranded(t *testing.T) {
	for _, pair := range [][2]int{{0, 1}, {0, 2}, {1, 0}, {1, 2}, {2, 0}, {2, 1}} { // the order of the candidates depends on their latency
		playOverwriteScene(t, bucket.Siblings, func(s *overwriteScene) {
			slow, cut, forwarder := s.replicas[pair[0]], s.replicas[pair[1]], s.findForwarder()
			var links []virtual.Link
			for _, m := range s.replicas {
				if m != cut {
					links = append(links, virtual.Link{From: cut.id, To: m.id}, virtual.Link{From: m.id, To: cut.id})
				}
			}
			s.must(s.put(pair[1], coordinator.Put{Tombstone: true, Overwrite: true, Options: coordinator.Options{W: coordinator.All}}))
			heal := s.net.Cut(links...)
			s.net.Pause(slow.id, 600*time.Millisecond)
			if s.putThrough(forwarder, coordinator.Put{Value: []byte("stranded"), WriteID: s.newID(0), FirstAttempt: true}) != nil {
				return
			}
			for range kv.MaxIDs + 1 {
				s.wait(time.Millisecond)
				s.must(s.put(pair[0], coordinator.Put{Value: []byte("newer"), Overwrite: true, WriteID: s.newID(0), FirstAttempt: true}))
			}
			heal()
			s.wait(time.Minute)
			s.expectValues("newer")
		})
	}
}
