package sim

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/internal/watch"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/core"
	"github.com/starling-kv/starling/ring"
	"github.com/starling-kv/starling/vclock"
)

// watchBriefly watches the default bucket at one machine for a few seconds. It advances the cursor, and returns the number of
// events.
func (d director) watchBriefly(at *machine, cursor *watch.Cursor) (events int) {
	d.t.Helper()
	d.runStep("watch at "+at.name, func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, 3*time.Second)
		defer cancel()
		err := at.process.Watch(ctx, watch.Query{Bucket: d.w.key(0).Bucket}, *cursor, func(batch []*watch.Event, c watch.Cursor) error {
			events, *cursor = events+len(batch), c
			return nil
		})
		if errors.Is(err, context.DeadlineExceeded) {
			return nil
		}
		return err
	})
	return events
}

// findMovedKey returns a key and one of its replicas that the next layout replaces.
func (w *world) findMovedKey(next *ring.Layout) (kv.Key, *machine) {
	for k := 0; ; k++ {
		replicas, _ := w.splitByOwnership(w.key(k))
		for _, m := range replicas {
			if !slices.Contains(next.Owners(next.Partition(w.key(k).Hash()))[:3], m.id) {
				return w.key(k), m
			}
		}
	}
}

// A replica is the first to report a change to a non-member, and then hands the record off. A watcher's cursor passes the
// change at that replica without an event. The watcher resumes at the non-member, which has not learned of the rebalancing,
// and must receive the change from the other replicas.
func TestWatchAtNonMemberThatMissedARebalancing(t *testing.T) {
	trials.SkipUnlessSlow(t)
	directScene(t, 4, core.RepairOptions{}, func(t *testing.T, w *world, d director) {
		t.Helper()
		members := plan.Members(4)
		members[0].Weight, members[1].Weight = 3, 3
		next, err := w.view.Succeed(members)
		if err != nil {
			t.Fatal(err)
		}
		key, former := w.findMovedKey(next)
		rest := without(w.machines, former)
		w.addNodes(1)
		guest := w.machines[4]
		d.runUntil("the non-member has started", guest.isInSync)
		var cursor watch.Cursor
		d.watchBriefly(former, new(watch.Cursor)) // the first watch at a node needs all members
		w.wait(2 * time.Minute)                   // the node discards its feed
		d.watchBriefly(guest, &cursor)

		resume := w.net.Stall(linksBetween(guest, rest...)...)
		d.overwriteKey(former, key, "new")
		w.wait(100 * time.Millisecond)
		resume()
		w.wait(time.Second)
		d.runStep("propose", func(ctx context.Context) error {
			return former.process.Propose(ctx, ring.Prospect{Proposed: next}, false)
		})
		d.runUntil("the record is handed off", func() bool { return !former.holdsKey(key) })

		// A scan leaves such a cursor if the other nodes send their histories, and then fail to reply.
		complete, actor := cursor, vclock.Actor(former.id)
		d.watchBriefly(former, &complete)
		passed := watch.Positions{{Actor: actor, Counter: complete.Delivered.Counter(actor)}}
		if learned := guest.process.Views().Current().Knows(next.Hash()); learned || cursor.Delivered.Dominates(passed) {
			t.Fatalf("the scene went wrong: the cursor went from %v to %v; the non-member knows the new layout: %t", cursor, passed, learned)
		}
		cursor.Delivered = cursor.Delivered.Merge(passed)
		if d.watchBriefly(guest, &cursor)+d.watchBriefly(rest[0], &cursor) == 0 {
			t.Error("the watcher has missed the change")
		}
	})
}

// watchUntilSynced returns the events that a new watcher receives until it has caught up, and whether it does so in time.
func (d director) watchUntilSynced(at *machine) (events []*watch.Event, synced bool) {
	d.t.Helper()
	d.runStep("catch up at "+at.name, func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, 15*time.Second)
		defer cancel()
		q := watch.Query{Bucket: d.w.key(0).Bucket, Synced: true}
		_ = at.process.Watch(ctx, q, watch.Cursor{}, func(batch []*watch.Event, _ watch.Cursor) error {
			if synced = len(batch) == 1 && batch[0].Synced; synced {
				return context.Canceled
			}
			events = append(events, batch...)
			return nil
		})
		return nil
	})
	return events, synced
}

