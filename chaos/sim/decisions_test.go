package sim

import (
	"context"
	"errors"
	"slices"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/chaos/linear"
	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// The tests in this file check decisions that change no data: a removal finds nothing, a read finds an expired key, or WATCH
// finds no key. Each must hold although later events would lead to another.

func removeAbsentField(ctx context.Context, c *coordinator.Coordinator, m coordinator.Mutation) error {
	m.Ops = []coordinator.Op{{Verb: coordinator.VerbRemove, Item: hashField(1)}}
	done, err := c.Mutate(ctx, m)
	if err == nil && done.Ops[0].Was {
		return errors.New("the field was reported as removed")
	}
	return err
}

func clearWholeKey(ctx context.Context, c *coordinator.Coordinator, m coordinator.Mutation) error {
	_, err := c.Clear(ctx, m, kv.ItemSet, kv.ItemHash, kv.ItemZSet, 0)
	return err
}

// playInEachOrdering plays a scene without homes, with homes, and in a key group.
func playInEachOrdering(t *testing.T, play func(*removalScene)) {
	t.Helper()
	for _, name := range []string{"leaderless", "homes", "group~one"} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := startRemovalScene(t, kv.Key{Bucket: name, Name: "ann"}, bucket.Change{Policy: bucket.LWW, Home: name != "leaderless"})
				defer s.stop()
				play(s)
			})
		})
	}
}

// The client's clock is ahead, so that its later writes seem older than the write id.
func TestRetryOfRemovalThatFoundNothing(t *testing.T) {
	playInEachOrdering(t, func(s *removalScene) {
		for _, send := range []removal{removeAbsentField, clearWholeKey} {
			for _, forwards := range []bool{true, false} {
				s.subject.Name += "+"
				replicas, at := s.findReplicas()
				if !forwards {
					at = int(replicas[0]) - 1
				}
				request := coordinator.Mutation{Key: s.subject, WriteID: s.newWriteID(time.Minute), FirstAttempt: true}
				s.runStep(at, func(ctx context.Context, c *coordinator.Coordinator) error {
					err := errors.Join(send(ctx, c, request), s.writeAgain(ctx, c))
					request.FirstAttempt = false
					return errors.Join(err, send(ctx, c, request), s.checkSpared(ctx, c))
				})
			}
		}
	})
}

// Storing the id must not make a first attempt take its own later batches for a retry, which spares items newer than the id.
func TestLargeDeletionWithSlowClientClock(t *testing.T) {
	playInEachOrdering(t, func(s *removalScene) {
		ops := make([]coordinator.Op, 300)
		for i := range ops {
			ops[i] = coordinator.Op{Verb: coordinator.VerbSet, Item: kv.Item{Kind: kv.ItemSet, Name: strconv.Itoa(i)}}
		}
		s.runStep(0, func(ctx context.Context, c *coordinator.Coordinator) error {
			if _, err := c.Mutate(ctx, coordinator.Mutation{Key: s.subject, Ops: ops}); err != nil {
				return err
			}
			n, err := c.Clear(ctx, coordinator.Mutation{Key: s.subject, WriteID: s.newWriteID(-time.Minute), FirstAttempt: true}, kv.ItemSet)
			if n != len(ops) {
				s.t.Errorf("removed %d of %d members", n, len(ops))
			}
			return err
		})
	})
}

// Redis commands have no write id from their client, so they must not pay for one.
func TestRemovalWithoutClientIDStoresNothing(t *testing.T) {
	playInEachOrdering(t, func(s *removalScene) {
		s.subject.Name = "missing"
		for at := range s.machines {
			s.runStep(at, func(ctx context.Context, c *coordinator.Coordinator) error {
				return removeAbsentField(ctx, c, coordinator.Mutation{Key: s.subject})
			})
		}
		if s.isStored(s.subject) || s.isStored(hashField(1).Of(s.subject)) {
			s.t.Error("the removal has stored a record")
		}
	})
}

// isStored reports whether any running node has a record for the key.
func (w *world) isStored(key kv.Key) bool {
	return slices.ContainsFunc(w.machines, func(m *machine) bool {
		if m.process == nil {
			return false
		}
		record, _, err := m.process.Replica().Inspect(key)
		return err == nil && !record.Absent()
	})
}

// groupScene is a cluster of three nodes with a database that is one key group.
type groupScene struct {
	*linearRun

	t *testing.T
}

func playGroupScene(t *testing.T, play func(groupScene)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		r := newLinearRun(1, LinearConfig{}, 3)
		r.plan.Repairs.Reap.After, r.plan.Repairs.Reap.Skew = 40*time.Second, 15*time.Second
		r.start()
		defer r.stop()
		r.putBucket(wholeDB, true)
		play(groupScene{r, t})
	})
}

func (s groupScene) keyOf(name string) kv.Key {
	return kv.Key{Bucket: s.databases[wholeDB], Name: name}
}

