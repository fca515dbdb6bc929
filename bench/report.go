package bench

import (
	"os"
	"runtime"
	"slices"
	"strings"
)

// Report is the outcome of a comparison.
type Report struct {
	Config  ReportConfig   `json:"config"`
	Systems []ReportSystem `json:"systems"`
	Rows    []ReportRow    `json:"rows"`
}

// Machine describes the hardware and software on which a measurement ran.
type Machine struct {
	Version string `json:"version,omitempty"` // version of Starling
	Cores   int    `json:"cores"`
	Kernel  string `json:"kernel"`
	Go      string `json:"go"`
}

// ThisMachine describes the local machine. version is the measured version of Starling, or empty if several
// systems are measured.
func ThisMachine(version string) Machine {
	kernel, _ := os.ReadFile("/proc/sys/kernel/osrelease") // empty on systems without /proc
	return Machine{version, runtime.NumCPU(), strings.TrimSpace(string(kernel)), runtime.Version()}
}

// ReportConfig records the parameters and the machine of a comparison.
type ReportConfig struct {
	Machine

	Rounds     int     `json:"rounds"`
	Seconds    float64 `json:"seconds"`
	Settle     float64 `json:"settle_seconds"` // duration of the unmeasured load that warms the caches after each start of a system
	WarmUp     float64 `json:"warm_up_seconds"`
	Keys       int64   `json:"keys"`
	LargeKeys  int64   `json:"large_keys"`
	KeySize    int     `json:"key_bytes"`
	Overwrites int     `json:"overwrites"`
	Seed       uint64  `json:"seed"`
}

func (c *Comparison) reportConfig() ReportConfig {
	return ReportConfig{
		Machine: ThisMachine(""), Rounds: c.Rounds, Seconds: c.Duration.Seconds(), Settle: c.Settle.Seconds(), WarmUp: c.WarmUp.Seconds(),
		Keys: c.Keys, LargeKeys: c.LargeKeys, KeySize: c.KeySize, Overwrites: c.Overwrites, Seed: c.Seed,
	}
}

// ReportSystem describes a measured system, or why it was skipped.
type ReportSystem struct {
	Name    string `json:"name"`
	Version string `json:"version,omitempty"`
	Setting string `json:"setting,omitempty"`
	Note    string `json:"note,omitempty"`
	Missing string `json:"missing,omitempty"`

	WarmUp *JITWarmUp `json:"warm_up,omitempty"` // only for a system with a just-in-time compiler
}

// ReportRow holds the results of all measured systems and their variants for one workload.
type ReportRow struct {
	Row

	Cells []ReportCell `json:"results"`
}

// ReportCell holds the results of one system variant for one workload, as medians over the repeated
// measurements.
type ReportCell struct {
	Variant    string  `json:"variant"`
	Sync       bool    `json:"sync"`
	Rounds     int     `json:"rounds"`
	Throughput float64 `json:"throughput"`
	Slowest    float64 `json:"slowest_round"`
	Fastest    float64 `json:"fastest_round"`
	P50        float64 `json:"p50_ms"`
	P99        float64 `json:"p99_ms"`
	P999       float64 `json:"p99_9_ms"`
	Per100k    float64 `json:"cpu_per_100k"`        // CPU seconds of all servers per 100,000 requests
	Client     float64 `json:"client_cpu_per_100k"` // the same for the load generator, including the client library
	Costs      Costs   `json:"per_request,omitzero"`
	Others     float64 `json:"other_cores"` // cores used by other processes during the measurement
	Failed     int64   `json:"failed"`      // failed requests, summed over all repetitions of the measurement
	Missing    int64   `json:"missing"`     // reads that found no value, summed over all repetitions of the measurement
	// OfSkeleton is this system's throughput divided by that of the skeleton (the minimal reference store)
	// with the same sync setting. StarlingOver is Starling's throughput divided by this system's. Zero means
	// not measured.
	OfSkeleton   float64 `json:"of_skeleton"`
	StarlingOver float64 `json:"starling_over"`
	Curve        []Point `json:"percentiles"`
}

