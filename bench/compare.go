package bench

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	hdr "github.com/HdrHistogram/hdrhistogram-go"
)

// System is a data store that [Compare] measures.
type System struct {
	Name    string
	Version string
	Setting string // human-readable description of the configuration
	// Note, if set, says how the system was run differently from the others. Charts show it.
	Note string
	// Missing, if set, says why the system is unavailable and how to install it. The system is then skipped.
	Missing string
	// Variants are the ways of using the system, such as with or without synced writes. They are measured one
	// after another on the same processes.
	Variants []Variant
	// Start starts the system's processes on the data set named by store, and keeps any data from earlier
	// starts. That name is safe to use as a directory name.
	Start func(ctx context.Context, store string) (Instance, error)
	// Tokens makes each write carry the causal context token from the last reply for its key.
	Tokens bool
	// MaxJITWarmUp, if set, limits the time for which [WarmUpJIT] loads the system before its first measurement.
	// Such a system must keep its processes between starts, and suspend them when its [Instance] is stopped.
	MaxJITWarmUp time.Duration
	// Close, if set, is called at the end of the comparison, and ends the processes that the system has kept.
	Close func()
}

// Variant is one way of using a system, such as with or without synced writes.
type Variant struct {
	Name string // for example "starling async"
	// Sync means that every acknowledged write is synced to disk.
	Sync bool
	// WritesOnly skips the read-only workloads for this variant, because another variant of the system serves
	// reads in the same way.
	WritesOnly bool
}

// Instance is a running system.
type Instance interface {
	// Dial returns the function that opens connections configured for the variant v. If preload is true, the
	// connections are for filling the store, and their writes overwrite any existing value.
	Dial(v Variant, preload bool) Dial
	// Endpoints returns the addresses or URLs that a client of the system is given.
	Endpoints() []string
	PIDs() []int
	// Stop stops the processes and waits for them to exit, or suspends them (see [System.MaxJITWarmUp]).
	Stop() error
}

// Row is one workload that a comparison runs on every system.
type Row struct {
	Name        string   `json:"name"`
	Workload    Workload `json:"workload"`
	ValueSize   int      `json:"value_bytes"`
	Connections int      `json:"connections"`
}

// Value sizes in bytes. Each size has its own data set, so that small and large values do not compete for the
// same caches.
const (
	smallValue = 100
	largeValue = 1 << 10
)

// Rows returns the workloads that a comparison runs on every system. The first four use the given number of
// connections.
func Rows(connections int) []Row {
	named := func(name string) Workload {
		w, _ := ParseWorkload(name) // cannot fail for the name of a built-in workload
		return w
	}
	mixed := named("mix")
	return []Row{
		{"reads", named("reads"), smallValue, connections},
		{"writes", named("writes"), smallValue, connections},
		{"mix", mixed, smallValue, connections},
		{"mix-1k", mixed, largeValue, connections},
		{"mix-16", mixed, smallValue, 16},
		{"mix-4", mixed, smallValue, 4},
	}
}

// Comparison configures [Compare]. All fields must be set.
type Comparison struct {
	Systems []System
	Rows    []Row
	Rounds  int

	Keys, LargeKeys  int64 // number of keys with small values, and with large values
	KeySize          int
	Overwrites       int
	Settle           time.Duration // duration of the unmeasured load that warms the caches after each start of a system
	WarmUp, Duration time.Duration // for each workload, how long it runs before and during the measurement
	Seed             uint64

	Log     func(text string)                                       // reports progress
	Preload func(ctx context.Context, what string, p Preload) error // fills a store by running p, and shows the progress
	// Save is called with the results so far each time all systems have been measured once, because a full
	// comparison takes hours. An error ends the comparison.
	Save func(*Report) error
}

