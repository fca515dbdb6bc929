package sim

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/chaos/sim/random"
	"github.com/starling-kv/starling/chaos/sim/virtual"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/atomicbatch"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/index"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/admin"
	"github.com/starling-kv/starling/node/transport"
)

func newUniqueIndex(bucket string) index.Definition {
	return index.Definition{Bucket: bucket, Name: "tags", Pointer: "/tags", Type: index.String, PerGroup: true, Unique: true}
}

func codeOf(err error) kv.Code {
	if e, ok := errors.AsType[*kv.Error](err); ok {
		return e.Code
	}
	return ""
}

// findDuplicate reads keys of one group at one instant, and describes a value that two of them have.
func findDuplicate(ctx context.Context, p *process, d *index.Definition, keys []kv.Key) (string, error) {
	var batch atomicbatch.Batch
	for _, key := range keys {
		batch.Requests = append(batch.Requests, atomicbatch.Request{Verb: atomicbatch.Get, Key: key})
	}
	got, err := atomicbatch.Sender{Coordinator: p.Coordinator()}.Send(ctx, batch)
	holders := make(map[index.Value]kv.Key)
	for i := range got {
		for _, document := range got[i].Values {
			values, _ := d.Extract(document.Data)
			for _, v := range values {
				if other, isHeld := holders[v]; isHeld && other != keys[i] {
					return fmt.Sprintf("%v and %v both have %q", other, keys[i], v), nil
				}
				holders[v] = keys[i]
			}
		}
	}
	return "", err
}

// TestUniqueIndexes creates a unique index while clients write, under random faults and layout changes, and restores old records at
// the end. Once the creation has succeeded, no snapshot of a group may have a duplicate. The flags are those of TestQueries.
func TestUniqueIndexes(t *testing.T) {
	first, count := *fromFlag, cmp.Or(*seedsFlag, runCount(3, 45))
	if *seedFlag >= 0 {
		first, count = uint64(*seedFlag), 1
	}
	var snapshots, refusals int
	for seed := first; seed < first+count; seed++ {
		r := runUniqueIndex(t, seed)
		snapshots, refusals = snapshots+r.snapshots, refusals+r.refusals
		if len(r.violations) > 0 {
			t.Fatalf("broken: seed %d, bucket %s: %v\nfaults: %v\nreplay it with -sim.seed=%[1]d", seed, r.index.Bucket, r.violations, r.plan.Faults)
		}
	}
	if t.Logf("figure: %d seeds, %d snapshots, %d refused writes", count, snapshots, refusals); snapshots == 0 || refusals == 0 {
		t.Error("broken: no index was put to the test")
	}
}

// uniqueRun is one run of TestUniqueIndexes. It has one key group, whose first key also holds the log record.
type uniqueRun struct {
	queryRun

	keys                []kv.Key
	isCreated           bool
	snapshots, refusals int
}

func runUniqueIndex(t *testing.T, seed uint64) *uniqueRun {
	t.Helper()
	r := new(uniqueRun)
	r.rng, r.index = random.NewRand(seed, random.SaltQueries), newUniqueIndex("users"+[]string{kv.GroupTag, kv.GroupAll, kv.GroupSlot}[seed%3])
	r.keys = []kv.Key{r.addKey(kv.Key{Bucket: r.index.Bucket, Name: "{0}"}.Log().Name).key, r.addKey("{0}a").key, r.addKey("{0}b").key}
	change := bucket.Change{Policy: pickOne(r.rng, bucket.LWW, bucket.Siblings), Home: true, AwaitMigration: true}
	directPlan(t, drawQueryPlan(seed, r.rng), func(_ *testing.T, w *world, d director) {
		r.world = w
		d.runStep("create the bucket", func(ctx context.Context) error {
			_, err := w.machines[0].process.PutBucket(ctx, r.index.Bucket, change)
			return err
		})
		w.zero = w.sched.Now()
		for _, f := range w.plan.Faults {
			w.scheduleFault(f)
		}
		for range 3 {
			r.scheduleChange()
		}
		r.scheduleWithin(queryRunTime/4, r.createUnique)
		w.wait(queryRunTime / 2)
		old := r.copyRecords()
		w.wait(queryRunTime / 2)
		if r.isOver = true; w.healCluster() {
			r.announceRestore(false)
			for _, saved := range old {
				r.restoreRecord(r.ownersOf(saved.Key, 1)[0], saved)
			}
			r.announceRestore(true)
			isDone := false
			r.checkSnapshot(func() { isDone = true })
			r.sched.Run(func() bool { return isDone })
		}
	})
	return r
}

