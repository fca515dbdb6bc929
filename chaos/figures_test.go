package chaos

import (
	"io"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/chaos/history"
	"github.com/starling-kv/starling/chaos/linear"
	"github.com/starling-kv/starling/chaos/schedule"
	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

func sampleAt(h *host, second int, took time.Duration, ok bool) sample {
	start := time.Duration(second) * time.Second
	return sample{history.Span{Start: start, End: start + took}, h, 1, ok}
}

func wantFigure(t *testing.T, got []Figure, text string, missed bool) {
	t.Helper()
	if len(got) != 1 || !strings.Contains(got[0].Text, text) || (got[0].Missed != "") != missed {
		t.Errorf("%+v, want %q, missed: %t", got, text, missed)
	}
}

func TestAvailabilityCountsTheSideWithAQuorum(t *testing.T) {
	lone, a := new(host), new(host)
	cut := []*faultRecord{{
		mix: schedule.Mix{schedule.Cut}, members: []*host{lone, a, {}}, owners: [][]int{{0, 1, 2}}, healStart: 10 * time.Second,
		partition: &schedule.Partition{Minority: []int{0}, Majority: []int{1, 2}, BlockInbound: true, BlockOutbound: true},
	}}
	samples := []sample{sampleAt(a, 1, 0, false), sampleAt(lone, 3, 0, false), sampleAt(a, 4, 0, true), sampleAt(a, 5, 0, false)}
	wantFigure(t, availabilityFigures(samples[:3], cut), "1 of 1 ", false)
	wantFigure(t, availabilityFigures(samples, cut), "1 of 2 ", true)
}

func TestDiskLatencyJudgesEveryRequest(t *testing.T) {
	const ms = time.Millisecond
	ill, well := new(host), new(host)
	frozen := []*faultRecord{{
		mix: schedule.Mix{schedule.FrozenDisk}, victims: []*host{ill},
		injectStart: 4 * time.Second, injectEnd: 4 * time.Second, healStart: time.Minute,
	}}
	check := func(early, own, later sample, text string, missed bool) {
		t.Helper()
		samples := []sample{sampleAt(well, 3, 10*ms, true), early, own, later}
		wantFigure(t, diskLatencyFigures(samples, frozen, schedule.FrozenDisk), text, missed)
	}
	early, own, later := sampleAt(well, 4, 11*ms, true), sampleAt(ill, 8, 12*ms, true), sampleAt(well, 9, 15*ms, true)
	check(early, own, later, "1.5 times the baseline of 10.0 ms: 11.0 ms in the first 3s, 12.0 ms through the node itself, 15.0 ms", false)
	check(sampleAt(well, 4, 900*ms, true), own, later, "90.0 times", true)
	check(early, sampleAt(ill, 8, 200*ms, true), later, "20.0 times", true)
	check(early, own, sampleAt(well, 9, ms, false), "200.0 times", true) // a failure counts as a timeout
}

func TestFiguresReportMissedGoals(t *testing.T) {
	wantFigure(t, []Figure{rejoinTime.toFigure([]float64{1, 5})}, "2 of 2 times, at worst 5.0 s", false)
	wantFigure(t, []Figure{rejoinTime.toFigure([]float64{1, 5.1})}, "1 of 2 times", true)
	wantFigure(t, []Figure{fullWrites.toFigure([]float64{1, 0})}, "1 of 2 writes", true)
	usage := make([]resourceUsage, 30)
	for i := range usage {
		usage[i] = resourceUsage{100, 20, 1e8}
	}
	wantFigure(t, growthFigures(usage), "100 to 100 goroutines", false)
	usage[29].goroutines = 200
	wantFigure(t, growthFigures(usage), "100 to 200 goroutines", true)
}

func TestRedisFiguresCountAllCheckers(t *testing.T) {
	l := newRedisWorkload(&tester{Options: new(Options)})
	l.verdicts[0].Checked, l.verdicts[1].Checked, l.verdicts[4].Violations = 1000, 200, 1
	l.backups = backupResults{verdict: history.Verdict{Checked: 30, Violations: 2}, restored: 3, failed: 4, warned: 5}
	figures := l.computeFigures()
	wantFigure(t, figures[:1], "1 violation in 1,200 Redis commands", false)
	wantFigure(t, figures[1:], "2 violations in 30 objects from 3 restored backups; 4 backups failed, and 5 warned", false)
}

func TestCorruptValuesAreDetected(t *testing.T) {
	key := kv.Key{Bucket: "b", Name: "k1"}
	of := func(data []byte) []client.Sibling { return []client.Sibling{{Value: client.Value{Data: data}}} }
	for write := range history.MaxWrites {
		data := valueOf(key, write)
		if shown, garbled := identifyWrites(key, of(data)); shown != history.SingleID(write) || garbled {
			t.Errorf("write %d is read as %v", write, shown)
		}
		data[len(data)-1] ^= 1
		if shown, garbled := identifyWrites(key, of(data)); shown != 0 || !garbled {
			t.Errorf("write %d with a flipped bit is read as %v", write, shown)
		}
	}
}

func TestCommandLineIsQuoted(t *testing.T) {
	args := []string{"chaos", "--seed", "7", "--report", "ann's dir"}
	if got := commandLine(args, 7); got != `starling chaos --report 'ann'\''s dir' --seed 7` {
		t.Error(got)
	}
}

// If the linearizability search runs out of budget, the history has not been shown to be correct, so it must
// count as a violation.
func TestUndecidedHistoryIsViolation(t *testing.T) {
	l := newRedisWorkload(&tester{Options: &Options{Report: t.TempDir()}, Setup: Setup{Progress: io.Discard}})
	o := l.active[0]
	for i := range 10 {
		o.history = append(o.history, &linear.Operation{Command: o.Audit(), End: time.Duration(i), Outcome: linear.OK, Reply: "nil"})
	}
	for budget, broken := range map[int]int{5: 1, 50: 0} {
		var v history.Verdict
		l.budget = budget
		if l.checkHistory(&v, o, o.history); v.Violations != broken {
			t.Errorf("budget %d: %+v", budget, v)
		}
	}
}

func TestStarvedNodeMustKeepItsPlace(t *testing.T) {
	alive := schema.Node{ID: 1, Member: true, Alive: true, Partitions: 9}
	for name, c := range map[string]struct {
		once     schema.Node
		isMissed bool
	}{
		"alive":            {alive, false},
		"doubted":          {schema.Node{ID: 1, Member: true, Late: true, Partitions: 9}, false},
		"not a member":     {schema.Node{ID: 1, Alive: true, Partitions: 9}, true},
		"removed":          {schema.Node{ID: 1, Member: true, Gone: true, Partitions: 9}, true},
		"fewer partitions": {schema.Node{ID: 1, Member: true, Alive: true, Partitions: 8}, true},
		"replaced":         {schema.Node{ID: 2, Member: true, Alive: true, Partitions: 9}, true},
	} {
		run := tester{measurements: make(map[goalMetric][]float64)}
		for _, shown := range []schema.Node{alive, c.once, alive} {
			run.recordOutcome(starvedPlace, hasKeptPlace(alive, []schema.Node{shown}))
		}
		if figure := starvedPlace.toFigure(run.measurements[starvedPlace]); (figure.Missed != "") != c.isMissed {
			t.Errorf("%s in one check: the figure is %+v, want missed = %t", name, figure, c.isMissed)
		}
	}
}

func TestStarvedNodeMustKeepItsData(t *testing.T) {
	before := schema.SyncState{Partitions: 9, Pulled: 5}
	if !hasKeptData(before, before) {
		t.Error("a repair before the fault counts as a loss")
	}
	for name, after := range map[string]schema.SyncState{
		"catching up":      {Partitions: 9, Pulled: 5, CatchingUp: 1},
		"damaged":          {Partitions: 9, Pulled: 5, Suspect: 1},
		"already repaired": {Partitions: 9, Pulled: 6},
		"fewer partitions": {Partitions: 8, Pulled: 5},
	} {
		if hasKeptData(before, after) {
			t.Errorf("%s: the loss is not noticed", name)
		}
	}
}
