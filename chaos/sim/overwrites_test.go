package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/chaos/sim/virtual"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// overwriteScene has a key whose last replica misses writes, and then coordinates an overwrite.
type overwriteScene struct {
	*renewalScene

	policy bucket.Policy
	ids    uint64
}

func playOverwriteScene(t *testing.T, policy bucket.Policy, play func(*overwriteScene)) {
	t.Helper()
	playRenewalScene(t, bucket.Change{Policy: policy}, func(s *renewalScene) { play(&overwriteScene{renewalScene: s, policy: policy}) })
}

// missWrites keeps the writes of the first replica from the last one. The link between them stays cut, so no hint arrives.
func (s *overwriteScene) missWrites() (heal func()) {
	a, c := s.replicas[0].id, s.replicas[2].id
	return s.net.Cut(virtual.Link{From: a, To: c}, virtual.Link{From: c, To: a})
}

func (s *overwriteScene) newID(ahead time.Duration) kv.WriteID {
	s.ids++
	return kv.NewWriteID(time.Now().Add(ahead), func() uint64 { return s.ids << 8 })
}

// findForwarder returns a node that is not a replica.
func (s *overwriteScene) findForwarder() *machine {
	return s.machines[slices.IndexFunc(s.machines, func(m *machine) bool { return !slices.Contains(s.replicas, m) })]
}

func (s *overwriteScene) readValues(at int) (values []string) {
	s.t.Helper()
	s.must(s.callCoordinator(s.replicas[at], func(ctx context.Context, c *coordinator.Coordinator) error {
		got, err := c.Get(ctx, coordinator.Get{Key: s.subject})
		for _, v := range got.Values {
			values = append(values, string(v.Data))
		}
		return err
	}))
	slices.Sort(values)
	return values
}

func (s *overwriteScene) expectValues(want ...string) {
	s.t.Helper()
	if got := s.readValues(0); !slices.Equal(got, want) {
		s.t.Errorf("the key has the values %q, want %q", got, want)
	}
}

// overwriteWith returns an overwrite, which is a delete if there is no value.
func overwriteWith(values ...string) coordinator.Put {
	if len(values) == 0 {
		return coordinator.Put{Overwrite: true, Tombstone: true}
	}
	return coordinator.Put{Overwrite: true, Value: []byte(values[0])}
}

// forEachOverwrite plays a scene for a put and for a delete under each policy. want is what the key should hold afterwards.
func forEachOverwrite(t *testing.T, play func(s *overwriteScene, p coordinator.Put, want []string)) {
	t.Helper()
	for _, policy := range []bucket.Policy{bucket.Siblings, bucket.LWW} {
		for _, want := range [][]string{{"1000"}, nil} {
			t.Run(fmt.Sprint(policy, want), func(t *testing.T) {
				playOverwriteScene(t, policy, func(s *overwriteScene) { play(s, overwriteWith(want...), want) })
			})
		}
	}
}

// TestOverwriteReplacesMissedWrites stalls the coordinator's only link for longer than a best-effort read waits. The replica at
// its other end then fails, so the removal must be on the coordinator too.
func TestOverwriteReplacesMissedWrites(t *testing.T) {
	for name, adjust := range map[string]func(*overwriteScene, *coordinator.Put){
		"no id":         func(*overwriteScene, *coordinator.Put) {},
		"first attempt": func(s *overwriteScene, p *coordinator.Put) { p.WriteID, p.FirstAttempt = s.newID(0), true },
		"retry":         func(s *overwriteScene, p *coordinator.Put) { p.WriteID = s.newID(0) },
	} {
		t.Run(name, func(t *testing.T) {
			forEachOverwrite(t, func(s *overwriteScene, p coordinator.Put, want []string) {
				heal := s.missWrites()
				s.must(s.put(0, coordinator.Put{Value: []byte("7")}))
				expire := coordinator.Op{Verb: coordinator.VerbExpire, Ends: time.Now().Add(renewalTTL).UnixMilli()}
				s.must(s.mutate(0, quorum.Quorum, addTo(kv.Item{}, 1), expire))
				s.wait(2 * time.Millisecond)
				s.sched.Schedule(s.sched.Now()+time.Second, "resume", s.net.Stall(virtual.Link{From: s.replicas[2].id, To: s.replicas[1].id}))
				adjust(s, &p)
				s.must(s.put(2, p))
				heal()
				s.isolate(1)
				s.expectValues(want...)
				s.wait(renewalTTL)
				s.expectValues(want...)
			})
		})
	}
}

