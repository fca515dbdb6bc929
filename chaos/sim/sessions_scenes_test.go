package sim

import (
	"context"
	"errors"
	"strconv"
	"testing"
	"time"

	"github.com/starling-kv/starling/chaos/history"
	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/atomicbatch"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/internal/session"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/core"
	"github.com/starling-kv/starling/node/transport"
)

var questionKey, answerKey = plan.DefaultKey(0), plan.DefaultKey(1)

// sessionScene is a cluster in which a, b and c, the replicas of questionKey, can serve sessions by themselves.
type sessionScene struct {
	director

	a, b, c *machine
	others  []*machine
	checker history.Causality
	read    coordinator.Get // the options of all reads
	noToken bool
	want    history.Anomalies
}

func playSessionScene(t *testing.T, nodes int, play func(*sessionScene)) {
	t.Helper()
	p := plan.Plan{Nodes: nodes, Keys: 1, Repairs: core.RepairOptions{Exchange: time.Hour}}
	directPlan(t, p, func(t *testing.T, w *world, d director) {
		t.Helper()
		replicas, others := w.splitByOwnership(questionKey)
		s := &sessionScene{director: d, a: replicas[0], b: replicas[1], c: replicas[2], others: others}
		s.read.R = quorum.One
		w.wait(time.Second)
		s.mustRead(new(sessionUser), s.a, questionKey)
		w.wait(4 * session.Interval)
		play(s)
		if verdict, got := s.checker.Summarize(); got != s.want {
			t.Errorf("got %v, want %v: %q", got, s.want, verdict.Examples)
		}
	})
}

func (s *sessionScene) callAs(u *sessionUser, m *machine, o *coordinator.Options, do func(context.Context) error) error {
	if o.Timeout = time.Second; !s.noToken {
		o.Session = &message.Session{After: u.token}
		defer func() { u.token = o.Session.Token() }()
	}
	return s.w.runCall("request at "+m.name, do)
}

func (s *sessionScene) tryRead(u *sessionUser, m *machine, key kv.Key) error {
	g := s.read
	g.Key = key
	return s.callAs(u, m, &g.Options, func(ctx context.Context) error {
		got, err := m.process.Coordinator().Get(ctx, g)
		if err == nil {
			s.checker.CheckRead(&u.seen, m.name, key.Name, findLatestVersion(got))
		}
		return err
	})
}

func (s *sessionScene) tryWrite(u *sessionUser, m *machine, p coordinator.Put) error {
	version := s.checker.BeginWrite(&u.seen, p.Key.Name)
	p.Value = []byte(strconv.Itoa(version))
	return s.callAs(u, m, &p.Options, func(ctx context.Context) error {
		_, err := m.process.Coordinator().Put(ctx, p)
		if err == nil {
			u.seen.NoteWritten(p.Key.Name, version)
		}
		return err
	})
}

func (s *sessionScene) mustRead(u *sessionUser, m *machine, key kv.Key) {
	s.t.Helper()
	s.expectCode(s.tryRead(u, m, key), "")
}

func (s *sessionScene) mustWrite(u *sessionUser, m *machine, key kv.Key) {
	s.t.Helper()
	s.expectCode(s.tryWrite(u, m, coordinator.Put{Key: key}), "")
}

// expectCode ends the test unless err has the code. The empty code stands for success.
func (s *sessionScene) expectCode(err error, want kv.Code) {
	s.t.Helper()
	if e, ok := errors.AsType[*kv.Error](err); (err == nil) != (want == "") || (ok && e.Code != want) {
		s.t.Fatalf("got %v, want the code %q", err, want)
	}
}

func (s *sessionScene) expectToken(u *sessionUser, least kv.HLC, what string) {
	s.t.Helper()
	if u.token < least {
		s.t.Errorf("the token is %v before %s", least.Time().Sub(u.token.Time()), what)
	}
}

func (s *sessionScene) cutLinks(m *machine, others ...*machine) (reconnect func()) {
	return s.w.net.Cut(linksBetween(m, others...)...)
}

// The three anomalies of replication lag occur with r=1. Monotonic quorum reads and sessions both prevent them.
func TestAnomaliesOfReplicationLag(t *testing.T) {
	for kind, play := range []func(s *sessionScene, ann, bob *sessionUser){
		history.MissedOwnWrite: func(s *sessionScene, ann, _ *sessionUser) { s.mustRead(ann, s.c, questionKey) },
		history.WentBack: func(s *sessionScene, _, bob *sessionUser) {
			s.mustRead(bob, s.a, questionKey)
			s.mustRead(bob, s.c, questionKey)
		},
		history.MissedCause: func(s *sessionScene, ann, bob *sessionUser) {
			s.mustWrite(ann, s.c, answerKey)
			s.mustRead(bob, s.c, answerKey)
			s.mustRead(bob, s.c, questionKey)
		},
	} {
		for _, configure := range []func(*sessionScene){
			func(s *sessionScene) { s.noToken, s.want[kind] = true, 1 },
			func(s *sessionScene) { s.noToken, s.read.R, s.read.Monotonic = true, quorum.Quorum, true },
			func(s *sessionScene) { s.noToken = false },
		} {
			playSessionScene(t, 3, func(s *sessionScene) {
				var ann, bob sessionUser
				configure(s)
				s.cutLinks(s.a, s.c)
				s.mustWrite(&ann, s.a, questionKey)
				play(s, &ann, &bob)
			})
		}
	}
}

