package sim

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/internal/watch"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/core"
)

// keyMirror is a watcher that tracks whether a scene's key exists. It is connected only during a call of followAt.
type keyMirror struct {
	scene  narrowScene
	prefix string
	cursor watch.Cursor
	hasKey bool
	resets int
}

// writeAndMirror writes the key with n replicas, and returns a watcher that has received it.
func (s narrowScene) writeAndMirror(at *machine, n int) *keyMirror {
	s.t.Helper()
	m := &keyMirror{scene: s}
	m.followAt(at)
	s.writeWithQuorum(s.replicas[0], s.key, n, n)
	if m.followAt(at); !m.hasKey {
		s.t.Fatal("the watcher has not received the key")
	}
	return m
}

func (m *keyMirror) followAt(at *machine) {
	m.scene.runStep("watch at "+at.name, func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, 3*time.Second)
		defer cancel()
		q := watch.Query{Bucket: m.scene.key.Bucket, Prefix: m.prefix}
		_ = at.process.Watch(ctx, q, m.cursor, func(batch []*watch.Event, c watch.Cursor) error {
			for _, e := range batch {
				if e.Reset {
					m.resets++
				}
				m.hasKey = len(e.Result.Values) > 0
			}
			m.cursor = c
			return nil
		})
		return nil
	})
}

func (m *keyMirror) expectDeleted(at *machine, resets int) {
	m.scene.t.Helper()
	if m.followAt(at); m.hasKey || m.resets != resets {
		m.scene.t.Errorf("the watcher still has the deleted key: %t; it got %d resets, want %d", m.hasKey, m.resets, resets)
	}
}

// retireMachines makes the machines leave the cluster, and stops them.
func (s narrowScene) retireMachines(leaving ...*machine) {
	s.completeChange(s.others[0], rebalance.KindLeave, leaving...)
	s.w.wait(2 * time.Second)
	s.w.crashMachines(leaving)
}

func TestCollectedDeleteResetsOnlyItsPrefix(t *testing.T) {
	playNarrowScene(t, func(s narrowScene) {
		s.key.Name = "users/ann/note"
		ann, bob := s.writeAndMirror(s.others[0], 3), &keyMirror{scene: s, prefix: "users/bob/"}
		bob.followAt(s.others[0])
		s.deleteAndCollect()
		bob.expectDeleted(s.others[1], 0)
		for _, prefix := range []string{"users/ann/", "users/a", s.key.Name} {
			late := *ann
			late.prefix = prefix
			late.expectDeleted(s.others[1], 1)
		}
	})
}

// All nodes that have collected a delete leave. Only the watcher that has missed the delete must start over.
func TestCollectedDeleteOutlivesItsReplicas(t *testing.T) {
	playNarrowScene(t, func(s narrowScene) {
		late := s.writeAndMirror(s.others[0], 3)
		informed, servedFromLog := *late, *late
		s.deleteAndCollect()
		informed.expectDeleted(s.others[0], 0)
		informed.followAt(s.others[0]) // the cursor of an event may precede the gaps, and the heartbeat comes too late for this scene
		s.retireMachines(s.replicas...)
		servedFromLog.expectDeleted(s.others[0], 0)
		s.w.crashMachines(s.others) // the gaps must be on disk
		for _, m := range s.others {
			s.w.restartMachine(m)
		}
		s.w.wait(5 * time.Second)
		late.expectDeleted(s.others[1], 1)
		informed.expectDeleted(s.others[2], 0)
	})
}

// The new replicas had pledged, and so took no part in the collection.
func TestCollectedDeleteOutlivesNarrowRound(t *testing.T) {
	playNarrowScene(t, func(s narrowScene) {
		s.awaitPledges()
		late := s.writeAndMirror(s.others[0], 3)
		servedFromLog := *late
		s.deleteAndCollect()
		s.retireMachines(s.replicas...)
		late.expectDeleted(s.others[1], 1)
		servedFromLog.expectDeleted(s.others[0], 0)
	})
}

