package lab

import (
	"context"
	"encoding/json"
	"net/http"
	"time"

	"github.com/starling-kv/starling/bench"
	"github.com/starling-kv/starling/internal/dev/devcontrol"
	"github.com/starling-kv/starling/node/api/schema"
)

// Return is the command that measures how a restarted node catches up on the writes that it missed.
type Return struct {
	Setup

	Share     float64       `default:"0.5" help:"Load as a fraction of the peak throughput."`
	Missed    int64         `default:"100000" help:"Number of keys that are written while the node is down."`
	Meanwhile time.Duration `default:"10s" help:"How long to measure the load after the node restarts."`
	Patience  time.Duration `default:"2m" help:"Time limit for the node to catch up."`
	Wipe      bool          `help:"Wipe the node's disk instead, and measure the load until the node is refilled."`
	Binary    string        `type:"existingfile" placeholder:"FILE" help:"Starling binary for the nodes, such as another release."`
}

// Help returns the command's detailed help.
func (*Return) Help() string {
	return `Starts three nodes with n=3 r=2 w=2; clients use n1 and n2. Measures the peak
throughput in a closed loop, and uses half of it in an open loop from then on.
Kills n3, writes --missed keys as fast as possible, and restarts n3 under load.

CONVERGED is the time from the restart until no node has pending hints for n3.
Afterwards all replicas of all keys are compared, as by starling status --replicas.

With --wipe, n3 restarts with an empty disk, and CONVERGED is the time until it is
refilled. The load continues meanwhile, in phases of --meanwhile. The p99 is that
of all requests from the wipe until the end of the refill.

Examples:
  starling bench return --set durability=async --json return.json
  starling bench return --wipe --duration 10s --set durability=async`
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
	// Refill describes the requests during the refill, if the node was wiped. Return is then the phase with the highest p99.
	Refill *bench.Summary `json:"refill,omitempty"`

	begun time.Time // when the node was restarted or wiped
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
	p.Binary = c.Binary
	return c.runTrial(ctx, p, 3, nil, r, func(t *trial) ([]step, func() Table) {
		t.excludeNode(faultyNode)
		half := func(cfg *bench.Config) { cfg.Rate = r.Peak.Throughput * c.Share }
		back := func(cfg *bench.Config) {
			half(cfg)
			cfg.PIDs = nil // do not measure CPU time, because the restarted node has a new process ID
		}
		catchUp := c.restartStep(t, r, back)
		if c.Wipe {
			r.Missed, catchUp = 0, c.refillStep(t, r, back)
		}
		var all replicaSummary
		return []step{
			t.preloadKeys,
			t.phaseStep(&r.Peak, "peak", nil),
			t.phaseStep(&r.Healthy, "healthy", half),
			catchUp,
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

// restartStep returns a step in which the node misses writes, and then catches up under load.
func (c *Return) restartStep(t *trial, r *ReturnReport, load func(*bench.Config)) step {
	missed := c.Preload(t.link, nil)
	missed.Keys, missed.Set, missed.Overwrites = c.Missed, returnSet, 0
	return inSequence(
		t.opStep(devcontrol.OpKill, faultyNode),
		func(ctx context.Context) error { return t.Fill(ctx, "missed by "+faultyNode, missed) },
		inParallel(
			t.phaseStep(&r.Return, "return", func(cfg *bench.Config) {
				load(cfg)
				cfg.WarmUp, cfg.Duration = 0, c.Meanwhile
			}),
			r.timeCatchUp(t.opStep(devcontrol.OpRestart, faultyNode),
				waitUntil(c.Patience, faultyNode+" still has pending hints", t.metricIsZero("starling_hints_owed")))))
}

// refillPollPause spaces out the checks of a refill's progress, which would otherwise raise the clients' latency.
const refillPollPause = 400 * time.Millisecond

// refillStep returns a step in which the node loses its disk, and is refilled under load.
func (c *Return) refillStep(t *trial, r *ReturnReport, load func(*bench.Config)) step {
	isRefilled := func(ctx context.Context) (bool, error) {
		if sleepStep(refillPollPause)(ctx) != nil {
			return false, nil //nolint:nilerr // waitUntil reports the timeout
		}
		var now schema.Cluster
		if err := t.Request(ctx, http.MethodGet, t.Nodes[0].Client+"/v1/cluster", &now); err != nil || now.Change != nil {
			return false, err
		}
		m, err := bench.Scrape(ctx, t.Nodes[len(t.Nodes)-1].Admin)
		return m.Sum("starling_standing_partitions") > 0 && m.Sum("starling_standing_fallen") == 0, err
	}
	var log bench.SampleLog
	var failed int64
	return inSequence(
		// Release 0.6 cannot serve its metrics while the old and the new node are both members.
		func(context.Context) error { t.adminURLs = nil; return nil },
		t.worstPhaseStep(&r.Return, &failed, "refill",
			func(cfg *bench.Config) {
				load(cfg)
				cfg.Duration, cfg.Log = c.Meanwhile, &log
			},
			r.timeCatchUp(t.opStep(devcontrol.OpWipe, faultyNode), waitUntil(c.Patience, faultyNode+" has not been refilled", isRefilled))),
		func(context.Context) error {
			t.excludeNode(faultyNode)
			r.Refill = new(log.Samples().DueWithin(r.begun, time.Duration(r.Converged*float64(time.Second))).Summarize())
			r.Refill.Failed = failed // this count includes the requests that were never sent
			return nil
		})
}

// timeCatchUp returns a step that starts the node and waits until it has converged. It records the time until each has happened.
func (r *ReturnReport) timeCatchUp(start, converge step) step {
	return inSequence(
		func(context.Context) error { r.begun = time.Now(); return nil },
		start,
		func(context.Context) error { r.Ready = time.Since(r.begun).Seconds(); return nil },
		converge,
		func(context.Context) error { r.Converged = time.Since(r.begun).Seconds(); return nil })
}

// metricIsZero returns a condition that holds when the named metric is 0 on all nodes in t.adminURLs.
func (t *trial) metricIsZero(counter string) func(context.Context) (bool, error) {
	return func(ctx context.Context) (bool, error) {
		m, err := bench.Scrape(ctx, t.adminURLs...)
		return m.Sum(counter) == 0, err
	}
}

func (r *ReturnReport) checkGoals(all replicaSummary, t *Table) {
	p99, failed, isInTime := r.Return.Latency.P99, r.Return.Counts.Failed(), r.Converged <= returnSeconds
	if r.Refill != nil {
		p99, failed, isInTime = r.Refill.Latency.P99, r.Refill.Failed, true
	}
	r.OverP99 = bench.Ratio(p99, r.Healthy.Latency.P99)
	r.Met = all.Divergent+all.Missing == 0 && isInTime && r.OverP99 <= returnP99 && failed == 0
	t.addRow("MISSED", "READY", "CONVERGED", "P99 /HEALTHY", "KEYS", "DIVERGENT", "MISSING", "GOALS")
	t.addRow(formatCount(r.Missed), formatFloat(r.Ready)+" s", formatFloat(r.Converged)+" s", formatFloat(r.OverP99),
		formatCount(all.Keys), all.Divergent, all.Missing,
		goalStatus(r.Met))
	t.addLinef("goals: converged within %g s unless wiped, p99 within %g times healthy meanwhile, no failures, all replicas equal",
		returnSeconds, returnP99)
}