func (r *uniqueRun) createUnique() {
	r.callNode(func(ctx context.Context, p *process) error { return createIndex(ctx, p, r.index) }, func(err error) {
		if r.sched.Tracef("create the index: %v", err); err == nil {
			r.isCreated = true
		} else if !r.isOver {
			r.scheduleWithin(200*time.Millisecond, r.createUnique)
		}
	})
}

// drawChange returns a random write. Some are sent again under the same write ID.
func (r *uniqueRun) drawChange() func(context.Context, *coordinator.Coordinator) error {
	i := r.rng.IntN(len(r.keys))
	key, other := r.keys[i], r.keys[(i+1)%len(r.keys)]
	document := formatDocument(pickOne(r.rng, 0, 0, 0, kv.InlineLimit), r.drawValue())
	id := kv.NewWriteID(time.Now(), r.rng.Uint64)
	batch := atomicbatch.Batch{WriteID: id}
	batch.Requests = []atomicbatch.Request{{Verb: atomicbatch.Patch, Key: key, Value: document, Create: true}}
	switch choice := r.rng.IntN(8); choice {
	case 0:
		after := pickOne(r.rng, 0, time.Second)
		return func(ctx context.Context, c *coordinator.Coordinator) error {
			_, err := c.Expire(ctx, coordinator.Mutation{Key: key, WriteID: id}, after)
			return err
		}
	case 1:
		batch.Requests = append(batch.Requests, atomicbatch.Request{Verb: atomicbatch.Put, Key: other, Value: formatDocument(0, r.drawValue())})
	case 2:
	default:
		put := coordinator.Put{Key: key, WriteID: id, Overwrite: choice != 3, Value: document, TTL: pickOne(r.rng, 0, time.Second)}
		if choice == 4 {
			put = coordinator.Put{Key: key, WriteID: id, Overwrite: true, Tombstone: true}
		}
		return func(ctx context.Context, c *coordinator.Coordinator) error {
			_, err := c.Put(ctx, put)
			return err
		}
	}
	return func(ctx context.Context, c *coordinator.Coordinator) error {
		_, err := atomicbatch.Sender{Coordinator: c}.Send(ctx, batch)
		return err
	}
}

func (r *uniqueRun) scheduleChange() {
	r.scheduleWithin(pickOne(r.rng, time.Millisecond, time.Millisecond, 500*time.Millisecond), func() {
		if !r.isOver {
			r.sendChange(r.drawChange(), 1+r.rng.IntN(2))
		}
	})
}

func (r *uniqueRun) sendChange(change func(context.Context, *coordinator.Coordinator) error, attempts int) {
	r.callNode(func(ctx context.Context, p *process) error { return change(ctx, p.Coordinator()) }, func(err error) {
		if r.sched.Tracef("change: %v", err); codeOf(err) == kv.CodeTaken {
			r.refusals++
		}
		if attempts > 1 {
			r.sendChange(change, attempts-1)
			return
		}
		r.checkSnapshot(r.scheduleChange)
	})
}

func (r *uniqueRun) checkSnapshot(then func()) {
	if !r.isCreated {
		then()
		return
	}
	var duplicate string
	r.callNode(func(ctx context.Context, p *process) (err error) {
		duplicate, err = findDuplicate(ctx, p, &r.index, r.keys)
		return err
	}, func(err error) {
		if err == nil {
			r.snapshots++
		}
		if err == nil && duplicate != "" {
			r.violatef("unique", "at %v, %s", r.sched.Now(), duplicate)
		}
		then()
	})
}

