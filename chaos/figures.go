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

// Figure is a measured result. One that misses its goal breaks no promise about data, and depends on the machine's speed.
type Figure struct {
	Text string `json:"text"`
	// Missed names the goal if the figure misses it.
	Missed string `json:"missed,omitempty"`
}

func newFiguref(met bool, goal, format string, args ...any) Figure {
	if met {
		goal = ""
	}
	return Figure{fmt.Sprintf(format, args...), goal}
}

// goalMetric names values that faults collect.
type goalMetric struct {
	text string
	// limit is the goal for a time, in seconds. Zero says that the values are 1 or 0, and that all should be 1.
	limit float64
}

var (
	rejoinTime     = goalMetric{"all nodes saw all others after the cut", 5}
	fullWrites     = goalMetric{text: "writes that only the full disk could take got 507"}
	fullReads      = goalMetric{text: "reads through the node with the full disk succeeded"}
	writableTime   = goalMetric{"the node took writes again after space was freed", 5}
	unsyncedWrites = goalMetric{text: "writes that need the failing disk were not acknowledged"}
	stopTime       = goalMetric{"the node stopped writing after its syncs began to fail", 1}
	starvedAlive   = goalMetric{text: "looks at a starved node found it a live member"}
)

func (t *harness) recordValue(m goalMetric, value float64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.measurements[m] = append(t.measurements[m], value)
}

func (t *harness) recordOutcome(m goalMetric, good bool) {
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

// computeFigures returns the figures of the faults that the run has injected.
func (t *harness) computeFigures(f checkResults) []Figure {
	all := []Figure{t.summaryFigure(f), violationsFigure(f.verdicts)}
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

func (t *harness) summaryFigure(f checkResults) Figure {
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
	goal := fmt.Sprintf("%s faults, which would take %.0f min", formatCount(t.Count), f.loadEnded.Minutes()*float64(t.Count)/float64(max(n, 1)))
	return newFiguref(n >= t.Count, goal, "%s, %s of %s acknowledged writes lost", text, formatCount(f.lost), formatCount(f.acknowledged))
}

// violationsFigure sums the verdicts up in one line.
func violationsFigure(verdicts []history.Verdict) Figure {
	broken, parts := 0, []string(nil)
	for _, v := range verdicts {
		if broken += v.Violations; slices.Contains([]string{"reads", "deletes", "records", "dots"}, v.Unit) {
			parts = append(parts, formatCount(v.Checked)+" "+v.Unit)
		}
	}
	return Figure{Text: fmt.Sprintf("%s in %s", english.Plural(broken, "violation", ""), strings.Join(parts, ", "))}
}

// samplesBetween returns the plain requests that began in a time.
func samplesBetween(samples []sample, from, to time.Duration) (found []sample) {
	// The samples are in the order of their ends, nearly.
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

// availabilityFigures counts the requests during partitions whose node reached a quorum of the key's
// owners. It leaves out requests that the end of the partition could have saved.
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

// latencyPercentile returns a latency in milliseconds. A failed request counts as one that took its whole timeout.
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

func (t *harness) noiseFigures() (all []Figure) {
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
		all = append(all, newFiguref(p99 <= 5*trip, "a p99 of 5 round trips", "p99 under delay %.0f ms, %.1f round trips", p99, p99/trip))
	}
	return all
}

// diskLatencyFigures compares the requests during a disk fault with those in the rest before it. The goal
// is for requests through the other nodes, since clients turn away from a node that is stuck.
func diskLatencyFigures(samples []sample, episodes []*faultRecord, kind schedule.Kind) []Figure {
	const grace = 3 * time.Second
	var before, others, victim []sample
	for _, e := range episodes {
		if !slices.Equal(e.mix, schedule.Mix{kind}) {
			continue
		}
		before = append(before, samplesBetween(samples, (e.restStart+e.injectStart)/2, e.injectStart-pollInterval)...)
		for _, s := range samplesBetween(samples, e.injectEnd+grace, e.healStart) {
			if s.host == e.victims[0] {
				victim = append(victim, s)
			} else {
				others = append(others, s)
			}
		}
	}
	if len(before) == 0 || len(others) == 0 {
		return nil
	}
	base, p99 := latencyPercentile(before, 99), latencyPercentile(others, 99)
	return []Figure{newFiguref(p99 <= 2*base, "twice the baseline with a "+string(kind),
		"%s: p99 %.1f ms through the other nodes, %.1f times the baseline; %.0f ms through the node itself",
		kind, p99, p99/base, latencyPercentile(victim, 99))}
}

// growthFigures compares the last third of a long run with the second; caches fill during the first.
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
	return []Figure{newFiguref(flat, "growth by half at most",
		"a node's peak from the second third of the run to the last: %.0f to %.0f goroutines, %.0f to %.0f files, %.0f to %.0f MB",
		early.goroutines, late.goroutines, early.files, late.files, early.memory/1e6, late.memory/1e6)}
}
