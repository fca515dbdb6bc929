package labcmd

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/url"
	"os"
	"slices"
	"strconv"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/schollz/progressbar/v3"
	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/bench"
	"github.com/starling-kv/starling/bench/lab"
	"github.com/starling-kv/starling/bench/picture"
	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/admincmd"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/base/writeclock"
	"github.com/starling-kv/starling/internal/dev/devcluster"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// BenchCmd implements starling bench.
type BenchCmd struct {
	Run     benchRunCmd                       `cmd:"" default:"withargs" help:"Run a load against a cluster (the default)."`
	Compare labCmd[lab.Compare, *lab.Compare] `cmd:"" help:"Compare Starling with baselines and other stores."`
	Clients labCmd[lab.Clients, *lab.Clients] `cmd:"" help:"Compare the Python and TypeScript clients with those of NATS and Redis."`

	Gray     benchGrayCmd                        `cmd:"" help:"Measure the effect of a slow or half-failed node."`
	Return   labCmd[lab.Return, *lab.Return]     `cmd:"" help:"Measure how a node catches up on missed writes, and the effect on clients."`
	Change   labCmd[lab.Change, *lab.Change]     `cmd:"" help:"Measure how long a join takes, and the effect on clients."`
	Overload labCmd[lab.Overload, *lab.Overload] `cmd:"" help:"Measure behavior under far more load than the cluster can serve."`
	Memory   labCmd[lab.Memory, *lab.Memory]     `cmd:"" help:"Measure the memory use of a node with many small keys."`
	Growth   labCmd[lab.Growth, *lab.Growth]     `cmd:"" help:"Measure CPU time per request as keys or nodes are added."`
	TLS      labCmd[lab.TLS, *lab.TLS]           `cmd:"" name:"tls" help:"Measure the cost of TLS."`
	Types    labCmd[lab.Types, *lab.Types]       `cmd:"" help:"Compare counters, sets and hashes with plain values."`
	Follow   labCmd[lab.Follow, *lab.Follow]     `cmd:"" help:"Measure the age and the cost of the restore points of backup follow."`
	Whatif   labCmd[lab.WhatIf, *lab.WhatIf]     `cmd:"" help:"Compare the estimate of starling whatif with real stale reads."`

	Neighbors labCmd[lab.Neighbors, *lab.Neighbors] `cmd:"" help:"Measure one token's requests beside a token that takes all it can."`

	Draw benchDrawCmd `cmd:"" help:"Draw the charts of a saved comparison."`

	Skeleton benchSkeletonCmd `cmd:"" hidden:"" help:"Run one node of the quorum skeleton."`
	Echo     benchEchoCmd     `cmd:"" hidden:"" help:"Run the echo server."`
}

// Help returns the long description that --help prints for the command.
func (*BenchCmd) Help() string {
	return `Without a subcommand, this runs a load against a cluster: see starling bench run --help.

Examples:
  starling bench --own 3 --workload mix
  starling bench compare --rounds 1 --seconds 2 --keys 100000`
}

// benchGrayCmd groups the two experiments on a degraded node.
type benchGrayCmd struct {
	Run     labCmd[lab.Gray, *lab.Gray]               `cmd:"" default:"withargs" help:"Measure a lasting fault on three nodes (the default)."`
	Compare labCmd[lab.GrayCompare, *lab.GrayCompare] `cmd:"" help:"Compare tail latency with Cassandra and etcd while a node fails."`
}

// Help returns the long description that --help prints for the command.
func (*benchGrayCmd) Help() string {
	return `Without a subcommand, this runs starling bench gray run, and accepts its flags.

Examples:
  starling bench gray --faults stalled --duration 5s
  starling bench gray compare --svg gray.svg`
}

type benchDrawCmd struct{ lab.Draw }

// Run writes the charts.
func (c *benchDrawCmd) Run() error { return toUsageError(c.WriteCharts()) }

