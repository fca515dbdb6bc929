package chaos

import (
	"io"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/chaos/history"
	"github.com/starling-kv/starling/chaos/schedule"
	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/internal/linear"
	"github.com/starling-kv/starling/kv"
)

func sampleAt(h *host, second int, took time.Duration, ok bool) sample {
	begun := time.Duration(second) * time.Second
	return sample{history.Span{Begun: begun, Ended: begun + took}, h, 1, ok}
}

func wantFigure(t *testing.T, got []Figure, text string, missed bool) {
	t.Helper()
	if len(got) != 1 || !strings.Contains(got[0].Text, text) || (got[0].Missed != "") != missed {
		t.Errorf("%+v, want %q, missed: %t", got, text, missed)
	}
}

func TestAvailabilityCountsTheSideWithAQuorum(t *testing.T) {
	lone, a := new(host), new(host)
	cut := []*episode{{
		mix: schedule.Mix{schedule.Cut}, members: []*host{lone, a, {}}, owners: [][]int{{0, 1, 2}}, healing: 10 * time.Second,
		links: &schedule.Links{Minority: []int{0}, Majority: []int{1, 2}, Deaf: true, Mute: true},
	}}
	samples := []sample{sampleAt(a, 1, 0, false), sampleAt(lone, 3, 0, false), sampleAt(a, 4, 0, true), sampleAt(a, 5, 0, false)}
	wantFigure(t, availability(samples[:3], cut), "1 of 1 ", false)
	wantFigure(t, availability(samples, cut), "1 of 2 ", true)
}

func TestDiskLatencyCountsFailuresAsSlow(t *testing.T) {
	const ms = time.Millisecond
	ill, well := new(host), new(host)
	frozen := []*episode{{
		mix: schedule.Mix{schedule.FrozenDisk}, victims: []*host{ill}, begun: 4 * time.Second, injected: 4 * time.Second, healing: time.Minute,
	}}
	samples := []sample{
		sampleAt(well, 3, 10*ms, true), sampleAt(well, 5, 900*ms, true), sampleAt(ill, 8, ms, false), sampleAt(well, 9, 15*ms, true),
		sampleAt(well, 10, ms, false),
	}
	wantFigure(t, diskLatency(samples[:4], frozen, schedule.FrozenDisk), "1.5 times the baseline; 2000 ms", false)
	wantFigure(t, diskLatency(samples, frozen, schedule.FrozenDisk), "200.0 times", true)
}

func TestGoals(t *testing.T) {
	wantFigure(t, []Figure{rejoinTime.figure([]float64{1, 5})}, "2 of 2 times, at worst 5.0 s", false)
	wantFigure(t, []Figure{rejoinTime.figure([]float64{1, 5.1})}, "1 of 2 times", true)
	wantFigure(t, []Figure{fullWrites.figure([]float64{1, 0})}, "1 of 2 writes", true)
	usage := make([]footprint, 30)
	for i := range usage {
		usage[i] = footprint{100, 20, 1e8}
	}
	wantFigure(t, growth(usage), "100 to 100 goroutines", false)
	usage[29].goroutines = 200
	wantFigure(t, growth(usage), "100 to 200 goroutines", true)
}

func TestValuesAreComparedWhole(t *testing.T) {
	key := kv.Key{Bucket: "b", Name: "k1"}
	of := func(data []byte) []client.Sibling { return []client.Sibling{{Value: client.Value{Data: data}}} }
	for write := range history.MaxWrites {
		data := valueOf(key, write)
		if shown, garbled := identify(key, of(data)); shown != history.Only(write) || garbled {
			t.Errorf("write %d is read as %v", write, shown)
		}
		data[len(data)-1] ^= 1
		if shown, garbled := identify(key, of(data)); shown != 0 || !garbled {
			t.Errorf("write %d with a flipped bit is read as %v", write, shown)
		}
	}
}

func TestCommandLineIsQuoted(t *testing.T) {
	if got := commandLine([]string{"chaos", "--report", "ann's dir"}, 7); got != `starling chaos --report 'ann'\''s dir' --seed 7` {
		t.Error(got)
	}
}

// A history for which the search gives up has not been shown to be correct.
func TestUndecidedHistoryIsViolation(t *testing.T) {
	l := newRedisWorkload(&trial{Options: &Options{Report: t.TempDir()}, Setup: Setup{Progress: io.Discard}})
	o := l.active[0]
	for i := range 10 {
		o.history = append(o.history, &linear.Operation{Command: o.Audit(), End: time.Duration(i), Outcome: linear.OK, Reply: "nil"})
	}
	for budget, broken := range map[int]int{5: 1, 50: 0} {
		var v history.Verdict
		l.budget = budget
		if l.checkHistory(&v, o, o.history); v.Broken != broken {
			t.Errorf("budget %d: %+v", budget, v)
		}
	}
}
