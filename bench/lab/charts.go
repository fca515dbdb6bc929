package lab

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"os"
	"slices"
	"strings"

	"github.com/starling-kv/starling/bench"
	"github.com/starling-kv/starling/bench/picture"
)

// Draw is the command that draws the charts of a saved report.
type Draw struct {
	Report string `arg:"" type:"existingfile" help:"A report that bench compare or bench gray compare wrote with --json."`

	SVG        string `type:"path" placeholder:"FILE" help:"Write the same chart as that command's --svg to this file."`
	SummarySVG string `type:"path" placeholder:"FILE" help:"Write the same chart as bench compare --summary-svg to this file."`
}

// Help returns the command's detailed help.
func (*Draw) Help() string {
	return `Starts no nodes and measures nothing.

Examples:
  starling bench draw compare.json --svg details.svg --summary-svg compare.svg
  starling bench draw gray.json --svg gray.svg`
}

// WriteCharts reads the report, and writes the charts that the flags name.
func (d *Draw) WriteCharts() error {
	if d.SVG == "" && d.SummarySVG == "" {
		return usageErrorf("nothing to draw: name a file with --svg or --summary-svg")
	}
	text, err := os.ReadFile(d.Report)
	if err != nil {
		return err
	}
	var gray GrayComparison
	if json.Unmarshal(text, &gray) == nil && len(gray.Runs) > 0 {
		if d.SummarySVG != "" {
			return usageErrorf("--summary-svg needs a report of bench compare: use --svg for one of bench gray compare")
		}
		return WriteFile(d.SVG, gray.drawCharts())
	}
	var report bench.Report
	if json.Unmarshal(text, &report) != nil || len(report.Systems) == 0 {
		return usageErrorf("%s is not a report of bench compare or bench gray compare: create one with their flag --json", d.Report)
	}
	return writeComparisonCharts(&report, d.SVG, d.SummarySVG)
}

// writeComparisonCharts writes the detailed charts and the summary of a comparison. It skips an empty path.
func writeComparisonCharts(r *bench.Report, detailsPath, summaryPath string) error {
	write := func(path string, draw func(*bench.Report) ([]byte, error)) error {
		if path == "" {
			return nil
		}
		svg, err := draw(r)
		if err != nil {
			return err
		}
		return WriteFile(path, svg)
	}
	return errors.Join(write(detailsPath, picture.Comparison), write(summaryPath, drawThroughput))
}

// A chartedStore is a store in the two charts that have a single panel.
type chartedStore struct {
	label  string
	system string   // its name in bench compare
	gray   string   // the value of --stores for which it syncs every write, and its client is given all nodes
	notes  []string // what the reader must know about its bars
}

const cassandraSystem = "cassandra"

// chartedStores lists the stores in the order of their bars. The index is also the color.
var chartedStores = []chartedStore{
	{"Starling", bench.Starling, storeStarlingAll, nil},
	{"Cassandra", cassandraSystem, storeCassandraAll, []string{
		"Cassandra 5.0 uses its batch commit log, because the default one syncs only periodically.",
		"Apache recommends at least two cores for each node, so this does not predict Cassandra's speed in production.",
	}},
	{"etcd", storeEtcd, storeEtcdAll, nil},
}

// addStoreNotes adds the notes of the stores that have a bar in the chart.
func addStoreNotes(chart *picture.BarChart) {
	for _, store := range chartedStores {
		hasBar := func(g picture.BarGroup) bool {
			return slices.ContainsFunc(g.Bars, func(b picture.Bar) bool { return b.Name == store.label })
		}
		if slices.ContainsFunc(chart.Groups, hasBar) {
			chart.Notes = append(chart.Notes, store.notes...)
		}
	}
}

// addWarmUpNotes repeats the table's warnings about a run that was unfair to Cassandra. The warm-up is nil if
// Cassandra was not measured, and rate is 0 for a closed loop.
func addWarmUpNotes(chart *picture.BarChart, w *bench.JITWarmUp, rate float64) {
	if w == nil {
		return
	}
	if !w.Steady {
		chart.Notes = append(chart.Notes, "Cassandra's rate was not yet steady after its warm-up, so it may do better on a longer run.")
	}
	if rate > maxShareOfPeak*w.PeakRate() {
		chart.Notes = append(chart.Notes, "This rate is more than half of Cassandra's peak, so its latency includes waiting for the CPU.")
	}
}

// findResult returns the store's result with synced writes. Reads do not depend on syncs, so a store may have
// been measured on a read-only workload only without them.
func (s chartedStore) findResult(row *bench.ReportRow) (bench.ReportCell, bool) {
	variants := []string{bench.VariantName(s.system, true), s.system}
	isReadOnly := row.Workload.Name == "reads"
	if isReadOnly {
		variants = append(variants, bench.VariantName(s.system, false))
	}
	for _, variant := range variants {
		for _, c := range row.Cells {
			if c.Variant == variant && (c.Sync || isReadOnly) {
				return c, true
			}
		}
	}
	return bench.ReportCell{}, false
}

func drawThroughput(r *bench.Report) ([]byte, error) {
	chart := buildThroughputChart(r)
	if len(chart.Groups) == 0 {
		return nil, errors.New("--summary-svg: the report has no results of starling, cassandra or etcd: measure at least one of them")
	}
	return chart.DrawRates(), nil
}