// The whole cluster moves to machines that joined after the collection.
func TestCollectedDeleteOutlivesAllMembers(t *testing.T) {
	playNarrowScene(t, func(s narrowScene) {
		late, old := s.writeAndMirror(s.others[0], 3), slices.Clone(s.w.machines)
		s.deleteAndCollect()
		s.others = []*machine{s.w.addNode(), s.w.addNode(), s.w.addNode()}
		s.runUntil("the new nodes have started", s.w.allInSync)
		s.completeChange(old[0], rebalance.KindJoin, s.others...)
		s.retireMachines(old...)
		late.expectDeleted(s.others[1], 1)
	})
}

// Two of the bucket's three replicas stay, but they never had the key.
func TestCollectedDeleteOutlivesItsOnlyReplica(t *testing.T) {
	playNarrowScene(t, func(s narrowScene) {
		late := s.writeAndMirror(s.others[0], 1)
		s.runStep("delete", func(ctx context.Context) error {
			put := coordinator.Put{Key: s.key, Tombstone: true, Overwrite: true, Options: coordinator.Options{N: 1}}
			_, err := s.replicas[0].process.Coordinator().Put(ctx, put)
			return err
		})
		s.runUntil("the tombstone is garbage-collected", s.isGone)
		s.loseDisk(s.replicas[0], plan.Wipe)
		s.runUntil("the replica has caught up", s.w.allInSync)
		late.expectDeleted(s.others[1], 1)
	})
}

// All replicas lose their disks in turn. The watcher first resumes while it can reach only one of them.
func TestCollectedDeleteOutlivesAllDisks(t *testing.T) {
	playNarrowScene(t, func(s narrowScene) {
		late := s.writeAndMirror(s.others[0], 3)
		s.deleteAndCollect()
		for _, m := range s.replicas {
			s.loseDisk(m, plan.Wipe)
			s.runUntil("the replica has caught up", s.w.allInSync)
		}
		s.w.crashMachines(s.replicas[1:])
		late.followAt(s.others[1])
		s.w.restartMachine(s.replicas[1])
		s.w.restartMachine(s.replicas[2])
		s.runUntil("the replicas are back", s.w.allInSync)
		late.expectDeleted(s.others[1], 1)
	})
}

// The feed at which the watcher resumes began after the delete, but before the replicas left.
func TestCollectedDeleteBeforeTheLog(t *testing.T) {
	playNarrowScene(t, func(s narrowScene) {
		s.awaitPledges()
		late := s.writeAndMirror(s.others[0], 3)
		s.deleteAndCollect()
		s.watchBriefly(s.others[1], new(watch.Cursor))
		s.retireMachines(s.replicas...)
		late.expectDeleted(s.others[1], 1)
	})
}

// The watcher's node cannot reach the replicas from before the delete until they have left.
func TestCollectedDeleteBehindAPartition(t *testing.T) {
	playNarrowScene(t, func(s narrowScene) {
		at := s.w.addNode()
		s.runUntil("the non-member has started", at.isInSync)
		late := s.writeAndMirror(at, 3)
		s.w.net.Cut(linksBetween(at, s.replicas...)...)
		s.w.wait(20 * time.Second)
		s.deleteAndCollect()
		late.followAt(at)
		s.retireMachines(s.replicas...)
		late.expectDeleted(s.others[1], 1)
	})
}

// A GET with the context of a collected write needs the nodes that may hold a copy, and no others.
func TestCollectedContextSparesPledgedNodes(t *testing.T) {
	playNarrowScene(t, func(s narrowScene) {
		s.awaitPledges()
		s.overwriteKey(s.replicas[0], s.key, "old")
		get := coordinator.Get{Key: s.key}
		var got coordinator.GetResult
		read := func(ctx context.Context) (err error) {
			got, err = s.replicas[0].process.Coordinator().Get(ctx, get)
			return err
		}
		s.runStep("read the context", read)
		get.Floor, get.FloorReap = got.Token.Floor, got.Token.Reap
		s.w.crashMachines(s.others[:1])
		s.deleteAndCollect()
		if s.runStep("read with the context", read); len(got.Values) > 0 {
			t.Errorf("the deleted key has the values %v", got.Values)
		}
		s.w.crashMachines(s.replicas[2:])
		if e, ok := errors.AsType[*kv.Error](s.w.runCall("read without a replica", read)); !ok || e.Code != kv.CodeStale {
			t.Errorf("the context's write could be on the replica that is down, but the read returned %v", e)
		}
	})
}

