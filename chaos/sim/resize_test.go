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
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
)

// resizeScene tests keys of a linearizable bucket that are written once, and used again only after their replicas
// have changed. Busy keys would hide these faults, because every write brings a record to the bucket's current n.
type resizeScene struct {
	*linearRun

	t        *testing.T
	database int
}

func playResizeScene(t *testing.T, nodes, database int, play func(*resizeScene), prepare ...func(*resizeScene)) {
	t.Helper()
	trials.SkipUnlessSlow(t)
	synctest.Test(t, func(t *testing.T) {
		s := &resizeScene{linearRun: newLinearRun(1, LinearConfig{}, nodes), t: t, database: database}
		for _, change := range prepare {
			change(s)
		}
		s.start()
		defer s.stop()
		s.putBucket(database, database != switchedDB)
		play(s)
	})
}

func (s *resizeScene) raiseN() {
	s.t.Helper()
	s.setN(s.owners[0], 5)
}

func (s *resizeScene) setN(m *machine, n int) {
	s.t.Helper()
	s.wait(time.Second)
	s.mustRun(m, func(ctx context.Context, _ *coordinator.Coordinator) error {
		change := bucket.Change{Properties: bucket.Properties{N: n}, KeepPolicy: true, Home: true}
		_, err := m.process.PutBucket(ctx, s.databases[s.database], change)
		return err
	})
}

// waitForNewReplicas gives the nodes time to withdraw their pledges after raiseN. Until then, the new replicas refuse the
// bucket's records, which makes a faulty write fail too.
func (s *resizeScene) waitForNewReplicas() {
	s.t.Helper()
	s.wait(time.Second)
	for _, m := range s.machines {
		if !m.hasMixedN() {
			s.t.Fatalf("%s is not migrating to the new n", m.name)
		}
	}
}

func (s *resizeScene) mustRun(m *machine, do func(context.Context, *coordinator.Coordinator) error) {
	s.t.Helper()
	if err := s.callCoordinator(m, do); err != nil {
		s.t.Fatal(err)
	}
}

// preferAsHome makes a machine try itself first, as it does when the other replicas have been silent for a moment.
func (s *resizeScene) preferAsHome(m *machine) *machine {
	for _, other := range without(s.machines, m) {
		m.process.Coordinator().Avoid(other.id)
	}
	return m
}

// expectReply runs a command with the given machine as its home.
func (s *resizeScene) expectReply(home *machine, want string, args ...string) {
	s.t.Helper()
	if got := s.mustCall(s.t, s.preferAsHome(home), s.database, args...); !slices.Equal(got, []string{want}) {
		s.t.Errorf("%q at %s: got %q, want %s", args, home.name, got, want)
	}
}

// TestNewReplicaAsHome makes an empty replica the home while n rises, and while one of the old replicas is down.
func TestNewReplicaAsHome(t *testing.T) {
	for _, database := range []int{ungroupedDB, taggedDB, wholeDB} {
		playResizeScene(t, 5, database, func(s *resizeScene) {
			counter := s.findKey(database, "counter").Name
			s.expectReply(s.owners[0], "20", "INCRBY", counter, "20")
			for _, kind := range kv.CollectionKinds() {
				add, _ := collectionCommands(kind, s.findKey(database, kind.String()).Name)
				s.mustCall(s.t, s.owners[0], database, add...)
			}
			s.raiseN()
			s.startFault(plan.Kill, s.owners[0], nil, healTimeout)
			for _, want := range []string{"21", "22"} {
				s.expectReply(s.owners[3], want, "INCR", counter)
				for _, kind := range kv.CollectionKinds() {
					_, count := collectionCommands(kind, s.findKey(database, kind.String()).Name)
					s.expectReply(s.owners[3], "1", "EVAL", "return redis.call(ARGV[1], KEYS[1])", "1", count[1], count[0])
				}
				s.endFaults()
				s.wait(25 * time.Second) // the nodes drop the records that they need not store
			}
		})
	}
}

