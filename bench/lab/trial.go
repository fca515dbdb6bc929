package lab

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/url"
	"os"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/dustin/go-humanize"
	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/bench"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/dev/devcluster"
	"github.com/starling-kv/starling/internal/dev/devcontrol"
)

const (
	// Bucket is the default bucket for the keys of a load.
	Bucket = "bench"
	// Timeout is the timeout of a request. It is long, so that slow requests count as slow and not as failed.
	Timeout = 10 * time.Second
)

// Load holds the flags that describe a load.
type Load struct {
	Workload    string        `default:"mix" help:"Workload: reads, writes, mix, or one of the YCSB workloads a, b, c, d and f."`
	Connections int           `default:"64" help:"Number of connections, each with one request in flight."`
	Keys        int64         `default:"100000" help:"Number of keys."`
	KeySize     int           `default:"16" help:"Key size in bytes."`
	ValueSize   int           `default:"100" help:"Value size in bytes."`
	Overwrites  int           `default:"0" help:"How many times the preload overwrites each key. A fresh store is unrealistically fast."`
	WarmUp      time.Duration `default:"2s" help:"Unmeasured load before the measurement."`
	Seed        uint64        `default:"1" help:"Random seed for keys, operations and values."`
}

// Validate checks the flags after they are parsed.
func (l *Load) Validate() error {
	if l.Overwrites < 0 {
		return errors.New("--overwrites must not be less than 0")
	}
	return nil
}

// Config returns the configuration for this load. Each connection sends its requests back to back (a closed
// loop), and writes carry causal context tokens.
func (l *Load) Config(length time.Duration) (bench.Config, error) {
	load, err := bench.ParseWorkload(l.Workload)
	if errors.Is(err, bench.ErrScans) {
		err = fmt.Errorf("%w: choose another of %s", err, bench.WorkloadNames())
	}
	c := bench.Config{
		Workload: load, Keys: l.Keys, Set: bench.DefaultSet, KeySize: l.KeySize, ValueSize: l.ValueSize,
		Connections: l.Connections, WarmUp: l.WarmUp, Duration: length, Seed: l.Seed,
	}
	if err == nil {
		err = c.Validate()
	}
	if err != nil {
		return c, usageErrorf("%w", err)
	}
	c.Tokens = bench.NewTokens(l.Keys)
	return c, nil
}

// mixWorkload is the workload with equal shares of reads and writes.
const mixWorkload = "mix"

// yes is the text that turns on a boolean setting or query parameter.
const yes = "true"

// Overwriting returns the query for writes that replace any existing value and do not wait for the disk.
func Overwriting() url.Values { return url.Values{"overwrite": {yes}, "sync": {"false"}} }

// Preload returns the job that writes all keys before a measurement. It stores each key's causal context
// token in tokens.
func (l *Load) Preload(link bench.HTTP, tokens *bench.Tokens) bench.Preload {
	link.WriteQuery = Overwriting()
	return bench.Preload{
		Keys: l.Keys, Set: bench.DefaultSet, KeySize: l.KeySize, ValueSize: l.ValueSize, Overwrites: l.Overwrites,
		Connections: l.Connections, Seed: l.Seed, Tokens: tokens, Dial: link.Dial,
	}
}

// Setup holds the flags shared by the experiments that start a Starling cluster.
type Setup struct {
	Load `group:"load"`
	Site

	Duration time.Duration `default:"15s" help:"Measured time of each phase."`
}

// Site holds the flags that say where and how the nodes of an experiment run.
type Site struct {
	Set map[string]string `group:"local-cluster" placeholder:"KEY=VALUE" help:"A serve setting for every node, such as durability=async."`

	PortBase int    `group:"local-cluster" default:"18700" placeholder:"PORT" help:"Node i gets the client port PORT+i."`
	Dir      string `group:"local-cluster" type:"path" placeholder:"DIR" help:"Directory for the nodes' data, which is removed at the end."`
	JSON     string `type:"path" placeholder:"FILE" help:"Also write the report as JSON to this file."`
}

// nodeSettings returns the settings for the nodes. By default they log only warnings and errors.
func (s *Setup) nodeSettings() map[string]string {
	set := map[string]string{"log-level": "warn"}
	maps.Copy(set, s.Set)
	return set
}

