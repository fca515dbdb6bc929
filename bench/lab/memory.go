package lab

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/starling-kv/starling/bench"
)

// Memory is the command that measures the memory of one node with many small keys.
type Memory struct {
	Setup

	Settle time.Duration `default:"20s" help:"Idle time after the preload, before the next memory sample."`
}

// Help returns the command's detailed help.
func (*Memory) Help() string {
	return `Starts one node with n=1 and default settings. Writes all keys without syncing,
lets the node idle, and then reads random keys in a closed loop. The result is
the process's anonymous memory (RssAnon in /proc), because the kernel can reclaim
file pages. It varies with garbage collection, so MOST is the highest of five
readings per second. LIVE HEAP is the heap after a forced garbage collection.

With fewer than 10,000,000 keys, the report extrapolates to that number from
the samples after the first fifth of the keys, and says so.

Examples:
  starling bench memory --keys 10000000 --json memory.json
  starling bench memory --keys 1000000 --duration 5s`
}

// The target: a node with memoryKeys keys uses less than memoryBytes.
const (
	memoryKeys  = 10_000_000
	memoryBytes = 500_000_000
)

const memoryPollInterval = 200 * time.Millisecond

// MemoryReport is the JSON report of [Memory].
type MemoryReport struct {
	bench.Machine

	Keys      int64        `json:"keys"`
	KeySize   int          `json:"key_bytes"`
	ValueSize int          `json:"value_bytes"`
	Looks     []MemoryLine `json:"looks"`
	// PerKey is the growth of the live heap per key, in bytes. Extrapolated is the estimated live heap of a
	// node with memoryKeys keys.
	PerKey       float64 `json:"bytes_per_key"`
	Extrapolated float64 `json:"extrapolated_live_heap"`
	Met          bool    `json:"goal_met"`
}

// MemoryLine is one sample of the node's memory.
type MemoryLine struct {
	What     string         `json:"what"`
	Keys     int64          `json:"keys"`
	Resident bench.Resident `json:"resident"`
	Most     int64          `json:"most_anonymous"` // peak anonymous (not file-backed) memory since the previous sample, in bytes
	// Live is the size of the Go heap after a forced garbage collection.
	Live float64 `json:"live_heap"`
}

// memoryTrial is a running single-node cluster, with the memory samples taken so far.
type memoryTrial struct {
	*trial

	report *MemoryReport

	mu   sync.Mutex // guards peak and report.Looks
	peak int64      // peak anonymous (not file-backed) memory since the last sample, in bytes
}

// Measure runs the experiment.
func (c *Memory) Measure(ctx context.Context, p *Program) (Outcome, error) {
	r := &MemoryReport{Machine: thisMachine(), Keys: c.Keys, KeySize: c.KeySize, ValueSize: c.ValueSize}
	return c.runTrial(ctx, p, 1, nil, r, func(t *trial) ([]step, func() Table) {
		t.base.Tokens = nil // 10,000,000 context tokens would take too much memory in the load generator
		m := &memoryTrial{trial: t, report: r}
		sample := func(what string, keys int64) step {
			return func(ctx context.Context) error { return m.takeSample(ctx, what, keys) }
		}
		var reads bench.Phase
		measured := inSequence(
			sample("empty", 0),
			m.fillAndSample,
			sample("loaded", c.Keys),
			sleepStep(c.Settle),
			sample("after a rest", c.Keys),
			// ParseWorkload cannot fail for the name of a built-in workload
			t.phaseStep(&reads, "reads", func(cfg *bench.Config) { cfg.Workload, _ = bench.ParseWorkload("reads") }),
			sample("after reads", c.Keys),
		)
		watched := func(ctx context.Context) error {
			watching, stop := context.WithCancel(ctx)
			var watch sync.WaitGroup
			watch.Go(func() { m.trackPeak(watching) })
			defer watch.Wait()
			defer stop()
			return measured(ctx)
		}
		return []step{watched}, func() Table { return c.buildTable(r) }
	})
}

// fillAndSample writes the keys, and samples the memory after each tenth of them.
func (m *memoryTrial) fillAndSample(ctx context.Context) error {
	var done, sampled int64
	var errs []error
	fill := m.Preload(m.link, nil)
	part := max(1, m.Keys/10)
	fill.Report = func(more int) {
		m.mu.Lock()
		done += int64(more)
		now, due := done, done >= (sampled+1)*part && sampled < 9
		if due {
			sampled++
		}
		m.mu.Unlock()
		if due {
			err := m.takeSample(ctx, "loading", min(now, m.Keys))
			m.mu.Lock()
			errs = append(errs, err)
			m.mu.Unlock()
		}
	}
	err := m.Fill(ctx, "preload", fill)
	return errors.Join(append(errs, err)...)
}

// trackPeak polls the node's anonymous memory and keeps the maximum, until ctx is done.
func (m *memoryTrial) trackPeak(ctx context.Context) {
	for sleepStep(memoryPollInterval)(ctx) == nil {
		if now, err := bench.ResidentOf(m.Nodes[0].PID); err == nil {
			m.mu.Lock()
			m.peak = max(m.peak, now.Anon)
			m.mu.Unlock()
		}
	}
}

// takeSample adds the node's current memory to the report.
func (m *memoryTrial) takeSample(ctx context.Context, what string, keys int64) error {
	now, err := bench.ResidentOf(m.Nodes[0].PID)
	if err != nil {
		return err
	}
	counters, err := bench.ScrapeLive(ctx, m.Nodes[0].Admin)
	if err != nil {
		return err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.report.Looks = append(m.report.Looks, MemoryLine{what, keys, now, max(m.peak, now.Anon), counters.Sum("go_memstats_heap_alloc_bytes")})
	m.peak = 0
	m.Logf("%s: %s keys: %s of anonymous memory", what, formatCount(keys), humanize.Bytes(uint64(now.Anon)))
	return nil
}

func (c *Memory) buildTable(r *MemoryReport) (all Table) {
	var keys, live []float64
	size := func(n int64) string { return humanize.Bytes(uint64(n)) }
	c.addHeading(&all, r.Machine, "1 node")
	all.addRow("PART", "KEYS", "OWN (RssAnon)", "MOST", "LIVE HEAP", "FILES")
	for _, l := range r.Looks {
		if l.Keys >= r.Keys/5 {
			keys, live = append(keys, float64(l.Keys)), append(live, l.Live)
		}
		all.addRow(l.What, formatCount(l.Keys), size(l.Resident.Anon), size(l.Most), size(int64(l.Live)), size(l.Resident.File))
	}
	most := slices.MaxFunc(r.Looks, func(a, b MemoryLine) int { return int(a.Most - b.Most) }).Most
	r.PerKey = bench.Slope(keys, live)
	r.Extrapolated = live[len(live)-1] + max(0, r.PerKey)*float64(max(0, memoryKeys-r.Keys))
	r.Met = r.Keys >= memoryKeys && most < memoryBytes
	all.addLinef("each additional key adds %.1f bytes to the live heap (linear fit of the samples after the first fifth)", r.PerKey)
	if r.Keys >= memoryKeys {
		all.addLinef("goal of less than %s for %s keys: %s", size(memoryBytes), formatCount(memoryKeys), goalStatus(r.Met))
	} else {
		all.addLinef("EXTRAPOLATED to %s keys, not measured: a live heap of %s", formatCount(memoryKeys), size(int64(r.Extrapolated)))
	}
	return all
}