// labCmd is the command for one benchmark of package lab. The benchmark's fields become the command's flags.
type labCmd[M any, P interface {
	*M
	Help() string
	Measure(ctx context.Context, p *lab.Program) (lab.Outcome, error)
}] struct {
	base.OutputFlags

	Measured M `embed:""`
}

// Help returns the long description that --help prints for the command.
func (c *labCmd[M, P]) Help() string { return P(&c.Measured).Help() }

// Run runs the benchmark and prints its report.
func (c *labCmd[M, P]) Run(ctx context.Context, env *base.Env) error {
	stopWatching := bench.WatchNoise()
	found, err := P(&c.Measured).Measure(ctx, NewProgram(env))
	noise := stopWatching()
	if found.Report == nil {
		return toUsageError(err)
	}
	return errors.Join(err, printReport(env, c.OutputFlags, found.Report, noise, func(p *base.Page) {
		for _, cells := range found.Table {
			p.AddRow(cells...)
		}
	}))
}

// printReport prints a benchmark's report, and then the warning of [bench.WatchNoise], if there is one. After
// a JSON report, the warning goes to standard error.
func printReport(env *base.Env, format base.OutputFlags, report any, noise string, fill func(*base.Page)) error {
	err := format.Print(env.Stdout, report, fill)
	if noise == "" {
		return err
	}
	out := env.Stdout
	if format.IsJSON() {
		out = env.Stderr
	}
	base.Printf(out, "%s\n", noise)
	return err
}

// toUsageError attaches the exit code ExitUsage to err if it is an error of package lab about invalid flags.
func toUsageError(err error) error {
	if wrong, ok := errors.AsType[lab.UsageError](err); ok {
		return base.Usagef("%w", wrong)
	}
	return err
}

// NewProgram returns the callbacks through which package lab starts nodes, queries them and reports progress.
func NewProgram(env *base.Env) *lab.Program {
	return &lab.Program{
		Serve: func(plan devcluster.Plan, settings map[string]string) lab.Args {
			dev := &devRunCmd{Set: settings}
			return func(h devcluster.Workspace, n devcluster.Node) []string { return dev.serveArgs(plan, h, n) }
		},
		Env: devEnvironment(os.Environ()),
		Request: func(ctx context.Context, method, target string, into any) error {
			return base.StripErrorCode(base.CallJSONWithin(ctx, admincmd.ChangeTimeout, method, target, into))
		},
		Replicas: func(ctx context.Context, endpoint string) (json.RawMessage, error) {
			var c schema.Cluster
			if err := base.GetJSON(ctx, endpoint+"/v1/cluster", &c); err != nil {
				return nil, err
			}
			report, err := admincmd.CompareReplicas(ctx, env, c.Layout, base.FindAdminEndpoints(ctx, c, base.IsMember))
			if err != nil {
				return nil, err
			}
			return json.Marshal(report)
		},
		Logf: func(format string, args ...any) { base.Printf(env.Stderr, format+"\n", args...) },
		Progress: func(what string, writes int64) (func(int), func()) {
			progress := base.NewProgress(env, what, "writes", int(writes))
			return progress.Add, progress.Close
		},
	}
}

type benchRunCmd struct {
	base.ClusterFlags
	base.OutputFlags
	lab.Load `group:"load"`

	ownClusterFlags `group:"local-cluster"`
	requestFlags    `group:"request"`

	Distribution string `group:"load" enum:",uniform,zipf,latest" default:"" help:"How keys are chosen: uniform, zipf or latest. Default: set by the workload."` //nolint:lll // a tag cannot be wrapped

	Rate     float64       `group:"load" placeholder:"PER-SECOND" help:"Send this many requests per second (an open loop)."`
	Duration time.Duration `group:"load" default:"10s" help:"Length of the measured load."`
	Bucket   string        `group:"load" default:"bench" help:"Bucket for the keys."`
	Fill     bool          `group:"load" name:"preload" default:"true" negatable:"" help:"Write all keys before measuring."`
	KeepKeys bool          `group:"load" help:"Do not delete the written keys at the end, so that a run with --no-preload can use them."`

	SVG string `type:"path" placeholder:"FILE" help:"Write a chart of latency and throughput to this file."`
}