// A replica that has missed a write gets it in the next round, and then needs no other node until its marks expire.
func TestSessionReturnsToOneReplica(t *testing.T) {
	playSessionScene(t, 3, func(s *sessionScene) {
		var ann sessionUser
		s.cutLinks(s.a, s.c)
		s.mustWrite(&ann, s.a, questionKey)
		s.w.wait(4 * session.Interval)
		s.cutLinks(s.b, s.c)
		s.mustRead(&ann, s.c, questionKey)
		s.mustRead(&ann, s.c, answerKey)
		s.w.wait(session.MarkLifetime)
		if s.tryRead(&ann, s.c, questionKey) == nil {
			t.Error("an isolated replica serves a session with an expired mark")
		}
	})
}

// strandWrite stores questionKey only on the replica a, and leaves that replica isolated.
func (s *sessionScene) strandWrite() (reconnect func()) {
	reconnect = s.cutLinks(s.a, s.b, s.c)
	p := coordinator.Put{Key: questionKey, Options: coordinator.Options{W: quorum.One}}
	s.expectCode(s.tryWrite(new(sessionUser), s.a, p), kv.CodeBadRequest)
	s.noToken = true
	s.expectCode(s.tryWrite(new(sessionUser), s.a, p), "")
	s.noToken = false
	s.w.wait(50 * time.Millisecond)
	return reconnect
}

func TestSessionReadsAMinorityWrite(t *testing.T) {
	playSessionScene(t, 3, func(s *sessionScene) {
		var bob sessionUser
		s.strandWrite()()
		s.mustRead(&bob, s.a, questionKey)
		s.cutLinks(s.a, s.b, s.c)
		s.mustRead(&bob, s.b, questionKey)
		s.mustRead(&bob, s.c, questionKey)
	})
}

func TestSessionTokenCoversALateArrival(t *testing.T) {
	playSessionScene(t, 3, func(s *sessionScene) {
		var bob sessionUser
		s.strandWrite()()
		reconnected := s.a.process.Clock().Now()
		s.w.wait(3 * session.Interval)
		s.mustRead(&bob, s.a, questionKey)
		s.expectToken(&bob, reconnected, "the write reached a majority")
	})
}

func TestSessionTokenCoversFastClocks(t *testing.T) {
	playSessionScene(t, 4, func(s *sessionScene) {
		var ann, bob sessionUser
		s.w.crashMachines([]*machine{s.c})
		for i, at := range []*machine{s.a, s.b, s.others[0]} {
			ahead := s.b.advanceClock(5 * time.Second)
			s.mustWrite(&ann, at, questionKey)
			s.expectToken(&ann, ahead, "the clock of a replica that stored write "+strconv.Itoa(i))
		}
		ahead := s.b.advanceClock(5 * time.Second)
		s.mustRead(&bob, s.a, questionKey)
		s.expectToken(&bob, ahead, "the clock of a replica that was read")
	})
}

// Either of two replicas may be the one that the read leaves out, and that completes the majority in place of a stalled one.
func TestSessionTokenCoversAnUnreadHolder(t *testing.T) {
	for stalled := range 2 {
		playSessionScene(t, 3, func(s *sessionScene) {
			var ann, bob sessionUser
			peers := []*machine{s.b, s.c}
			s.w.net.IsSteady = true
			peers[stalled].disk.CommitTime.Store(int64(time.Minute))
			s.mustWrite(&ann, s.a, questionKey)
			ahead := peers[1-stalled].advanceClock(5 * time.Second)
			s.read.R = quorum.Quorum
			s.mustRead(&bob, s.a, questionKey)
			s.expectToken(&bob, ahead, "the clock of a replica that holds the value")
		})
	}
}

// A node that cannot sync an earlier write never replies to a session's quorum read. It gets more reads than it can hedge.
func TestSessionAvoidsOwnStalledDisk(t *testing.T) {
	playSessionScene(t, 3, func(s *sessionScene) {
		var ann sessionUser
		s.w.net.IsSteady = true
		s.noToken = true
		unsynced := coordinator.Options{W: quorum.All, Durability: coordinator.DurabilityAsync}
		s.expectCode(s.tryWrite(&ann, s.b, coordinator.Put{Key: questionKey, Options: unsynced}), "")
		s.a.disk.CommitTime.Store(int64(time.Minute))
		s.noToken, s.read.R = false, quorum.Quorum
		for i := range 200 {
			begun := s.w.sched.Now()
			if s.mustRead(&ann, s.a, questionKey); s.w.sched.Now()-begun > promptLatency {
				t.Fatalf("read %d took %v", i, s.w.sched.Now()-begun)
			}
		}
	})
}

