package sim

import (
	"cmp"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/internal/dev/trials"
)

var tracesFlag = flag.Bool("sim.traces", false, "make TestTraces print the trace hashes of the first seeds")

// tracedSeeds returns the number of seeds whose traces the determinism tests compare.
func tracedSeeds() uint64 {
	if testing.Short() {
		return 20
	}
	return runCount(3, 100)
}

func collectTraces(t *testing.T, seeds uint64, randomYields bool) string {
	t.Helper()
	var lines strings.Builder
	for seed := range seeds {
		p := plan.Draw(seed, plan.Config{Watched: seed%2 == 0})
		p.RandomYields, p.Segments, p.IsPaced = randomYields, plan.DrawSegments(seed), seed%2 == 1
		_, _ = fmt.Fprintf(&lines, "seed %d trace %016x\n", seed, Execute(t, p).Trace)
		p = plan.DrawMixed(seed)
		p.RandomYields, p.Segments, p.IsPaced = randomYields, plan.DrawSegments(seed), seed%2 == 0
		_, _ = fmt.Fprintf(&lines, "seed %d mixed trace %016x\n", seed, Execute(t, p).Trace)
		p = plan.DrawContended(seed)
		p.RandomYields = randomYields
		_, _ = fmt.Fprintf(&lines, "seed %d contended trace %016x\n", seed, Execute(t, p).Trace)
	}
	return lines.String()
}

// TestTraces prints the trace hashes of the first seeds. TestOneSeedOneTrace runs it in child processes.
func TestTraces(t *testing.T) {
	if !*tracesFlag {
		t.Skip("runs only with -sim.traces, as a child process of TestOneSeedOneTrace")
	}
	_, _ = fmt.Fprint(os.Stdout, collectTraces(t, cmp.Or(*seedsFlag, trials.Of(100)), true))
}

// TestOneSeedOneTrace checks that a seed always produces the same trace: in this process and in others, on
// one processor and on many, and with goroutines yielding at random.
func TestOneSeedOneTrace(t *testing.T) {
	trials.SkipUnlessSlow(t)
	want := collectTraces(t, tracedSeeds(), false)
	if got := collectTraces(t, tracedSeeds(), true); got != want {
		for line := range strings.Lines(got) {
			if !strings.Contains(want, line) {
				t.Errorf("broken: a second run in the same process gives a different trace: %s", line)
			}
		}
		t.FailNow()
	}
	others := []string{"8", "1"}
	if testing.Short() {
		others = others[:1]
	}
	for _, processors := range others {
		run := exec.Command(os.Args[0], "-test.run=^TestTraces$", fmt.Sprintf("-sim.seeds=%d", tracedSeeds()), "-sim.traces")
		run.Env = append(os.Environ(), "GOMAXPROCS="+processors)
		expectTraces(t, run, want)
	}
	t.Logf("figure: %d seeds gave the same trace %d times", tracedSeeds(), 2+len(others))
}

// TestOneSeedOneTraceUnderRace compares the traces with those of a build that has the race detector. It runs
// only on request, because that build needs a C compiler.
func TestOneSeedOneTraceUnderRace(t *testing.T) {
	if os.Getenv("STARLING_SIM_RACE") == "" {
		t.Skip("set STARLING_SIM_RACE=1, as make sim-trace does; needs a C compiler")
	}
	want := collectTraces(t, tracedSeeds(), false)
	expectTraces(t, exec.Command("go", "test", "-v", "-race", "-count=1", "-run=^TestTraces$", ".", "-args", "-sim.traces"), want)
}

func expectTraces(t *testing.T, run *exec.Cmd, want string) {
	t.Helper()
	out, err := run.CombinedOutput()
	if err != nil {
		t.Fatalf("%v: %v\n%s", run, err, out)
	}
	for line := range strings.Lines(want) {
		if !strings.Contains(string(out), line) {
			t.Errorf("broken: %v did not repeat this trace: %s", run, line)
		}
	}
}