// TestOverwriteBesideWipedReplica leaves the only copy of a value on an unreachable replica.
func TestOverwriteBesideWipedReplica(t *testing.T) {
	forEachOverwrite(t, func(s *overwriteScene, p coordinator.Put, _ []string) {
		s.missWrites()
		s.must(s.put(0, coordinator.Put{Value: []byte("old")}))
		wiped := s.replicas[1]
		s.injectFault(plan.Fault{Kind: plan.Wipe, Node: wiped.index})()
		director{t: s.t, w: s.world}.runUntil("the wiped node accepts writes", func() bool {
			return wiped.process != nil && wiped.process.Registered()
		})
		s.isolate(0)
		if s.put(2, p) == nil {
			s.t.Error("the overwrite has succeeded, although it could not see the value")
		}
		if s.policy == bucket.Siblings {
			s.must(s.put(2, coordinator.Put{Value: []byte("sibling")}))
		}
		for _, p.Options = range []coordinator.Options{{W: quorum.One}, {W: quorum.LocalQuorum}, {Sloppy: true}} {
			s.must(s.put(2, p))
		}
	})
}

func TestOverwriteWithOwnNNeedsOnlyItsReplicas(t *testing.T) {
	forEachOverwrite(t, func(s *overwriteScene, p coordinator.Put, _ []string) {
		p.N = 1
		s.must(s.put(0, coordinator.Put{Value: []byte("old"), Options: p.Options})) // all nodes learn of the smaller n
		s.isolate(0)
		s.must(s.put(0, p))
	})
}

func TestOverwriteOnAllReplicasReplacesSingleCopy(t *testing.T) {
	forEachOverwrite(t, func(s *overwriteScene, p coordinator.Put, want []string) {
		s.must(s.put(0, coordinator.Put{Value: []byte("old"), Options: coordinator.Options{N: 1}}))
		s.net.AddLag(virtual.Link{From: s.replicas[0].id, To: s.replicas[2].id}, 100*time.Millisecond)
		p.W = quorum.All
		s.must(s.put(2, p))
		s.expectValues(want...)
	})
}

// TestOverwriteWithSlowClientClock writes through a replica and another node while one replica is unreachable.
func TestOverwriteWithSlowClientClock(t *testing.T) {
	play := func(s *overwriteScene, p coordinator.Put, want []string) {
		s.isolate(2)
		for _, p.Options = range []coordinator.Options{{}, {W: quorum.One}, {W: quorum.LocalQuorum}, {Sloppy: true}} {
			for _, p.FirstAttempt = range []bool{true, false} {
				for _, m := range []*machine{s.replicas[1], s.findForwarder()} {
					if p.W.IsLocal() && m != s.replicas[1] { // the other node may be in the zone of the unreachable replica
						continue
					}
					old := overwriteWith("old")
					if want != nil && p.Options != (coordinator.Options{}) { // such a put leaves other clients' values as siblings
						old.WriteID = s.newID(-10 * time.Second)
					}
					s.must(s.put(0, old))
					p.WriteID = s.newID(-10 * time.Second)
					s.must(s.putThrough(m, p))
					s.wait(time.Second)
					s.expectValues(want...)
				}
			}
		}
	}
	forEachOverwrite(t, play)
	playOverwriteScene(t, bucket.LWW, func(s *overwriteScene) { play(s, listRemovals()[1], nil) })
}

// TestOverwriteWithSlowNodeClock gives the missed value a timestamp in the coordinator's future.
func TestOverwriteWithSlowNodeClock(t *testing.T) {
	for _, inSession := range []bool{false, true} {
		forEachOverwrite(t, func(s *overwriteScene, p coordinator.Put, want []string) {
			s.missWrites()
			s.replicas[0].advanceClock(20 * time.Second)
			old := coordinator.Put{Value: []byte("old")}
			if inSession {
				old.Session = new(message.Session)
			}
			if s.must(s.put(0, old)); inSession {
				p.Session = &message.Session{After: old.Session.Token()}
			}
			p.WriteID, p.FirstAttempt = s.newID(0), true
			s.must(s.put(2, p))
			s.expectValues(want...)
		})
	}
}