// trial is a running cluster on which an experiment measures a sequence of loads.
type trial struct {
	*Setup
	*Program
	*Cluster

	base      bench.Config
	link      bench.HTTP
	adminURLs []string // admin URLs of the nodes whose metrics are read
	dir       string
	phases    []bench.Phase
}

// startTrial starts a cluster for an experiment. If args is nil, the nodes' command lines are built from the
// flags in s. The caller must close the returned trial.
func (s *Setup) startTrial(ctx context.Context, p *Program, nodes int, args Args) (t *trial, err error) {
	t = &trial{Setup: s, Program: p}
	if t.base, err = s.Config(s.Duration); err != nil {
		return nil, err
	}
	if t.dir, err = os.MkdirTemp(s.Dir, "starling-bench-"); err != nil {
		return nil, err
	}
	plan := devcluster.Plan{Nodes: nodes, PortBase: s.PortBase}
	if args == nil {
		args = p.Serve(plan, s.nodeSettings())
	}
	if t.Cluster, err = p.Start(ctx, plan, t.dir, args); err != nil {
		return nil, errors.Join(err, os.RemoveAll(t.dir))
	}
	t.base.PIDs = t.PIDs()
	t.excludeNode("")
	return t, nil
}

func (t *trial) close() error { return errors.Join(t.Stop(), os.RemoveAll(t.dir)) }

// excludeNode directs clients to all nodes except the named one, and stops reading that node's metrics.
func (t *trial) excludeNode(node string) {
	t.link, t.adminURLs = bench.HTTP{Bucket: Bucket, Timeout: Timeout}, nil
	for _, n := range t.Nodes {
		if n.Name != node {
			t.link.Endpoints, t.adminURLs = append(t.link.Endpoints, n.Client), append(t.adminURLs, n.Admin)
		}
	}
	t.base.Dial = t.link.Dial
}

// runTrial starts a cluster, runs an experiment on it, and stops the cluster. The last argument defines the
// experiment. It returns the steps to run, which fill in the report, and a function that builds the final
// table.
func (s *Setup) runTrial(
	ctx context.Context, p *Program, nodes int, args Args, report any, steps func(*trial) ([]step, func() Table),
) (out Outcome, err error) {
	t, err := s.startTrial(ctx, p, nodes, args)
	if err != nil {
		return out, err
	}
	defer func() { err = errors.Join(err, t.close()) }()
	all, table := steps(t)
	if err := inSequence(all...)(ctx); err != nil {
		return out, err
	}
	return s.saveOutcome(report, table())
}

// saveOutcome writes the report to the --json file, if any, and returns it with the table.
func (s *Setup) saveOutcome(report any, table Table) (Outcome, error) {
	return Outcome{report, table}, writeJSON(s.JSON, report)
}

// step is one part of an experiment.
type step func(context.Context) error

// inSequence returns a step that runs steps in order and stops at the first error.
func inSequence(steps ...step) step {
	return func(ctx context.Context) error {
		for _, s := range steps {
			if err := s(ctx); err != nil {
				return err
			}
		}
		return nil
	}
}

// inParallel returns a step that runs steps concurrently.
func inParallel(steps ...step) step {
	return func(ctx context.Context) error {
		group, ctx := errgroup.WithContext(ctx)
		for _, s := range steps {
			group.Go(func() error { return s(ctx) })
		}
		return group.Wait()
	}
}

// sleepStep returns a step that waits for d.
func sleepStep(d time.Duration) step {
	return func(ctx context.Context) error { return deadline.Sleep(ctx, d) }
}

// pollInterval is the pause between two checks of waitUntil.
const pollInterval = 100 * time.Millisecond

// waitUntil returns a step that polls check until it returns true. After the timeout, the step fails with an
// error that begins with the text in problem.
func waitUntil(timeout time.Duration, problem string, check func(context.Context) (bool, error)) step {
	return func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, timeout)
		defer cancel()
		for {
			done, err := check(ctx)
			if done || err != nil {
				return err
			}
			if err := sleepStep(pollInterval)(ctx); err != nil {
				return fmt.Errorf("%s: %w", problem, err)
			}
		}
	}
}

