package chaos

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/dustin/go-humanize/english"

	"github.com/starling-kv/starling/chaos/history"
	"github.com/starling-kv/starling/chaos/schedule"
)

// Figure is a measurement, such as a latency. It depends on the speed of the machine, so missing its goal
// does not count as a violation of a guarantee.
type Figure struct {
	Text string `json:"text"`
	// Missed describes the goal if the figure misses it, and is empty otherwise.
	Missed string `json:"missed,omitempty"`
}

func newFiguref(met bool, goal, format string, args ...any) Figure {
	if met {
		goal = ""
	}
	return Figure{fmt.Sprintf(format, args...), goal}
}

// goalMetric identifies a series of values that are recorded during faults and compared with a goal.
type goalMetric struct {
	text string
	// limit is the goal for a metric that measures durations: the maximum, in seconds. It is zero for a
	// metric that records 1 for each success and 0 for each failure. The goal is then to have no failures.
	limit float64
}

var (
	rejoinTime     = goalMetric{"all nodes saw each other again after the partition", 5}
	fullWrites     = goalMetric{text: "writes that needed the full disk got status 507"}
	fullReads      = goalMetric{text: "reads through the node with the full disk succeeded"}
	writableTime   = goalMetric{"the node accepted writes again after space was freed", 5}
	unsyncedWrites = goalMetric{text: "writes that needed the failing disk were not acknowledged"}
	stopTime       = goalMetric{"the node stopped writing after its syncs began to fail", 1}
	starvedPlace   = goalMetric{text: "status checks showed the starved node in its place"}
	starvedData    = goalMetric{text: "starved nodes kept their data"}
)

func (t *tester) recordValue(m goalMetric, value float64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.measurements[m] = append(t.measurements[m], value)
}

func (t *tester) recordOutcome(m goalMetric, good bool) {
	value := 0.0
	if good {
		value = 1
	}
	t.recordValue(m, value)
}

func (m goalMetric) toFigure(values []float64) Figure {
	good := 0
	for _, v := range values {
		if m.limit == 0 && v == 1 || m.limit > 0 && v <= m.limit {
			good++
		}
	}
	all := good == len(values)
	if m.limit == 0 {
		return newFiguref(all, "that all "+m.text, "%s of %s %s", formatCount(good), formatCount(len(values)), m.text)
	}
	return newFiguref(all, fmt.Sprintf("%v s every time", m.limit),
		"%s within %v s, %d of %d times, at worst %.1f s", m.text, m.limit, good, len(values), slices.Max(values))
}

func formatCount(n int) string { return humanize.Comma(int64(n)) }

// computeFigures returns the measurements, such as latency and availability, that apply to the faults which
// the run has injected.
func (t *tester) computeFigures(f checkResults) []Figure {
	all := []Figure{t.summaryFigure(f), violationsFigure(f.verdicts)}
	if t.redisLoad != nil {
		all = append(all, t.redisLoad.computeFigures()...)
	}
	all = append(all, availabilityFigures(t.httpLoad.samples, t.faults)...)
	all = append(all, t.noiseFigures()...)
	for _, kind := range []schedule.Kind{schedule.FrozenDisk, schedule.SlowDisk} {
		all = append(all, diskLatencyFigures(t.httpLoad.samples, t.faults, kind)...)
	}
	for _, m := range slices.SortedFunc(maps.Keys(t.measurements), func(a, b goalMetric) int { return strings.Compare(a.text, b.text) }) {
		all = append(all, m.toFigure(t.measurements[m]))
	}
	return append(all, growthFigures(t.usage)...)
}

func (t *tester) summaryFigure(f checkResults) Figure {
	n, longest := len(t.faults), time.Duration(0)
	for _, e := range t.faults {
		longest = max(longest, e.healStart-e.injectEnd)
	}
	text := fmt.Sprintf("%s of up to %.3g s", english.Plural(n, "fault", ""), longest.Round(pollInterval).Seconds())
	if slices.ContainsFunc(t.hosts, func(h *host) bool { return h.disk != nil }) {
		text += " on " + t.Filesystem
	}
	if t.local != nil {
		text += fmt.Sprintf(", %d crashes in %s starts", t.local.crashes.Load(), formatCount(t.local.starts))
	}
	goal := fmt.Sprintf("%s faults, which would take %.0f min",
		formatCount(t.Count), f.loadEnded.Minutes()*float64(t.Count)/float64(max(n, 1)))
	return newFiguref(n >= t.Count, goal, "%s, %s of %s acknowledged writes lost", text, formatCount(f.lost), formatCount(f.acknowledged))
}