// Two of three replicas reply and have no keys, because one has missed a write and the other has lost its disk. A watcher
// has not caught up until the third is back.
func TestSyncedNeedsAReadQuorum(t *testing.T) {
	directScene(t, 5, core.RepairOptions{Patience: time.Second}, func(t *testing.T, w *world, d director) {
		t.Helper()
		replicas, others := w.splitByOwnership(w.key(0))
		w.crashMachines(replicas[2:])
		d.writeWithQuorum(replicas[0], w.key(0), 3, 2)
		if events, synced := d.watchUntilSynced(replicas[0]); !synced || len(events) != 1 {
			t.Errorf("with one replica down: %d events; caught up: %t", len(events), synced)
		}
		w.crashMachines(replicas[:1])
		d.loseDisk(replicas[1], plan.Wipe)
		w.restartMachine(replicas[2])
		w.wait(20 * time.Second)
		d.runUntil("the emptied replica serves requests", replicas[1].process.Registered)
		if events, synced := d.watchUntilSynced(others[0]); synced {
			t.Errorf("the watcher has caught up without a quorum, after %d events", len(events))
		}
		w.restartMachine(replicas[0])
		d.runUntil("the nodes are back", w.allInSync)
		if events, synced := d.watchUntilSynced(others[0]); !synced || len(events) == 0 {
			t.Errorf("after the outage: %d events; caught up: %t", len(events), synced)
		}
	})
}

// A cursor outlives a restart of all nodes. By the time the watcher resumes, each node has stored more changes than before
// the restart, so a node that counted from the beginning again would take the cursor for a recent one.
func TestWatchResumesAfterAllNodesRestart(t *testing.T) {
	directScene(t, 3, core.RepairOptions{}, func(t *testing.T, w *world, d director) {
		t.Helper()
		at := w.machines[0]
		writeKeys := func(from, count int) {
			for k := range count {
				d.overwriteKey(at, w.key(from+k), "value")
			}
		}
		const before, after = 20, 40
		var cursor watch.Cursor
		d.watchBriefly(at, &cursor)
		writeKeys(0, before)
		d.watchBriefly(at, &cursor)

		w.crashMachines(w.machines)
		for _, m := range w.machines {
			w.restartMachine(m)
		}
		d.runUntil("the nodes are back", w.allInSync)
		writeKeys(before, after)
		if events := d.watchBriefly(at, &cursor); events < after {
			t.Errorf("the watcher received %d events for %d new keys", events, after)
		}
	})
}

// A key expires and is garbage-collected while nobody watches its bucket. A watcher that has received the key must learn of that.
func TestWatcherLearnsOfACollectedExpiry(t *testing.T) {
	const ttl = 2 * time.Minute
	for name, write := range map[string]func(context.Context, *coordinator.Coordinator, kv.Key) error{
		"value": func(ctx context.Context, c *coordinator.Coordinator, key kv.Key) error {
			_, err := c.Put(ctx, coordinator.Put{Key: key, Value: []byte("v"), TTL: ttl})
			return err
		},
		"whole key": func(ctx context.Context, c *coordinator.Coordinator, key kv.Key) error {
			_, errPut := c.Put(ctx, coordinator.Put{Key: key, Value: []byte("v")})
			expire := coordinator.Op{Verb: coordinator.VerbExpire, Ends: time.Now().Add(ttl).UnixMilli()}
			_, err := c.Mutate(ctx, coordinator.Mutation{Key: key, Ops: []coordinator.Op{expire}})
			return errors.Join(errPut, err)
		},
	} {
		directPlan(t, plan.Plan{Nodes: 3, Keys: 1}, func(t *testing.T, w *world, d director) {
			t.Helper()
			at, key := w.machines[0], w.key(0)
			var cursor watch.Cursor
			d.runStep("write", func(ctx context.Context) error { return write(ctx, at.process.Coordinator(), key) })
			w.wait(time.Second)
			if d.watchBriefly(at, &cursor) == 0 {
				t.Fatalf("%s: the watcher has not received the key", name)
			}
			w.wait(10 * time.Minute)
			if r, _, err := at.process.Replica().Inspect(key); err != nil || !r.Absent() {
				t.Fatalf("%s: the key was not garbage-collected: %v", name, err)
			}
			if d.watchBriefly(at, &cursor) == 0 {
				t.Errorf("%s: the watcher has received neither an event nor a reset", name)
			}
			if events := d.watchBriefly(at, &cursor); events != 0 {
				t.Errorf("%s: the watcher has received %d more events after its reset", name, events)
			}
		})
	}
}