// preloadKeys writes all keys.
func (t *trial) preloadKeys(ctx context.Context) error {
	return t.Fill(ctx, "preload", t.Preload(t.link, t.base.Tokens))
}

// opStep returns a step that asks the process supervisor to apply op, such as a kill, to one node.
func (t *trial) opStep(op devcontrol.Op, node string) step {
	return func(ctx context.Context) error {
		_, err := t.Cluster.sendOp(ctx, op, node)
		return err
	}
}

// phaseStep returns a step that puts the cluster under load and stores the measurements in *into. If the
// function change is not nil, it adjusts the load first.
func (t *trial) phaseStep(into *bench.Phase, name string, change func(*bench.Config)) step {
	return func(ctx context.Context) error {
		c := t.base
		if change != nil {
			change(&c)
		}
		before, err := bench.Scrape(ctx, t.adminURLs...)
		if err != nil {
			return err
		}
		result, err := bench.Run(ctx, c)
		if err != nil {
			return err
		}
		after, err := bench.Scrape(ctx, t.adminURLs...)
		if err != nil {
			return err
		}
		*into = bench.NewPhase(name, &result, after.Since(before))
		t.phases = append(t.phases, *into)
		t.Logf("%s: %s a second, p50 %.2f ms, p99 %.2f ms, p99.9 %.2f ms", name,
			formatCount(into.Throughput), into.Latency.P50, into.Latency.P99, into.Latency.P999)
		return nil
	}
}

// worstPhaseStep returns a step that runs event, and measures consecutive phases until event has finished. It stores the phase with
// the highest p99 latency in *worst, and adds the failed requests of all phases to *failed. change is as in phaseStep.
func (t *trial) worstPhaseStep(worst *bench.Phase, failed *int64, name string, change func(*bench.Config), event step) step {
	var isOver atomic.Bool
	return inParallel(
		func(ctx context.Context) error {
			defer isOver.Store(true)
			return event(ctx)
		},
		func(ctx context.Context) error {
			for isFirst := true; isFirst || !isOver.Load(); isFirst = false {
				var load bench.Phase
				if err := t.phaseStep(&load, name, func(cfg *bench.Config) {
					change(cfg)
					cfg.WarmUp, cfg.PIDs = 0, nil
				})(ctx); err != nil {
					return err
				}
				*failed += load.Counts.Failed() + load.Counts.Unsent
				if load.Latency.P99 > worst.Latency.P99 {
					*worst = load
				}
			}
			return nil
		})
}

// Recovery says when latency returned to normal after a fault or an overload.
type Recovery struct {
	Seconds float64 `json:"seconds"`
	OK      bool    `json:"ok"`       // false if latency had not recovered when the measurement ended
	WorstMS float64 `json:"worst_ms"` // highest p99 latency of any interval of the measurement
}

// findRecovery returns the time in p from which the p99 latency stayed at or below the worst p99 of the
// healthy period.
func findRecovery(p, healthy *bench.Phase) Recovery {
	at, ok := bench.RecoveryTime(p.Timeline, bench.WorstP99(healthy.Timeline))
	return Recovery{at, ok, bench.WorstP99(p.Timeline)}
}

// String returns the recovery time, or says that the measurement ended before latency recovered.
func (r Recovery) String() string {
	if !r.OK {
		return "not in " + formatFloat(r.Seconds) + " s"
	}
	return formatFloat(r.Seconds) + " s"
}

// addHeading adds a line that describes the machine and the load.
func (s *Setup) addHeading(t *Table, m bench.Machine, nodes string) {
	t.addLinef("%s and the load generator on %d cores, Linux %s, %s, version %s; workload %s, %s keys of %d bytes overwritten %d times, "+
		"values of %d bytes, %d connections", nodes, m.Cores, m.Kernel, m.Go, m.Version, s.Workload,
		humanize.Comma(s.Keys), s.KeySize, s.Overwrites, s.ValueSize, s.Connections)
}