// TestOverwriteOfBusyCounter replaces a counter of 100 while a client keeps adding 1 to it.
func TestOverwriteOfBusyCounter(t *testing.T) {
	play := func(s *overwriteScene, p coordinator.Put, want []string) {
		s.must(s.mutate(0, quorum.All, addTo(kv.Item{}, 100)))
		s.requests.Go(func() {
			add := coordinator.Mutation{Key: s.subject, Ops: []coordinator.Op{addTo(kv.Item{}, 1)}}
			for range 50 {
				if _, err := s.replicas[0].process.Coordinator().Mutate(context.Background(), add); err != nil {
					s.t.Error(err)
				}
			}
		})
		p.WriteID = s.newID(0)
		s.wait(20 * time.Millisecond)
		s.must(s.put(0, p))
		s.wait(10 * time.Second)
		values := s.readValues(0)
		if len(values) != 1 {
			s.t.Fatalf("the key has the values %q, want one counter", values)
		}
		if n, _ := strconv.Atoi(values[0]); n%1000 > 50 || (n < 1000) != (want == nil) {
			s.t.Errorf("the counter is %d, want only later increments on top of the overwrite", n)
		}
	}
	forEachOverwrite(t, play)
	playOverwriteScene(t, bucket.LWW, func(s *overwriteScene) { play(s, listRemovals()[1], nil) })
}

func TestConcurrentOverwritesLeaveValue(t *testing.T) {
	playOverwriteScene(t, bucket.Siblings, func(s *overwriteScene) {
		for round := range 20 {
			for _, m := range s.machines {
				p := overwriteWith(strconv.Itoa(round))
				p.Key = s.subject
				s.requests.Go(func() {
					if _, err := m.process.Coordinator().Put(context.Background(), p); err != nil {
						s.t.Error(err)
					}
				})
				synctest.Wait()
				s.wait(time.Duration(round) * 50 * time.Microsecond)
			}
			s.wait(time.Second)
			if got := slices.Compact(s.readValues(0)); !slices.Equal(got, []string{strconv.Itoa(round)}) {
				s.t.Fatalf("after round %d, the key has the values %q", round, got)
			}
		}
	})
}

// TestConcurrentOverwritesShowOneValue sends a write through every node at the same instant. A context, a condition or a
// replication factor of its own keeps a write's siblings.
func TestConcurrentOverwritesShowOneValue(t *testing.T) {
	for name, c := range map[string]struct {
		adjust      func(p *coordinator.Put, read coordinator.GetResult)
		hasSiblings bool
	}{
		"overwrite":   {func(*coordinator.Put, coordinator.GetResult) {}, false},
		"without IDs": {func(p *coordinator.Put, _ coordinator.GetResult) { p.WriteID = kv.WriteID{} }, false},
		"counter": {func(p *coordinator.Put, _ coordinator.GetResult) {
			p.Ops, p.Value, p.Overwrite = []coordinator.Op{{Verb: coordinator.VerbSet, Value: p.Value}}, nil, false
		}, false},
		"with context": {func(p *coordinator.Put, read coordinator.GetResult) { p.Token = read.Token }, true},
		"with own n":   {func(p *coordinator.Put, _ coordinator.GetResult) { p.N = 4 }, true},
		"with condition": {func(p *coordinator.Put, _ coordinator.GetResult) {
			p.Condition = message.Condition{IfMatchAny: true}
		}, true},
	} {
		t.Run(name, func(t *testing.T) {
			playOverwriteScene(t, bucket.Siblings, func(s *overwriteScene) {
				s.must(s.put(0, coordinator.Put{Value: []byte("old"), Options: coordinator.Options{W: quorum.All}}))
				var read coordinator.GetResult
				s.must(s.callCoordinator(s.replicas[0], func(ctx context.Context, co *coordinator.Coordinator) (err error) {
					read, err = co.Get(ctx, coordinator.Get{Key: s.subject})
					return err
				}))
				s.net.AddDelay(5 * time.Millisecond)
				for i, m := range s.machines {
					p := overwriteWith(strconv.Itoa(i))
					p.WriteID, p.FirstAttempt = s.newID(0), true
					c.adjust(&p, read)
					s.beginPut(m, p)
				}
				s.wait(time.Second)
				record, _, err := s.replicas[0].process.Replica().Inspect(s.subject)
				s.must(err)
				if got := s.readValues(0); len(record.Live) < 2 || len(got) == 0 || (len(got) > 1) != c.hasSiblings {
					t.Errorf("the key stores %d values, and shows %q", len(record.Live), got)
				}
			})
		})
	}
}

