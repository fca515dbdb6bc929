package lab

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/bench"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/dev/devcluster"
	"github.com/starling-kv/starling/internal/dev/rig"
)

// GrayCompare is the command that compares the tail latency of Starling, Cassandra and etcd while one node has a fault.
type GrayCompare struct {
	Site
	CassandraFlags

	//nolint:lll // a tag cannot be split
	Stores []string `default:"starling-all,cassandra-all,cassandra-periodic-all,etcd-all,starling,client,etcd" enum:"starling-all,cassandra-all,cassandra-periodic-all,etcd-all,starling,client,etcd" help:"What to measure: starling-all, cassandra-all, cassandra-periodic-all, etcd-all, starling, client, etcd."`
	Nodes  int      `placeholder:"N" help:"Number of nodes of every store, from 3 to 5. Default: 3 if Cassandra is measured, and otherwise 5."`
	Faults []string `default:"none,pause,disk,kill" enum:"none,pause,disk,kill" help:"Faults to inject: none, pause, disk, kill."`
	Binary string   `type:"existingfile" placeholder:"FILE" help:"Starling binary for the nodes, such as another release. Default: this one."`

	Stall time.Duration `default:"200ms" help:"Length of each pause or disk stall."`
	Every time.Duration `default:"1s" help:"Time from the start of one pause or disk stall to the next."`

	Rate      float64       `default:"600" placeholder:"PER-SECOND" help:"Requests per second."`
	Reads     float64       `default:"0.5" help:"Fraction of the requests that are reads."`
	Duration  time.Duration `default:"6s" help:"Measured time of each fault."`
	WarmUp    time.Duration `default:"2s" help:"Load before each fault."`
	Keys      int64         `default:"3000" help:"Number of keys."`
	ValueSize int           `default:"100" help:"Value size in bytes."`
	Seed      uint64        `default:"1" help:"Random seed for keys, operations and values."`

	SVG string `type:"path" placeholder:"FILE" help:"Write a chart of the tail latency under each fault to this SVG file."`
}

// Help returns the command's detailed help.
func (*GrayCompare) Help() string {
	return `Sends the same open-loop load to each store, on the same number of nodes. Every
request counts from the first moment of the fault.

The fault pause suspends one node for --stall, again and again. The fault disk
holds up the I/O of that node's disk in the same way, and kill ends the node with
SIGKILL. In etcd, each fault hits the leader in one run and a follower in another.

The stores whose names end in "-all" show what an application sees: one client is
given all nodes, including the faulty one. The stores "starling" and "etcd" get
no requests on a node that is paused or killed. The store "client" is Starling
through a Go client that is given only the address of the faulty node.

Starling and etcd get new nodes for each fault. Cassandra is warmed up until its
rate is steady, and keeps its nodes for all faults. "cassandra-all" syncs each
write, like the other stores, and "cassandra-periodic-all" every ten seconds.

A store is skipped if it is not installed, and the fault disk without Linux, root
and bindfs. To install etcd and bindfs on Debian: apt-get install etcd-server bindfs

Examples:
  starling bench gray compare --cassandra bin/cassandra --json gray.json --svg gray.svg
  starling bench gray compare --stores starling --faults pause,disk --binary ./starling-0.8`
}

// Validate checks the flags after they are parsed.
func (c *GrayCompare) Validate() error {
	switch {
	case c.Rate <= 0 || c.Duration <= 0:
		return errors.New("--rate and --duration must be positive")
	case len(c.Stores) == 0 || len(c.Faults) == 0:
		return errors.New("--stores and --faults must not be empty")
	case c.Reads < 0 || c.Reads > 1:
		return errors.New("--reads must be between 0 and 1")
	case c.WarmUp < 0:
		return errors.New("--warm-up must not be less than 0")
	case c.Stall <= 0 || c.Stall >= c.Every:
		return errors.New("--stall must be positive, and shorter than --every")
	case c.Nodes != 0 && (c.Nodes < minGrayNodes || c.Nodes > maxGrayNodes):
		return errors.New("--nodes must be 3, 4 or 5")
	}
	return c.CassandraFlags.Validate()
}

// The values of --faults.
const (
	faultNone  = "none"
	faultPause = "pause"
	faultDisk  = "disk"
	faultKill  = "kill"
)

