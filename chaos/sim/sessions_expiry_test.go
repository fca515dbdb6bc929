package sim

import (
	"context"
	"testing"
	"time"

	"github.com/starling-kv/starling/chaos/sim/virtual"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/session"
	"github.com/starling-kv/starling/kv"
)

// sceneTTL is long enough for the replicas to settle a write before it expires.
const sceneTTL = 4 * session.Interval

func (s *sessionScene) putWithTTL(ttl time.Duration, overwrite bool) {
	s.t.Helper()
	s.runStep("put", func(ctx context.Context) error {
		_, err := s.a.process.Coordinator().Put(ctx, coordinator.Put{Key: questionKey, Value: []byte("v"), TTL: ttl, Overwrite: overwrite})
		return err
	})
}

func (s *sessionScene) applyOp(op coordinator.Op) {
	s.t.Helper()
	s.runStep("mutate", func(ctx context.Context) error {
		_, err := s.a.process.Coordinator().Mutate(ctx, coordinator.Mutation{Key: questionKey, Ops: []coordinator.Op{op}})
		return err
	})
}

func (s *sessionScene) expireAfter(ttl time.Duration) {
	s.t.Helper()
	s.applyOp(coordinator.Op{Verb: coordinator.VerbExpire, Ends: time.Now().Add(ttl).UnixMilli()})
}

// countValues reads questionKey at the replica c.
func (s *sessionScene) countValues(u *sessionUser) (count int, err error) {
	g := s.read
	g.Key = questionKey
	err = s.callAs(u, s.c, &g.Options, func(ctx context.Context) error {
		got, err := s.c.process.Coordinator().Get(ctx, g)
		count = len(got.Values)
		return err
	})
	return count, err
}

// A quorum extends a TTL while one replica is cut off. That replica must not report the old expiry to a session.
func TestSessionSeesNoFalseExpiry(t *testing.T) {
	put := func(s *sessionScene) { s.putWithTTL(sceneTTL, false) }
	extend := func(s *sessionScene) { s.expireAfter(time.Hour) }
	add := coordinator.Op{Verb: coordinator.VerbAdd, Amount: kv.Number{Whole: 1}}
	for name, c := range map[string]struct{ create, extend func(*sessionScene) }{
		"value":     {put, extend},
		"overwrite": {put, func(s *sessionScene) { s.putWithTTL(time.Hour, true) }},
		"sibling":   {func(s *sessionScene) { put(s); s.putWithTTL(0, false) }, extend},
		"counter":   {func(s *sessionScene) { s.applyOp(add); s.expireAfter(sceneTTL) }, extend},
	} {
		playSessionScene(t, 3, func(s *sessionScene) {
			var ann sessionUser
			c.create(s)
			s.w.wait(sceneTTL - 2*time.Second)
			s.cutLinks(s.c, s.a, s.b)
			want, err := s.countValues(&ann)
			if err != nil || want == 0 {
				s.t.Fatalf("%s: before the expiry, the replica shows %d values: %v", name, want, err)
			}
			c.extend(s)
			s.w.wait(2500 * time.Millisecond)
			if got, err := s.countValues(&ann); err == nil && got != want {
				s.t.Errorf("%s: the session sees %d of %d values, although none has expired", name, got, want)
			}
		})
	}
}

func TestOneReplicaReportsAnOldExpiry(t *testing.T) {
	playSessionScene(t, 3, func(s *sessionScene) {
		s.putWithTTL(time.Second, false)
		s.w.wait(sceneTTL)
		s.cutLinks(s.c, s.a, s.b)
		if got, err := s.countValues(new(sessionUser)); err != nil || got != 0 {
			s.t.Errorf("got %d values and the error %v, want neither", got, err)
		}
	})
}

// A replica replies before a TTL is extended, and its reply arrives after the old expiry.
func TestSlowReplyShowsNoFalseExpiry(t *testing.T) {
	for _, noToken := range []bool{false, true} {
		playSessionScene(t, 3, func(s *sessionScene) {
			s.noToken, s.read.R, s.read.Monotonic = noToken, quorum.Quorum, noToken
			s.putWithTTL(2*time.Second, false)
			s.w.wait(1400 * time.Millisecond)
			resume := s.w.net.Stall(virtual.Link{From: s.a.id, To: s.c.id}, virtual.Link{From: s.b.id, To: s.c.id})
			s.w.sched.Schedule(s.w.sched.Now()+800*time.Millisecond, "resume", resume)
			s.w.sched.Schedule(s.w.sched.Now()+350*time.Millisecond, "extend", func() {
				s.w.requests.Go(func() {
					p := coordinator.Put{Key: questionKey, Value: []byte("v"), TTL: time.Hour}
					if _, err := s.a.process.Coordinator().Put(context.Background(), p); err != nil {
						s.t.Error(err)
					}
				})
			})
			if got, err := s.countValues(new(sessionUser)); err != nil || got == 0 {
				s.t.Errorf("got %d values and the error %v, although the key always had a value", got, err)
			}
		})
	}
}