// TestClearFindsMissedItems deletes a collection with a low r, which a bucket may have as its default.
func TestClearFindsMissedItems(t *testing.T) {
	playOverwriteScene(t, bucket.LWW, func(s *overwriteScene) {
		s.missWrites()
		s.must(s.mutate(0, quorum.Quorum, addTo(hashField(0), 1)))
		s.must(s.callCoordinator(s.replicas[2], func(ctx context.Context, c *coordinator.Coordinator) error {
			_, err := c.Clear(ctx, coordinator.Mutation{Key: s.subject, Options: coordinator.Options{R: quorum.One}}, kv.ItemHash)
			return err
		}))
		s.must(s.callCoordinator(s.replicas[1], func(ctx context.Context, c *coordinator.Coordinator) error {
			got, err := c.Query(ctx, queryAll(s.subject))
			if err == nil && got.Items[0].Exists {
				s.t.Error("the field has survived the delete")
			}
			return err
		}))
	})
}

func (s *overwriteScene) expectRefusedID(err error) {
	s.t.Helper()
	if e, ok := errors.AsType[*kv.Error](err); !ok || e.Code != kv.CodeWriteIDExpired {
		s.t.Errorf("the write returned %v, want write_id_expired", err)
	}
}

func (s *overwriteScene) setExpiry() {
	s.t.Helper()
	s.must(s.mutate(0, quorum.Quorum, coordinator.Op{Verb: coordinator.VerbExpire, Ends: time.Now().Add(renewalTTL).UnixMilli()}))
}

// TestOverwriteWithSlowClockRemovesExpiry cannot reach all replicas, and is coordinated by one that has or has missed the expiry.
func TestOverwriteWithSlowClockRemovesExpiry(t *testing.T) {
	for i, at := range []int{0, 2, 0} {
		playOverwriteScene(t, bucket.Siblings, func(s *overwriteScene) {
			s.missWrites()
			s.setExpiry()
			p := overwriteWith("new")
			p.Sloppy = i == 2
			p.WriteID, p.FirstAttempt = s.newID(-10*time.Second), true
			s.must(s.put(at, p))
			s.wait(2 * renewalTTL)
			s.expectValues("new")
		})
	}
}

// TestOverwriteAfterFailover deletes a key with a slow clock, through a node that may first try a silent replica.
func TestOverwriteAfterFailover(t *testing.T) {
	for _, p := range []coordinator.Put{overwriteWith(), {Ops: []coordinator.Op{{Verb: coordinator.VerbRemove}}}} {
		playOverwriteScene(t, bucket.Siblings, func(s *overwriteScene) {
			forwarder := s.findForwarder()
			for _, silent := range s.replicas {
				s.must(s.put(0, overwriteWith("old")))
				resume := s.net.Stall(virtual.Link{From: forwarder.id, To: silent.id})
				p.Key, p.WriteID, p.FirstAttempt = s.subject, s.newID(-10*time.Second), true
				s.must(s.callCoordinator(forwarder, func(ctx context.Context, c *coordinator.Coordinator) error {
					_, err := c.Put(ctx, p)
					return err
				}))
				s.expectValues()
				resume()
			}
		})
	}
}

func TestOverwriteRetriedInSessionWithSlowClock(t *testing.T) {
	forEachOverwrite(t, func(s *overwriteScene, p coordinator.Put, want []string) {
		old := coordinator.Put{Value: []byte("old"), Options: coordinator.Options{Session: new(message.Session)}}
		s.must(s.put(0, old))
		p.WriteID, p.Session = s.newID(-10*time.Second), &message.Session{After: old.Session.Token()}
		s.must(s.put(0, p))
		s.expectValues(want...)
	})
}

// stall holds back the messages from one replica to another.
func (s *overwriteScene) stall(from, to int) (resume func()) {
	return s.net.Stall(virtual.Link{From: s.replicas[from].id, To: s.replicas[to].id})
}

// beginPut sends an attempt whose outcome the client never learns.
func (s *overwriteScene) beginPut(m *machine, p coordinator.Put) {
	p.Key = s.subject
	s.requests.Go(func() { _, _ = m.process.Coordinator().Put(context.Background(), p) })
	synctest.Wait()
}

