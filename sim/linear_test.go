package sim

import (
	"flag"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"

	"github.com/starling-kv/starling/internal/trials"
)

var (
	linearSceneFlag    = flag.String("linear.scene", "", "the scene of TestLinearizable (default: each in turn)")
	linearNoFaultsFlag = flag.Bool("linear.nofaults", false, "run the scenes without faults")
	linearListFlag     = flag.Bool("linear.list", false, "print one line for each failing seed, and continue")
)

// TestLinearizable checks that buckets with homes reply to Redis clients as a single server would.
// The flags -sim.seed, -sim.from, -sim.seeds, -sim.for and -sim.log work as for TestSim.
func TestLinearizable(t *testing.T) {
	cfg := LinearConfig{Scene: *linearSceneFlag, NoFaults: *linearNoFaultsFlag}
	first, count := *fromFlag, trials.Of(600)
	override(&count, *seedsFlag)
	if *seedFlag >= 0 {
		first, count = uint64(*seedFlag), 1
		if *logFlag {
			cfg.Log = os.Stdout
		}
	}
	begun, runs, outcomes := time.Now(), uint64(0), make(map[Outcome]int)
	for ; *forFlag == 0 && runs < count || time.Since(begun) < *forFlag; runs++ {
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
		runs, outcomes[OK], outcomes[Failed], outcomes[Unknown])
}

func linearReplayCommand(seed uint64) string {
	words := []string{fmt.Sprintf("go test ./sim -run '^TestLinearizable$' -sim.seed=%d", seed)}
	flag.Visit(func(f *flag.Flag) {
		if strings.HasPrefix(f.Name, "linear.") {
			words = append(words, "-"+f.Name+"="+f.Value.String())
		}
	})
	return strings.Join(words, " ")
}

// A seed must be able to replay its failure, so nothing but the seed may choose its commands and faults. Requests that a
// home unblocks at the same instant race with each other, which changes a few runs. A trace must therefore recur within
// five runs, and need not be the only one.
func TestLinearSeedRepeatsItsTrace(t *testing.T) {
	for seed := range trials.Of(10 * uint64(len(LinearScenes()))) {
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

// The model must accept exactly the anomalies that the guarantee allows.
func TestLinearModel(t *testing.T) {
	at := func(second int, c redisCommand, outcome Outcome, reply string) *operation {
		begin := time.Duration(second) * time.Second
		return &operation{redisCommand: c, begin: begin, end: begin + time.Millisecond, outcome: outcome, reply: reply}
	}
	incr := func(second int, outcome Outcome, reply string) *operation {
		return at(second, incrementCommand("k", 0, 1), outcome, reply)
	}
	get := func(second int, reply string) *operation { return at(second, getCommand("k", 0), OK, reply) }
	weakGet := func(second int, reply string) *operation {
		o := get(second, reply)
		o.weak = true
		return o
	}
	set := func(second, id int, outcome Outcome, ttl time.Duration) *operation {
		return at(second, setCommand("k", 0, id, false, ttl), outcome, "OK")
	}
	v1, v2 := uniqueValue(1), uniqueValue(2)
	for _, c := range []struct {
		name    string
		legal   bool
		history []*operation
	}{
		{"a number is given twice", false, []*operation{incr(1, OK, "1"), incr(2, OK, "1")}},
		{"an unknown write never takes effect", true, []*operation{incr(1, Unknown, ""), incr(2, OK, "1")}},
		{"an unknown write takes effect later", true, []*operation{incr(1, Unknown, ""), incr(2, OK, "1"), get(3, "2")}},
		{"an unknown write takes effect twice", false, []*operation{incr(1, Unknown, ""), get(2, "2")}},
		{"two unknown writes take effect", true, []*operation{incr(1, Unknown, ""), incr(2, Unknown, ""), get(3, "2")}},
		{"a refused write takes effect", false, []*operation{incr(1, Failed, ""), weakGet(2, "1")}},
		{"a read shows a write that is lost", false, []*operation{incr(1, Unknown, ""), get(2, "1"), incr(3, OK, "1")}},
		{"a weak read shows a write that is lost", true, []*operation{incr(1, Unknown, ""), weakGet(2, "1"), incr(3, OK, "1")}},
		{"a weak read is stale", false, []*operation{set(1, 1, OK, 0), set(2, 2, OK, 0), weakGet(3, v1)}},
		{"a weak read shows a replaced unknown write", false, []*operation{set(1, 1, Unknown, 0), get(2, v1), set(3, 2, OK, 0), weakGet(4, v1)}},
		{"a weak read shows a future write", false, []*operation{weakGet(1, v1), set(2, 1, OK, 0)}},
		{"a key expires on time", true, []*operation{set(1, 1, OK, 2*time.Second), get(2, v1), get(4, redisNil)}},
		{"a key expires early", false, []*operation{set(1, 1, OK, 2*time.Second), weakGet(2, redisNil)}},
		{"a key expires late", false, []*operation{set(1, 1, OK, 2*time.Second), weakGet(4, v1)}},
		{"a new value has no TTL", true, []*operation{set(1, 1, OK, 2*time.Second), set(2, 2, OK, 0), get(4, v2)}},
	} {
		if got := checkHistory(c.history, never); (got == porcupine.Ok) != c.legal {
			t.Errorf("%s: got %v, want legal=%v", c.name, got, c.legal)
		}
	}
}