func TestValueCarriesItsAuthorsToken(t *testing.T) {
	playSessionScene(t, 3, func(s *sessionScene) {
		ahead := s.a.process.Clock().Now() + kv.Instant(20_000)
		var bob sessionUser
		s.mustWrite(&sessionUser{token: ahead}, s.a, answerKey)
		s.cutLinks(s.a, s.b, s.c)
		s.mustRead(&bob, s.b, answerKey)
		s.expectToken(&bob, ahead, "the author's token")

		far := sessionUser{token: ahead + kv.Instant(time.Hour.Milliseconds())}
		s.mustRead(&far, s.b, answerKey)
		s.expectCode(s.tryWrite(&far, s.b, coordinator.Put{Key: answerKey}), kv.CodeNotReady)
	})
}

func TestAtomicBatchCarriesItsAuthorsToken(t *testing.T) {
	playSessionScene(t, 5, func(s *sessionScene) {
		s.runStep("enable homes", func(ctx context.Context) error {
			_, err := s.a.process.PutBucket(ctx, questionKey.Bucket, bucket.Change{Home: true})
			return err
		})
		s.w.wait(10 * time.Second)
		ahead := s.a.process.Clock().Now() + kv.Instant(20_000)
		users := []*sessionUser{{token: ahead}, {}}
		for i, verb := range []atomicbatch.Verb{atomicbatch.Put, atomicbatch.Get} {
			b := atomicbatch.Batch{Requests: []atomicbatch.Request{{Verb: verb, Key: questionKey}}}
			s.expectCode(s.callAs(users[i], s.others[i], &b.Options, func(ctx context.Context) error {
				_, err := atomicbatch.Sender{Coordinator: s.others[i].process.Coordinator()}.Send(ctx, b)
				return err
			}), "")
		}
		s.expectToken(users[1], ahead, "the author's token")
	})
}

func TestExpiredValueStaysExpiredInASession(t *testing.T) {
	playSessionScene(t, 3, func(s *sessionScene) {
		var ann sessionUser
		s.expectCode(s.tryWrite(&ann, s.a, coordinator.Put{Key: questionKey, TTL: 30 * time.Second}), "")
		s.checker.BeginRemoval(questionKey.Name)
		s.w.wait(3 * session.Interval)
		s.a.advanceClock(30 * time.Second)
		s.mustRead(&ann, s.a, questionKey)
		s.mustRead(&ann, s.b, questionKey)
	})
}

// The only reachable replica with a write loses it. Its marks must not let another replica serve the writer.
func TestSessionDistrustsAReplicaThatLostData(t *testing.T) {
	for _, f := range []plan.Fault{{Kind: plan.Wipe}, {Kind: plan.BitRot, Key: 1}, {Kind: plan.BitRot, Key: 1, Seed: 1 << 32}} {
		playSessionScene(t, 3, func(s *sessionScene) {
			var ann sessionUser
			s.cutLinks(s.a, s.c)
			s.mustWrite(&ann, s.a, questionKey)
			s.cutLinks(s.a, s.b)
			f.Node = s.b.index
			if restart := s.w.injectFault(f); restart != nil {
				restart()
			}
			for range 20 {
				s.w.wait(session.Interval / 2)
				_ = s.tryRead(&ann, s.c, questionKey) // may fail, but must not miss the write
			}
		})
	}
}

func TestRebalancingOutwaitsMarks(t *testing.T) {
	playSessionScene(t, 5, func(s *sessionScene) {
		s.w.crashMachines([]*machine{s.c}) // calls to an isolated node would time out, and hide the wait
		began := s.w.sched.Now()
		s.requestChange(s.a, rebalance.KindLeave, s.b)
		s.runUntil("the leaving replica is ready", func() bool {
			status := s.b.process.RebalanceStatus()
			return status.PendingView != s.w.view.Digest() && status.SyncedWithPresent
		})
		if took := s.w.sched.Now() - began; took < session.MarkLifetime-session.Interval {
			t.Errorf("a replica was ready to leave after %v, while an absent member could still use its mark", took)
		}
	})
}

func TestSessionsWaitForTheUpgrade(t *testing.T) {
	playSessionScene(t, 3, func(s *sessionScene) {
		s.a.process.NoteRelease(transport.Hello{Node: s.b.id, Release: release.Previous})
		s.a.process.NoteRelease(transport.Hello{Node: s.c.id, Release: release.V04})
		s.expectCode(s.tryRead(new(sessionUser), s.a, questionKey), kv.CodeNotReady)
		s.expectCode(s.tryWrite(new(sessionUser), s.a, coordinator.Put{Key: questionKey}), kv.CodeNotReady)
	})
}
