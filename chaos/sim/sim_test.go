package sim

import (
	"cmp"
	"flag"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/starling-kv/starling/chaos/sim/check"
	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/internal/dev/trials"
)

var (
	seedFlag  = flag.Int64("sim.seed", -1, "replay only this seed")
	fromFlag  = flag.Uint64("sim.from", 1, "the first seed")
	seedsFlag = flag.Uint64("sim.seeds", 0, "number of seeds to run (default: depends on the test and on TRIALS)")
	forFlag   = flag.Duration("sim.for", 0, "run seeds for this much CPU time, and print the progress every ten seconds")
	opsFlag   = flag.Int("sim.ops", 0, "number of operations per run (default: drawn from the seed)")
	sceneFlag = flag.String("sim.scene", "", "add this scene to half of all plans (default: drawn from the seed)")
	plansFlag = flag.String("sim.plans", "both", "which plans to run: basic, mixed, contended, or both (the basic one and one of the others)")
	listFlag  = flag.Bool("sim.list", false, "print the violations of each failing seed without shrinking it, and continue")
	logFlag   = flag.Bool("sim.log", false, "with -sim.seed, print every event")
	cleanFlag = flag.Bool("sim.clean", false, "make 100 runs in TestNoFalseAlarm")
	watchFlag = flag.Bool("sim.watch", true, "add a watcher to every run; its reads trigger read repair, which hides some bugs")
	hedgeFlag = flag.Bool("sim.hedge", false, "force hedging on every eligible write in all seeds, instead of one in five")
	quietFlag = flag.Bool("sim.checker", false, "stop at the first failure and print only its seed and checkers")

	devicesFlag = flag.Bool("sim.devices", true, "give the clients of basic and mixed plans wrong clocks, and check every refusal")
	upgradeFlag = flag.Bool("sim.upgrade", false, "let one node alternate between this release and the previous one in all seeds")
)

// maxFailedSeeds ends a timed run early, because more failures than this probably have the same cause.
const maxFailedSeeds = 20

// TestSim runs consecutive seeds until one violates a guarantee or all have passed. A timed run continues after a
// failure, so that its hours find more than one bug. The -sim flags select the seeds. By default it runs only a few, to
// keep go test fast.
func TestSim(t *testing.T) {
	if *seedFlag >= 0 {
		replaySeed(t, uint64(*seedFlag))
		return
	}
	started, printed, cpuBefore := time.Now(), time.Now(), readCPUTime(t)
	var sum totals
	var failed []string
	defer func() { // also after a failure, so that the scorecard shows how many seeds have run
		_, _ = fmt.Fprint(os.Stdout, "figure: ")
		printProgress(&sum, started)
	}()
	for seed := *fromFlag; hasMoreSeeds(t, seed, cpuBefore); seed++ {
		sum.runs++
		for _, p := range drawFromFlags(t, seed) {
			r := Execute(t, p)
			sum.add(r)
			switch {
			case !r.Failed():
			case *quietFlag:
				t.Fatalf("caught by %v at seed %d, run %d", r.Checkers(), seed, sum.runs)
			case *listFlag:
				t.Fail()
				for _, v := range r.Violations {
					_, _ = fmt.Fprintf(os.Stdout, "broken: seed %d violates %.400v; %v\n", seed, v, p.Mix)
				}
			default:
				failed = append(failed, Explain(t, r))
				_, _ = fmt.Fprintf(os.Stdout, "broken: seed %d violates %v\n", seed, r.Checkers())
			}
		}
		if len(failed) > 0 && *forFlag == 0 || len(failed) >= maxFailedSeeds {
			break
		}
		if *forFlag > 0 && time.Since(printed) > 10*time.Second {
			printed = time.Now()
			printProgress(&sum, started)
		}
	}
	for _, report := range failed {
		t.Error(report)
	}
}

func drawFromFlags(t *testing.T, seed uint64) []plan.Plan {
	t.Helper()
	draw := plan.Draw
	if *narrowFlag {
		draw = plan.DrawNarrow
	}
	basic, mixed := draw(seed, configFromFlags()), plan.DrawMixed(seed)
	basic.Segments, mixed.Segments = plan.DrawSegments(seed), plan.DrawSegments(seed)
	if *devicesFlag {
		basic, mixed = basic.WithDevices(), mixed.WithDevices()
		basic.IsPaced, mixed.IsPaced = seed%2 == 1, seed%2 == 0
		basic.GroupsReads, mixed.GroupsReads = seed%3 == 1, seed%3 == 2
	}
	contended := plan.DrawContended(seed)
	isForced := *hedgeFlag || seed%5 == 4
	basic.ForcesHedging, mixed.ForcesHedging, contended.ForcesHedging = isForced, isForced, isForced
	if *upgradeFlag || (*devicesFlag && seed%7 == 5) {
		basic, mixed, contended = basic.WithUpgrade(), mixed.WithUpgrade(), contended.WithUpgrade()
	}
	second := mixed
	if seed%4 == 3 {
		second = contended
	}
	plans, ok := map[string][]plan.Plan{
		"basic": {basic}, "mixed": {mixed}, "both": {basic, second}, "contended": {contended},
	}[*plansFlag]
	if !ok {
		t.Fatalf("unknown -sim.plans=%s: use basic, mixed, contended or both", *plansFlag)
	}
	return plans
}