// TestDelayedOverwriteSparesLaterValue holds back the reply to an attempt's read, until a retry has been acknowledged elsewhere and the
// coordinator has stored a later value.
func TestDelayedOverwriteSparesLaterValue(t *testing.T) {
	for _, p := range append(listRemovals(), overwriteWith("retried")) {
		playOverwriteScene(t, bucket.Siblings, func(s *overwriteScene) {
			s.must(s.put(0, coordinator.Put{Value: []byte("old"), Options: coordinator.Options{W: quorum.All}}))
			s.missWrites()
			resume := s.stall(1, 2)
			p.WriteID = s.newID(10 * time.Second)
			s.beginPut(s.replicas[2], p)
			s.wait(500 * time.Millisecond)
			s.must(s.put(0, p))
			s.must(s.put(2, coordinator.Put{Value: []byte("later"), Options: coordinator.Options{W: quorum.One}}))
			resume()
			s.wait(5 * time.Second)
			if got := s.readValues(1); !slices.Contains(got, "later") {
				t.Errorf("the key has the values %q, without the later one", got)
			}
		})
	}
}

// TestDelayedRemovalSparesLaterItem is [TestDelayedOverwriteSparesLaterValue] for an item of a collection.
func TestDelayedRemovalSparesLaterItem(t *testing.T) {
	playOverwriteScene(t, bucket.Siblings, func(s *overwriteScene) {
		s.must(s.mutate(0, quorum.All, addTo(hashField(0), 1)))
		heal := s.missWrites()
		resume := s.stall(1, 2)
		p := coordinator.Put{Ops: []coordinator.Op{{Verb: coordinator.VerbRemove, Item: hashField(0)}}, WriteID: s.newID(10 * time.Second)}
		s.beginPut(s.replicas[2], p)
		s.wait(100 * time.Millisecond)
		s.must(s.put(0, p))
		s.must(s.mutate(2, quorum.One, addTo(hashField(0), 5)))
		s.wait(10 * time.Millisecond)
		resume()
		s.wait(5 * time.Second)
		heal()
		s.expectCounter(hashField(0), "5")
	})
}

// TestForwardedOverwriteSparesLaterValue delays a forwarded attempt with w=1. Its retry is acknowledged by an isolated replica.
func TestForwardedOverwriteSparesLaterValue(t *testing.T) {
	for _, p := range append(listRemovals(), overwriteWith("retried")) {
		playOverwriteScene(t, bucket.Siblings, func(s *overwriteScene) {
			s.wait(stepGap)
			heal, forwarder := s.isolate(2), s.findForwarder()
			resume := s.net.Stall(virtual.Link{From: forwarder.id, To: s.replicas[0].id})
			p.W, p.WriteID = quorum.One, s.newID(10*time.Second)
			s.net.Cut(virtual.Link{From: forwarder.id, To: s.replicas[1].id})
			s.beginPut(forwarder, p)
			s.wait(time.Second)
			s.must(s.put(2, p))
			s.must(s.put(0, coordinator.Put{Value: []byte("later")}))
			resume()
			s.wait(time.Second)
			heal()
			s.wait(5 * time.Second)
			if got := s.readValues(1); !slices.Contains(got, "later") {
				t.Errorf("the key has the values %q, without the later one", got)
			}
		})
	}
}

// TestRetriesInReverseOrderLeaveValue applies two overwrites at an isolated replica, and their retries in reverse order at the others.
func TestRetriesInReverseOrderLeaveValue(t *testing.T) {
	playOverwriteScene(t, bucket.Siblings, func(s *overwriteScene) {
		heal := s.isolate(2)
		a, b := overwriteWith("a"), overwriteWith("b")
		a.W, a.WriteID, b.W, b.WriteID = quorum.One, s.newID(0), quorum.One, s.newID(0)
		for _, first := range []coordinator.Put{a, b} {
			first.FirstAttempt = true
			s.must(s.put(2, first))
		}
		s.must(s.put(0, b))
		s.must(s.put(0, a))
		heal()
		s.wait(30 * time.Second)
		s.must(s.put(0, coordinator.Put{Value: []byte("c")}))
		s.expectValues("a", "b", "c")
		s.must(s.put(0, overwriteWith("d")))
		s.expectValues("d")
	})
}