// TestRequestNamesTheNewN sends the bucket's new n with a request, at replicas that have no quorum of the old n.
func TestRequestNamesTheNewN(t *testing.T) {
	playResizeScene(t, 5, ungroupedDB, func(s *resizeScene) {
		key := s.findKey(s.database, "counter")
		s.expectReply(s.owners[0], "20", "INCRBY", key.Name, "20")
		s.raiseN()
		s.waitForNewReplicas()
		probe := coordinator.Put{Options: coordinator.Options{W: quorum.All}, Key: s.findKey(s.database, "probe"), Value: []byte("1")}
		s.mustRun(s.owners[0], func(ctx context.Context, c *coordinator.Coordinator) error { // all five replicas must accept writes
			_, err := c.Put(ctx, probe)
			return err
		})
		s.startFault(plan.Kill, s.owners[0], nil, healTimeout)
		s.startFault(plan.Kill, s.owners[1], nil, healTimeout)
		err := s.callCoordinator(s.owners[2], func(ctx context.Context, c *coordinator.Coordinator) error {
			add := coordinator.Op{Verb: coordinator.VerbAdd, Amount: kv.Number{Whole: 1}}
			_, err := c.Mutate(ctx, coordinator.Mutation{Options: coordinator.Options{N: 5}, Key: key, Ops: []coordinator.Op{add}})
			return err
		})
		if err == nil {
			s.t.Error("an increment succeeded on only one of the three old replicas")
		}
	})
}

// TestHomeBeyondTheRecordsN uses a record that has fewer replicas than its bucket, as after the restore of an old backup.
func TestHomeBeyondTheRecordsN(t *testing.T) {
	playResizeScene(t, 3, switchedDB, func(s *resizeScene) {
		key := s.findKey(s.database, "counter")
		old, _, err := s.owners[0].process.Replica().Inspect(s.writeWeakly(s.owners[0], "source", coordinator.Options{N: 2}))
		if err != nil {
			s.t.Fatal(err)
		}
		s.turnHomesOn(s.owners[0])
		for _, m := range s.owners[:2] {
			s.mustRun(m, func(ctx context.Context, _ *coordinator.Coordinator) error {
				p := kv.Parcel{Key: key, Reap: m.process.Replica().ReapNumber(s.partition), Record: kv.AppendRecord(nil, old)}
				return m.process.Replica().MergeParcels(ctx, s.view.Digest(), []kv.Parcel{p}, nil)[0]
			})
		}
		s.expectReply(s.owners[2], "21", "INCR", key.Name)
	})
}

// TestPendingWriteOutlivesItsN leaves a write in the log record until the bucket has been migrated to a higher n.
func TestPendingWriteOutlivesItsN(t *testing.T) {
	playResizeScene(t, 5, ungroupedDB, func(s *resizeScene) {
		key := s.findKey(s.database, "hash")
		s.expectReply(s.owners[0], "1", "HINCRBY", key.Name, "other", "1")
		s.wait(time.Second)
		s.expectReply(s.owners[0], "20", "HINCRBY", key.Name, "field", "20")
		s.startFault(plan.PowerCut, s.owners[0], nil, healTimeout)
		s.endFaults()
		s.raiseN()
		s.waitForNewN()
		if log, _, err := s.owners[1].process.Replica().Inspect(key); err != nil || len(log.Pending()) == 0 {
			s.t.Fatalf("the scene has left no pending write: %v", err)
		}
		s.expectReply(s.owners[3], "2", "HINCRBY", key.Name, "other", "1")
		s.wait(25 * time.Second) // the nodes drop the records that they need not store
		s.expectReply(s.owners[3], "21", "HINCRBY", key.Name, "field", "1")
	}, func(s *resizeScene) { s.plan.Repairs.ReapEvery = time.Hour }) // garbage collection would finish the write
}

// TestDeposedHomeAfterNewN deposes a home without its knowledge. After a change of n, it has a quorum of replicas
// that its successor has never contacted.
func TestDeposedHomeAfterNewN(t *testing.T) {
	playResizeScene(t, 5, ungroupedDB, func(s *resizeScene) {
		key, first, second := s.findKey(s.database, "counter"), s.owners[0], s.owners[1]
		readAtHome := func(ctx context.Context, c *coordinator.Coordinator) error {
			_, err := c.Get(ctx, coordinator.Get{Key: key, Exact: true})
			return err
		}
		s.mustRun(first, readAtHome)
		s.startFault(plan.Isolate, first, nil, healTimeout)
		s.mustRun(s.preferAsHome(second), readAtHome)
		s.wait(10 * time.Second)
		s.endFaults()
		s.raiseN()
		s.waitForNewN()
		s.startFault(plan.Cut, first, second, healTimeout)
		s.startFault(plan.Cut, first, s.owners[2], healTimeout)
		s.expectReply(first, "1", "INCR", key.Name)
		s.startFault(plan.Kill, first, nil, healTimeout)
		_ = s.callCoordinator(s.preferAsHome(second), readAtHome) // fails if the node learns that it was deposed in turn
		s.expectReply(second, "2", "INCR", key.Name)
	})
}

