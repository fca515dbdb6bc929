package sim

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/chaos/sim/virtual"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// changeBucket changes a bucket without waiting for its migration.
func (s *resizeScene) changeBucket(at *machine, name string, c bucket.Change) error {
	return s.callCoordinator(at, func(ctx context.Context, _ *coordinator.Coordinator) error {
		_, err := at.process.PutBucket(ctx, name, c)
		return err
	})
}

func (s *resizeScene) beginSwitch(at *machine) error {
	return s.changeBucket(at, s.databases[s.database], bucket.Change{KeepPolicy: true, Home: true})
}

func (s *resizeScene) expectRefusal(err error, reason string) {
	s.t.Helper()
	if !errors.Is(err, bucket.ErrRefused) || !strings.Contains(err.Error(), reason) {
		s.t.Fatalf("got %v, want a refusal with %q", err, reason)
	}
}

// addTwenty increments a key's counter and the field f of another key's hash, and returns the commands that add 1 to them.
func (s *resizeScene) addTwenty(at *machine, o coordinator.Options) (commands [][]string) {
	counter, hash := s.findKey(s.database, "counter"), s.findKey(s.database, "hash")
	for i, key := range []kv.Key{counter, hash} {
		add := coordinator.Op{Verb: coordinator.VerbAdd, Amount: kv.Number{Whole: 20}}
		if i == 1 {
			add.Item = coordinator.Item{Kind: kv.ItemHash, Name: "f"}
		}
		m := coordinator.Mutation{Options: o, Key: key, Ops: []coordinator.Op{add}}
		s.mustRun(at, func(ctx context.Context, c *coordinator.Coordinator) error {
			if o.N > 3 { // only release 0.8 acknowledged such a write without any of the bucket's replicas
				return at.serveResolved(ctx, m.ToPut())
			}
			_, err := c.Mutate(ctx, m)
			return err
		})
	}
	return [][]string{{"INCR", counter.Name}, {"HINCRBY", hash.Name, "f", "1"}}
}

// delayFrom delays the messages of one machine, so that its migration takes a while and quorums form without it.
func (s *resizeScene) delayFrom(m *machine) {
	for _, other := range without(s.machines, m) {
		s.net.AddLag(virtual.Link{From: m.id, To: other.id}, 60*time.Millisecond)
	}
}

func TestSwitchNeedsAllMembers(t *testing.T) {
	playResizeScene(t, 3, switchedDB, func(s *resizeScene) {
		at, down := s.owners[0], s.owners[1]
		s.startFault(plan.Isolate, down, nil, healTimeout)
		for _, name := range []string{s.databases[s.database], "new", "new~one"} {
			s.expectRefusal(s.changeBucket(at, name, bucket.Change{KeepPolicy: true, Home: true}), down.name+" did not respond")
			if e, _ := at.process.Buckets().Get(name); e.HasHomes {
				s.t.Errorf("the refused change has given %s homes", name)
			}
		}
		s.expectRefusal(s.changeBucket(at, "redis-15~one", bucket.Change{}), down.name+" did not respond")
	})
}

// A Redis database is created on first use, and then serves requests, while a member is unreachable.
func TestReservedBucketNeedsNoSwitch(t *testing.T) {
	playResizeScene(t, 3, switchedDB, func(s *resizeScene) {
		key, at, away := kv.Key{Bucket: "redis-15~one", Name: "k"}, s.owners[0], s.owners[1]
		put := func(m *machine, o coordinator.Options) error {
			return s.callCoordinator(m, func(ctx context.Context, c *coordinator.Coordinator) error {
				_, err := c.Put(ctx, coordinator.Put{Options: o, Key: key, Value: []byte("v")})
				return err
			})
		}
		for _, o := range []coordinator.Options{{W: quorum.One}, {N: 1}, {Sloppy: true}} {
			if err := put(away, o); err == nil || !strings.Contains(err.Error(), "reserved") {
				s.t.Errorf("a write with %+v: got %v, want a refusal", o, err)
			}
		}
		s.startFault(plan.Isolate, away, nil, healTimeout)
		if err := s.changeBucket(at, key.Bucket, bucket.Change{Home: true}); err != nil {
			s.t.Fatal(err)
		}
		if err := put(at, coordinator.Options{}); err != nil {
			s.t.Error(err)
		}
		key.Bucket = bucket.RedisCursors // the first SCAN creates it
		if err := cmp.Or(s.changeBucket(at, key.Bucket, bucket.Change{Home: true}), put(at, coordinator.Options{})); err != nil {
			s.t.Error(err)
		}
	})
}

