package sim

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/chaos/linear"
	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/dev/trials"
)

// playWithHomeZone plays a scene with a counter whose bucket prefers the zone of its third replica, and checks that all
// replies were linearizable.
func playWithHomeZone(t *testing.T, play func(*testing.T, *linearRun, *object)) {
	t.Helper()
	trials.SkipUnlessSlow(t)
	for seed := range runCount(2, 4) {
		synctest.Test(t, func(t *testing.T) {
			r := newLinearRun(seed, LinearConfig{Regions: true, Zones: 3}, 3+3*int(seed%2))
			t.Logf("seed %d, round trip %v", seed, r.plan.RoundTrip)
			r.start()
			o := r.addObject(counterObject, wholeDB)
			r.preferZoneOf(r.owners[2])
			play(t, r, o)
			r.auditAfterRecovery()
			r.stop()
			r.auditBackups()
			if failure := r.findViolation(); failure != "" {
				t.Error(failure)
			}
		})
	}
}

func (r *linearRun) preferZoneOf(m *machine) {
	member, _ := r.view.Member(m.id)
	r.setHomedProperties(r.databases[wholeDB], bucket.Properties{HomeZone: member.Zone})
}

func (r *linearRun) setHomedProperties(name string, p bucket.Properties) {
	err := r.runRequest("bucket change", func(ctx context.Context) error {
		_, err := r.owners[0].process.PutBucket(ctx, name, bucket.Change{Properties: p, Policy: bucket.LWW, Home: true})
		return err
	})
	if err != nil {
		r.violatef("availability", "bucket %s could not be changed: %v", name, err)
	}
}

// expectOneRoundTrip checks that m is the home, by the time that a write through it takes.
func (r *linearRun) expectOneRoundTrip(t *testing.T, o *object, m *machine) {
	t.Helper()
	fastest := time.Hour
	for range 4 { // the first write includes the takeover
		r.wait(time.Second)
		if op := r.runCommand(o, m, o.SmallChange(r.rng, r.nextID())); op.Outcome == linear.OK {
			fastest = min(fastest, op.End-op.Begin)
		}
	}
	if fastest >= 2*r.plan.RoundTrip {
		t.Errorf("a write through %s takes %v", m.name, fastest)
	}
}

func TestHomeZoneFailsOverAndReturns(t *testing.T) {
	playWithHomeZone(t, func(t *testing.T, r *linearRun, o *object) {
		t.Helper()
		r.expectOneRoundTrip(t, o, r.owners[2])
		end := r.startFault(plan.Kill, r.owners[2], nil, time.Hour)
		r.expectOneRoundTrip(t, o, r.owners[0])
		end()
		r.wait(15 * time.Second)
		r.expectOneRoundTrip(t, o, r.owners[2])
		r.startClients(3, 6, time.Second, o)
		r.preferZoneOf(r.owners[1])
		r.waitForClients()
		r.expectOneRoundTrip(t, o, r.owners[1])
	})
}

// The buckets of a partition share its epochs, so they must agree on the home, even if one has fewer replicas.
func TestHomeZoneIsSharedByBuckets(t *testing.T) {
	playWithHomeZone(t, func(t *testing.T, r *linearRun, o *object) {
		t.Helper()
		neighbor := r.addObject(counterObject, ungroupedDB)
		for i, n := range []int{3, 2} {
			r.setHomedProperties(r.databases[ungroupedDB], bucket.Properties{N: n})
			var terms uint64
			for _, m := range r.owners {
				r.runWrite(o, m)
				r.runWrite(neighbor, m)
			}
			for _, m := range r.owners {
				terms += m.process.Coordinator().Stats().Homes
			}
			if terms != uint64(i+1) {
				t.Errorf("with n=%d, the partition has had %d homes, want %d", n, terms, i+1)
			}
			r.wait(5 * time.Second)
		}
		r.objects = []*object{o} // the audit stops a node, which leaves no quorum for n=2
	})
}

// A backup reads from the first replica, and needs that replica to be the home of a busy partition.
func TestHomeZoneYieldsToABackup(t *testing.T) {
	playWithHomeZone(t, func(t *testing.T, r *linearRun, o *object) {
		t.Helper()
		r.runWrite(o, r.owners[2])
		done := false
		var write func()
		write = func() {
			if !done {
				r.sendCommand(o, r.owners[2], o.SmallChange(r.rng, r.nextID()), write)
			}
		}
		write()
		err := r.takeBackup(r.owners[0])
		if err != nil { // the backup command retries too
			err = r.takeBackup(r.owners[0])
		}
		if done = true; err != nil {
			t.Errorf("the backup failed: %v", err)
		}
		r.wait(15 * time.Second)
		r.expectOneRoundTrip(t, o, r.owners[2])
	})
}

// The first replica collects the garbage, even while the home in another zone writes without a pause.
func TestHomeZoneLetsGarbageBeCollected(t *testing.T) {
	playWithHomeZone(t, func(t *testing.T, r *linearRun, _ *object) {
		t.Helper()
		home, reaper := r.owners[2], r.owners[0].process
		r.mustCall(t, home, wholeDB, "HSET", "job", "a", "1", "b", "2")
		r.mustCall(t, home, wholeDB, "DEL", "job")
		r.wait(plan.IDMemory - 2*time.Second) // the key's own record stays for as long as the delete can be retried
		before := reaper.ReapStats()
		for end := r.sched.Now() + 20*time.Second; reaper.ReapStats().Reaped == before.Reaped; {
			if r.mustCall(t, home, wholeDB, "INCR", "busy"); r.sched.Now() > end {
				t.Errorf("the tombstone is not collected: %+v", reaper.ReapStats())
				return
			}
		}
		t.Logf("garbage collection took %d rounds", reaper.ReapStats().Rounds-before.Rounds)
	})
}
