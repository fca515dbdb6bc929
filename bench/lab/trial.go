package lab

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/url"
	"os"
	"strconv"
	"time"

	"github.com/dustin/go-humanize"
	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/bench"
	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/internal/devcluster"
)

const (
	// Bucket holds the keys of a load, where the flags name no other.
	Bucket = "bench"
	// Timeout of a request is long, so that what is slow is seen as slow and not as failed.
	Timeout = 10 * time.Second
)

// Load is the flags that choose a load.
type Load struct {
	Workload    string        `default:"mix" help:"a, b, c, d, f of YCSB, or reads, writes, mix."`
	Connections int           `default:"64" help:"Connections; each has one request under way."`
	Keys        int64         `default:"100000" help:"Keys that the load uses."`
	KeySize     int           `default:"16" help:"Bytes of a key."`
	ValueSize   int           `default:"100" help:"Bytes of a value."`
	Overwrites  int           `default:"0" help:"How often the preload writes each key once more: a fresh store flatters."`
	WarmUp      time.Duration `default:"2s" help:"Load that goes before and does not count."`
	Seed        uint64        `default:"1" help:"Chooses keys, operations and values."`
}

// Validate is called once the flags are read.
func (l *Load) Validate() error {
	if l.Overwrites < 0 {
		return errors.New("--overwrites must not be less than 0")
	}
	return nil
}

// Config returns the load, whose writes carry tokens, in a closed loop.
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
		return c, usage("%w", err)
	}
	c.Tokens = bench.NewTokens(l.Keys)
	return c, nil
}

// yes is how settings and queries say so.
const yes = "true"

// Overwriting is the query of writes that replace whatever is there, and wait for no disk.
func Overwriting() url.Values { return url.Values{"overwrite": {yes}, "sync": {"false"}} }

// Preload returns the writes of all keys, whose tokens it keeps.
func (l *Load) Preload(link bench.HTTP, tokens *bench.Tokens) bench.Preload {
	link.WriteQuery = Overwriting()
	return bench.Preload{
		Keys: l.Keys, Set: bench.DefaultSet, KeySize: l.KeySize, ValueSize: l.ValueSize, Overwrites: l.Overwrites,
		Connections: l.Connections, Seed: l.Seed, Tokens: tokens, Dial: link.Dial,
	}
}

// Setup is the flags of the measurements that start clusters of nodes.
type Setup struct {
	Load
	Site

	Duration time.Duration `default:"15s" help:"Load that counts, of each part."`
}

// Site is the flags that say where and how the nodes of a measurement run.
type Site struct {
	Set      map[string]string `placeholder:"KEY=VALUE" help:"A key of starling serve for every node, such as durability=async."`
	PortBase int               `default:"18700" placeholder:"PORT" help:"Port before that of the first node."`
	Dir      string            `type:"path" placeholder:"DIR" help:"Where the nodes keep their data, which goes at the end."`
	JSON     string            `type:"path" placeholder:"FILE" help:"Write the report as JSON besides."`
}

// settings are those of the nodes: they log warnings at most.
func (s *Setup) settings() map[string]string {
	set := map[string]string{"log-level": "warn"}
	maps.Copy(set, s.Set)
	return set
}

// trial is a cluster of its own under one load after the other.
type trial struct {
	*Setup
	*Program
	*Cluster

	base   bench.Config
	link   bench.HTTP
	watch  []string // operators' addresses of the nodes whose counters are read
	dir    string
	phases []bench.Phase
}

// start starts nodes with these command lines; nil: with those of the flags. The caller
// closes the trial.
func (s *Setup) start(ctx context.Context, p *Program, nodes int, args Args) (t *trial, err error) {
	t = &trial{Setup: s, Program: p}
	if t.base, err = s.Config(s.Duration); err != nil {
		return nil, err
	}
	if t.dir, err = os.MkdirTemp(s.Dir, "starling-bench-"); err != nil {
		return nil, err
	}
	plan := devcluster.Plan{Nodes: nodes, PortBase: s.PortBase}
	if args == nil {
		args = p.Serve(plan, s.settings())
	}
	if t.Cluster, err = p.Start(ctx, plan, t.dir, args); err != nil {
		return nil, errors.Join(err, os.RemoveAll(t.dir))
	}
	t.base.PIDs = t.PIDs()
	t.avoid("")
	return t, nil
}