// A replica fails after a collection, while the feed's log still holds the key's changes. The feed has read them only if some
// client watched the key.
func TestCollectedKeyNeedsOnlyAQuorum(t *testing.T) {
	for _, prefix := range []string{"", "other"} {
		playNarrowScene(t, func(s narrowScene) {
			at, late := s.others[1], s.writeAndMirror(s.others[0], 3)
			s.w.wait(15 * time.Second) // idle polls move the cursor to where the second feed begins
			late.followAt(s.others[0])
			s.runStep("start the feed", func(ctx context.Context) error {
				q := watch.Query{Bucket: s.key.Bucket, Prefix: prefix}
				_ = at.process.Watch(ctx, q, watch.Cursor{}, func([]*watch.Event, watch.Cursor) error { return context.Canceled })
				return nil
			})
			s.deleteAndCollect()
			s.w.wait(time.Second)
			s.w.crashMachines(s.replicas[2:])
			late.expectDeleted(at, 0)
		})
	}
}

// The absent member is the only one in its region, so every other source of a partition is nearer.
func TestChangeSparesDistantAbsentMember(t *testing.T) {
	p := plan.Plan{Nodes: 5, Keys: 1, RoundTrip: 80 * time.Millisecond, Repairs: core.RepairOptions{Patience: time.Second}}
	directPlan(t, p, func(_ *testing.T, w *world, d director) {
		absent := w.machines[4]
		w.net.Distance = func(a, b kv.NodeID) time.Duration {
			if a != b && slices.Contains([]kv.NodeID{a, b}, absent.id) {
				return p.RoundTrip
			}
			return 0
		}
		w.isolateMachines(absent)
		d.completeChange(w.machines[0], rebalance.KindLeave, w.machines[3])
	})
}

// The collection follows the partition so soon that the feed's polls of the replicas have not timed out yet.
func TestCollectedDeleteEarlyInAPartition(t *testing.T) {
	for _, isNewFeed := range []bool{false, true} {
		playNarrowScene(t, func(s narrowScene) {
			at, first := s.w.addNode(), s.others[0]
			s.runUntil("the non-member has started", at.isInSync)
			if !isNewFeed {
				first = at
			}
			late := s.writeAndMirror(first, 3)
			s.w.net.Cut(linksBetween(at, s.replicas...)...)
			late.followAt(at)
			s.deleteAndCollect()
			late.followAt(at)
			s.retireMachines(s.replicas...)
			late.expectDeleted(s.others[1], 1)
		})
	}
}

// The watcher first meets the successors' new disks while it cannot reach the replicas.
func TestCollectedDeleteBeforeUnknownSuccessors(t *testing.T) {
	playNarrowScene(t, func(s narrowScene) {
		s.key.Bucket += "~one" // other partitions would cause a reset
		owners := s.w.ownersOf(s.key, kv.MaxN)
		s.replicas, s.others = owners[:3:3], owners[3:]
		s.partition = uint16(s.w.view.Partition(s.key.Hash()))
		at := s.w.addNode()
		s.runUntil("the non-member has started", at.isInSync)
		late := s.writeAndMirror(s.others[0], 3)
		s.deleteAndCollect()
		for _, m := range s.others {
			s.loseDisk(m, plan.Wipe)
			s.runUntil("the node has caught up", s.w.allInSync)
		}
		s.w.net.Cut(linksBetween(at, s.replicas...)...)
		for range 8 {
			late.followAt(at)
		}
		s.retireMachines(s.replicas...)
		late.expectDeleted(s.others[1], 1)
	})
}