const (
	minGrayNodes, maxGrayNodes = 3, 5

	// With the connections' spares, a request is sent on time even if all requests of the last seconds are stuck. It would
	// otherwise wait for them after the store has recovered.
	maxGrayConnections, graySpares = 20, 200

	traceStep = 50 * time.Millisecond // length of the intervals in the trace of a JSON report
	traceLead = time.Second           // time before the fault that the trace covers
	// scrapeLead is how long before the fault the metrics are read, so that this delays no measured request.
	scrapeLead = 200 * time.Millisecond
)

// GrayComparison is the JSON report of [GrayCompare].
type GrayComparison struct {
	bench.Machine

	EtcdVersion string    `json:"etcd_version,omitempty"`
	Rate        float64   `json:"rate"`
	Reads       float64   `json:"share_of_reads"`
	Seconds     float64   `json:"seconds"`
	Stall       float64   `json:"stall_seconds"`
	Every       float64   `json:"every_seconds"`
	Runs        []GrayRun `json:"runs"`
	Skipped     []string  `json:"skipped,omitempty"` // what could not be measured, and the remedy

	Nodes            int    `json:"nodes"` // of every store
	CassandraVersion string `json:"cassandra_version,omitempty"`
	// WarmUps holds the warm-up of each Cassandra cluster, by the name of its store.
	WarmUps map[string]*bench.JITWarmUp `json:"warm_ups,omitempty"`
}

// GrayRun holds the results of one store under one fault. They cover all requests that were in flight when
// the fault began, or were scheduled later.
type GrayRun struct {
	Store string `json:"store"`
	Fault string `json:"fault"`
	Role  string `json:"role,omitempty"` // role of the faulty node in etcd: leader or follower

	Reads  bench.Summary `json:"reads"`
	Writes bench.Summary `json:"writes"`
	// Unsent and Missing count the requests that were never sent, and the reads that found no value.
	Unsent  int64 `json:"unsent"`
	Missing int64 `json:"missing"`
	// OverStall is the p99.9 of writes divided by the length of one pause or disk stall.
	OverStall float64      `json:"writes_p99_9_over_stall,omitempty"`
	Calls     *bench.Calls `json:"calls,omitempty"` // only for Starling
	// SendDelay is the part of the latency that passed before a request was sent.
	SendDelay *bench.Latency `json:"send_delay"`
	CPU       *bench.CPU     `json:"cpu,omitempty"` // nil if a node was killed

	Trace []TracePoint `json:"trace"` // the fault begins at 1 s
}

// TracePoint describes the requests that were scheduled in one short interval.
type TracePoint struct {
	At      float64 `json:"at"` // middle of the interval, in seconds
	Slowest float64 `json:"slowest_ms"`
	Failed  int64   `json:"failed,omitempty"`
}

// describeStore returns the name of the run's store in the table and the charts.
func (r *GrayRun) describeStore() string {
	name := map[string]string{
		storeStarlingAll: "starling", storeStarling: "starling, healthy nodes", storeClient: "starling, faulty node",
		storeEtcdAll: "etcd", storeEtcd: "etcd, healthy nodes",
		storeCassandraAll: "cassandra", storeCassandraPeriodicAll: "cassandra periodic",
	}[r.Store]
	return strings.TrimSuffix(name+", "+r.Role, ", ")
}

func (r *GrayRun) countFailures() int64 {
	return r.Reads.Failed + r.Writes.Failed + r.Unsent + r.Missing
}

// maxSendDelay is the highest p99.9 of the send delay, in ms, at which a run's tail latency is the store's own.
const maxSendDelay = 10

// hasMachineStalled reports whether the load generator itself was held up. That happens, for example, while a
// virtual machine returns the memory of a killed node to its host. In a run with failures, the generator may
// instead have run out of connections.
func (r *GrayRun) hasMachineStalled() bool {
	return r.SendDelay != nil && r.SendDelay.P999 > maxSendDelay && r.countFailures() == 0
}