func (t *trial) close() error { return errors.Join(t.Stop(), os.RemoveAll(t.dir)) }

// avoid has clients talk to all nodes but one, whose counters are not read either.
func (t *trial) avoid(node string) {
	t.link, t.watch = bench.HTTP{Bucket: Bucket, Timeout: Timeout}, nil
	for _, n := range t.Nodes {
		if n.Name != node {
			t.link.Endpoints, t.watch = append(t.link.Endpoints, n.Client), append(t.watch, n.Admin)
		}
	}
	t.base.Dial = t.link.Dial
}

// on starts a cluster, takes steps that fill in the report, and ends the cluster. steps
// returns them, and what makes the table in the end.
func (s *Setup) on(
	ctx context.Context, p *Program, nodes int, args Args, report any, steps func(*trial) ([]step, func() Table),
) (out Outcome, err error) {
	t, err := s.start(ctx, p, nodes, args)
	if err != nil {
		return out, err
	}
	defer func() { err = errors.Join(err, t.close()) }()
	all, table := steps(t)
	if err := inTurn(all...)(ctx); err != nil {
		return out, err
	}
	return s.outcome(report, table())
}

// outcome writes the report to its file, if there is to be one.
func (s *Setup) outcome(report any, table Table) (Outcome, error) {
	return Outcome{report, table}, writeJSON(s.JSON, report)
}

// step is a part of a measurement.
type step func(context.Context) error

// inTurn takes one step after the other, until one fails.
func inTurn(steps ...step) step {
	return func(ctx context.Context) error {
		for _, s := range steps {
			if err := s(ctx); err != nil {
				return err
			}
		}
		return nil
	}
}

// atOnce takes all steps at the same time.
func atOnce(steps ...step) step {
	return func(ctx context.Context) error {
		group, ctx := errgroup.WithContext(ctx)
		for _, s := range steps {
			group.Go(func() error { return s(ctx) })
		}
		return group.Wait()
	}
}

// rest waits for so long.
func rest(d time.Duration) step {
	return func(ctx context.Context) error { return deadline.Sleep(ctx, d) }
}

// lookEvery is the time between two looks at how far a cluster is.
const lookEvery = 100 * time.Millisecond

// until looks again and again until look returns true. If that takes longer than most, it
// fails, and says what is the matter.
func until(most time.Duration, matter string, look func(context.Context) (bool, error)) step {
	return func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, most)
		defer cancel()
		for {
			done, err := look(ctx)
			if done || err != nil {
				return err
			}
			if err := rest(lookEvery)(ctx); err != nil {
				return fmt.Errorf("%s: %w", matter, err)
			}
		}
	}
}

// preload writes all keys.
func (t *trial) preload(ctx context.Context) error {
	return t.Fill(ctx, "preload", t.Preload(t.link, t.base.Tokens))
}

// order has the supervisor of the nodes do something to one of them.
func (t *trial) order(op devcluster.Op, node string) step {
	return func(ctx context.Context) error {
		_, err := t.Cluster.order(ctx, op, node)
		return err
	}
}

// phase puts the cluster under the load, as change changes it. change may be nil.
func (t *trial) phase(into *bench.Phase, name string, change func(*bench.Config)) step {
	return func(ctx context.Context) error {
		c := t.base
		if change != nil {
			change(&c)
		}
		before, err := bench.Scrape(ctx, t.watch...)
		if err != nil {
			return err
		}
		result, err := bench.Run(ctx, c)
		if err != nil {
			return err
		}
		after, err := bench.Scrape(ctx, t.watch...)
		if err != nil {
			return err
		}
		*into = bench.NewPhase(name, &result, after.Since(before))
		t.phases = append(t.phases, *into)
		t.Sayf("%s: %s a second, p50 %.2f ms, p99 %.2f ms, p99.9 %.2f ms", name,
			comma(into.Throughput), into.Latency.P50, into.Latency.P99, into.Latency.P999)
		return nil
	}
}