// Compare measures all systems in turn, for the configured number of rounds. A system that fails is skipped
// from then on while the others continue, so Compare can return both a report and an error.
func Compare(ctx context.Context, c Comparison) (*Report, error) {
	for _, s := range c.Systems {
		if s.Close != nil {
			defer s.Close()
		}
	}
	var report *Report
	warmUps := make(map[string]*JITWarmUp)
	measured := make(map[string]*cell)
	tokens := make(map[string]*Tokens)
	failed := make(map[string]error) // first error of each failed system
	for round := range c.Rounds {
		for _, s := range c.Systems {
			if s.Missing != "" || failed[s.Name] != nil || ctx.Err() != nil {
				continue
			}
			m := measurement{
				Comparison: &c, system: s, round: round, cells: measured, tokens: tokens, warmUps: warmUps, results: map[string]Result{},
			}
			if err := m.run(ctx); err != nil {
				failed[s.Name] = fmt.Errorf("round %d, %s: %w", round+1, s.Name, err)
				c.Log(failed[s.Name].Error() + "; skipping this system from now on")
			}
		}
		report = c.buildReport(measured, warmUps)
		if err := c.Save(report); err != nil {
			return report, err
		}
		if ctx.Err() != nil {
			break
		}
	}
	return report, cmp.Or(errors.Join(slices.Collect(maps.Values(failed))...), ctx.Err())
}

// cell collects the results of the repeated measurements of one system variant under one workload.
type cell struct {
	results   []Result
	histogram *hdr.Histogram
}

// measurement holds the state for measuring one system once, under all workloads.
type measurement struct {
	*Comparison

	system System
	round  int
	cells  map[string]*cell
	tokens map[string]*Tokens // the causal context token of each key, in one table per system and data set

	warmUps map[string]*JITWarmUp // by system
	results map[string]Result     // of this round, by the key of their cell
}

// run measures the system under all workloads, one data set (value size) at a time.
func (m *measurement) run(ctx context.Context) error {
	for _, size := range []int{smallValue, largeValue} {
		rows := slices.DeleteFunc(slices.Clone(m.Rows), func(r Row) bool { return r.ValueSize != size })
		if len(rows) == 0 {
			continue
		}
		if m.round == 0 {
			if err := m.withInstance(ctx, size, func(in Instance) error { return m.fillStore(ctx, in, size) }); err != nil {
				return err
			}
		}
		if err := m.withInstance(ctx, size, func(in Instance) error { return m.runRows(ctx, in, rows) }); err != nil {
			return err
		}
	}
	m.keepResults()
	return nil
}

// keepResults adds the round's results to the report. They count only once the system has stopped without an
// error, because a cluster that has lost a node unnoticed is not the one that the report describes.
func (m *measurement) keepResults() {
	for key, r := range m.results {
		c := m.cells[key]
		if c == nil {
			c = &cell{histogram: newHistogram()}
			m.cells[key] = c
		}
		c.results = append(c.results, r)
		c.histogram.Merge(r.histogram)
	}
}

// withInstance starts the system on the data set for a value size, calls do, and stops the system. A system
// is thus restarted after it is filled, so that the bulk writes do not distort the measurement. In etcd, for
// example, they enlarge a buffer that every later read copies.
func (m *measurement) withInstance(ctx context.Context, size int, do func(Instance) error) (err error) {
	in, err := m.system.Start(ctx, fmt.Sprintf("values-%d", size))
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, in.Stop()) }()
	return do(in)
}

// runRows measures every variant of a running system under the given workloads.
func (m *measurement) runRows(ctx context.Context, in Instance, rows []Row) error {
	if err := m.warmUpOnce(ctx, in, rows[0]); err != nil {
		return fmt.Errorf("warm-up: %w", err)
	}
	if err := m.warmCaches(ctx, in, rows[0]); err != nil {
		return fmt.Errorf("settle: %w", err)
	}
	for _, v := range m.system.Variants {
		for _, row := range rows {
			if v.WritesOnly && !row.Workload.hasUpdates() {
				continue
			}
			if err := m.measureRow(ctx, in, v, row); err != nil {
				return fmt.Errorf("%s, %s: %w", v.Name, row.Name, err)
			}
		}
	}
	return nil
}

