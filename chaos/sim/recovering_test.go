package sim

import (
	"context"
	"fmt"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/chaos/sim/virtual"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
)

// recoveryScene is a cluster in which the first replica of a Redis key has lost its disk. It cannot finish catching up,
// because it is cut off from the third replica.
type recoveryScene struct {
	director

	key                  kv.Key
	first, second, third *machine
	reconnect            func()
	length               int // of the key's value
}

func playRecoveryScene(t *testing.T, loss plan.FaultKind, play func(*recoveryScene)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(plan.Plan{Nodes: 5, Keys: 1})
		s := &recoveryScene{director: director{t: t, w: w}, key: kv.Key{Bucket: "redis", Name: "k"}}
		w.databases = []string{s.key.Bucket}
		defer w.stop()
		w.start()
		replicas, _ := w.splitByOwnership(s.key)
		s.first, s.second, s.third = replicas[0], replicas[1], replicas[2]
		s.runStep("bucket", func(ctx context.Context) error {
			_, err := s.first.process.PutBucket(ctx, s.key.Bucket, bucket.Change{Policy: bucket.LWW, Home: true})
			return err
		})
		w.wait(3 * time.Second)
		s.first.snapshot = s.first.disk.Clone()
		s.appendAt(s.second)
		w.wait(10 * time.Second) // until the others know a later checkpoint of the disk
		s.loseDisk(s.first, loss)
		if loss == plan.Wipe { // an empty disk needs every member to start
			s.runUntil("the first replica has registered", s.first.process.Registered)
		}
		s.reconnect = w.net.Cut(linksBetween(s.first, s.third)...)
		w.wait(virtual.DetectionTime + 3*time.Second)
		if stats := s.first.process.Tracker().Stats(); stats.OutOfSync == 0 {
			t.Fatalf("%s: the first replica is not catching up: %+v", loss, stats)
		}
		play(s)
	})
}

// expectReply sends a Redis command, which must return want within a second.
func (s *recoveryScene) expectReply(m *machine, want string, command ...string) {
	s.t.Helper()
	s.runStep(command[0]+" at "+m.name, func(context.Context) error {
		began := time.Now()
		reply, err := m.process.redis.call(0, command)
		if took := time.Since(began); err == nil && (reply[0] != want || took > time.Second) {
			return fmt.Errorf("got %q after %v, want %q", reply, took, want)
		}
		return err
	})
}

func (s *recoveryScene) appendAt(m *machine) {
	s.t.Helper()
	s.length++
	s.expectReply(m, strconv.Itoa(s.length), "APPEND", s.key.Name, "x")
}

func (s *recoveryScene) countTerms() (terms uint64) {
	for _, m := range s.w.machines {
		terms += m.process.Coordinator().Stats().Homes
	}
	return terms
}

// The second replica stays the home until the first is in sync, whichever node receives the requests.
func TestRecoveringHomeLeavesItsSuccessorAlone(t *testing.T) {
	for _, loss := range []plan.FaultKind{plan.Wipe, plan.Rollback} {
		playRecoveryScene(t, loss, func(s *recoveryScene) {
			for _, m := range s.w.machines {
				s.appendAt(m)
				s.runStep("read and write at "+m.name, func(ctx context.Context) error {
					got, err := m.process.Coordinator().Get(ctx, coordinator.Get{Key: s.key, Exact: true})
					if err == nil {
						_, err = m.process.Coordinator().Put(ctx, coordinator.Put{Key: s.key, Value: got.Values[0].Data})
					}
					return err
				})
			}
			if terms := s.countTerms(); terms != 1 {
				s.t.Errorf("%s: got %d terms, want one while the first replica catches up", loss, terms)
			}
			s.reconnect()
			s.runUntil("all nodes are in sync", s.w.allInSync)
			if s.appendAt(s.second); s.first.process.Coordinator().Stats().Homes == 0 {
				s.t.Errorf("%s: the first replica has not become the home again", loss)
			}
		})
	}
}