// Only one node has some acknowledged writes when homes are turned on, and it becomes slow or unreachable just afterward.
func TestSwitchKeepsWeakWrites(t *testing.T) {
	for name, tt := range map[string]struct {
		coordinator.Options

		holder int
	}{
		"w=1":     {coordinator.Options{W: quorum.One}, 2},
		"n=1":     {coordinator.Options{N: 1}, 0},
		"n=5,w=1": {coordinator.Options{N: 5, W: quorum.One}, 4},
	} {
		for _, isCut := range []bool{false, true} {
			t.Run(name+",cut="+strconv.FormatBool(isCut), func(t *testing.T) {
				playResizeScene(t, 5, switchedDB, func(s *resizeScene) {
					holder, home := s.owners[tt.holder], s.owners[1]
					heal := func() {}
					if tt.W == quorum.One {
						heal = s.startFault(plan.Isolate, holder, nil, healTimeout)
					}
					commands := s.addTwenty(holder, tt.Options)
					heal()
					if err := s.beginSwitch(home); err != nil {
						s.t.Fatal(err)
					}
					if s.delayFrom(holder); isCut {
						s.expectNoWritesWithout(holder, home, commands)
					}
					for _, args := range commands {
						s.expectReply(home, "21", args...)
					}
				})
			})
		}
	}
}

// expectNoWritesWithout checks that the commands are refused while holder is unreachable, and that the migration ends after that.
func (s *resizeScene) expectNoWritesWithout(holder, home *machine, commands [][]string) {
	s.startFault(plan.Isolate, holder, nil, healTimeout)
	for _, args := range commands {
		if got, ok := s.callDirectly(s.preferAsHome(home), s.database, args...); ok || !strings.Contains(got[0], holder.name) {
			s.t.Errorf("%q: got %q, want an error that names %s", args, got, holder.name)
		}
	}
	s.wait(25 * time.Second)
	s.endFaults()
	if s.waitForNewN(); len(s.violations) > 0 {
		s.t.Fatal(s.violations)
	}
	s.startFault(plan.Kill, holder, nil, healTimeout)
}

// The first home has the only copy of an item, writes another item of the key, and fails before its migration has begun.
func TestFirstHomeSpreadsSmallN(t *testing.T) {
	playResizeScene(t, 3, switchedDB, func(s *resizeScene) {
		first := s.owners[0]
		increment := s.addTwenty(first, coordinator.Options{N: 1})[1]
		for _, m := range s.machines { // a change of n postpones the migration
			name := s.databases[s.database]
			next, _ := m.process.Buckets().Put(name, bucket.Change{KeepPolicy: true, Home: true, DefaultN: 3}, first.id, time.Now())
			wider := bucket.Change{Properties: bucket.Properties{N: 4}, KeepPolicy: true, DefaultN: 3}
			next, _ = next.MarkLeaderless(name, true).Put(name, wider, first.id, time.Now())
			s.mustRun(m, func(context.Context, *coordinator.Coordinator) error { return m.process.MergeBucketTable(next) })
		}
		s.expectReply(first, "1", "HSET", increment[1], "other", "v")
		s.startFault(plan.Kill, first, nil, healTimeout)
		s.expectReply(s.owners[1], "21", increment...)
	})
}

