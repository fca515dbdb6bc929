package sim

import (
	"context"
	"flag"
	"fmt"
	"slices"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/chaos/linear"
	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/chaos/sim/virtual"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

// These scenes concern the calls that several keys share: the digests of concurrent reads, the writes of one pipeline,
// and the records of one commit.

// batchCounts counts such calls, and those among them that have several keys.
type batchCounts struct{ calls, sharedReads, sharedWrites, forwards int }

func (n *batchCounts) countRequest(m transport.Method, body []byte) {
	const methodMatch, methodStoreAll, methodForwardAll = 76, 77, 78
	if m < methodMatch || m > methodForwardAll {
		return
	}
	if n.calls++; m == methodForwardAll {
		n.forwards++
	}
	if req, _ := message.DecodeMatchRequest(body); m == methodMatch && len(req.Keys) > 1 {
		n.sharedReads++
	}
	if rd := wire.NewReader(body); m == methodStoreAll && rd.Bytes(len(body)) != nil && rd.Len() > 0 {
		n.sharedWrites++
	}
}

func readAsGetDoes(ctx context.Context, c *coordinator.Coordinator, key kv.Key) (string, error) {
	reads := []coordinator.ValueRead{{Name: key.Name}}
	if c.ReadValues(ctx, coordinator.Options{}, key.Bucket, reads); reads[0].Done {
		return string(reads[0].Data), nil
	}
	got, err := c.Query(ctx, coordinator.Query{Key: key, Kinds: true})
	return string(got.Own.Data), err
}

// countMatched returns how many of the keys m can read by comparing digests.
func (r *linearRun) countMatched(m *machine, o coordinator.Options, database int, names ...string) int {
	reads := make([]coordinator.ValueRead, len(names))
	for i, name := range names {
		reads[i].Name = name
	}
	_ = r.runRequest("read values", func(ctx context.Context) error {
		m.process.Coordinator().ReadValues(ctx, o, r.databases[database], reads)
		return nil
	})
	return len(slices.DeleteFunc(reads, func(v coordinator.ValueRead) bool { return !v.Done }))
}

// drawCommand returns a random command of the object's workload that has one of the names.
func (r *linearRun) drawCommand(o *object, names ...string) linear.Command {
	for {
		if c := o.Random(r.rng, r.nextID()); slices.Contains(names, c.Args[0]) {
			return c
		}
	}
}

// Bursts of commands on many keys arrive at one node, under random faults.
func TestBatchesAreLinearizable(t *testing.T) {
	trials.SkipUnlessSlow(t)
	var n batchCounts
	for seed := range uint64(*batchSeeds) {
		var r *linearRun
		synctest.Test(t, func(*testing.T) {
			r = newLinearRun(seed, LinearConfig{}, 3+int(seed%4/3))
			r.net.OnRequest = n.countRequest
			r.start()
			for range 10 {
				r.addObject(registerObject, []int{ungroupedDB, wholeDB}[seed/4%2])
			}
			for _, m := range r.machines { // writes gather while a commit is in progress
				m.disk.CommitTime.Store(int64(r.between(time.Millisecond, 2*time.Millisecond)))
			}
			r.scheduleFaults(4, time.Second)
			for range 12 {
				m := pickOne(r.rng, r.machines...)
				for _, o := range r.objects {
					if r.startCommand(o, m, r.drawCommand(o, "GET")); o.countUnknownWrites() < maxUnknownWrites {
						r.startCommand(o, m, r.drawCommand(o, "SET", "INCR", "INCRBY", "DEL"))
					}
				}
				r.waitUntil(time.Second, func() bool { return r.running == 0 })
				r.wait(r.between(0, 100*time.Millisecond))
			}
			r.auditAfterRecovery()
			r.stop()
		})
		if failure := r.findViolation(); failure != "" {
			t.Fatalf("seed %d: %s", seed, failure)
		}
	}
	if t.Logf("%+v", n); n.sharedReads < 10 || n.sharedWrites < 10 {
		t.Error("too few calls had several keys")
	}
}

var batchSeeds = flag.Int("batches.seeds", 8, "the number of runs of TestBatchesAreLinearizable")

// checkPipelines increments 16 counters and reads them, and returns how long the reads took.
func (s stepScene) checkPipelines(want int) (took time.Duration) {
	s.t.Helper()
	increments, reads := make([]string, 16), make([]string, 16)
	for i := range 16 {
		increments[i], reads[i] = fmt.Sprintf("INCRBY k%d %[1]d", i+1), fmt.Sprint("GET k", i+1)
	}
	s.runClients(func() {
		written := s.send(0, ungroupedDB, increments...)
		time.Sleep(50 * time.Millisecond)
		begun := time.Now()
		for i, got := range s.send(0, ungroupedDB, reads...) {
			if got != strconv.Itoa(want*(i+1)) || got != written[i] {
				s.t.Errorf("counter %d was written as %s and read as %s, want %d", i+1, written[i], got, want*(i+1))
			}
		}
		took = time.Since(begun)
	})
	return took
}

func TestBatchesPassAFrozenNode(t *testing.T) {
	playStepScene(t, 1, func(s stepScene) {
		s.checkPipelines(1)
		for i, m := range s.owners[1:] {
			s.startFault(plan.Pause, m, nil, 3*time.Second)
			if took := s.checkPipelines(2 + i); took > 100*time.Millisecond {
				s.t.Errorf("the reads took %v while %s was frozen", took, m.name)
			}
			s.wait(10 * time.Second)
		}
	})
}

func TestPipelinesShareCalls(t *testing.T) {
	playStepScene(t, 1, func(s stepScene) {
		var n batchCounts
		s.checkPipelines(1)
		s.net.OnRequest = n.countRequest
		if s.checkPipelines(2); n.sharedReads == 0 || n.sharedWrites == 0 || n.forwards == 0 {
			s.t.Errorf("a pipeline shared no calls: %+v", n)
		}
	})
}

// The replicas confirm the old value to a first read, but their replies are held up until a second read has begun.
func TestBatchThatHasLeftTakesNoRead(t *testing.T) {
	playStepScene(t, 1, func(s stepScene) {
		key, reader := s.findKey(ungroupedDB, "k").Name, s.owners[2].id
		s.expectReply(ungroupedDB, "SET "+key+" old", "OK")
		s.wait(time.Second)
		resume := s.net.Stall(virtual.Link{From: s.owners[0].id, To: reader}, virtual.Link{From: s.owners[1].id, To: reader})
		s.scheduleAfter(200*time.Millisecond, "resume", resume)
		s.runClients(func() { s.send(2, ungroupedDB, "GET "+key) }, func() {
			time.Sleep(60 * time.Millisecond)
			s.send(0, ungroupedDB, "SET "+key+" new")
			if got := s.send(2, ungroupedDB, "GET "+key)[0]; got != "new" {
				s.t.Errorf("a read returned %q after the write was acknowledged", got)
			}
		})
	})
}

// One replica has missed a key and another has lost it, so they agree that it is absent.
func TestBatchIgnoresWipedReplica(t *testing.T) {
	playStepScene(t, 1, func(s stepScene) {
		key, home, wiped, reader := s.findKey(ungroupedDB, "k").Name, s.owners[0], s.owners[1], s.owners[2]
		s.startFault(plan.Cut, home, reader, time.Hour)
		s.expectReply(ungroupedDB, "SET "+key+" 1", "OK")
		s.startFault(plan.Kill, home, nil, time.Hour)
		s.startFault(plan.Wipe, wiped, nil, time.Second)
		s.wait(10 * time.Second)
		// A read gives up on a reply that takes longer than the hedge delay, so repeat it until one arrives in time.
		for range 32 {
			var n batchCounts
			s.net.OnRequest = n.countRequest
			hedges := reader.process.Coordinator().Stats().Hedges
			if s.countMatched(reader, coordinator.Options{}, ungroupedDB, key) > 0 {
				s.t.Fatal("a wiped replica counted toward the quorum")
			}
			if n.calls > 0 && reader.process.Coordinator().Stats().Hedges == hedges {
				return
			}
		}
		s.t.Error("no read received the wiped replica's reply")
	})
}

func TestBatchLeavesUncertainKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newLinearRun(1, LinearConfig{}, 5)
		r.databases[taggedDB] = "tagged" + kv.GroupSlot
		r.start()
		defer r.stop()
		for _, database := range []int{taggedDB, switchedDB} {
			r.putBucket(database, database != switchedDB)
		}
		expect := func(what string, want, database int, names ...string) {
			t.Helper()
			if got := r.countMatched(r.owners[0], coordinator.Options{}, database, names...); got != want {
				t.Errorf("%s: %d keys were read, want %d", what, got, want)
			}
		}
		member, hash := r.findKey(taggedDB, "k"), r.findKey(switchedDB, "h").Name
		r.wait(time.Second)
		expect("before another key of the group", 1, taggedDB, member.Log().Name, member.Name)
		expect("after another key of the group", 0, taggedDB, member.Name, member.Log().Name)
		r.callDirectly(r.owners[0], taggedDB, "SET", member.Log().Name, "1", "PX", "300")
		r.wait(150 * time.Millisecond)
		expect("before its expiry", 1, taggedDB, member.Log().Name)
		r.wait(160 * time.Millisecond)
		expect("after its expiry, which only the home may declare", 0, taggedDB, member.Log().Name)
		expect("an absent key", 1, switchedDB, hash)
		r.callDirectly(r.owners[0], switchedDB, "HSET", hash, "field", "1")
		r.wait(time.Second)
		expect("a key with items", 0, switchedDB, hash)
		if err := r.runRequest("raise n", func(ctx context.Context) error {
			change := bucket.Change{Properties: bucket.Properties{N: 5}, KeepPolicy: true}
			_, err := r.owners[0].process.PutBucket(ctx, r.databases[switchedDB], change)
			return err
		}); err != nil {
			t.Fatal(err)
		}
		r.waitForNewN()
		for i, want := range []int{1, 1, 0} {
			r.startFault(plan.Pause, r.owners[1+i], nil, 5*time.Second)
			expect(fmt.Sprint(1+i, " of 5 replicas frozen"), want, switchedDB, "k")
		}
	})
}

func TestBatchSkipsDistantReplicas(t *testing.T) {
	playAcrossRegions(t, func(t *testing.T, r *linearRun) {
		t.Helper()
		r.putBucket(ungroupedDB, true)
		m, key := r.owners[0], r.findKey(ungroupedDB, "k").Name
		isNear := func(o *machine) bool { return r.net.Distance(m.id, o.id) < 10*time.Millisecond }
		if !slices.ContainsFunc(r.owners[1:3], isNear) && r.countMatched(m, coordinator.Options{}, ungroupedDB, key) > 0 {
			t.Error("a read waited for a batch to another region")
		}
	})
}