// TestMajorityRetriesReplaceInOneOrder leaves the first attempts at two overwrites on one replica each. The retries then run at the
// same time, and each finds only the other write. A third value keeps the merge from recognizing that they have replaced each other.
func TestMajorityRetriesReplaceInOneOrder(t *testing.T) {
	playOverwriteScene(t, bucket.Siblings, func(s *overwriteScene) {
		heal, rejoin := s.missWrites(), s.isolate(1)
		a, b := overwriteWith("a"), overwriteWith("b")
		a.WriteID, b.WriteID = s.newID(0), s.newID(0)
		for i, first := range []coordinator.Put{a, b} {
			first.W, first.FirstAttempt = quorum.One, true
			s.must(s.put(2*i, first))
		}
		s.wait(10 * time.Millisecond)
		rejoin()
		for _, to := range []int{0, 2} {
			s.net.AddLag(virtual.Link{From: s.replicas[1].id, To: s.replicas[to].id}, 50*time.Millisecond)
		}
		s.beginPut(s.replicas[0], b)
		s.beginPut(s.replicas[2], a)
		s.wait(75 * time.Millisecond)
		s.must(s.put(1, coordinator.Put{Value: []byte("c"), Options: coordinator.Options{W: quorum.One}}))
		s.wait(time.Second)
		heal()
		s.wait(30 * time.Second)
		if got := s.readValues(1); len(got) < 2 {
			t.Errorf("the key has the values %q, without either overwrite", got)
		}
	})
}

// TestPutBelowMajoritySparesLaterValue repeats a put that only an isolated replica has acknowledged. Once all replicas are reachable, a
// put with an equally old id can tell that it is not a repeat.
func TestPutBelowMajoritySparesLaterValue(t *testing.T) {
	playOverwriteScene(t, bucket.Siblings, func(s *overwriteScene) {
		heal, p, slowID := s.isolate(2), overwriteWith("repeated"), s.newID(0)
		p.W, p.WriteID = quorum.One, s.newID(0)
		s.must(s.put(2, p))
		s.must(s.put(0, overwriteWith("later")))
		p.FirstAttempt = true
		s.must(s.put(0, p))
		s.expectValues("later", "repeated")
		heal()
		s.wait(stepGap)
		p.Value, p.WriteID = []byte("slow"), slowID
		s.must(s.put(0, p))
		s.expectValues("slow")
	})
}

// TestOverwriteWritesBackFirst watches a replica that has missed a value whose write can be retried. It must store
// that value before the one that replaces it.
func TestOverwriteWritesBackFirst(t *testing.T) {
	playOverwriteScene(t, bucket.Siblings, func(s *overwriteScene) {
		s.missWrites()
		s.must(s.put(0, coordinator.Put{Value: []byte("old"), WriteID: s.newID(0)}))
		s.net.AddLag(virtual.Link{From: s.replicas[1].id, To: s.replicas[2].id}, 100*time.Millisecond)
		s.beginPut(s.replicas[2], coordinator.Put{Value: []byte("new"), Overwrite: true, WriteID: s.newID(0)})
		var held []string
		for range 1000 {
			s.wait(time.Millisecond)
			record, _, err := s.replicas[2].process.Replica().Inspect(s.subject)
			s.must(err)
			for _, v := range record.Live {
				held = append(held, string(v.Value.Inline))
			}
		}
		if held = slices.Compact(held); !slices.Equal(held, []string{"old", "new"}) {
			t.Errorf("the replica has held %q", held)
		}
	})
}

// TestWriteOutlastsCollectionRounds begins a round of garbage collection at one node while each of the write's first messages is on its
// way. At the other replica, the rounds outdate the record that is sent. At the coordinator, they outdate what it has read.
func TestWriteOutlastsCollectionRounds(t *testing.T) {
	for _, at := range []int{0, 1} {
		playOverwriteScene(t, bucket.Siblings, func(s *overwriteScene) {
			s.isolate(2)
			heal := s.isolate(0)
			s.must(s.put(1, coordinator.Put{Value: []byte("old"), Options: coordinator.Options{W: quorum.One}}))
			s.wait(10 * time.Millisecond)
			heal()
			s.net.AddLag(virtual.Link{From: s.replicas[0].id, To: s.replicas[1].id}, 50*time.Millisecond)
			view, _ := s.replicas[at].process.KnownLayouts()
			partition := uint16(view.Partition(s.subject.Hash()))
			s.requests.Go(func() {
				for round := range uint64(300) {
					if err := s.replicas[at].process.Replica().Raise(context.Background(), partition, 1+round); err != nil {
						t.Error(err)
					}
					time.Sleep(2 * time.Millisecond)
				}
			})
			synctest.Wait()
			s.must(s.put(0, coordinator.Put{Value: []byte("new"), Overwrite: at == 0}))
			if s.sumStats().Forwards > 0 {
				t.Error("the first replica gave up, although it may be the only one that can coordinate")
			}
			s.wait(5 * time.Second)
		})
	}
}