// Only fallback nodes have a write. They can reach its replicas, but hand it off later.
func TestSwitchKeepsSloppyWrites(t *testing.T) {
	playResizeScene(t, 5, switchedDB, func(s *resizeScene) {
		name, home, fallback := s.databases[s.database], s.owners[0], s.owners[3]
		heals := make([]func(), 0, 3)
		for _, m := range s.owners[:3] {
			heals = append(heals, s.startFault(plan.Isolate, m, nil, healTimeout))
		}
		key := s.writeWeakly(fallback, "k", coordinator.Options{Sloppy: true})
		for _, heal := range heals {
			heal()
		}
		s.expectRefusal(s.beginSwitch(home), "must first hand off")

		// The same write could have arrived just after the check.
		next, _ := home.process.Buckets().Put(name, bucket.Change{KeepPolicy: true, Home: true, DefaultN: 3}, home.id, time.Now())
		next = next.MarkLeaderless(name, true)
		s.mustRun(home, func(context.Context, *coordinator.Coordinator) error { return home.process.MergeBucketTable(next) })
		if got, ok := s.callDirectly(home, s.database, "INCR", key.Name); ok && !slices.Equal(got, []string{"21"}) {
			s.t.Errorf("INCR returned %q before the handoff", got)
		}
		s.waitForNewN()
		if got := s.mustCall(s.t, home, s.database, "GET", key.Name); got[0] != "20" && got[0] != "21" {
			s.t.Errorf("GET returned %q", got)
		}
	})
}

// Only the coordinator is unaware of the homes, and it can reach only a fallback node.
func TestSwitchFencesFallbackNodes(t *testing.T) {
	playResizeScene(t, 5, switchedDB, func(s *resizeScene) {
		key, unaware, fallback := s.findKey(s.database, "k"), s.owners[0], s.owners[3]
		for _, m := range without(without(s.machines, unaware), fallback) {
			s.startFault(plan.Isolate, m, nil, healTimeout)
		}
		next := fallback.process.Buckets().EnableHomes(key.Bucket)
		s.mustRun(fallback, func(context.Context, *coordinator.Coordinator) error { return fallback.process.MergeBucketTable(next) })
		err := s.callCoordinator(unaware, func(ctx context.Context, c *coordinator.Coordinator) error {
			_, err := c.Put(ctx, coordinator.Put{Options: coordinator.Options{Sloppy: true}, Key: key, Value: []byte("v")})
			return err
		})
		if err == nil {
			s.t.Error("a fallback node that knows of the homes has acknowledged a write without one")
		}
	})
}

// A node has learned of the homes from a home's request. It must not use the old n, which the same change may have replaced.
func TestSwitchAwaitsTheChange(t *testing.T) {
	playResizeScene(t, 3, switchedDB, func(s *resizeScene) {
		key, at := s.findKey(s.database, "k"), s.owners[0]
		s.mustRun(at, func(context.Context, *coordinator.Coordinator) error {
			return at.process.MergeBucketTable(at.process.Buckets().EnableHomes(key.Bucket).MarkLeaderless(key.Bucket, false))
		})
		if _, err := at.process.Coordinator().BucketOf(key); err == nil {
			s.t.Error("the node uses the bucket's old properties")
		}
		s.wait(time.Second) // the change itself is lost, so the migration must release the bucket
		s.expectReply(at, "1", "INCR", key.Name)
	})
}

// A new bucket, also with its own n, survives the failure of a replica right away, even for a retried increment.
func TestNewBucketSurvivesFailure(t *testing.T) {
	for _, n := range []int{0, 5} {
		playResizeScene(t, 5, switchedDB, func(s *resizeScene) {
			key := kv.Key{Bucket: "new", Name: "counter"}
			owners := s.ownersOf(key, 3)
			change := bucket.Change{Properties: bucket.Properties{N: n}, Home: true, AwaitMigration: true}
			if err := s.changeBucket(owners[1], key.Bucket, change); err != nil {
				s.t.Fatal(err)
			}
			s.wait(100 * time.Millisecond)
			s.startFault(plan.Kill, owners[0], nil, healTimeout)
			for range 2 { // a home searches for receipts only if the counter has increments
				s.mustRun(owners[1], func(ctx context.Context, c *coordinator.Coordinator) error {
					add := []coordinator.Op{{Verb: coordinator.VerbAdd, Amount: kv.Number{Whole: 1}}}
					_, err := c.Mutate(ctx, coordinator.Mutation{Key: key, Ops: add, WriteID: kv.NewWriteID(time.Now(), s.rng.Uint64)})
					return err
				})
			}
		})
	}
}