// Measure runs the comparison.
func (c *GrayCompare) Measure(ctx context.Context, p *Program) (Outcome, error) {
	if _, err := c.newLoad(maxGrayNodes).Config(c.Duration); err != nil {
		return Outcome{}, err
	}
	r := &GrayComparison{
		Machine: thisMachine(), Rate: c.Rate, Reads: c.Reads,
		Seconds: c.Duration.Seconds(), Stall: c.Stall.Seconds(), Every: c.Every.Seconds(),
	}
	stores, err := c.findStores(ctx, p, r)
	if err != nil {
		return Outcome{}, err
	}
	faults := c.findFaults(ctx, r)
	if len(stores) == 0 || len(faults) == 0 {
		return Outcome{}, errors.Join(ctx.Err(), fmt.Errorf("nothing to measure: %s", strings.Join(r.Skipped, "; ")))
	}
	for _, reason := range r.Skipped {
		p.Logf("SKIPPED: %s", reason)
	}
	r.Runs = slices.DeleteFunc(planRuns(c.Stores, faults), func(run GrayRun) bool { return stores[run.Store] == nil })
	// A Cassandra node cannot move to the stalling disk without a restart, so it is there for all faults. The faulty
	// nodes of the other stores must then be there too.
	alwaysOnDisk := r.CassandraVersion != "" && slices.Contains(faults, faultDisk)
	for _, runs := range groupByCluster(r.Runs) {
		first := runs[0]
		at := grayPlacement{nodes: r.Nodes, role: first.Role, serving: r.Nodes}
		if first.Fault == faultPause || first.Fault == faultKill {
			at.serving--
		}
		if err := c.measureRuns(ctx, p, stores[first.Store], at, alwaysOnDisk || first.Fault == faultDisk, runs); err != nil {
			return Outcome{}, fmt.Errorf("%s: %w", first.describeStore(), err)
		}
	}
	return Outcome{r, r.buildTable()}, errors.Join(writeJSON(c.JSON, r), WriteFile(c.SVG, r.drawCharts()))
}

// newLoad returns the load for a cluster. Its connections divide evenly among all nodes, and among all but one.
func (c *GrayCompare) newLoad(nodes int) *Load {
	connections := maxGrayConnections - maxGrayConnections%(nodes*(nodes-1))
	return &Load{
		Workload: mixWorkload, Connections: connections, Keys: c.Keys, KeySize: 16, ValueSize: c.ValueSize, WarmUp: c.WarmUp, Seed: c.Seed,
	}
}

// findFaults returns the chosen faults that this machine can inject, and notes the others in the report.
func (c *GrayCompare) findFaults(ctx context.Context, r *GrayComparison) []string {
	if !slices.Contains(c.Faults, faultDisk) {
		return c.Faults
	}
	disk, err := c.newDisk(ctx)
	if err == nil {
		err = disk.Close(ctx)
	}
	if err == nil {
		return c.Faults
	}
	r.Skipped = append(r.Skipped, err.Error())
	return slices.DeleteFunc(slices.Clone(c.Faults), func(fault string) bool { return fault == faultDisk })
}

// newDisk creates a disk that can stall. Its image is in memory if possible, which makes up for the detour through FUSE. A disk
// that was always slow would favor Starling, which would avoid that node even before the first stall.
func (c *GrayCompare) newDisk(ctx context.Context) (*rig.Disk, error) {
	if _, err := os.Stat(sharedMemory); err == nil {
		return rig.NewStallingDisk(ctx, sharedMemory)
	}
	return rig.NewStallingDisk(ctx, c.Dir)
}

// planRuns returns the runs in the order of measurement, without results.
func planRuns(stores, faults []string) (runs []GrayRun) {
	for _, fault := range faults {
		for _, store := range stores {
			roles := []string{""}
			if isEtcd(store) && fault != faultNone {
				roles = []string{roleLeader, roleFollower}
			}
			for _, role := range roles {
				runs = append(runs, GrayRun{Store: store, Fault: fault, Role: role})
			}
		}
	}
	return runs
}

// groupByCluster returns the runs that share each cluster, in the order of measurement. Only Cassandra's runs share
// one, because a restart would discard its warm-up. A kill must then come last, and a second kill needs a new cluster.
func groupByCluster(runs []GrayRun) (groups [][]*GrayRun) {
	for i := range runs {
		run := &runs[i]
		shared := slices.IndexFunc(groups, func(g []*GrayRun) bool { return isCassandra(run.Store) && g[0].Store == run.Store })
		if shared < 0 || (run.Fault == faultKill && groups[shared][len(groups[shared])-1].Fault == faultKill) {
			groups = append(groups, []*GrayRun{run})
			continue
		}
		group := groups[shared]
		position := len(group)
		if group[position-1].Fault == faultKill {
			position--
		}
		groups[shared] = slices.Insert(group, position, run)
	}
	return groups
}