// delayReplies holds back the messages from the other replicas to the first one for the given time.
func (s *overwriteScene) delayReplies(d time.Duration) {
	s.sched.Schedule(s.sched.Now()+d, "resume the second replica", s.stall(1, 0))
	s.sched.Schedule(s.sched.Now()+d, "resume the third replica", s.stall(2, 0))
}

// outdateWriteBack leaves a value on the first replica only. It then lets the replicas confirm a round of garbage collection between
// the next request's read and its write-back, which they therefore refuse.
func (s *overwriteScene) outdateWriteBack() {
	s.t.Helper()
	s.must(s.put(0, coordinator.Put{Value: []byte("old"), WriteID: s.newID(0), Options: coordinator.Options{N: 1}}))
	s.delayReplies(30 * time.Millisecond)
	partition := uint16(s.replicas[0].process.PartitionOf(s.subject))
	s.requests.Go(func() {
		time.Sleep(10 * time.Millisecond)
		for _, m := range s.replicas {
			if err := m.process.Replica().Raise(context.Background(), partition, 1); err != nil {
				s.t.Error(err)
			}
		}
	})
}

// TestWriteBackOutlastsCollectionRound expects another read after a refused write-back, even while one replica does not reply.
func TestWriteBackOutlastsCollectionRound(t *testing.T) {
	for _, isSilent := range []bool{false, true} {
		forEachOverwrite(t, func(s *overwriteScene, p coordinator.Put, want []string) {
			if s.outdateWriteBack(); isSilent {
				s.stall(0, 2)
			}
			p.WriteID = s.newID(0)
			s.must(s.put(0, p))
			s.expectValues(want...)
			if s.sumStats().Forwards > 0 {
				s.t.Error("the first replica gave up, although it may be the only one that can coordinate")
			}
		})
	}
}

// TestWriteOutlastsLargeSibling deletes a large value that only the coordinator holds, while a write beside it is on its way to the
// other replicas. They ask for that value when it is gone.
func TestWriteOutlastsLargeSibling(t *testing.T) {
	playOverwriteScene(t, bucket.Siblings, func(s *overwriteScene) {
		single := coordinator.Options{N: 1}
		var large coordinator.PutResult
		s.must(s.callCoordinator(s.replicas[0], func(ctx context.Context, c *coordinator.Coordinator) (err error) {
			large, err = c.Put(ctx, coordinator.Put{Key: s.subject, Value: make([]byte, 2*kv.InlineLimit), Options: single})
			return err
		}))
		s.delayReplies(30 * time.Millisecond)
		s.requests.Go(func() {
			time.Sleep(10 * time.Millisecond)
			remove := coordinator.Put{Key: s.subject, Tombstone: true, Token: large.Token, Options: single}
			if _, err := s.replicas[0].process.Coordinator().Put(context.Background(), remove); err != nil {
				t.Error(err)
			}
		})
		s.must(s.put(0, coordinator.Put{Value: []byte("sibling")}))
		s.expectValues("sibling")
	})
}

// TestOvertakenOverwriteWaitsForAllReplicas delivers a first attempt while the only replica with its retry is the last to reply. If the
// client's clock is ahead by about the delay, that attempt looks new, and only the ID of the later write shows its age.
func TestOvertakenOverwriteWaitsForAllReplicas(t *testing.T) {
	for _, ahead := range []time.Duration{0, time.Second} {
		for _, p := range []coordinator.Put{overwriteWith(), overwriteWith("retried")} {
			playOverwriteScene(t, bucket.LWW, func(s *overwriteScene) {
				s.wait(stepGap)
				heal := s.isolate(2)
				p.W, p.WriteID = quorum.One, s.newID(ahead)
				s.must(s.put(2, p))
				s.wait(200 * time.Millisecond)
				later := coordinator.Put{Value: []byte("later")}
				if ahead > 0 {
					later.WriteID, later.FirstAttempt = s.newID(ahead), true
				}
				s.must(s.put(0, later))
				s.wait(max(0, time.Until(p.WriteID.Issued())))
				s.stall(2, 1)
				s.sched.Schedule(s.sched.Now()+150*time.Millisecond, "resume", s.stall(2, 0))
				heal()
				p.FirstAttempt = true
				s.must(s.put(0, p))
				s.expectValues("later")
			})
		}
	}
}