func configFromFlags() plan.Config {
	cfg := plan.Config{Ops: *opsFlag, Watched: *watchFlag, Regions: *regionsFlag}
	if *sceneFlag != "" {
		cfg.Scenes = []plan.Scene{plan.Scene(*sceneFlag)}
	}
	return cfg
}

func hasMoreSeeds(t *testing.T, seed uint64, cpuBefore time.Duration) bool {
	t.Helper()
	if *forFlag > 0 {
		return readCPUTime(t)-cpuBefore < *forFlag
	}
	return seed < *fromFlag+cmp.Or(*seedsFlag, runCount(8, 300))
}

// readCPUTime is the clock of timed runs, so that they cover as many seeds on a busy machine as on an idle one.
func readCPUTime(t *testing.T) time.Duration {
	t.Helper()
	var usage syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &usage); err != nil {
		t.Fatal(err)
	}
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}

// runCount returns how many runs a slow test makes. By default that is the small number "quick". If the
// environment variable TRIALS is set, it selects a share of the large number "full".
func runCount(quick, full uint64) uint64 {
	if os.Getenv("TRIALS") == "" {
		return quick
	}
	return trials.Of(full)
}

func printProgress(sum *totals, started time.Time) {
	_, _ = fmt.Fprintf(os.Stdout, "%v, %.0f seeds per second\n", sum, float64(sum.runs)/time.Since(started).Seconds())
}

// replaySeed runs one seed and prints the hash of the trace of each plan.
func replaySeed(t *testing.T, seed uint64) {
	t.Helper()
	log := io.Discard
	if *logFlag {
		log = os.Stdout
	}
	for _, p := range drawFromFlags(t, seed) {
		r := ExecuteLogged(t, p, log)
		_, _ = fmt.Fprintf(os.Stdout, "seed %d trace %016x\n", seed, r.Trace)
		if r.Failed() {
			t.Fatalf("%s", Explain(t, r))
		}
		if testing.Verbose() {
			_, _ = fmt.Fprint(os.Stdout, r)
		}
	}
}

// totals accumulates the statistics of many runs.
type totals struct {
	runs     int
	virtual  time.Duration
	events   int
	reaped   uint64
	restored int
	layouts  int
	coverage Coverage
	slowest  time.Duration // longest time that a run took to converge
	outcomes map[check.Outcome]int
	faults   map[plan.FaultKind]int
}

func (s *totals) add(r Report) {
	if s.outcomes == nil {
		s.outcomes, s.faults = make(map[check.Outcome]int), make(map[plan.FaultKind]int)
	}
	s.virtual += r.Virtual
	s.events += r.Events
	s.reaped += r.Reaped
	s.restored += r.Restored
	s.layouts += r.Layouts
	s.coverage.All.add(r.Coverage.All)
	s.coverage.Faulty.add(r.Coverage.Faulty)
	s.slowest = max(s.slowest, r.Converged)
	for o, n := range r.Outcomes {
		s.outcomes[o] += n
	}
	for _, f := range r.Plan.Faults {
		s.faults[f.Kind]++
	}
}

func (s *Share) add(other Share) {
	s.Attempts += other.Attempts
	s.Required += other.Required
}

func (s *Share) percent() int { return 100 * s.Required / max(1, s.Attempts) }

// String summarizes the runs in one line: simulated time, operations by outcome, and faults by kind.
func (s *totals) String() string {
	ops := s.outcomes[check.OK] + s.outcomes[check.Failed] + s.outcomes[check.Unknown]
	var kinds []string
	count := 0
	others := []plan.FaultKind{plan.Outage, plan.JoinGuests, plan.MoveReplicas, plan.Stall}
	for _, k := range slices.Concat(plan.FaultKinds(), plan.ChangeKinds(), others) {
		if n := s.faults[k]; n > 0 {
			kinds = append(kinds, fmt.Sprintf("%s %d", k, n))
			count += n
		}
	}
	return fmt.Sprintf("%d seeds, %v simulated, %d events, %d operations (%d ok, %d failed, %d unknown), %d faults (%s), "+
		"%d new layouts, %d records garbage-collected under faults, %d values restored, slowest convergence %v, "+
		"%d%% of %d attempts had to succeed (%d%% of %d under faults)",
		s.runs, s.virtual.Round(time.Second), s.events, ops, s.outcomes[check.OK], s.outcomes[check.Failed], s.outcomes[check.Unknown],
		count, strings.Join(kinds, ", "), s.layouts, s.reaped, s.restored, s.slowest,
		s.coverage.All.percent(), s.coverage.All.Attempts, s.coverage.Faulty.percent(), s.coverage.Faulty.Attempts)
}

// TestNoFalseAlarm checks that the checkers report nothing in long runs without faults, and that at least
// half of the operations succeed.
func TestNoFalseAlarm(t *testing.T) {
	trials.SkipUnlessSlow(t)
	runs := runCount(1, 5)
	switch {
	case *cleanFlag:
		runs = 100
	case testing.Short():
		runs = 2
	}
	for seed := range runs {
		r := Run(t, seed, plan.Config{Ops: 1000, Faults: []plan.FaultKind{}})
		if r.Failed() {
			t.Fatalf("%s", Explain(t, r))
		}
		if r.Outcomes[check.OK] < 500 {
			t.Errorf("seed %d: only %d of 1000 operations succeeded, although there were no faults", seed, r.Outcomes[check.OK])
		}
	}
	t.Logf("figure: no false alarm in %d clean runs", runs)
}
