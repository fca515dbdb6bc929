package lab

import (
	"context"
	"errors"
	"fmt"
	"math"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/starling-kv/starling/bench"
	"github.com/starling-kv/starling/internal/dev/devcluster"
	"github.com/starling-kv/starling/internal/dev/devcontrol"
)

// Follow is the command that measures starling backup follow.
type Follow struct {
	Site

	Keys      int64         `default:"300000" help:"Number of keys, each with 200 bytes."`
	Fields    int64         `default:"100000" help:"Number of fields in the busy hash."`
	Rate      float64       `default:"1000" help:"Writes per second while the ages are measured."`
	Duration  time.Duration `default:"25s" help:"How long the ages are measured, with and without --latency."`
	Latency   time.Duration `default:"80ms" help:"Round-trip time between distant zones."`
	Rounds    int           `default:"3" help:"Number of saturated rounds on each cluster."`
	RoundTime time.Duration `default:"10s" help:"Length of a saturated round."`
}

// Help returns the command's detailed help.
func (*Follow) Help() string {
	return `Starts three nodes in three zones, and a follower beside the nodes. A fifth of the writes
go to linearizable hashes with a home zone. A restore point's age is that of its oldest
partition when the next point is stored, which is the most that a disaster could lose.

Saturated rounds alternate with a second cluster that never has a follower.
At the end the follower restarts, which folds all its restore points.

Example:
  starling bench follow --json follow.json`
}

// The goals for the ages in seconds, and for the ratio of the write rates.
const followNearAge, followDistantAge, followRatio = 10.0, 15.0, 0.85

const (
	followValueSize = 200
	fieldsPerWrite  = 100
	// followWarmUp precedes each saturated round, so that every measured pass has a whole interval of writes to store.
	followWarmUp = 4 * time.Second
	hashShare    = 0.2
	// followConnections sustains the default rate at the default latency.
	followConnections = 200
)

// PointAges describes the restore points of one period. Ages are in seconds.
type PointAges struct {
	Points      int     `json:"points"`
	P50         float64 `json:"p50"`
	P99         float64 `json:"p99"`
	WholeLeaves int     `json:"whole_leaves"`
	HomeChanges float64 `json:"home_changes"`
	Writes      float64 `json:"writes_per_second"`
}

// FollowReport is the JSON report of [Follow].
type FollowReport struct {
	bench.Machine

	Near     PointAges `json:"near"`
	Distant  PointAges `json:"distant"`
	With     Series    `json:"with_follower"`
	Without  Series    `json:"without_follower"`
	Ratio    float64   `json:"write_ratio"`
	Records  int       `json:"saturated_records"` // records that the follower stored during the saturated rounds
	Peak     int64     `json:"peak_bytes"`
	FoldPeak int64     `json:"fold_peak_bytes"`
	Fold     float64   `json:"fold_seconds"`
}

// followTrial is a run of [Follow].
type followTrial struct {
	*Follow

	followed, control *trial
	follower          *followerProcess
	report            FollowReport
}

// Measure runs the experiment.
func (c *Follow) Measure(ctx context.Context, p *Program) (out Outcome, err error) {
	if c.Fields < fieldsPerWrite || c.Rate <= 0 || c.Rounds < 1 {
		return out, usageErrorf("--rate and --rounds must be positive, and --fields at least %d", fieldsPerWrite)
	}
	t := &followTrial{Follow: c, report: FollowReport{Machine: thisMachine()}}
	if t.followed, err = c.startZones(ctx, p, c.PortBase); err != nil {
		return out, err
	}
	defer func() { err = errors.Join(err, t.followed.close()) }()
	if t.control, err = c.startZones(ctx, p, c.PortBase+10); err != nil {
		return out, err
	}
	defer func() { err = errors.Join(err, t.control.close()) }()
	t.follower = &followerProcess{trial: t.followed, repository: filepath.Join(t.followed.dir, "repository")}
	defer t.follower.kill()
	err = inSequence(
		t.control.preloadKeys, t.followed.preloadKeys, t.fillHashes, t.follower.start, t.follower.awaitPoint,
		t.measureAges(&t.report.Near), t.delayZones(c.Latency), t.measureAges(&t.report.Distant), t.delayZones(0),
		t.measureSaturation, t.measureMemory,
	)(ctx)
	if err != nil {
		return out, err
	}
	return t.followed.saveOutcome(&t.report, t.buildTable())
}