func (s groupScene) mustCall(args ...string) []string {
	s.t.Helper()
	reply, ok := s.callDirectly(s.owners[2], wholeDB, args...)
	if !ok {
		s.t.Fatalf("%v: %q", args, reply)
	}
	return reply
}

func (s groupScene) awaitCollection(key kv.Key) {
	s.t.Helper()
	for end := s.sched.Now() + time.Minute; s.isStored(key); s.wait(time.Second) {
		if s.sched.Now() > end {
			s.t.Fatalf("%v was not garbage-collected", key)
		}
	}
}

// createIdleKey creates the key k, and waits until its group has no log record. It returns the TTL that is left.
func (s groupScene) createIdleKey() time.Duration {
	s.t.Helper()
	s.mustCall("SET", "k", "v", "EX", "40")
	end := s.sched.Now() + 40*time.Second
	s.awaitCollection(s.keyOf("k").Log())
	return end - s.sched.Now()
}

// A PERSIST reaches only the disk of its home, and the next home has no log record to take over.
func TestExpiryInIdleGroupIsFinal(t *testing.T) {
	for _, command := range [][]string{{"GET", "k"}, {"EVAL", "return redis.call('get', KEYS[1])", "1", "k"}, {"DEL", "k"}} {
		playGroupScene(t, func(s groupScene) {
			left, home := s.createIdleKey(), s.owners[0]
			reconnect := s.startFault(plan.Isolate, home, nil, time.Hour)
			s.callDirectly(home, wholeDB, "PERSIST", "k")
			if !s.isStored(s.keyOf("k").Log()) {
				s.t.Fatal("the home has not stored the PERSIST")
			}
			s.wait(left)
			seen := s.mustCall(command...)
			reconnect()
			s.wait(5 * time.Second)
			s.repairAll()
			if later := s.mustCall(command...); !slices.Equal(seen, later) {
				s.t.Errorf("%v returned %q, and later %q", command, seen, later)
			}
		})
	}
}

func TestExpiryInIdleGroupOnFullDisks(t *testing.T) {
	playGroupScene(t, func(s groupScene) {
		left := s.createIdleKey()
		want := s.mustCall("GET", "missing")
		for _, m := range s.owners {
			s.injectFault(plan.Fault{Kind: plan.FullDisk, Node: m.index})
		}
		s.wait(left + time.Second)
		for _, command := range [][]string{{"EVAL", "return redis.call('get', KEYS[1])", "1", "k"}, {"GET", "k"}} {
			if got := s.mustCall(command...); !slices.Equal(got, want) {
				s.t.Errorf("%v returned %q, want %q", command, got, want)
			}
		}
	})
}

// commitsAfter watches a key, calls meanwhile, and reports whether a transaction then commits.
func (s groupScene) commitsAfter(name string, meanwhile func()) bool {
	s.t.Helper()
	conn, err := s.owners[1].process.redis.listener.dial()
	if err != nil {
		s.t.Fatal(err)
	}
	defer conn.Close()
	client := linear.NewConn(conn)
	send := func(args ...string) (reply []string) {
		err := s.runRequest("transaction", func(context.Context) (err error) {
			reply, err = client.Call(args...)
			return err
		})
		if err != nil || linear.IsError(reply) {
			s.t.Fatalf("%v: %q, %v", args, reply, err)
		}
		return reply
	}
	send("SELECT", strconv.Itoa(wholeDB))
	ok := send("WATCH", name)
	meanwhile()
	send("MULTI")
	send("SET", "result", "v")
	return slices.Contains(send("EXEC"), ok[0])
}

func TestWatchSeesCollectedChanges(t *testing.T) {
	playGroupScene(t, func(s groupScene) {
		createAndExpire := func() {
			s.mustCall("SET", "k", "v", "PX", "100")
			s.awaitCollection(s.keyOf("k"))
		}
		if s.commitsAfter("k", createAndExpire) {
			s.t.Error("EXEC missed that the key was created and has expired")
		}
		s.mustCall("SADD", "set", "a")
		s.awaitCollection(s.keyOf("set"))
		if s.commitsAfter("set", func() {
			s.mustCall("SADD", "set", "b")
			s.mustCall("SREM", "set", "b")
			s.awaitCollection(s.keyOf("set").Of(kv.ItemSet, "b"))
		}) {
			s.t.Error("EXEC missed that a member was added and removed")
		}
		s.mustCall("SET", "string", "v")
		for _, name := range []string{"set", "string"} {
			if !s.commitsAfter(name, createAndExpire) {
				s.t.Errorf("the collection of another key aborted a transaction on a %s", name)
			}
		}
		s.mustCall("SET", "k", "v", "PX", "10000")
		s.wait(24 * time.Second)
		if !s.commitsAfter("missing", func() { s.awaitCollection(s.keyOf("k")) }) {
			s.t.Error("the collection of another key aborted a short transaction")
		}
	})
}