// ownClusterFlags describe the temporary cluster that bench run can start.
type ownClusterFlags struct {
	Own int    `excludes:"endpoint" placeholder:"NODES" help:"Start a temporary cluster with this many nodes."`
	Dir string `needs:"own" type:"path" placeholder:"DIR" help:"With --own: keep the data here instead of deleting it."`

	Set map[string]string `needs:"own" placeholder:"KEY=VALUE" help:"With --own: a serve setting for every node, such as durability=async."`

	PortBase int `needs:"own" default:"18700" placeholder:"PORT" help:"With --own: node i gets the client port PORT+i."`
}

// requestFlags are the options of each request that bench run sends.
type requestFlags struct {
	N    int    `placeholder:"N" help:"Replication factor."`
	R    string `placeholder:"R" help:"Read quorum."`
	W    string `placeholder:"W" help:"Write quorum."`
	Sync *bool  `negatable:"" help:"Wait for fsync before acknowledging. --no-sync does not wait."`

	Tokens   bool `default:"true" negatable:"" help:"Send each key's latest context with writes, instead of overwriting."`
	WriteIDs bool `name:"write-ids" help:"Send a write ID with each write, as the Go client does."`
}

// Help returns the long description that --help prints for the command.
func (*benchRunCmd) Help() string {
	return `By default the load is a closed loop: each connection sends its next request when it gets a
response. With --rate it is an open loop. The load generator needs CPU too, which affects the
results if it runs on the same machine as the nodes. YCSB workload E is not available,
because it needs range scans. At the end, or after Ctrl-C, the command deletes the keys that
it wrote.

Examples:
  starling bench run --own 3 --workload b --keys 1000000 --overwrites 2
  starling bench run --rate 5000 --duration 60s --svg latency.svg -o json`
}

// Run puts the cluster under load and prints the result.
func (c *benchRunCmd) Run(ctx context.Context, env *base.Env) (err error) {
	cfg, err := c.Config(c.Duration)
	if err != nil {
		return toUsageError(err)
	}
	if c.Distribution != "" {
		cfg.Workload.Keys = bench.Distribution(c.Distribution)
	}
	if cfg.Rate = c.Rate; c.Rate < 0 {
		return base.Usagef("%w", cfg.Validate())
	}
	if !c.Tokens {
		cfg.Tokens = nil
	}
	program := NewProgram(env)
	var endpoints []string
	if c.Own != 0 {
		plan := devcluster.Plan{Nodes: c.Own, PortBase: c.PortBase}
		if err := plan.Validate(); err != nil {
			return base.Usagef("--own: %w", err)
		}
		var own *lab.Cluster
		if own, err = program.Start(ctx, plan, c.Dir, program.Serve(plan, c.Set)); err != nil {
			return err
		}
		defer func() { err = errors.Join(err, own.Stop()) }()
		endpoints, cfg.PIDs = own.Endpoints(), own.PIDs()
	} else if endpoints, err = c.FindEndpoints(ctx); err != nil {
		return err
	}
	return c.runLoad(ctx, env, cfg, endpoints)
}

// runLoad writes the keys, measures the load, and then deletes the keys that it wrote, even if it was interrupted.
func (c *benchRunCmd) runLoad(ctx context.Context, env *base.Env, cfg bench.Config, endpoints []string) (err error) {
	link := c.newHTTPTarget(ctx, endpoints, env)
	cfg.Dial = link.Dial
	preload := c.Preload(*link, cfg.Tokens)
	if !c.KeepKeys && c.Own == 0 {
		written := new(bench.Written)
		cfg.Dial, preload.Dial = written.Track(cfg.Dial), written.Track(preload.Dial)
		defer func() { err = errors.Join(err, c.deleteWritten(context.WithoutCancel(ctx), env, written)) }()
	}
	if c.Fill {
		if err := NewProgram(env).Fill(ctx, "preload", preload); err != nil {
			return err
		}
	}
	line := newLoadProgress(env, cfg.Duration)
	cfg.Report = line.reportSecond
	nodes := cfg.PIDs
	if c.Own == 0 {
		nodes = bench.FindLocalNodes()
	}
	stopWatching := bench.WatchNoise(nodes...)
	result, err := bench.Run(ctx, cfg)
	noise := stopWatching()
	line.close()
	if err != nil {
		return err
	}
	err = printReport(env, c.OutputFlags, result, noise, func(p *base.Page) { printLoadResult(p, result) })
	return errors.Join(err, lab.WriteFile(c.SVG, picture.Run(result)))
}