// buildThroughputChart compares the stores under each workload, at equal durability.
func buildThroughputChart(r *bench.Report) picture.BarChart {
	chart := picture.BarChart{Title: "Throughput at equal durability", Subtitle: "Every write is synced to disk before it is acknowledged."}
	var connections, valueSize, rounds int
	for i := range r.Rows {
		row := &r.Rows[i]
		group := picture.BarGroup{Name: row.Name}
		for color, store := range chartedStores {
			if c, ok := store.findResult(row); ok {
				group.Bars, rounds = append(group.Bars, buildThroughputBar(store.label, color, c)), max(rounds, c.Rounds)
			}
		}
		if len(group.Bars) == 0 {
			continue
		}
		connections, valueSize = cmp.Or(connections, row.Connections), cmp.Or(valueSize, row.ValueSize)
		if row.Connections != connections || row.ValueSize != valueSize {
			group.Name = fmt.Sprintf("%s, %d B, %d clients", row.Workload.Name, row.ValueSize, row.Connections)
		}
		chart.Groups = append(chart.Groups, group)
	}
	chart.Notes = []string{fmt.Sprintf("Three nodes and %d concurrent clients share %d cores. Values have %d bytes.",
		connections, r.Config.Cores, valueSize)}
	if rounds > 1 {
		chart.Notes = append(chart.Notes, fmt.Sprintf("Medians of %d rounds, with the slowest and the fastest round in gray.", rounds))
	}
	addStoreNotes(&chart)
	for _, s := range r.Systems {
		if s.Note != "" {
			chart.Notes = append(chart.Notes, s.Note)
		}
		if s.Name == cassandraSystem {
			addWarmUpNotes(&chart, s.WarmUp, 0)
		}
	}
	return chart
}

func buildThroughputBar(name string, color int, c bench.ReportCell) picture.Bar {
	bar := picture.Bar{Name: name, Color: color, Value: c.Throughput}
	if c.Rounds > 1 {
		bar.Detail = fmt.Sprintf("(%s to %s)", formatCount(math.Round(c.Slowest)), formatCount(math.Round(c.Fastest)))
	}
	if failed := c.Failed + c.Missing; failed > 0 {
		bar.Warning = formatCount(failed) + " failed"
	}
	return bar
}

func (r *GrayComparison) drawCharts() []byte {
	chart := r.buildLatencyChart()
	return chart.DrawLatencies()
}

// buildLatencyChart compares the stores under each fault, as an application sees them at equal durability. If
// none of [chartedStores] was measured, it shows the other runs instead.
//
// It shows two percentiles, because each would mislead without the other. The p99 hides the few requests that
// wait for a whole pause, and the p99.9 of a short run depends on a handful of requests.
func (r *GrayComparison) buildLatencyChart() picture.BarChart {
	chart := picture.BarChart{
		Title: "Tail latency while one node has a fault", Subtitle: "p99 (solid) / p99.9 (pale), each of reads or of writes, whichever is higher",
	}
	findStore := func(run GrayRun) int {
		return slices.IndexFunc(chartedStores, func(s chartedStore) bool { return s.gray == run.Store })
	}
	chart.Notes = []string{
		fmt.Sprintf("%d nodes and the client share %d cores, at %s requests per second for %g s. Pauses and stalls last %g ms of every %g s.",
			cmp.Or(r.Nodes, maxGrayNodes), r.Cores, formatCount(r.Rate), r.Seconds, math.Round(1000*r.Stall), r.Every),
	}
	runs := slices.DeleteFunc(slices.Clone(r.Runs), func(run GrayRun) bool { return findStore(run) < 0 })
	if len(runs) == 0 {
		runs = r.Runs
	} else {
		chart.Notes = append(chart.Notes, "Each client is given all nodes, including the faulty one. Every write is synced.",
			"Each store is used through its own Go client. Only Starling's avoids slow nodes and hedges reads.")
	}
	for i, run := range runs {
		if i == 0 || run.Fault != runs[i-1].Fault {
			chart.Groups = append(chart.Groups, picture.BarGroup{Name: describeFault(run.Fault)})
		}
		bar := run.buildLatencyBar()
		if at := findStore(run); at >= 0 {
			bar.Name, bar.Color = strings.TrimSpace(chartedStores[at].label+" "+run.Role), at
		}
		group := &chart.Groups[len(chart.Groups)-1]
		group.Bars = append(group.Bars, bar)
		slices.SortStableFunc(group.Bars, func(a, b picture.Bar) int { return a.Color - b.Color })
	}
	addStoreNotes(&chart)
	addWarmUpNotes(&chart, r.WarmUps[storeCassandraAll], r.Rate)
	return chart
}

func (r *GrayRun) buildLatencyBar() picture.Bar {
	if r.hasMachineStalled() {
		return picture.Bar{Name: r.describeStore(), Detail: "no result, because the machine itself stalled"}
	}
	get, put := r.Reads.Latency, r.Writes.Latency
	bar := picture.Bar{Name: r.describeStore(), Value: max(get.P99, put.P99), Tail: max(get.P999, put.P999)}
	if failed := r.countFailures(); failed > 0 {
		bar.Warning = fmt.Sprintf("%s of %s failed", formatCount(failed), formatCount(r.Reads.Requests+r.Writes.Requests+r.Unsent))
	}
	return bar
}

func describeFault(fault string) string {
	return cmp.Or(map[string]string{
		faultNone: "No fault", faultPause: "Node pauses", faultDisk: "Disk stalls", faultKill: "Node is killed",
	}[fault], fault)
}
