package sim

import (
	"context"
	"errors"
	"slices"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/chaos/sim/virtual"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

// The scenes in this file leave a write only the w nodes that it asks for.

// TestIncrementOnOneReplica sends both attempts at an increment to replicas that cannot reach another.
func TestIncrementOnOneReplica(t *testing.T) {
	for _, counter := range []kv.Item{{}, hashField(0)} {
		playOverwriteScene(t, bucket.LWW, func(s *overwriteScene) {
			s.must(s.mutate(0, quorum.All, addTo(counter, 100)))
			heals := []func(){s.isolate(1), s.isolate(2)}
			p := coordinator.Put{Ops: []coordinator.Op{addTo(counter, 1)}, WriteID: s.newID(0), Options: coordinator.Options{W: quorum.One}}
			s.must(s.putThrough(s.findForwarder(), p))
			s.must(s.put(1, p))
			for _, heal := range heals {
				heal()
			}
			s.wait(30 * time.Second)
			s.expectCounter(counter, "101")
		})
	}
}

// TestSloppyIncrementSurvivesItsReplica leaves the only copies of an increment on fallback nodes.
func TestSloppyIncrementSurvivesItsReplica(t *testing.T) {
	for _, counter := range []kv.Item{{}, hashField(0)} {
		playOverwriteScene(t, bucket.LWW, func(s *overwriteScene) {
			s.must(s.mutate(0, quorum.All, addTo(counter, 100)))
			heals := []func(){s.isolate(1), s.isolate(2)}
			p := coordinator.Put{Ops: []coordinator.Op{addTo(counter, 1)}, WriteID: s.newID(0), Options: coordinator.Options{Sloppy: true}}
			s.must(s.putThrough(s.findForwarder(), p))
			restart := s.injectFault(plan.Fault{Kind: plan.Wipe, Node: s.replicas[0].index})
			for _, heal := range append(heals, restart) {
				heal()
			}
			s.wait(time.Minute)
			s.expectCounter(counter, "101")
			s.must(s.put(1, p))
			s.expectCounter(counter, "101")
		})
	}
}

func TestWritesOnReplicaThatIsCatchingUp(t *testing.T) {
	playOverwriteScene(t, bucket.LWW, func(s *overwriteScene) {
		s.must(s.mutate(0, quorum.All, addTo(hashField(0), 100)))
		wiped := s.replicas[1]
		s.injectFault(plan.Fault{Kind: plan.Wipe, Node: wiped.index})()
		director{t: s.t, w: s.world}.runUntil("the wiped node accepts writes", func() bool {
			return wiped.process != nil && wiped.process.Registered()
		})
		heals := []func(){s.isolate(0), s.isolate(2)}
		s.must(s.mutate(1, quorum.One, addTo(hashField(0), 1)))
		s.must(s.put(1, coordinator.Put{Value: []byte("new"), Options: coordinator.Options{W: quorum.One}}))
		for _, heal := range heals {
			heal()
		}
		s.wait(time.Minute)
		s.expectCounter(hashField(0), "101")
		s.expectValues("new")
	})
}

// TestLateWriteOnSlowLinks has an id so old that the write must read first, which takes longer than a best-effort read waits.
func TestLateWriteOnSlowLinks(t *testing.T) {
	playOverwriteScene(t, bucket.Siblings, func(s *overwriteScene) {
		for _, to := range s.replicas[1:] {
			s.net.AddLag(virtual.Link{From: s.replicas[0].id, To: to.id}, 600*time.Millisecond)
		}
		s.must(s.put(0, coordinator.Put{WriteID: s.newID(-2 * time.Second), Options: coordinator.Options{Timeout: 2 * time.Second}}))
	})
}

const methodFetch, methodValue, methodForward, methodPull transport.Method = 1, 3, 4, 5

// putLargeSibling gives the first replica two values, of which one is large. It returns the context of the other.
func (s *overwriteScene) putLargeSibling() (done coordinator.PutResult) {
	s.t.Helper()
	s.must(s.callCoordinator(s.replicas[0], func(ctx context.Context, c *coordinator.Coordinator) (err error) {
		p := coordinator.Put{Key: s.subject, Value: []byte("seen"), Options: coordinator.Options{W: quorum.One}}
		done, err = c.Put(ctx, p)
		p.Value, p.WriteID, p.FirstAttempt = make([]byte, kv.InlineLimit+1), s.newID(0), true
		_, largeErr := c.Put(ctx, p)
		return errors.Join(err, largeErr)
	}))
	return done
}

// TestWriteOutlivesHolderOfLargeValue loses the only replica with a large value, just after a write has read that replica's record.
func TestWriteOutlivesHolderOfLargeValue(t *testing.T) {
	for name, c := range map[string]struct {
		put        coordinator.Put
		delay      time.Duration
		hasContext bool
	}{
		"put with a context": {coordinator.Put{Options: coordinator.Options{W: quorum.One}}, 2 * time.Second, true},
		"delayed put":        {coordinator.Put{}, 2 * time.Second, false},
	} {
		t.Run(name, func(t *testing.T) {
			playOverwriteScene(t, bucket.Siblings, func(s *overwriteScene) {
				holder, isLost := s.replicas[0].id, false
				s.net.Drops = func(l virtual.Link, m transport.Method) bool {
					isLost = isLost || m == methodValue
					return l.From == holder || (isLost && l.To == holder) || (!isLost && l.To == s.replicas[2].id && m == methodFetch)
				}
				if done := s.putLargeSibling(); c.hasContext {
					c.put.Token = done.Token
				}
				c.put.WriteID = s.newID(-c.delay)
				if s.must(s.put(1, c.put)); !isLost {
					t.Error("the write has not asked for the large value")
				}
			})
		})
	}
}

// deleteWhenFetched calls putLargeSibling, and deletes both values just as the second replica asks for the large one. The third replica
// is silent, and forwarded writes are lost. isAsked is set once the delete has begun.
func (s *overwriteScene) deleteWhenFetched() (done coordinator.PutResult, isAsked *bool) {
	s.t.Helper()
	holder, isAsked := s.replicas[0], new(bool)
	remove := coordinator.Put{Key: s.subject, Tombstone: true, Options: coordinator.Options{W: quorum.One}}
	s.stall(1, 2)
	s.net.Drops = func(l virtual.Link, m transport.Method) bool {
		if m == methodValue && !*isAsked {
			*isAsked = true
			s.requests.Go(func() {
				if _, err := holder.process.Coordinator().Put(context.Background(), remove); err != nil {
					s.t.Error(err)
				}
			})
		}
		return l.From == holder.id || m == methodForward
	}
	done = s.putLargeSibling()
	record, _, err := holder.process.Replica().Inspect(s.subject)
	s.must(err)
	remove.Token.Seen = record.Clock
	s.net.AddLag(virtual.Link{From: s.replicas[1].id, To: holder.id}, 30*time.Millisecond)
	return done, isAsked
}

func TestWriteOutlastsValueThatItFetches(t *testing.T) {
	playOverwriteScene(t, bucket.Siblings, func(s *overwriteScene) {
		seen, isAsked := s.deleteWhenFetched()
		if s.must(s.put(1, coordinator.Put{Value: []byte("new"), Token: seen.Token})); !*isAsked {
			t.Error("the write has not asked for the large value")
		}
		if got := s.readValues(1); !slices.Equal(got, []string{"new"}) {
			t.Errorf("the key has %d values, want only the new one", len(got))
		}
	})
}

// TestMonotonicReadOutlastsValueThatItCopies must give up on the silent replica in time to read again.
func TestMonotonicReadOutlastsValueThatItCopies(t *testing.T) {
	playOverwriteScene(t, bucket.Siblings, func(s *overwriteScene) {
		_, isAsked := s.deleteWhenFetched()
		s.must(s.callCoordinator(s.replicas[1], func(ctx context.Context, c *coordinator.Coordinator) error {
			_, err := c.Get(ctx, coordinator.Get{Key: s.subject, Monotonic: true})
			return err
		}))
		if !*isAsked {
			t.Error("the read has not asked for the large value")
		}
	})
}

// TestLoneWriteOutlivesCrashOfHolder makes the fetch of a large value fail at once, and leaves no other replica to coordinate.
func TestLoneWriteOutlivesCrashOfHolder(t *testing.T) {
	playOverwriteScene(t, bucket.Siblings, func(s *overwriteScene) {
		holder, hasCrashed := s.replicas[0], false
		kill := func(m *machine) { s.injectFault(plan.Fault{Kind: plan.Kill, Node: m.index, For: healTimeout}) }
		kill(s.replicas[2])
		s.net.Drops = func(l virtual.Link, m transport.Method) bool {
			if m == methodValue && !hasCrashed {
				hasCrashed = true
				s.sched.Schedule(s.sched.Now(), "crash", func() { kill(holder) })
			}
			return l.From == holder.id
		}
		p := coordinator.Put{Token: s.putLargeSibling().Token, Options: coordinator.Options{W: quorum.One}}
		if s.must(s.put(1, p)); !hasCrashed {
			t.Error("the write has not asked for the large value")
		}
	})
}

// TestWriteAwaitsSlowLargeValue needs most of a write's time to send a large value that the write cannot do without.
func TestWriteAwaitsSlowLargeValue(t *testing.T) {
	const timeout = 2 * time.Second
	for name, c := range map[string]struct {
		isThirdDown, isThirdHolder bool
	}{
		"put without the third replica": {isThirdDown: true},
		"put beside a slower holder":    {isThirdHolder: true},
	} {
		t.Run(name, func(t *testing.T) {
			playOverwriteScene(t, bucket.Siblings, func(s *overwriteScene) {
				holder, third, isSlow := s.replicas[0].id, s.replicas[2].id, false
				s.net.Drops = func(l virtual.Link, m transport.Method) bool {
					if m == methodValue && !isSlow {
						isSlow = true
						s.sched.Schedule(s.sched.Now()+timeout*3/4, "resume", s.net.Stall(virtual.Link{From: holder, To: l.From}))
						return false
					}
					if l.To == third && c.isThirdHolder { // it is late for the first read
						return m == methodValue || (m == methodFetch && !isSlow)
					}
					isTooLate := m == methodValue && c.isThirdHolder // a second transfer would not end in time
					return l.From == holder || (l.To == third && c.isThirdDown) || isTooLate
				}
				s.putLargeSibling()
				s.wait(100 * time.Millisecond)
				p := coordinator.Put{Value: []byte("new"), WriteID: s.newID(-2 * time.Second), Options: coordinator.Options{Timeout: timeout}}
				if s.must(s.put(1, p)); !isSlow {
					t.Error("the write has not asked for the large value")
				}
				s.net.Drops = nil
			})
		})
	}
}

// TestIncrementAwaitsSlowRenewal gives the holder of a slow large value the only copy of a renewal. Without that replica, the key
// seems to have expired, which an increment at w=1 cannot confirm.
func TestIncrementAwaitsSlowRenewal(t *testing.T) {
	const timeout = 2 * time.Second
	playOverwriteScene(t, bucket.Siblings, func(s *overwriteScene) {
		expire := coordinator.Op{Verb: coordinator.VerbExpire, Ends: time.Now().Add(renewalTTL).UnixMilli()}
		s.must(s.mutate(0, quorum.All, addTo(hashField(0), 100), expire))
		holder, isSlow := s.replicas[0].id, false
		s.net.Drops = func(l virtual.Link, m transport.Method) bool {
			if m == methodValue && !isSlow {
				isSlow = true
				s.sched.Schedule(s.sched.Now()+timeout*3/4, "resume", s.net.Stall(virtual.Link{From: holder, To: l.From}))
			}
			return l.From == holder || m == methodPull
		}
		s.must(s.mutate(0, quorum.One, coordinator.Op{Verb: coordinator.VerbExpire}))
		s.putLargeSibling()
		s.wait(2 * renewalTTL)
		expire.Ends = time.Now().Add(time.Hour).UnixMilli() // this changes the key's own record, which refers to the large value
		o := coordinator.Options{W: quorum.One, Timeout: timeout}
		if s.must(s.put(1, coordinator.Put{Ops: []coordinator.Op{addTo(hashField(0), 1), expire}, Options: o})); !isSlow {
			t.Error("the write has not asked for the large value")
		}
		s.net.Drops = nil
		s.expectCounter(hashField(0), "101")
	})
}

// TestRetryAwaitsSlowHolderOfItsID repeats a delete that only the holder of a slow large value has acknowledged. Without that replica,
// the delete would look new, and remove the later value.
func TestRetryAwaitsSlowHolderOfItsID(t *testing.T) {
	const timeout = 2 * time.Second
	playOverwriteScene(t, bucket.Siblings, func(s *overwriteScene) {
		holder, isSlow := s.replicas[0].id, false
		s.net.Drops = func(l virtual.Link, m transport.Method) bool {
			if m == methodValue && !isSlow {
				isSlow = true
				s.sched.Schedule(s.sched.Now()+timeout*3/4, "resume", s.net.Stall(virtual.Link{From: holder, To: l.From}))
			}
			return l.From == holder || m == methodPull
		}
		o := coordinator.Options{W: quorum.One, Timeout: timeout}
		removal := coordinator.Put{Tombstone: true, Overwrite: true, WriteID: s.newID(0), Options: o}
		s.must(s.put(0, removal))
		s.putLargeSibling()
		s.wait(stepGap)
		s.must(s.put(1, coordinator.Put{Value: []byte("later"), Options: o}))
		if s.must(s.put(1, removal)); !isSlow {
			t.Error("the write has not asked for the large value")
		}
		s.net.Drops = nil
		if !slices.Contains(s.readValues(1), "later") {
			t.Error("the retry has removed a later value")
		}
	})
}

// TestFallbackReplacesDeadReplica leaves one fallback node and one replica, which pauses. The write that is forwarded to that
// replica is lost, so only the fallback node can coordinate.
func TestFallbackReplacesDeadReplica(t *testing.T) {
	for live := range 3 {
		playOverwriteScene(t, bucket.Siblings, func(s *overwriteScene) {
			s.wait(stepGap)
			survivors := []*machine{s.findForwarder(), s.replicas[live]}
			for _, m := range s.machines {
				if !slices.Contains(survivors, m) {
					s.crashMachine(plan.Fault{Kind: plan.Kill}, m)
				}
			}
			s.net.Drops = func(_ virtual.Link, m transport.Method) bool { return m == methodForward }
			s.net.Pause(s.replicas[live].id, 1500*time.Millisecond)
			s.must(s.putThrough(survivors[0], coordinator.Put{Options: coordinator.Options{Sloppy: true, Timeout: 10 * time.Second}}))
		})
	}
}

// TestFailedFallbackAwaitsSlowReplica is like [TestFallbackReplacesDeadReplica], but the other replicas stay connected and refuse the
// write. The fallback node may then take the place of the only replica that can store it.
func TestFailedFallbackAwaitsSlowReplica(t *testing.T) {
	for live := range 3 {
		playOverwriteScene(t, bucket.Siblings, func(s *overwriteScene) {
			s.wait(stepGap)
			survivors := []*machine{s.findForwarder(), s.replicas[live]}
			for _, m := range s.machines {
				if !slices.Contains(survivors, m) {
					defer s.injectFault(plan.Fault{Kind: plan.FullDisk, Node: m.index})()
				}
			}
			s.wait(stepGap)
			s.net.Pause(s.replicas[live].id, 1500*time.Millisecond)
			s.must(s.putThrough(survivors[0], coordinator.Put{Options: coordinator.Options{Sloppy: true, Timeout: 10 * time.Second}}))
		})
	}
}

// TestConcurrentOverwritesIgnoreSiblingLimit lets five overwrites read the key before any of them writes it.
func TestConcurrentOverwritesIgnoreSiblingLimit(t *testing.T) {
	playRenewalScene(t, bucket.Change{Policy: bucket.Siblings, Properties: bucket.Properties{MaxSiblings: 2}}, func(r *renewalScene) {
		s := &overwriteScene{renewalScene: r}
		s.must(s.put(0, overwriteWith("old")))
		s.wait(stepGap)
		resume := s.stall(1, 0)
		s.stall(2, 0)
		for i := range 5 {
			p := coordinator.Put{Key: s.subject, Value: []byte(strconv.Itoa(i)), Overwrite: true, WriteID: s.newID(0)}
			s.requests.Go(func() {
				if _, err := s.replicas[0].process.Coordinator().Put(context.Background(), p); err != nil {
					t.Error(err)
				}
			})
			synctest.Wait()
			s.wait(50 * time.Millisecond)
		}
		resume()
		s.wait(stepGap)
		s.expectValues("4")
	})
}

// TestExpireAndClearOnOneReplica sends the requests that look for the key's data before they write.
func TestExpireAndClearOnOneReplica(t *testing.T) {
	for _, o := range []coordinator.Options{{W: quorum.One}, {Sloppy: true}} {
		playOverwriteScene(t, bucket.LWW, func(s *overwriteScene) {
			s.must(s.mutate(0, quorum.All, addTo(hashField(0), 100)))
			heals := []func(){s.isolate(1), s.isolate(2)}
			s.must(s.callCoordinator(s.replicas[0], func(ctx context.Context, c *coordinator.Coordinator) error {
				_, err := c.Expire(ctx, coordinator.Mutation{Key: s.subject, Options: o}, time.Hour)
				if err == nil {
					_, err = c.Clear(ctx, coordinator.Mutation{Key: s.subject, Options: o, WriteID: s.newID(-time.Minute)}, kv.ItemHash)
				}
				got, readErr := c.Query(ctx, coordinator.Query{Key: s.subject, Options: o, PrecedesWrite: true})
				if got.Expiry == 0 {
					t.Error("the key has lost its expiry, although the other replicas may have items")
				}
				return errors.Join(err, readErr)
			}))
			for _, heal := range heals {
				heal()
			}
			s.expectCounter(hashField(0), "")
		})
	}
}

// TestWrongClockIsReportedBesideSilentReplica expects the error from which a client learns to correct its clock, and not a timeout.
func TestWrongClockIsReportedBesideSilentReplica(t *testing.T) {
	playOverwriteScene(t, bucket.Siblings, func(s *overwriteScene) {
		s.wait(stepGap)
		s.isolate(2)
		for _, isFirst := range []bool{true, false} {
			s.expectRefusedID(s.put(0, coordinator.Put{WriteID: s.newID(24 * time.Hour), FirstAttempt: isFirst}))
		}
	})
}

// TestWriteOutlastsStallOfOnlyReplica queues a write behind a slow commit, for longer than it waits before it tries the other replicas.
func TestWriteOutlastsStallOfOnlyReplica(t *testing.T) {
	playOverwriteScene(t, bucket.Siblings, func(s *overwriteScene) {
		s.wait(stepGap)
		s.stall(0, 1)
		s.stall(0, 2)
		resume := s.injectFault(plan.Fault{Kind: plan.SlowDisk, Node: s.replicas[0].index, Size: 0.9})
		p := coordinator.Put{Options: coordinator.Options{W: quorum.One, Timeout: 3 * time.Second, Hedge: coordinator.HedgeOff}}
		s.beginPut(s.replicas[0], p)
		s.wait(10 * time.Millisecond)
		resume()
		s.must(s.put(0, p))
	})
}

// TestFallbackGetsItsTurn isolates a node that is not a replica. It must get past four silent replicas within a short timeout.
func TestFallbackGetsItsTurn(t *testing.T) {
	playOverwriteScene(t, bucket.Siblings, func(s *overwriteScene) {
		s.wait(stepGap)
		owners := s.ownersOf(s.subject, 5)
		for _, to := range owners[:4] {
			s.net.Stall(virtual.Link{From: owners[4].id, To: to.id})
		}
		o := coordinator.Options{N: 4, W: quorum.One, Sloppy: true, Timeout: 500 * time.Millisecond}
		s.must(s.putThrough(owners[4], coordinator.Put{Options: o}))
	})
}

// TestSilentFallbackIsReplaced has one replica that is down, and makes each fallback node in turn the silent one.
func TestSilentFallbackIsReplaced(t *testing.T) {
	for silent := 3; silent < 5; silent++ {
		playOverwriteScene(t, bucket.Siblings, func(s *overwriteScene) {
			s.wait(stepGap)
			s.crashMachine(plan.Fault{Kind: plan.Kill}, s.replicas[1])
			s.net.Stall(virtual.Link{From: s.replicas[0].id, To: s.ownersOf(s.subject, 5)[silent].id})
			s.must(s.put(0, coordinator.Put{Options: coordinator.Options{W: quorum.All, Sloppy: true}}))
			s.must(s.callCoordinator(s.replicas[0], func(ctx context.Context, c *coordinator.Coordinator) error {
				_, err := c.Get(ctx, coordinator.Get{Key: s.subject, Options: coordinator.Options{R: quorum.All, Sloppy: true}})
				return err
			}))
		})
	}
}