// violationsFigure summarizes the results of all checkers in one line of the report.
func violationsFigure(verdicts []history.Verdict) Figure {
	broken, parts, sessions := 0, []string(nil), ""
	for _, v := range verdicts {
		if v.Unit == history.SessionReads {
			sessions = fmt.Sprintf("; %s in %s %s; %s", english.Plural(v.Violations, "violation", ""), formatCount(v.Checked), v.Unit, v.Note)
		}
		if broken += v.Violations; slices.Contains([]string{"reads", "deletes", "records", "dots"}, v.Unit) {
			parts = append(parts, formatCount(v.Checked)+" "+v.Unit)
		}
	}
	return Figure{Text: fmt.Sprintf("%s in %s", english.Plural(broken, "violation", ""), strings.Join(parts, ", ")) + sessions}
}

// computeFigures summarizes the checks of the Redis commands and of the backups.
func (l *redisWorkload) computeFigures() []Figure {
	commands, violations, unknown := 0, 0, 0
	for kind, v := range l.verdicts {
		commands, violations, unknown = commands+v.Checked, violations+v.Violations, unknown+l.unknown[kind]
	}
	b := l.backups
	return []Figure{
		{Text: fmt.Sprintf("%s in %s Redis commands; writes with an unknown outcome: %s",
			english.Plural(violations, "violation", ""), formatCount(commands), formatCount(unknown))},
		{Text: fmt.Sprintf("%s in %s objects from %s; %d backups failed, and %d warned of inconsistency",
			english.Plural(b.verdict.Violations, "violation", ""), formatCount(b.verdict.Checked),
			english.Plural(b.restored, "restored backup", ""), b.failed, b.warned)},
	}
}

// samplesBetween returns the recorded plain gets, puts and deletes whose start time is in [from, to).
func samplesBetween(samples []sample, from, to time.Duration) (found []sample) {
	// Start the search one second early, because the samples are only approximately sorted by end time.
	first, _ := slices.BinarySearchFunc(samples, from-time.Second, func(s sample, at time.Duration) int { return int(s.End - at) })
	for _, s := range samples[first:] {
		if s.End > to+time.Minute {
			break
		}
		if s.hash != 0 && s.Start >= from && s.Start < to {
			found = append(found, s)
		}
	}
	return found
}

// availabilityFigures returns the success rate of requests during network partitions. It leaves out two kinds
// of request:
//
//   - Requests to a node that could not reach a quorum of the key's replicas.
//   - Requests that started within one timeout of the partition's end. They might have succeeded only because
//     the network had healed.
func availabilityFigures(samples []sample, episodes []*faultRecord) []Figure {
	const grace, goal = 2 * time.Second, 0.999
	good, all := 0, 0
	for _, e := range episodes {
		if e.partition == nil || len(e.mix) > 1 {
			continue
		}
		for _, s := range samplesBetween(samples, e.injectEnd+grace, e.healStart-requestTimeout) {
			if e.partition.HasQuorum(slices.Index(e.members, s.host), e.owners[partitionOf(s.hash, len(e.owners))]) {
				if all++; s.ok {
					good++
				}
			}
		}
	}
	if all == 0 {
		return nil
	}
	share := float64(good) / float64(all)
	return []Figure{newFiguref(share >= goal, "99.9% success", "%s of %s requests with a quorum on their side succeeded (%.2f%%)",
		formatCount(good), formatCount(all), 100*share)}
}