func (c *Follow) startZones(ctx context.Context, p *Program, portBase int) (*trial, error) {
	s := &Setup{Site: c.Site, Duration: c.RoundTime, Load: Load{
		Workload: "writes", Connections: 64, Keys: c.Keys, KeySize: 16, ValueSize: followValueSize, Seed: 1,
	}}
	s.PortBase = portBase
	plan := devcluster.Plan{Nodes: 3, Zones: 3, PortBase: portBase}
	args := p.Serve(plan, s.nodeSettings())
	return s.startTrial(ctx, p, plan.Nodes, func(w devcluster.Workspace, n devcluster.Node) []string { return args(w, plan.Node(n.Number)) })
}

func (t *followTrial) fillHashes(ctx context.Context) error {
	command, err := t.followed.prepareCommand(ctx, "bucket", "set", "busy", "--home", "--policy=lww", "--home-zone=z1")
	if err != nil {
		return err
	}
	if out, err := command.CombinedOutput(); err != nil {
		return fmt.Errorf("%w: %s", err, out)
	}
	fill := t.followed.Preload(t.followed.link, nil)
	fill.Keys, fill.Connections = t.Fields/fieldsPerWrite, 4
	fill.Dial = t.followed.dialRow(&TypesRow{request: func(key string) (path, body string) {
		fields := make([]string, fieldsPerWrite)
		for i := range fields {
			fields[i] = fmt.Sprintf(`"%s-%d":"0"`, key, i)
		}
		return "/v1/hash/busy/large", `{"set":{` + strings.Join(fields, ",") + `}}`
	}})
	return t.followed.Fill(ctx, "preload: hash", fill)
}

// writeField sends half of the writes to the large hash. The others go to five small ones, so that some home is not the first
// replica of its partition.
func writeField(key string) (path, body string) {
	name := key[len(key)-1:]
	if name < "5" {
		name = "large"
	}
	return "/v1/hash/busy/" + name, fmt.Sprintf(`{"set":{"%s-0":"%d"}}`, key, time.Now().UnixNano())
}

func (t *followTrial) delayZones(delay time.Duration) step {
	return func(ctx context.Context) error {
		_, err := devcontrol.SendDelay(ctx, t.followed.socket, "n1,n2,n3", delay)
		return err
	}
}

func (t *followTrial) measureAges(into *PointAges) step {
	return func(ctx context.Context) error {
		before, err := bench.Scrape(ctx, t.followed.adminURLs...)
		if err != nil {
			return err
		}
		values := t.followed.base
		values.Duration, values.Rate, values.Connections = t.Duration, t.Rate*(1-hashShare), followConnections
		hashes := values
		hashes.Rate, hashes.Keys, hashes.Tokens = t.Rate*hashShare, t.Fields/fieldsPerWrite, nil
		hashes.Dial = t.followed.dialRow(&TypesRow{request: writeField})
		var valueResult, hashResult bench.Result
		first := len(t.follower.listPoints()) - 1
		err = inParallel(
			func(ctx context.Context) (err error) { valueResult, err = bench.Run(ctx, values); return err },
			func(ctx context.Context) (err error) { hashResult, err = bench.Run(ctx, hashes); return err },
		)(ctx)
		if err != nil {
			return err
		}
		*into = summarizeAges(t.follower.listPoints()[first:], time.Now())
		after, err := bench.Scrape(ctx, t.followed.adminURLs...)
		into.HomeChanges = after.Since(before).Sum("starling_coordinator_home_terms_total")
		into.Writes = valueResult.Throughput + hashResult.Throughput
		t.followed.Logf("%d restore points, up to %.1f s old", into.Points, into.P99)
		return err
	}
}

