package chaos

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/starling-kv/starling/bench/picture"
	"github.com/starling-kv/starling/chaos/history"
)

// Report is the result of a run.
type Report struct {
	Command  string            `json:"command"` // shell command that repeats the run's faults, though not the timing of its requests
	Seed     uint64            `json:"seed"`
	Dir      string            `json:"dir"`
	Buckets  []string          `json:"buckets"`
	Faults   map[string]int    `json:"faults"`
	Requests int               `json:"requests"`
	Failed   int               `json:"failed"`
	Verdicts []history.Verdict `json:"verdicts"`
	Figures  []Figure          `json:"figures"`
	Skipped  []string          `json:"left_out"`

	timeline picture.Timeline
}

// Broken reports whether any checker has found a violation.
func (r *Report) Broken() bool {
	return slices.ContainsFunc(r.Verdicts, func(v history.Verdict) bool { return v.Violations > 0 })
}

func (t *tester) buildReport(f checkResults) *Report {
	load := slices.DeleteFunc(slices.Clone(t.httpLoad.samples), func(s sample) bool { return s.Start > f.loadEnded })
	r := &Report{
		Command: commandLine(t.Args, t.Seed), Seed: t.Seed, Dir: t.Report,
		Buckets: strings.Fields(t.httpLoad.bucket + " " + t.httpLoad.homeBucket),
		Faults:  make(map[string]int), Requests: len(load), Verdicts: f.verdicts, Figures: t.computeFigures(f), Skipped: t.skipped,
		timeline: timelineOf(load, f.loadEnded),
	}
	for _, s := range load {
		if !s.ok {
			r.Failed++
		}
	}
	for _, e := range t.faults {
		r.Faults[e.mix.String()]++
		r.timeline.Faults = append(r.timeline.Faults, picture.Fault{
			Name: e.mix.String(), Begun: e.injectStart.Seconds(), Healed: e.healStart.Seconds(), Recovered: e.recoveredAt.Seconds(),
		})
	}
	return r
}

// timelineOf groups the requests into at most 400 intervals. It groups them by start time, so that a timeout
// appears at the time of the fault that caused it.
func timelineOf(samples []sample, length time.Duration) picture.Timeline {
	step := max(length/400, time.Second/2)
	good, failed := make([][]sample, length/step+1), make([]int, length/step+1)
	for _, s := range samples {
		if at := s.Start / step; s.ok {
			good[at] = append(good[at], s)
		} else {
			failed[at]++
		}
	}
	line := picture.Timeline{Seconds: length.Seconds()}
	for i := range len(good) - 1 { // skip the last interval, which is incomplete
		line.Steps = append(line.Steps, picture.Step{
			At: (float64(i) + 0.5) * step.Seconds(), Good: float64(len(good[i])) / step.Seconds(), Failed: float64(failed[i]) / step.Seconds(),
			Median: latencyPercentile(good[i], 50), P99: latencyPercentile(good[i], 99),
		})
	}
	return line
}

func (r *Report) writeFiles() error {
	document, err := json.MarshalIndent(r, "", "  ")
	for name, content := range map[string][]byte{
		"report.json": document, "report.txt": []byte(r.String()), "timeline.svg": r.timeline.Draw(),
	} {
		err = errors.Join(err, os.WriteFile(filepath.Join(r.Dir, name), content, 0o600))
	}
	return err
}

// String formats the report as text. The command chaos/scorecard parses the lines that begin with a word and
// a colon.
func (r *Report) String() string {
	var text strings.Builder
	table := tabwriter.NewWriter(&text, 0, 8, 2, ' ', 0)
	// writes to a strings.Builder cannot fail
	linef := func(format string, args ...any) { _, _ = fmt.Fprintf(table, format+"\n", args...) }
	linef("CHECKER\tVERDICT\tCHECKED\tNOTE")
	for _, v := range r.Verdicts {
		linef("%s\t%s\t%s %s\t%s", v.Checker, formatVerdict(v), formatCount(v.Checked), v.Unit, cmp.Or(v.Note, "-"))
	}
	faults := make([]string, 0, len(r.Faults))
	for _, name := range slices.Sorted(maps.Keys(r.Faults)) {
		faults = append(faults, fmt.Sprintf("%d %s", r.Faults[name], name))
	}
	linef("\nfaults: %s", cmp.Or(strings.Join(faults, ", "), "none"))
	linef("requests: %s, of which %s failed\nbuckets: %s", formatCount(r.Requests), formatCount(r.Failed), strings.Join(r.Buckets, ", "))
	for _, f := range r.Figures {
		if linef("figure: %s", f.Text); f.Missed != "" {
			linef("missed: the goal is %s", f.Missed)
		}
	}
	for _, v := range r.Verdicts {
		for _, example := range v.Examples {
			linef("broken: %s: %s", v.Checker, example)
		}
	}
	for _, what := range r.Skipped {
		linef("skipped: %s", what)
	}
	linef("timeline: %s\nrepeat: %s", filepath.Join(r.Dir, "timeline.svg"), r.Command)
	_ = table.Flush()
	return text.String()
}

func formatVerdict(v history.Verdict) string {
	switch {
	case v.Violations > 0:
		return "BROKEN " + formatCount(v.Violations)
	case v.Checked == 0:
		return "untested"
	}
	return "ok"
}