// latencyPercentile returns the p-th percentile of the latency in milliseconds. A failed request counts as if
// it had taken at least the full timeout.
func latencyPercentile(samples []sample, p int) float64 {
	if len(samples) == 0 {
		return 0
	}
	all := make([]time.Duration, len(samples))
	for i, s := range samples {
		if all[i] = s.End - s.Start; !s.ok {
			all[i] = max(all[i], requestTimeout)
		}
	}
	slices.Sort(all)
	return all[(len(all)*p+99)/100-1].Seconds() * 1000
}

func (t *tester) noiseFigures() (all []Figure) {
	var delayed []sample
	noisy := false
	for _, e := range t.faults {
		noisy = noisy || slices.ContainsFunc(e.mix, schedule.Kind.IsNoise)
		if slices.Contains(e.mix, schedule.Delay) && len(e.victims) == 0 && e.partition == nil {
			delayed = append(delayed, samplesBetween(t.httpLoad.samples, e.injectEnd, e.healStart)...)
		}
	}
	if !noisy || t.local == nil {
		return nil
	}
	n := &t.local.network.Traffic
	all = append(all, Figure{Text: fmt.Sprintf("the switch lost %d packets, duplicated %d, reordered %d and corrupted %d",
		n.Lost.Load(), n.Duplicated.Load(), n.Reordered.Load(), n.Corrupted.Load())})
	if len(delayed) > 0 {
		p99, trip := latencyPercentile(delayed, 99), float64(2*linkDelay.Milliseconds())
		all = append(all, newFiguref(p99 <= 5*trip, "a p99 of at most 5 round trips", "p99 under delay %.0f ms, %.1f round trips", p99, p99/trip))
	}
	return all
}

// diskLatencyFigures compares the latency during a disk fault with the latency in the fault-free period
// before it. Every request from the first moment of the fault belongs to at least one of three groups. Each
// group must meet the goal, because a few slow requests would vanish in the p99 of a long fault.
func diskLatencyFigures(samples []sample, episodes []*faultRecord, kind schedule.Kind) []Figure {
	const onset = 3 * time.Second
	var before, first, victim, others []sample
	for _, e := range episodes {
		if !slices.Equal(e.mix, schedule.Mix{kind}) {
			continue
		}
		from := e.injectStart - pollInterval // include the requests that are in flight when the fault begins
		before = append(before, samplesBetween(samples, (e.restStart+e.injectStart)/2, from)...)
		for _, s := range samplesBetween(samples, from, e.healStart) {
			isEarly := s.Start < e.injectEnd+onset
			if isEarly {
				first = append(first, s)
			}
			if s.host == e.victims[0] {
				victim = append(victim, s)
			} else if !isEarly {
				others = append(others, s)
			}
		}
	}
	if len(before) == 0 || len(first) == 0 {
		return nil
	}
	base := latencyPercentile(before, 99)
	early, own, later := latencyPercentile(first, 99), latencyPercentile(victim, 99), latencyPercentile(others, 99)
	worst := max(early, own, later)
	return []Figure{newFiguref(worst <= 2*base, "a p99 of at most twice the baseline with a "+string(kind),
		"%s: p99 at most %.1f times the baseline of %.1f ms: %.1f ms in the first %v, %.1f ms through the node itself, "+
			"%.1f ms later through the other nodes", kind, worst/base, base, early, onset, own, later)}
}

// growthFigures looks for resource leaks by comparing the last third of a long run with the second third. The
// first third is ignored, because caches are still filling.
func growthFigures(usage []resourceUsage) []Figure {
	const fewest, allowed = 30, 1.5
	if len(usage) < fewest {
		return nil
	}
	peak := func(part []resourceUsage) (most resourceUsage) {
		for _, u := range part {
			most = most.max(u)
		}
		return most
	}
	early, late := peak(usage[len(usage)/3:2*len(usage)/3]), peak(usage[2*len(usage)/3:])
	flat := late.goroutines <= allowed*early.goroutines && late.files <= allowed*early.files && late.memory <= allowed*early.memory
	return []Figure{newFiguref(flat, "at most 50% growth",
		"peak usage per node, from the second third of the run to the last: %.0f to %.0f goroutines, %.0f to %.0f files, %.0f to %.0f MB",
		early.goroutines, late.goroutines, early.files, late.files, early.memory/1e6, late.memory/1e6)}
}