// buildTable returns a table with one row per measurement period, followed by the rows that addResults adds.
func (t *trial) buildTable(m bench.Machine, addResults func(*Table)) (all Table) {
	t.addHeading(&all, m, fmt.Sprintf("%d nodes", len(t.Nodes)))
	all.addLinef("CALLS is the number of calls to other nodes per request. EXTRA is the share of them that were made because another call")
	all.addLinef("was late, or to probe a slow node.")
	all.addRow("PART", "PER SECOND", "READS p50 ms", "p99", "p99.9", "WRITES p50", "p99", "p99.9", "CALLS", "EXTRA", "FAILED",
		"CORES: NODES", "LOAD", "OTHERS")
	for _, p := range t.phases {
		nodes, load, others := "-", "-", "-"
		if p.CPU != nil {
			nodes, load, others = formatFloat(p.CPU.Servers/p.Seconds), formatFloat(p.CPU.Client/p.Seconds), formatFloat(p.CPU.Others/p.Seconds)
		}
		all.addRow(p.Name, formatCount(p.Throughput), formatFloat(p.Reads.P50), formatFloat(p.Reads.P99), formatFloat(p.Reads.P999),
			formatFloat(p.Writes.P50), formatFloat(p.Writes.P99), formatFloat(p.Writes.P999), formatFloat(p.PeerCalls),
			fmt.Sprintf("%.1f%%", 100*p.Extra), p.Counts.Failed()+p.Counts.Unsent+p.Counts.Missing, nodes, load, others)
	}
	all.addLinef("")
	addResults(&all)
	return all
}

// goalStatus returns "met" or "missed".
func goalStatus(met bool) string {
	if met {
		return "met"
	}
	return "missed"
}

func formatFloat(v float64) string { return strconv.FormatFloat(v, 'f', 2, 64) }

func formatCount[N int | int64 | uint64 | float64](n N) string { return humanize.Comma(int64(n)) }

// Series holds the results of each repetition (round) of one measurement, and their medians.
type Series struct {
	CPU        float64       `json:"cpu_per_100k"` // CPU seconds of all nodes per 100,000 requests
	Throughput float64       `json:"throughput"`
	P99        float64       `json:"p99_ms"`
	Rounds     []bench.Phase `json:"rounds"`
}

// addRound repeats the measurement once and adds the result to the series.
func (s *Series) addRound(ctx context.Context, t *trial, name string, change func(*bench.Config)) error {
	var p bench.Phase
	err := t.phaseStep(&p, fmt.Sprintf("%s, round %d", name, len(s.Rounds)+1), change)(ctx)
	s.Rounds = append(s.Rounds, p)
	return err
}

// medianOf calls the function figure for each repetition of the measurement, and returns the median of the
// results.
func (s *Series) medianOf(figure func(i int, p *bench.Phase) float64) float64 {
	values := make([]float64, len(s.Rounds))
	for i := range s.Rounds {
		values[i] = figure(i, &s.Rounds[i])
	}
	return bench.Median(values)
}

func (s *Series) computeMedians() {
	s.CPU = s.medianOf(func(_ int, p *bench.Phase) float64 { return cpuOf(p) })
	s.Throughput = s.medianOf(func(_ int, p *bench.Phase) float64 { return p.Throughput })
	s.P99 = s.medianOf(func(_ int, p *bench.Phase) float64 { return p.Latency.P99 })
}

// cpuRatio divides the CPU time of each repetition in s by that of the corresponding one in o, and returns
// the median ratio.
func (s *Series) cpuRatio(o *Series) float64 {
	return s.medianOf(func(i int, p *bench.Phase) float64 { return bench.Ratio(cpuOf(p), cpuOf(&o.Rounds[i])) })
}

func (s *Series) countFailures() (n int64) {
	for _, p := range s.Rounds {
		n += p.Counts.Failed() + p.Counts.Missing
	}
	return n
}

func cpuOf(p *bench.Phase) float64 {
	if p.CPU == nil {
		return 0
	}
	return p.CPU.Per100k
}

// RoundsFlag is the --rounds flag, which sets how often an experiment repeats each measurement.
type RoundsFlag struct {
	Rounds int `default:"5" help:"Number of times that each row is measured."`
}

// Validate checks the flag after it is parsed.
func (r *RoundsFlag) Validate() error {
	if r.Rounds < 1 {
		return usageErrorf("--rounds must be positive")
	}
	return nil
}