// uniqueScene has a unique index in a bucket that is one group. Its replicas repair nothing by themselves.
type uniqueScene struct {
	stepScene

	index index.Definition
}

func playUniqueScene(t *testing.T, play func(uniqueScene)) {
	t.Helper()
	playStepScene(t, 2, func(s stepScene) {
		s.net.Drops = isRepairCall
		play(uniqueScene{s, newUniqueIndex(s.databases[wholeDB])})
	})
}

func (s uniqueScene) nameKey(name string) kv.Key { return kv.Key{Bucket: s.index.Bucket, Name: name} }

func (s uniqueScene) createIndexAt(node int) error {
	return s.runRequest("create the index", func(ctx context.Context) error { return createIndex(ctx, s.owners[node].process, s.index) })
}

func (s uniqueScene) requireIndex() {
	if err := s.createIndexAt(0); err != nil {
		s.t.Fatal(err)
	}
}

// putValue gives the named keys one value, atomically.
func (s uniqueScene) putValue(node int, names ...string) error {
	batch := atomicbatch.Batch{Options: coordinator.Options{Timeout: time.Second}}
	for _, name := range names {
		batch.Requests = append(batch.Requests, atomicbatch.Request{Verb: atomicbatch.Put, Key: s.nameKey(name), Value: formatDocument(0, "x")})
	}
	return s.runRequest("put", func(ctx context.Context) error {
		_, err := atomicbatch.Sender{Coordinator: s.owners[node].process.Coordinator()}.Send(ctx, batch)
		return err
	})
}

func (s uniqueScene) expectNoDuplicate(node int) {
	s.t.Helper()
	var duplicate string
	err := s.runRequest("read", func(ctx context.Context) (err error) {
		duplicate, err = findDuplicate(ctx, s.owners[node].process, &s.index, []kv.Key{s.nameKey("a"), s.nameKey("b")})
		return err
	})
	if err != nil || duplicate != "" {
		s.t.Errorf("broken: %s (%v)", duplicate, err)
	}
}

// dropRequests loses the requests that isLost selects, and all repairs.
func (s uniqueScene) dropRequests(isLost func(l virtual.Link, m transport.Method) bool) {
	s.net.Drops = func(l virtual.Link, m transport.Method) bool { return isLost(l, m) || isRepairCall(l, m) }
}

func TestUniqueValueHasOneWinner(t *testing.T) {
	playUniqueScene(t, func(s uniqueScene) {
		s.requireIndex()
		put := func(name string) func() {
			return func() {
				_, _ = s.owners[0].process.Coordinator().Put(s.t.Context(), coordinator.Put{Key: s.nameKey(name), Value: formatDocument(0, "x")})
			}
		}
		s.runClients(put("a"), put("b"))
		s.expectNoDuplicate(0)
	})
}

// The first replica misses a write, and returns as the home.
func TestUniqueIndexAtStaleHome(t *testing.T) {
	playUniqueScene(t, func(s uniqueScene) {
		s.requireIndex()
		rejoin := s.startFault(plan.Isolate, s.owners[0], nil, time.Hour)
		s.wait(10 * time.Second)
		if err := s.putValue(1, "a"); err != nil {
			s.t.Fatal(err)
		}
		s.wait(time.Second)
		rejoin()
		s.wait(10 * time.Second)
		if err := s.putValue(0, "b"); codeOf(err) != kv.CodeTaken {
			s.t.Errorf("broken: the second key gets %v", err)
		}
	})
}