// TestHomeReadsTheNewMajority leaves an uncommitted increment on two of five replicas, and lowers n to 3. Those two then form a
// majority from which reads will take the increment as committed, so the home must not compute its next write without it.
func TestHomeReadsTheNewMajority(t *testing.T) {
	for _, hasEqualLeaves := range []bool{true, false} {
		playResizeScene(t, 5, ungroupedDB, func(s *resizeScene) {
			key, first, second := s.findKey(s.database, "counter"), s.owners[0], s.owners[2]
			s.raiseN()
			s.waitForNewN()
			readAt := func(home *machine) {
				s.mustRun(s.preferAsHome(home), func(ctx context.Context, c *coordinator.Coordinator) error {
					_, err := c.Get(ctx, coordinator.Get{Key: key, Exact: true})
					return err
				})
			}
			readAt(first)
			if !hasEqualLeaves { // the second home misses a write in the key's leaf, and so reads the key from a quorum
				s.net.Cut(linksBetween(first, second)...)
				s.expectReply(first, "1", "INCR", s.findInSameLeaf(key).Name)
				s.wait(time.Second)
			}
			s.net.Cut(linksBetween(first, s.owners[2:]...)...)
			if reply, ok := s.callDirectly(s.preferAsHome(first), s.database, "INCRBY", key.Name, "10"); ok {
				s.t.Fatalf("two of five replicas have committed an increment: %q", reply)
			}
			reconnect := s.net.Cut(linksBetween(s.owners[1], second)...)
			readAt(second)
			reconnect()
			s.setN(second, 3)
			if r, _, err := second.process.Replica().Inspect(key); err != nil || !r.Absent() {
				s.t.Fatalf("a repair has delivered the increment too early: %v", err)
			}
			s.expectReply(second, "11", "INCR", key.Name)
		}, func(s *resizeScene) { s.plan.Repairs.Exchange = time.Hour })
	}
}

func (s *resizeScene) findInSameLeaf(key kv.Key) kv.Key {
	for i := 0; ; i++ {
		if other := s.findKey(s.database, strconv.Itoa(i)); other.Leaf() == key.Leaf() {
			return other
		}
	}
}

// TestFormerHomeReturnsEmpty moves idle partitions away from their homes, which drop the data. A higher n then makes
// those nodes replicas again, and no other home has deposed them meanwhile.
func TestFormerHomeReturnsEmpty(t *testing.T) {
	playResizeScene(t, 3, ungroupedDB, func(s *resizeScene) {
		keys, homes := make([]kv.Key, 32), make([]*machine, 32)
		for i := range keys {
			keys[i] = kv.Key{Bucket: s.databases[s.database], Name: strconv.Itoa(i)}
			homes[i] = s.ownersOf(keys[i], 1)[0]
			s.expectReply(homes[i], "20", "INCRBY", keys[i].Name, "20")
		}
		s.addNodes(2)
		s.wait(time.Second)
		if err := s.proposeLayout(s.machines[0], 5); err != nil {
			s.t.Fatal(err)
		}
		s.waitForLayout(5)
		s.wait(25 * time.Second)
		s.raiseN()
		s.waitForNewReplicas()
		emptied := 0
		for i, key := range keys {
			if r, _, err := homes[i].process.Replica().Inspect(key); err == nil && r.Absent() {
				emptied++
				s.expectReply(homes[i], "21", "INCR", key.Name)
				if homes[i].process.Coordinator().ActiveEpoch(uint16(s.view.Partition(key.Hash()))) == 0 {
					s.t.Errorf("%s did not serve key %s as its home", homes[i].name, key.Name)
				}
			}
		}
		if emptied == 0 {
			s.t.Error("no home has dropped its data")
		}
	})
}