// deleteWritten deletes the keys that the load has written. It stops at the first failure.
func (c *benchRunCmd) deleteWritten(ctx context.Context, env *base.Env, written *bench.Written) error {
	progress := base.NewProgress(env, "cleanup", "keys", -1)
	defer progress.Close()
	err := c.WithClient(ctx, func(cl *client.Client) error {
		deletes, ctx := errgroup.WithContext(ctx)
		deletes.SetLimit(max(c.Connections, minCleanupConcurrency))
		written.Names(bench.DefaultSet, c.KeySize, func(name string) bool {
			deletes.Go(func() error {
				defer progress.Add(1)
				_, err := cl.Delete(ctx, kv.Key{Bucket: c.Bucket, Name: name}, client.Write{Overwrite: true, N: c.N, R: c.R, W: c.W})
				return err
			})
			return ctx.Err() == nil
		})
		return deletes.Wait()
	})
	if err != nil {
		return fmt.Errorf("some of the benchmark's keys remain in bucket %s (starling delete --prefix removes keys): %w", c.Bucket, err)
	}
	return nil
}

// minCleanupConcurrency keeps the cleanup quick after a load with few connections.
const minCleanupConcurrency = 32

func (c *benchRunCmd) newHTTPTarget(ctx context.Context, endpoints []string, env *base.Env) *bench.HTTP {
	caller := base.CallerFrom(ctx)
	link := &bench.HTTP{
		Endpoints: endpoints, Roots: caller.RootCAs, Bucket: c.Bucket, Timeout: lab.Timeout, Query: url.Values{}, WriteQuery: url.Values{},
	}
	if c.Own > 0 || caller.MaySendToken(endpoints...) {
		link.Token = caller.Token
	}
	if c.N != 0 {
		link.Query.Set("n", strconv.Itoa(c.N))
	}
	for name, value := range map[string]string{"r": c.R, "w": c.W} {
		if value != "" {
			link.Query.Set(name, value)
		}
	}
	if c.Sync != nil {
		link.WriteQuery.Set("sync", strconv.FormatBool(*c.Sync))
	}
	if !c.Tokens {
		link.WriteQuery.Set("overwrite", "true")
	}
	if c.WriteIDs {
		link.WriteID = newWriteIDSource(ctx, link, env)
	}
	return link
}

// newWriteIDSource returns a function that creates write IDs with the cluster's time. It requests that time once, and then follows
// the monotonic clock.
func newWriteIDSource(ctx context.Context, link *bench.HTTP, env *base.Env) func() string {
	clock := writeclock.New(env.Now)
	for i, endpoint := range link.Endpoints {
		if !clock.NeedsSample(endpoint) {
			continue
		}
		began := time.Now()
		if date, err := link.FetchDate(ctx, i); err == nil { // the load reports an endpoint that is down
			clock.Observe(endpoint, date, time.Since(began))
		}
	}
	origin, began := clock.Now(), time.Now()
	return func() string { return kv.NewWriteID(origin.Add(time.Since(began)), random64).String() }
}

