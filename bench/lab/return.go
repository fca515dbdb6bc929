package lab

import (
	"context"
	"encoding/json"
	"time"

	"github.com/starling-kv/starling/bench"
	"github.com/starling-kv/starling/internal/dev/devcluster"
)

// Return is the command that measures how a restarted node catches up on the writes that it missed.
type Return struct {
	Setup

	Share     float64       `default:"0.5" help:"Load as a fraction of the peak throughput."`
	Missed    int64         `default:"100000" help:"Number of keys that are written while the node is down."`
	Meanwhile time.Duration `default:"10s" help:"How long to measure the load after the node restarts."`
	Patience  time.Duration `default:"2m" help:"Time limit for the node to catch up."`
}

// Help returns the command's detailed help.
func (*Return) Help() string {
	return `Starts three nodes with n=3 r=2 w=2; clients use n1 and n2. Measures the peak
throughput in a closed loop, and uses half of it in an open loop from then on.
Kills n3, writes --missed keys as fast as possible, and restarts n3 under load.

CONVERGED is the time from the restart until no node has pending hints for n3.
Afterwards all replicas of all keys are compared, as by starling status --replicas.

Example:
  starling bench return --set durability=async --json return.json`
}

// Upper limits for a restarted node's catch-up: the p99 latency as a multiple of that in a healthy cluster,
// and the duration in seconds.
const (
	returnP99     = 2.0
	returnSeconds = 10.0
)

const (
	faultyNode = "n3" // the node that suffers the fault
	returnSet  = 'm'  // first letter of the keys that are written while the node is down
)

// ReturnReport is the JSON report of [Return].
type ReturnReport struct {
	bench.Machine

	Missed    int64           `json:"missed_writes"`
	Peak      bench.Phase     `json:"peak"`
	Healthy   bench.Phase     `json:"healthy"`
	Return    bench.Phase     `json:"return"` // the measurement period that begins when the node is restarted
	After     bench.Phase     `json:"after"`
	Ready     float64         `json:"ready_seconds"`
	Converged float64         `json:"converged_seconds"`
	Replicas  json.RawMessage `json:"replicas"`
	OverP99   float64         `json:"p99_over_healthy"`
	Met       bool            `json:"goals_met"`
}

// replicaSummary holds the fields that the experiments need from starling status --replicas.
type replicaSummary struct {
	Keys      int            `json:"keys"`
	Divergent int            `json:"divergent"`
	Missing   int            `json:"missing"`
	Nodes     map[string]int `json:"nodes"` // number of records on each node
}

// Measure runs the experiment.
func (c *Return) Measure(ctx context.Context, p *Program) (Outcome, error) {
	r := &ReturnReport{Machine: thisMachine(), Missed: c.Missed}
	return c.runTrial(ctx, p, 3, nil, r, func(t *trial) ([]step, func() Table) {
		t.excludeNode(faultyNode)
		half := func(cfg *bench.Config) { cfg.Rate = r.Peak.Throughput * c.Share }
		back := func(cfg *bench.Config) {
			half(cfg)
			cfg.PIDs = nil // do not measure CPU time, because the restarted node has a new process ID
		}
		missed := c.Preload(t.link, nil)
		missed.Keys, missed.Set, missed.Overwrites = c.Missed, returnSet, 0
		var begun time.Time
		var all replicaSummary
		return []step{
			t.preloadKeys,
			t.phaseStep(&r.Peak, "peak", nil),
			t.phaseStep(&r.Healthy, "healthy", half),
			t.opStep(devcluster.OpKill, faultyNode),
			func(ctx context.Context) error { return t.Fill(ctx, "missed by "+faultyNode, missed) },
			func(context.Context) error { begun = time.Now(); return nil },
			inParallel(
				t.phaseStep(&r.Return, "return", func(cfg *bench.Config) {
					back(cfg)
					cfg.WarmUp, cfg.Duration = 0, c.Meanwhile
				}),
				inSequence(
					t.opStep(devcluster.OpRestart, faultyNode),
					func(context.Context) error { r.Ready = time.Since(begun).Seconds(); return nil },
					waitUntil(c.Patience, faultyNode+" still has pending hints", t.metricIsZero("starling_hints_owed")),
					func(context.Context) error { r.Converged = time.Since(begun).Seconds(); return nil },
				)),
			t.phaseStep(&r.After, "after", back),
			func(ctx context.Context) (err error) {
				if r.Replicas, err = t.Replicas(ctx, t.Nodes[0].Client); err != nil {
					return err
				}
				return json.Unmarshal(r.Replicas, &all)
			},
		}, func() Table { return t.buildTable(r.Machine, func(t *Table) { r.checkGoals(all, t) }) }
	})
}

// metricIsZero returns a condition that holds when the named metric is 0 on all nodes in t.adminURLs.
func (t *trial) metricIsZero(counter string) func(context.Context) (bool, error) {
	return func(ctx context.Context) (bool, error) {
		m, err := bench.Scrape(ctx, t.adminURLs...)
		return m.Sum(counter) == 0, err
	}
}

func (r *ReturnReport) checkGoals(all replicaSummary, t *Table) {
	r.OverP99 = bench.Ratio(r.Return.Latency.P99, r.Healthy.Latency.P99)
	r.Met = all.Divergent+all.Missing == 0 && r.Converged <= returnSeconds && r.OverP99 <= returnP99 && r.Return.Counts.Failed() == 0
	t.addRow("MISSED", "READY", "CONVERGED", "P99 /HEALTHY", "KEYS", "DIVERGENT", "MISSING", "GOALS")
	t.addRow(formatCount(r.Missed), formatFloat(r.Ready)+" s", formatFloat(r.Converged)+" s", formatFloat(r.OverP99),
		formatCount(all.Keys), all.Divergent, all.Missing,
		goalStatus(r.Met))
	t.addLinef("goals: converged within %g s, p99 within %g times healthy meanwhile, no failures, all replicas equal",
		returnSeconds, returnP99)
}