// keyCount returns the number of keys in the data set with the given value size.
func (m *measurement) keyCount(size int) int64 {
	if size == largeValue {
		return m.LargeKeys
	}
	return m.Keys
}

// tokensKey returns the key in m.tokens for the data set with the given value size.
func (m *measurement) tokensKey(size int) string { return fmt.Sprintf("%s/%d", m.system.Name, size) }

// fillStore writes all keys of the data set with the given value size.
func (m *measurement) fillStore(ctx context.Context, in Instance, size int) error {
	if m.system.Tokens {
		m.tokens[m.tokensKey(size)] = NewTokens(m.keyCount(size))
	}
	return m.Preload(ctx, fmt.Sprintf("preload %s, values of %d bytes", m.system.Name, size), Preload{
		Keys: m.keyCount(size), Set: DefaultSet, KeySize: m.KeySize, ValueSize: size, Overwrites: m.Overwrites,
		Connections: preloadConnections, Seed: m.Seed, Tokens: m.tokens[m.tokensKey(size)], Dial: in.Dial(m.system.Variants[0], true),
	})
}

const preloadConnections = 64

// warmUpOnce warms up a system that has a just-in-time compiler, unless that has been done. It sends both
// reads and writes to the row's data set, whatever the row's workload is.
func (m *measurement) warmUpOnce(ctx context.Context, in Instance, row Row) (err error) {
	name := m.system.Name
	if m.system.MaxJITWarmUp == 0 || m.warmUps[name] != nil {
		return nil
	}
	if row.Workload, err = ParseWorkload("mix"); err != nil {
		return err
	}
	m.warmUps[name], err = WarmUpJIT(ctx, m.loadConfig(in, m.system.Variants[0], row), m.system.MaxJITWarmUp, func(rate float64) {
		m.Log(fmt.Sprintf("warming up %s: %.0f requests per second", name, rate))
	})
	return err
}

// warmCaches puts a freshly started system under load until its caches are full. Cold caches would be
// unrealistic: a production store runs for months, whereas the benchmark restarts it often.
func (m *measurement) warmCaches(ctx context.Context, in Instance, row Row) error {
	if m.Settle == 0 {
		return nil
	}
	c := m.loadConfig(in, m.system.Variants[0], row)
	c.WarmUp, c.Duration = 0, m.Settle
	_, err := Run(ctx, c)
	return err
}

// loadConfig returns the configuration for running one workload on one variant of a system.
func (m *measurement) loadConfig(in Instance, v Variant, row Row) Config {
	return Config{
		Workload: row.Workload, Keys: m.keyCount(row.ValueSize), Set: DefaultSet, KeySize: m.KeySize, ValueSize: row.ValueSize,
		Connections: row.Connections, WarmUp: m.WarmUp, Duration: m.Duration, Seed: m.Seed + uint64(m.round),
		Tokens: m.tokens[m.tokensKey(row.ValueSize)], Dial: in.Dial(v, false), PIDs: in.PIDs(),
	}
}

func (m *measurement) measureRow(ctx context.Context, in Instance, v Variant, row Row) error {
	r, err := Run(ctx, m.loadConfig(in, v, row))
	if err != nil {
		return err
	}
	m.results[cellKey(v.Name, row.Name)] = r
	m.Log(fmt.Sprintf("round %d of %d: %-16s %-7s %8.0f a second, p99 %6.2f ms%s",
		m.round+1, m.Rounds, v.Name, row.Name, r.Throughput, r.Latency.P99, describeProblems(r)))
	return nil
}

// describeProblems describes the failed requests and missing keys of a result. It returns "" if there are
// none.
func describeProblems(r Result) string {
	var text strings.Builder
	for _, kind := range slices.Sorted(maps.Keys(r.Errors)) {
		fmt.Fprintf(&text, "; %d failed: %s", r.Errors[kind], kind)
	}
	if r.Missing > 0 {
		fmt.Fprintf(&text, "; %d reads found no value", r.Missing)
	}
	return text.String()
}

func cellKey(variant, row string) string { return variant + "/" + row }