// Names of the systems that this binary runs itself. Reports compare the throughput of each system with that
// of Starling and of Skeleton, a minimal reference store.
const (
	Starling = "starling"
	Skeleton = "skeleton"
	Echo     = "echo"
)

// VariantName returns the name under which a system appears in reports, with or without synced writes. It
// applies to Starling, Cassandra and the skeleton, a minimal reference store.
func VariantName(system string, sync bool) string {
	if sync {
		return system + " sync"
	}
	return system + " async"
}

// buildReport returns a report of the results so far.
func (c *Comparison) buildReport(measured map[string]*cell, warmUps map[string]*JITWarmUp) *Report {
	r := &Report{Config: c.reportConfig()}
	for _, s := range c.Systems {
		r.Systems = append(r.Systems, ReportSystem{s.Name, s.Version, s.Setting, s.Note, s.Missing, warmUps[s.Name]})
	}
	for _, row := range c.Rows {
		out := ReportRow{Row: row}
		for _, s := range c.Systems {
			for _, v := range s.Variants {
				if m := measured[cellKey(v.Name, row.Name)]; m != nil {
					out.Cells = append(out.Cells, m.buildCell(v))
				}
			}
		}
		out.computeRatios()
		r.Rows = append(r.Rows, out)
	}
	return r
}

func (c *cell) buildCell(v Variant) ReportCell {
	of := func(get func(Result) float64) []float64 {
		all := make([]float64, len(c.results))
		for i, r := range c.results {
			all[i] = get(r)
		}
		return all
	}
	rates := of(func(r Result) float64 { return r.Throughput })
	out := ReportCell{
		Variant: v.Name, Sync: v.Sync, Rounds: len(c.results), Curve: percentileCurve(c.histogram),
		Throughput: Median(rates), Slowest: slices.Min(rates), Fastest: slices.Max(rates),
		P50:     Median(of(func(r Result) float64 { return r.Latency.P50 })),
		P99:     Median(of(func(r Result) float64 { return r.Latency.P99 })),
		P999:    Median(of(func(r Result) float64 { return r.Latency.P999 })),
		Per100k: Median(of(func(r Result) float64 { return r.cpuOrZero().Per100k })),
		Client:  Median(of(func(r Result) float64 { return Ratio(100_000*r.cpuOrZero().Client, float64(r.Done)) })),
		Others:  Median(of(func(r Result) float64 { return r.cpuOrZero().Others / r.Seconds })),
		Costs: Costs{
			Calls:    Median(of(func(r Result) float64 { return r.cpuOrZero().Costs.Calls })),
			Switches: Median(of(func(r Result) float64 { return r.cpuOrZero().Costs.Switches })),
			Written:  Median(of(func(r Result) float64 { return r.cpuOrZero().Costs.Written })),
			ToDisk:   Median(of(func(r Result) float64 { return r.cpuOrZero().Costs.ToDisk })),
			Faults:   Median(of(func(r Result) float64 { return r.cpuOrZero().Costs.Faults })),
		},
	}
	for _, r := range c.results {
		out.Failed += r.Failed()
		out.Missing += r.Missing
	}
	return out
}

func (r *Result) cpuOrZero() CPU {
	if r.CPU == nil {
		return CPU{}
	}
	return *r.CPU
}

// computeRatios compares each result's throughput with that of Starling and of the minimal reference store,
// and sets StarlingOver and OfSkeleton.
func (r *ReportRow) computeRatios() {
	throughput := map[string]float64{}
	for _, c := range r.Cells {
		throughput[c.Variant] = c.Throughput
	}
	of := func(system string, sync bool) float64 {
		if !r.Workload.hasUpdates() {
			sync = false // syncing does not affect reads, so read-only workloads run only with sync off
		}
		return throughput[VariantName(system, sync)]
	}
	for i := range r.Cells {
		c := &r.Cells[i]
		c.OfSkeleton = Ratio(c.Throughput, of(Skeleton, c.Sync))
		c.StarlingOver = Ratio(of(Starling, c.Sync), c.Throughput)
	}
}