// A returning home compares only as many recent items of a collection as it needs to find those that it has missed.
func TestReturningHomeComparesFewItems(t *testing.T) {
	const roundTrip = 80 * time.Millisecond
	directPlan(t, plan.Plan{Nodes: 3, Keys: 1, RoundTrip: roundTrip}, func(t *testing.T, w *world, d director) {
		t.Helper()
		key := plan.DefaultKey(0)
		replicas, _ := w.splitByOwnership(key)
		d.runStep("bucket", func(ctx context.Context) error {
			_, err := replicas[0].process.PutBucket(ctx, key.Bucket, bucket.Change{Home: true})
			return err
		})
		for first := 0; first < message.MaxItems; first += message.MaxOps {
			d.setNumberedFields(key, replicas[0], first, message.MaxOps)
		}
		for i, c := range []struct{ missed, maxTrips int }{{1, 19}, {600, 25}} {
			w.wait(10 * time.Second)
			reconnect, first := w.net.Cut(linksBetween(replicas[0], replicas[1:]...)...), (i+1)*message.MaxItems
			d.setNumberedFields(key, replicas[1], first, c.missed)
			w.wait(4 * roundTrip)
			reconnect()
			began := w.sched.Now()
			done := d.setNumberedFields(key, replicas[0], first, 1)
			trips := int((w.sched.Now() - began) / roundTrip)
			if t.Logf("%d missed fields: %d round trips", c.missed, trips); !done.Ops[0].Was || trips > c.maxTrips {
				t.Errorf("found the oldest missed field: %t; want it within %d round trips", done.Ops[0].Was, c.maxTrips)
			}
		}
	})
}

// setNumberedFields sets count hash fields through m, whose names are the numbers from first on.
func (d director) setNumberedFields(key kv.Key, m *machine, first, count int) (done coordinator.MutationResult) {
	ops := make([]coordinator.Op, count)
	for i := range ops {
		ops[i] = coordinator.Op{Verb: coordinator.VerbSet, Item: hashField(0), Value: []byte("v")}
		ops[i].Item.Name = strconv.Itoa(first + i)
	}
	d.runStep("set fields", func(ctx context.Context) (err error) {
		done, err = m.process.Coordinator().Mutate(ctx, coordinator.Mutation{Key: key, Ops: ops})
		return err
	})
	return done
}

// A returning home that has missed too many items leaves the key to its successor until it has received them.
func TestLaggingHomeStepsAside(t *testing.T) {
	trials.SkipUnlessSlow(t)
	directPlan(t, plan.Plan{Nodes: 3, Keys: 1, RoundTrip: 50 * time.Millisecond}, func(t *testing.T, w *world, d director) {
		t.Helper()
		key := plan.DefaultKey(0)
		replicas, _ := w.splitByOwnership(key)
		d.runStep("bucket", func(ctx context.Context) error {
			_, err := replicas[0].process.PutBucket(ctx, key.Bucket, bucket.Change{Home: true})
			return err
		})
		w.wait(3 * time.Second)
		reconnect := w.net.Cut(linksBetween(replicas[0], replicas[1:]...)...)
		for first := 0; first < message.MaxItems+2*message.MaxOps; first += message.MaxOps {
			d.setNumberedFields(key, replicas[1], first, message.MaxOps)
		}
		reconnect()
		countTerms := func() uint64 { return replicas[0].process.Coordinator().Stats().Homes }
		before := countTerms()
		for i := range 30 {
			began := w.sched.Now()
			done := d.setNumberedFields(key, replicas[i%3], i, 1)
			if took := w.sched.Now() - began; !done.Ops[0].Was || took > 2*time.Second {
				t.Errorf("write %d took %v, and found the missed field: %t", i, took, done.Ops[0].Was)
			}
			w.wait(time.Second)
		}
		partition := uint16(w.view.Newest().Partition(key.Hash()))
		if terms := countTerms() - before; terms < 2 || replicas[0].process.Coordinator().ActiveEpoch(partition) == 0 {
			t.Errorf("the first replica began %d terms; want it to step aside and become the home again", terms)
		}
	})
}