// TestNoticeIsRestorable backs up a key whose large value was replaced after a notice.
func TestNoticeIsRestorable(t *testing.T) {
	playOverwriteScene(t, bucket.Siblings, func(s *overwriteScene) {
		healLink := s.missWrites()
		old := coordinator.Put{Value: make([]byte, kv.InlineLimit+1), WriteID: s.newID(0)}
		s.must(s.put(0, old))
		healNode := s.isolate(0)
		s.must(s.put(2, coordinator.Put{Overwrite: true, Value: []byte("new"), WriteID: s.newID(0), FirstAttempt: true}))
		healLink()
		healNode()
		director{t, s.world}.runStep("backup", func(ctx context.Context) error {
			r, _, err := readBackupRecord(ctx, &adminNetwork{w: s.world, name: "backup"}, s.subject)
			if err == nil && !r.HasNotice(old.WriteID) {
				t.Error("the backup lacks the notice")
			}
			return err
		})
	})
}

// TestOvertakenRemovalWaitsForAllReplicas delivers a first attempt at the removal of a field while the only replica with its retry is
// the last to reply. If that replica stays silent, the request must still succeed, and then counts as a new one.
func TestOvertakenRemovalWaitsForAllReplicas(t *testing.T) {
	for _, c := range []struct{ ahead, silence time.Duration }{
		{0, 150 * time.Millisecond}, {30 * time.Second, 150 * time.Millisecond}, {0, time.Minute}, {30 * time.Second, time.Minute},
	} {
		playOverwriteScene(t, bucket.LWW, func(s *overwriteScene) {
			s.wait(stepGap)
			m := coordinator.Mutation{
				Options: coordinator.Options{W: quorum.One}, Key: s.subject, WriteID: s.newID(c.ahead),
				Ops: []coordinator.Op{{Verb: coordinator.VerbRemove, Item: hashField(0)}},
			}
			remove := func(ctx context.Context, co *coordinator.Coordinator) error {
				_, err := co.Mutate(ctx, m)
				return err
			}
			heal := s.isolate(2)
			s.must(s.callCoordinator(s.replicas[2], remove))
			s.wait(200 * time.Millisecond)
			s.setField(0)
			s.stall(2, 1)
			s.sched.Schedule(s.sched.Now()+c.silence, "resume", s.stall(2, 0))
			heal()
			m.FirstAttempt = true
			s.must(s.callCoordinator(s.replicas[0], remove))
			s.expectField(c.silence < time.Second)
		})
	}
}

// TestSloppyForwardSparesLaterValue holds back a forwarded attempt at a delete that an isolated fallback node has acknowledged. No
// replica knows of that acknowledgment when the attempt arrives.
func TestSloppyForwardSparesLaterValue(t *testing.T) {
	for _, policy := range []bucket.Policy{bucket.LWW, bucket.Siblings} {
		playOverwriteScene(t, policy, func(s *overwriteScene) {
			s.wait(stepGap)
			others := slices.DeleteFunc(slices.Clone(s.machines), func(m *machine) bool { return slices.Contains(s.replicas, m) })
			forwards := make([]virtual.Link, 0, len(s.replicas))
			for _, m := range s.replicas {
				forwards = append(forwards, virtual.Link{From: others[0].id, To: m.id})
			}
			resume := s.net.Stall(forwards...)
			heal := s.injectFault(plan.Fault{Kind: plan.Isolate, Node: others[1].index, For: healTimeout})
			p := overwriteWith()
			p.W, p.Sloppy, p.Hedge, p.WriteID = quorum.One, true, message.HedgeOff, s.newID(0)
			s.must(s.putThrough(others[1], p))
			s.beginPut(others[0], p)
			s.wait(10 * time.Millisecond)
			s.must(s.put(0, coordinator.Put{Value: []byte("later")}))
			s.wait(100 * time.Millisecond)
			resume()
			s.wait(time.Second)
			heal()
			s.wait(5 * time.Second)
			s.expectValues("later")
		})
	}
}

// TestSloppyForwardRemovesEarlierValue deletes a value whose timestamp is later than the time of the node that forwards the delete.
func TestSloppyForwardRemovesEarlierValue(t *testing.T) {
	playOverwriteScene(t, bucket.Siblings, func(s *overwriteScene) {
		s.wait(stepGap)
		clock := s.replicas[0].process.Clock()
		clock.Hear(clock.Now() + kv.Instant(50))
		s.must(s.put(0, coordinator.Put{Value: []byte("earlier")}))
		p := overwriteWith()
		p.Sloppy = true
		s.must(s.putThrough(s.findForwarder(), p))
		s.expectValues()
	})
}