func TestUniqueIndexAwaitsAllMembers(t *testing.T) {
	playUniqueScene(t, func(s uniqueScene) {
		// The members have built the index, and then the home receives no more changes of buckets.
		const methodBuckets = 16
		table, err := s.owners[0].process.Buckets().CreateIndex(s.index)
		if err != nil {
			s.t.Fatal(err)
		}
		s.dropRequests(func(l virtual.Link, m transport.Method) bool {
			return m == methodBuckets && (l.To == s.owners[0].id || l.From == s.owners[0].id)
		})
		s.runClients(func() {
			for _, m := range s.owners {
				if err := m.process.MergeBucketTable(table); err != nil {
					s.t.Error(err)
				}
			}
		})
		for range 4 {
			if s.createIndexAt(1) == nil {
				_ = s.putValue(0, "a", "b")
				s.expectNoDuplicate(0)
				return
			}
		}
		s.net.Drops = nil
		s.wait(time.Minute)
		s.requireIndex()
		if err := s.putValue(0, "a", "b"); codeOf(err) != kv.CodeTaken {
			s.t.Errorf("broken: a duplicate gets %v", err)
		}
	})
}

// Before the index exists, a home writes a duplicate into a log record that no other replica receives.
func TestUniqueIndexOutranksLostWrite(t *testing.T) {
	playUniqueScene(t, func(s uniqueScene) {
		rejoin := s.startFault(plan.Isolate, s.owners[0], nil, time.Hour)
		s.wait(10 * time.Second)
		s.expectNoDuplicate(1)
		s.dropRequests(func(l virtual.Link, _ transport.Method) bool { return l.From == s.owners[1].id })
		if err := s.putValue(1, "a", "b"); err == nil {
			s.t.Fatal("the write has reached a quorum")
		}
		s.wait(10 * time.Second)
		rejoin()
		s.net.Drops = isRepairCall
		s.startFault(plan.Lag, s.owners[1], s.owners[0], time.Hour) // the next home's quorums leave the earlier one out
		s.wait(10 * time.Second)
		err := s.createIndexAt(2)
		for range 10 {
			if codeOf(err) == kv.CodeNotReady {
				err = s.createIndexAt(2)
			}
		}
		if s.repairAll(); err == nil {
			s.expectNoDuplicate(0)
		} else if codeOf(err) != kv.CodeTaken {
			s.t.Error(err)
		}
	})
}

func TestUniqueIndexRefusesMergedRecord(t *testing.T) {
	playUniqueScene(t, func(s uniqueScene) {
		s.net.Drops = nil
		s.requireIndex()
		if err := s.putValue(0, "a"); err != nil {
			s.t.Fatal(err)
		}
		reap := s.owners[0].process.Replica().ReapNumber(s.partition)
		saved := admin.BackupRecord{Key: s.nameKey("b"), Record: addDocument(kv.Record{}, 1, "x"), Reap: reap}
		if got := s.restoreRecord(s.owners[0], saved); got.Status != admin.RestoreDeleted {
			s.t.Errorf("broken: the restore reports %+v", got)
		}
		s.expectNoDuplicate(0)
	})
}

// The first attempt of a patch arrives after its retry was refused, and after the value has become free.
func TestTakenPatchStaysRefused(t *testing.T) {
	playUniqueScene(t, func(s uniqueScene) {
		s.requireIndex()
		if err := s.putValue(0, "a"); err != nil {
			s.t.Fatal(err)
		}
		patch := atomicbatch.Request{Verb: atomicbatch.Patch, Key: s.nameKey("b"), Value: formatDocument(0, "x"), Create: true}
		batch := atomicbatch.Batch{Requests: []atomicbatch.Request{patch}, WriteID: newBatchID(1)}
		for node, isFirst := range []bool{false, true} {
			batch.FirstAttempt = isFirst
			err := s.runRequest("patch", func(ctx context.Context) error {
				_, err := atomicbatch.Sender{Coordinator: s.owners[node].process.Coordinator()}.Send(ctx, batch)
				return err
			})
			if codeOf(err) != kv.CodeTaken {
				s.t.Errorf("broken: the attempt at node %d gets %v", node, err)
			}
			s.runClients(func() { s.send(0, wholeDB, "DEL a") })
		}
	})
}

// isRepairCall selects the calls of anti-entropy, hinted handoff and read repair.
func isRepairCall(_ virtual.Link, m transport.Method) bool {
	return slices.Contains([]transport.Method{5, 6, 8, 9, 10, 123}, m)
}