// measureRuns starts a cluster, measures it under the fault of each run, and removes it. If onDisk is set, the faulty node
// keeps its data on a disk that can stall.
func (c *GrayCompare) measureRuns(
	ctx context.Context, p *Program, start startStore, at grayPlacement, onDisk bool, runs []*GrayRun,
) (err error) {
	if at.dir, err = os.MkdirTemp(c.Dir, "starling-bench-"); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(at.dir)) }()
	var diskPID []int
	if onDisk {
		var disk *rig.Disk
		if disk, err = c.newDisk(ctx); err != nil {
			return err
		}
		defer func() { err = errors.Join(err, disk.Close(ctx)) }()
		at.victimDir, diskPID = disk.Dir(), []int{disk.PID()}
	}
	cluster, err := start(ctx, at)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, cluster.stop()) }()
	cluster.pids = append(cluster.pids, diskPID...)
	for _, run := range runs {
		if err := c.measureCluster(ctx, *cluster, at, run); err != nil {
			return fmt.Errorf("fault %s: %w", run.Fault, err)
		}
		p.Logf("%s, fault %s: p99.9 of GET %.1f ms, of PUT %.1f ms, %d failed",
			run.describeStore(), run.Fault, run.Reads.Latency.P999, run.Writes.Latency.P999, run.countFailures())
	}
	return nil
}

// prepareFault adapts the cluster to a fault, and returns the process to suspend or kill: the faulty node, or the
// server of its disk.
func (g *grayCluster) prepareFault(ctx context.Context, fault string, at grayPlacement) (pid int, err error) {
	if g.openTable != nil {
		g.dial, err = g.openTable(ctx, fault)
		g.fill = g.dial
	}
	if fault == faultKill && g.adminURLs != nil {
		g.adminURLs = g.adminURLs[:at.victim()]
	}
	if fault == faultDisk {
		return g.pids[at.nodes], err
	}
	return g.pids[at.victim()], err
}

// measureCluster fills a cluster, puts it under load, and injects the fault after the warm-up.
func (c *GrayCompare) measureCluster(ctx context.Context, cluster grayCluster, at grayPlacement, run *GrayRun) error {
	target, err := cluster.prepareFault(ctx, run.Fault, at)
	if err != nil {
		return err
	}
	load := c.newLoad(at.nodes)
	load.WarmUp = max(load.WarmUp, cluster.minWarmUp)
	cfg, err := load.Config(c.Duration)
	if err != nil {
		return err
	}
	if isEtcd(run.Store) || isCassandra(run.Store) {
		cfg.Tokens = nil
	}
	cfg.Workload.Shares[bench.Read], cfg.Workload.Shares[bench.Update] = c.Reads, 1-c.Reads
	cfg.Rate, cfg.Spares, cfg.Dial, cfg.PIDs, cfg.Log = c.Rate, graySpares, cluster.dial, cluster.pids, new(bench.SampleLog)
	preload := load.Preload(bench.HTTP{}, cfg.Tokens)
	preload.Dial = cluster.fill
	var result bench.Result
	var before bench.Metrics
	var began time.Time
	send := func(ctx context.Context) (err error) {
		result, err = bench.Run(ctx, cfg)
		return err
	}
	scrape := func(ctx context.Context) (err error) {
		before, err = bench.Scrape(ctx, cluster.adminURLs...)
		return err
	}
	inject := func(ctx context.Context) error {
		began = time.Now()
		return c.injectFault(ctx, run.Fault, target)
	}
	measure := inParallel(send, inSequence(sleepStep(load.WarmUp-scrapeLead), scrape), inSequence(sleepStep(load.WarmUp), inject))
	if err := inSequence(preload.Run, measure)(ctx); err != nil {
		return err
	}
	run.Unsent, run.Missing, run.SendDelay, run.CPU = result.Unsent, result.Missing, result.Lag, result.CPU
	run.summarize(cfg.Log.Samples(), began, c.Duration, c.Stall)
	if cluster.adminURLs == nil {
		return nil
	}
	after, err := bench.Scrape(ctx, cluster.adminURLs...)
	run.Calls = new(bench.CountCalls(after.Since(before)))
	return err
}