// summarizeAges counts the last point with its age at the end, so that a stalled follower shows.
func summarizeAges(points []storedPoint, end time.Time) (out PointAges) {
	ages := make([]float64, len(points))
	for i, p := range slices.Backward(points) {
		ages[i], end = end.Sub(p.Oldest).Seconds(), p.stored
		out.WholeLeaves += p.WholeLeaves
	}
	slices.Sort(ages)
	out.Points, out.P50, out.P99 = len(ages), bench.Median(ages), ages[len(ages)*99/100]
	return out
}

// measureSaturation pauses the follower while the other cluster is measured. The pause begins right after a restore point,
// because a pass that it interrupted would miss its deadline.
func (t *followTrial) measureSaturation(ctx context.Context) error {
	r, first := &t.report, len(t.follower.listPoints())
	warmUp := func(c *bench.Config) { c.WarmUp = followWarmUp }
	round := inSequence(
		t.follower.awaitPoint, t.follower.signalStep(syscall.SIGSTOP),
		func(ctx context.Context) error {
			return r.Without.addRound(ctx, t.control, "without a follower", warmUp)
		},
		t.follower.signalStep(syscall.SIGCONT),
		func(ctx context.Context) error { return r.With.addRound(ctx, t.followed, "with a follower", warmUp) },
	)
	if err := inSequence(slices.Repeat([]step{round}, t.Rounds)...)(ctx); err != nil {
		return err
	}
	r.With.computeMedians()
	r.Without.computeMedians()
	r.Ratio = r.With.medianOf(func(i int, p *bench.Phase) float64 { return bench.Ratio(p.Throughput, r.Without.Rounds[i].Throughput) })
	for _, p := range t.follower.listPoints()[first:] {
		r.Records += p.Records
	}
	return nil
}

func (t *followTrial) measureMemory(ctx context.Context) error {
	following, err := bench.ResidentOf(t.follower.process.Pid)
	if err != nil {
		return err
	}
	t.follower.kill()
	began := time.Now()
	if err := inSequence(t.follower.start, t.follower.awaitPoint)(ctx); err != nil {
		return err
	}
	folding, err := bench.ResidentOf(t.follower.process.Pid)
	t.report.Peak, t.report.FoldPeak, t.report.Fold = following.Peak, folding.Peak, time.Since(began).Seconds()
	return err
}

func (t *followTrial) buildTable() (all Table) {
	r := &t.report
	t.followed.addHeading(&all, r.Machine, "3 nodes, a follower")
	all.addRow("ZONES", "WRITES/S", "POINTS", "AGE p50 s", "p99", "WHOLE LEAVES", "GOAL")
	addAges := func(name string, a PointAges, met bool) {
		all.addRow(name, formatCount(a.Writes), a.Points, formatFloat(a.P50), formatFloat(a.P99), a.WholeLeaves, goalStatus(met))
	}
	addAges("near", r.Near, r.Near.P99 < followNearAge)
	addAges(t.Latency.String()+" apart", r.Distant, r.Distant.P99 < followDistantAge && r.Distant.HomeChanges == 0)
	all.addLinef("changes of home between distant zones: %g", r.Distant.HomeChanges)
	for i, with := range r.With.Rounds {
		without := r.Without.Rounds[i].Throughput
		all.addLinef("saturated round %d: %s writes per second with a follower, and %s without; ratio %s",
			i+1, formatCount(with.Throughput), formatCount(without), formatWriteRatio(bench.Ratio(with.Throughput, without)))
	}
	all.addLinef("median of the rounds' ratios: %s, goal %s; the follower stored %s records",
		formatWriteRatio(r.Ratio), goalStatus(r.Ratio >= followRatio), formatCount(r.Records))
	all.addLinef("follower's peak memory: %s with the first backup, and %s in a restart with a fold, which took %s s",
		humanize.IBytes(uint64(r.Peak)), humanize.IBytes(uint64(r.FoldPeak)), formatFloat(r.Fold))
	all.addLinef("goals: p99 under %g s, or %g s and no change of home between distant zones; a median ratio of at least %g",
		followNearAge, followDistantAge, followRatio)
	return all
}

// formatWriteRatio rounds down, so that a ratio that misses the goal never prints as the goal.
func formatWriteRatio(ratio float64) string { return fmt.Sprintf("%.3f", math.Floor(ratio*1000)/1000) }
