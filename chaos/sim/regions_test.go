package sim

import (
	"flag"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/chaos/linear"
	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/internal/dev/trials"
)

var regionsFlag = flag.Bool("sim.regions", false, "spread the nodes over regions that are 20 to 400 ms apart")

// Long links reorder messages and stretch every protocol step, so both kinds of run are repeated with them.
func TestRegionsAreSafe(t *testing.T) {
	trials.SkipUnlessSlow(t)
	for seed := range runCount(3, 36) {
		if r := Run(t, seed, plan.Config{Regions: true, Watched: true}); r.Failed() {
			t.Errorf("%v\nreplay it: go test ./chaos/sim -run '^TestSim$' -sim.regions -sim.devices=false -sim.seed=%d", r.Violations, seed)
		}
		if r := RunLinear(t, seed, LinearConfig{Regions: true}); r.Failure != "" {
			t.Errorf("%sreplay it: %s -sim.regions", r.Failure, linearReplayCommand(seed))
		}
	}
}

// playAcrossRegions runs a scene on healthy clusters whose regions are at several distances.
func playAcrossRegions(t *testing.T, play func(*testing.T, *linearRun)) {
	t.Helper()
	trials.SkipUnlessSlow(t)
	for seed := range runCount(4, 12) {
		synctest.Test(t, func(t *testing.T) {
			r := newLinearRun(seed, LinearConfig{Regions: true}, 3+3*int(seed%2))
			t.Logf("seed %d, round trip %v", seed, r.plan.RoundTrip)
			r.start()
			defer r.stop()
			play(t, r)
		})
	}
}

func TestRegionsKeepTheirHome(t *testing.T) {
	playAcrossRegions(t, func(t *testing.T, r *linearRun) {
		t.Helper()
		o := r.addObject(counterObject, pickOne(r.rng, ungroupedDB, wholeDB))
		r.startClients(6, 10, time.Second, o)
		r.waitForClients()
		for _, op := range o.history {
			if op.Outcome != linear.OK {
				t.Fatalf("a command failed on a healthy cluster: %s", op.Describe(r.zero))
			}
		}
		for _, m := range r.owners[1:] {
			if terms := m.process.Coordinator().Stats().Homes; terms > 0 {
				t.Errorf("%s took over from a healthy home %d times", m.name, terms)
			}
		}
	})
}

func TestRegionsReplaceAStoppedHome(t *testing.T) {
	playAcrossRegions(t, func(t *testing.T, r *linearRun) {
		t.Helper()
		o := r.addObject(counterObject, wholeDB)
		r.runWrite(o, r.owners[2])
		r.wait(5 * time.Second)
		r.startFault(plan.Pause, r.owners[0], nil, time.Minute)
		limit := r.sched.Now() + 500*time.Millisecond + 14*r.plan.RoundTrip
		for done := false; !done; {
			done = r.runCommand(o, r.owners[2], o.SmallChange(r.rng, r.nextID())).Outcome == linear.OK
			if late := r.sched.Now() - limit; late > 0 {
				t.Fatalf("the failover is %v late:\n%s", late, r.formatTimeline(o.history, nil))
			}
		}
	})
}

// The time to start and to join must not grow with the number of distant members.
func TestRegionsLetNodesRestartAndJoin(t *testing.T) {
	trials.SkipUnlessSlow(t)
	const members = 22
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(plan.Plan{Seed: 1, Nodes: members, Keys: 1, RoundTrip: 400 * time.Millisecond})
		defer w.stop()
		for _, m := range w.machines {
			w.checkDiskError(m.start())
		}
		expectWithin := func(limit time.Duration, what string, condition func() bool) {
			t.Helper()
			for end := w.sched.Now() + limit; !condition(); w.wait(100 * time.Millisecond) {
				if w.sched.Now() > end {
					t.Fatalf("%s takes longer than %v", what, limit)
				}
			}
			t.Logf("%s ended at %v", what, w.sched.Now())
		}
		expectWithin(15*time.Second, "the first start", w.allInSync)
		w.machines[0].crash(loseNothing, true)
		w.restartMachine(w.machines[0])
		expectWithin(5*time.Second, "a restart", w.allInSync)

		w.addNodes(1)
		newcomer := w.machines[members]
		expectWithin(15*time.Second, "the start of a new node", newcomer.isInSync)
		if err := w.proposeLayout(w.machines[0], members+1); err != nil {
			t.Fatal(err)
		}
		expectWithin(27*time.Second, "a join", func() bool {
			v := newcomer.process.Views().Current()
			return len(v.Active()) == 1 && len(v.Members()) == members+1
		})
	})
}