func printLoadResult(p *base.Page, r bench.Result) {
	loop := "closed loop"
	if r.Rate > 0 {
		loop = fmt.Sprintf("open loop, %g requests per second", r.Rate)
	}
	p.Linef("workload %s, %s keys of %d bytes (%s), values of %d bytes, %d connections, %s, %gs", r.Workload.Name,
		humanize.Comma(r.Keys), r.KeySize, r.Workload.Keys, r.ValueSize, r.Connections, loop, r.Seconds)
	p.AddRow("", "REQUESTS", "PER SECOND", "MEAN ms", "P50", "P90", "P99", "P99.9", "MAX")
	for _, kind := range slices.Sorted(maps.Keys(r.ByKind)) {
		printLatencyRow(p, kind, r.ByKind[kind].Done, r.Seconds, r.ByKind[kind].Latency)
	}
	printLatencyRow(p, "all", r.Done, r.Seconds, r.Latency)
	if r.CPU != nil {
		p.Linef("CPU: servers %.2f s per 100,000 requests, %.2f cores; load generator %.2f cores; other processes %.2f cores",
			r.CPU.Per100k, r.CPU.Servers/r.Seconds, r.CPU.Client/r.Seconds, r.CPU.Others/r.Seconds)
	}
	if r.Lag != nil {
		p.Linef("send delay: p50 %.2f ms, p99 %.2f ms, included in the latencies above", r.Lag.P50, r.Lag.P99)
	}
	printCounts(p, r)
}

func printLatencyRow(p *base.Page, what string, done int64, seconds float64, l bench.Latency) {
	ms := func(v float64) string { return strconv.FormatFloat(v, 'f', 2, 64) }
	p.AddRow(what, humanize.Comma(done), humanize.Comma(int64(float64(done)/seconds)),
		ms(l.Mean), ms(l.P50), ms(l.P90), ms(l.P99), ms(l.P999), ms(l.Max))
}

// printCounts prints how often each error or unusual result occurred during the benchmark. It omits zero
// counts.
func printCounts(p *base.Page, r bench.Result) {
	for _, c := range []struct {
		what string
		n    int64
	}{
		{"reads found no value", r.Missing},
		{"responses had siblings", r.Conflicts},
		{"writes had to read their key first", r.Resolving},
		{"scheduled requests were never sent: the cluster cannot keep up with this rate", r.Unsent},
	} {
		if c.n > 0 {
			p.Linef("%s %s", humanize.Comma(c.n), c.what)
		}
	}
	for _, kind := range slices.Sorted(maps.Keys(r.Errors)) {
		p.Linef("%s failed: %s", humanize.Comma(r.Errors[kind]), kind)
	}
}

// loadProgress shows throughput and latency while a load runs. It is not safe for concurrent use.
type loadProgress struct {
	bar           *progressbar.ProgressBar // nil if standard error is not a terminal
	out           io.Writer
	sinceLastLine time.Duration // how long the load has run since the last progress line
}

func newLoadProgress(env *base.Env, length time.Duration) *loadProgress {
	l := &loadProgress{out: env.Stderr}
	if env.IsTerminal {
		l.bar = progressbar.NewOptions64(int64(length.Seconds()),
			progressbar.OptionSetWriter(env.Stderr), progressbar.OptionSetDescription("load"), progressbar.OptionShowCount(),
			progressbar.OptionThrottle(base.BarInterval), progressbar.OptionClearOnFinish())
	}
	return l
}

func (l *loadProgress) reportSecond(s bench.Interval) {
	text := fmt.Sprintf("%s per second, p99 %.2f ms", humanize.Comma(int64(s.Rate())), s.Latency.P99)
	if s.Failed > 0 {
		text += fmt.Sprintf(", %s failed", humanize.Comma(s.Failed))
	}
	if l.bar != nil {
		l.bar.Describe(text)
		_ = l.bar.Add(1) // fails only if the terminal is gone
		return
	}
	if l.sinceLastLine += time.Duration(s.Length * float64(time.Second)); l.sinceLastLine >= base.LineInterval {
		l.sinceLastLine = 0
		base.Printf(l.out, "load: %.0fs: %s\n", s.At, text)
	}
}

func (l *loadProgress) close() {
	if l.bar != nil {
		_ = l.bar.Finish() // fails only if the terminal is gone
	}
}