// injectFault kills a process, or suspends it periodically. It never leaves the process suspended.
func (c *GrayCompare) injectFault(ctx context.Context, fault string, pid int) error {
	switch fault {
	case faultNone:
		return nil
	case faultKill:
		process, err := os.FindProcess(pid)
		if err != nil {
			return err
		}
		return errors.Join(process.Kill(), process.Release())
	}
	began := time.Now()
	for offset := time.Duration(0); offset < c.Duration; offset += c.Every {
		if err := deadline.Sleep(ctx, time.Until(began.Add(offset))); err != nil {
			return err
		}
		if err := errors.Join(devcluster.Suspend(pid), deadline.Sleep(ctx, c.Stall), devcluster.Resume(pid)); err != nil {
			return err
		}
	}
	return nil
}

// summarize computes the run's latencies from all requests of its load, given the time at which the fault began.
func (r *GrayRun) summarize(all bench.Samples, began time.Time, length, stall time.Duration) {
	affected := all.Filter(func(s bench.Sample) bool { return !s.End.Before(began) })
	r.Reads = affected.Filter(func(s bench.Sample) bool { return s.Op == bench.Read }).Summarize()
	r.Writes = affected.Filter(func(s bench.Sample) bool { return s.Op != bench.Read }).Summarize()
	if r.Fault == faultPause || r.Fault == faultDisk {
		r.OverStall = r.Writes.Latency.P999 / (1000 * stall.Seconds())
	}
	for offset := -traceLead; offset < length; offset += traceStep {
		if s := all.DueWithin(began.Add(offset), traceStep).Summarize(); s.Requests > 0 {
			r.Trace = append(r.Trace, TracePoint{At: (traceLead + offset + traceStep/2).Seconds(), Slowest: s.Latency.Max, Failed: s.Failed})
		}
	}
}

func (r *GrayComparison) buildTable() (t Table) {
	versions := slices.DeleteFunc([]string{"Starling " + r.Version, r.CassandraVersion, r.EtcdVersion}, func(v string) bool { return v == "" })
	t.addLinef("%d nodes and the load generator on %d cores, Linux %s; %s", r.Nodes, r.Cores, r.Kernel, strings.Join(versions, "; "))
	t.addLinef("%s requests per second for %g s, %g%% of them reads; pauses and disk stalls last %v and begin every %v",
		formatCount(r.Rate), r.Seconds, math.Round(100*r.Reads), toDuration(r.Stall), toDuration(r.Every))
	t.addLinef("Latencies include failed requests. /STALL is PUT p99.9 over the length of one pause or stall. EXTRA is the share of calls")
	t.addLinef("between nodes that were hedges, rescues or probes. FORWARDS is the number of forwarded writes per PUT.")
	t.addRow("FAULT", "STORE", "GET p50 ms", "p99", "p99.9", "MAX", "PUT p50", "p99", "p99.9", "MAX", "FAILED", "/STALL", "EXTRA", "FORWARDS")
	ms := func(v float64) string { return fmt.Sprintf("%.1f", v) }
	var notes Table
	for i := range r.Runs {
		run := &r.Runs[i]
		get, put := run.Reads.Latency, run.Writes.Latency
		overStall, extra, forwards := "-", "-", "-"
		if run.OverStall > 0 {
			overStall = formatFloat(run.OverStall)
		}
		if run.Calls != nil {
			extra, forwards = formatFloat(100*run.Calls.Extra)+"%", formatFloat(bench.Ratio(run.Calls.Forwards, float64(run.Writes.Requests)))
		}
		t.addRow(run.Fault, run.describeStore(), ms(get.P50), ms(get.P99), ms(get.P999), ms(get.Max),
			ms(put.P50), ms(put.P99), ms(put.P999), ms(put.Max), run.countFailures(), overStall, extra, forwards)
		run.addErrors(&notes, "GET", run.Reads)
		run.addErrors(&notes, "PUT", run.Writes)
		if run.hasMachineStalled() {
			notes.addLinef("NOISY: %s, fault %s: the machine held up the load generator for up to %.0f ms, so the latencies are too high",
				run.describeStore(), run.Fault, run.SendDelay.Max)
		}
	}
	t = append(t, notes...)
	r.addWarmUps(&t)
	r.addCoresUsed(&t)
	for _, reason := range r.Skipped {
		t.addLinef("SKIPPED: %s", reason)
	}
	return t
}

func (r *GrayRun) addErrors(t *Table, method string, s bench.Summary) {
	for _, kind := range slices.Sorted(maps.Keys(s.Errors)) {
		t.addLinef("%s, fault %s: %s of %s %ss failed with: %s",
			r.describeStore(), r.Fault, formatCount(s.Errors[kind]), formatCount(s.Requests), method, kind)
	}
}