// Recovery is when latencies were well again.
type Recovery struct {
	Seconds float64 `json:"seconds"`
	OK      bool    `json:"ok"`       // false: not before the part ended
	WorstMS float64 `json:"worst_ms"` // the worst 99th percentile of a slice until then
}

// recovered returns when latencies were no worse than in the worst slice of a healthy phase.
func recovered(p, healthy *bench.Phase) Recovery {
	at, ok := bench.Recovered(p.Timeline, bench.Bound(healthy.Timeline))
	return Recovery{at, ok, bench.Bound(p.Timeline)}
}

// String tells the time, or that it was too short.
func (r Recovery) String() string {
	if !r.OK {
		return "not in " + digits(r.Seconds) + " s"
	}
	return digits(r.Seconds) + " s"
}

// describe is the first line of a table.
func (s *Setup) describe(t *Table, m bench.Machine, nodes string) {
	t.linef("%s and the load generator on %d cores, Linux %s, %s, version %s; workload %s, %s keys of %d bytes overwritten %d times, "+
		"values of %d bytes, %d connections", nodes, m.Cores, m.Kernel, m.Go, m.Version, s.Workload,
		humanize.Comma(s.Keys), s.KeySize, s.Overwrites, s.ValueSize, s.Connections)
}

// table shows the phases, and beneath them the rows that found adds.
func (t *trial) table(m bench.Machine, found func(*Table)) (all Table) {
	t.describe(&all, m, fmt.Sprintf("%d nodes", len(t.Nodes)))
	all.linef("CALLS are those of other nodes for a request, EXTRA those of them that were made because another was late, or to see")
	all.linef("whether a slow node has recovered")
	all.row("PART", "PER SECOND", "READS p50 ms", "p99", "p99.9", "WRITES p50", "p99", "p99.9", "CALLS", "EXTRA", "FAILED",
		"CORES: NODES", "LOAD", "OTHERS")
	for _, p := range t.phases {
		nodes, load, others := "-", "-", "-"
		if p.CPU != nil {
			nodes, load, others = digits(p.CPU.Servers/p.Seconds), digits(p.CPU.Client/p.Seconds), digits(p.CPU.Others/p.Seconds)
		}
		all.row(p.Name, comma(p.Throughput), digits(p.Reads.P50), digits(p.Reads.P99), digits(p.Reads.P999),
			digits(p.Writes.P50), digits(p.Writes.P99), digits(p.Writes.P999), digits(p.PeerCalls),
			fmt.Sprintf("%.1f%%", 100*p.Extra), p.Counts.Failed()+p.Counts.Unsent+p.Counts.Missing, nodes, load, others)
	}
	all.linef("")
	found(&all)
	warnIfLoud(&all, t.phases)
	return all
}

// noisy is how much of a core other processes may use before the figures are doubted.
const noisy = 0.1

func warnIfLoud(t *Table, phases []bench.Phase) {
	for _, p := range phases {
		if p.CPU != nil && p.CPU.Others/p.Seconds > noisy {
			t.warnOfNoise()
			return
		}
	}
}

func (t *Table) warnOfNoise() {
	t.linef("NOISY: other processes used the cores meanwhile: these figures are no measurement. Repeat it on a quiet machine.")
}

// judged is a word on the goals of a measurement.
func judged(met bool) string {
	if met {
		return "met"
	}
	return "missed"
}

func digits(v float64) string { return strconv.FormatFloat(v, 'f', 2, 64) }

func comma[N int | int64 | uint64 | float64](n N) string { return humanize.Comma(int64(n)) }
