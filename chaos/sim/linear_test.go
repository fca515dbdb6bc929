package sim

import (
	"cmp"
	"flag"
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/starling-kv/starling/chaos/linear"
	"github.com/starling-kv/starling/internal/dev/trials"
)

var (
	linearSceneFlag    = flag.String("linear.scene", "", "the scene of TestLinearizable (default: each in turn)")
	linearNoFaultsFlag = flag.Bool("linear.nofaults", false, "run the scenes without faults")
	linearListFlag     = flag.Bool("linear.list", false, "print one line for each failing seed, and continue")
)

// TestLinearizable checks that linearizable buckets reply to Redis clients as a single server would. The
// flags -sim.seed, -sim.from, -sim.seeds, -sim.for and -sim.log work as for TestSim.
func TestLinearizable(t *testing.T) {
	cfg := LinearConfig{Scene: *linearSceneFlag, NoFaults: *linearNoFaultsFlag, Regions: *regionsFlag, Upgrades: *upgradeFlag}
	first, count := *fromFlag, cmp.Or(*seedsFlag, runCount(32, 600))
	if *seedFlag >= 0 {
		first, count = uint64(*seedFlag), 1
		if *logFlag {
			cfg.Log = os.Stdout
		}
	}
	cpuBefore, runs, outcomes := readCPUTime(t), uint64(0), make(map[linear.Outcome]int)
	for ; *forFlag == 0 && runs < count || readCPUTime(t)-cpuBefore < *forFlag; runs++ {
		seed := first + runs
		r := RunLinear(t, seed, cfg)
		for outcome, n := range r.Outcomes {
			outcomes[outcome] += n
		}
		switch summary, _, _ := strings.Cut(r.Failure, "\n"); {
		case r.Failure == "":
		case *linearListFlag:
			t.Errorf("seed %d, scene %s: %s", seed, r.Scene, summary)
		default:
			t.Fatalf("seed %d, scene %s: %sreplay it: %s", seed, r.Scene, r.Failure, linearReplayCommand(seed))
		}
	}
	t.Logf("%d seeds; commands: %d acknowledged, %d refused, %d with an unknown outcome",
		runs, outcomes[linear.OK], outcomes[linear.Failed], outcomes[linear.Unknown])
}

func linearReplayCommand(seed uint64) string {
	words := []string{fmt.Sprintf("go test ./chaos/sim -run '^TestLinearizable$' -sim.seed=%d", seed)}
	flag.Visit(func(f *flag.Flag) {
		if strings.HasPrefix(f.Name, "linear.") || f.Name == "sim.regions" || f.Name == "sim.upgrade" {
			words = append(words, "-"+f.Name+"="+f.Value.String())
		}
	})
	return strings.Join(words, " ")
}

// A failure can be replayed only if the seed fully determines the commands and faults. However, requests that
// a replica unblocks at the same instant race with each other, which changes a few runs. The test therefore
// only requires that two of five runs of a seed produce the same event trace.
func TestLinearSeedRepeatsItsTrace(t *testing.T) {
	trials.SkipUnlessSlow(t)
	scenes := uint64(len(LinearScenes()))
	for seed := range runCount(scenes, 10*scenes) {
		seen := make(map[uint64]bool)
		for {
			result := RunLinear(t, seed, LinearConfig{})
			if seen[result.Trace] {
				break
			}
			if seen[result.Trace] = true; len(seen) == 5 {
				t.Fatalf("seed %d, scene %s: five runs have five different traces", seed, result.Scene)
			}
		}
	}
}
