package lab

import (
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"time"

	"github.com/starling-kv/starling/bench"
	"github.com/starling-kv/starling/internal/dev/devcontrol"
	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/node/api/schema"
)

// Change is the command that measures how joining nodes affect clients.
type Change struct {
	Setup

	Share    float64       `default:"0.5" help:"Load as a fraction of the peak throughput."`
	Patience time.Duration `default:"10m" help:"Time limit for a join."`
}

// Help returns the command's detailed help.
func (*Change) Help() string {
	return `Starts three nodes with n=3 r=2 w=2; clients use n1, n2 and n3. Measures the peak
throughput in a closed loop, then half of it in an open loop, and then the same
load while n4 joins. After the former replicas have removed their old records,
this is repeated with n5, which is killed and restarted while it copies data.
Each phase takes --duration. If a join takes longer, the load continues for more
phases, and the one with the highest p99 is reported.

BOTH LAYOUTS is how long requests needed quorums in both the old and the new
layout. MOVED is the number of records that n4 fetched, divided by the number
that it holds.

Example:
  starling bench change --keys 1000000 --duration 60s --set durability=async --json change.json`
}

// Goals for the experiment in which a node joins the cluster. Each is an upper limit.
//
// changeP99 limits the p99 latency during the join, as a multiple of the p99 latency before it.
//
// changeBoth limits the seconds for which the old and the new ring layout are both active.
//
// changeMoved limits redundant transfers. At 1.1, the new node may fetch 10% more records than it ends up
// storing.
const (
	changeP99, changeBoth, changeMoved = 2.0, 10.0, 1.1
)

// ChangePart holds the measurements for one node joining the cluster.
type ChangePart struct {
	Peak   bench.Phase `json:"peak"`
	Before bench.Phase `json:"before"`
	// Load is the worst measurement period during the join, ranked by p99 latency.
	Load    bench.Phase `json:"load"`
	Seconds float64     `json:"seconds"`
	Both    float64     `json:"both_layouts_seconds"`
	Moved   float64     `json:"moved_over_least,omitempty"`
	OverP99 float64     `json:"p99_over_before"`
	Failed  int64       `json:"failed"`
	Met     bool        `json:"goals_met"`
}

// ChangeReport is the JSON report of [Change].
type ChangeReport struct {
	bench.Machine

	Join   ChangePart `json:"join"`
	Killed ChangePart `json:"join_with_a_kill"`
}

// Measure runs the experiment.
func (c *Change) Measure(ctx context.Context, p *Program) (Outcome, error) {
	r := &ChangeReport{Machine: thisMachine()}
	return c.runTrial(ctx, p, 3, nil, r, func(t *trial) ([]step, func() Table) {
		return []step{
			t.preloadKeys,
			c.joinStep(t, &r.Join, "join", false),
			waitUntil(c.Patience, "former replicas have not removed their old records", t.metricIsZero("starling_surplus_records")),
			c.joinStep(t, &r.Killed, "join, killed", true),
		}, func() Table { return t.buildTable(r.Machine, r.checkGoals) }
	})
}

// joinStep returns a step that adds a node under load, and measures until the join is complete.
func (c *Change) joinStep(t *trial, part *ChangePart, name string, kill bool) step {
	share := func(cfg *bench.Config) { cfg.Rate = part.Peak.Throughput * c.Share }
	var newNode devcontrol.Status
	return inSequence(
		t.phaseStep(&part.Peak, "peak", nil),
		t.phaseStep(&part.Before, "before", share),
		func(ctx context.Context) error {
			added, err := t.Cluster.sendOp(ctx, devcontrol.OpAdd, "")
			if err == nil {
				newNode = added[0]
			}
			return err
		},
		t.worstPhaseStep(&part.Load, &part.Failed, name, share,
			func(ctx context.Context) error {
				begun := time.Now()
				var plan rebalance.Plan
				target := t.Nodes[0].Admin + "/v1/change?order=" + string(rebalance.KindJoin) + "&nodes=" + newNode.Name
				err := t.Request(ctx, http.MethodPost, target, &plan)
				if err == nil && kill {
					err = c.killWhileCopying(t, newNode)(ctx)
				}
				if err == nil {
					err = c.awaitChange(t, part)(ctx)
				}
				part.Seconds = time.Since(begun).Seconds()
				return err
			}),
		func(ctx context.Context) (err error) {
			// Compare the records that the new node fetched with those that it stores. Skip this after a
			// kill, which resets the count of fetched records.
			if !kill {
				part.Moved, err = t.movedRatio(ctx, newNode)
			}
			t.base.PIDs = append(t.base.PIDs, newNode.PID) // count the new node's CPU time from now on
			return err
		},
	)
}

// killWhileCopying waits until the new node has fetched some records, and then kills and restarts it.
func (c *Change) killWhileCopying(t *trial, newNode devcontrol.Status) step {
	return inSequence(
		waitUntil(c.Patience, "the new node has not fetched any records", func(ctx context.Context) (bool, error) {
			n, err := fetchedRecords(ctx, newNode)
			return n > 0, err
		}),
		t.opStep(devcontrol.OpKill, newNode.Name),
		t.opStep(devcontrol.OpRestart, newNode.Name))
}

// awaitChange waits until rebalancing is complete, and records for how long the old and the new ring layout
// were both active.
func (c *Change) awaitChange(t *trial, part *ChangePart) step {
	last := time.Now()
	return waitUntil(c.Patience, "rebalancing has not finished", func(ctx context.Context) (bool, error) {
		var now schema.Cluster
		if err := t.Request(ctx, http.MethodGet, t.Nodes[0].Client+"/v1/cluster", &now); err != nil || now.Change == nil {
			return err == nil, err
		}
		if len(now.Change.InForce) > 1 {
			part.Both += time.Since(last).Seconds()
		}
		last = time.Now()
		return false, nil
	})
}

// fetchedRecords returns the number of records that a new node has requested from other nodes.
func fetchedRecords(ctx context.Context, newNode devcontrol.Status) (float64, error) {
	m, err := bench.Scrape(ctx, newNode.Admin)
	return m.Sum("starling_antientropy_streamed_records_total") + m.Sum("starling_antientropy_keys_healed_total"), err
}

// movedRatio returns the number of records that the new node fetched, divided by the number that it holds.
// The fetched records include those that other nodes told it to pull.
func (t *trial) movedRatio(ctx context.Context, newNode devcontrol.Status) (float64, error) {
	own, err := fetchedRecords(ctx, newNode)
	if err != nil {
		return 0, err
	}
	sources, err := bench.Scrape(ctx, t.adminURLs...)
	if err != nil {
		return 0, err
	}
	report, err := t.Replicas(ctx, t.Nodes[0].Client)
	if err != nil {
		return 0, err
	}
	var all replicaSummary
	if err := json.Unmarshal(report, &all); err != nil {
		return 0, err
	}
	held := all.Nodes[newNode.Name]
	if held == 0 {
		return 0, errors.New("the new node holds no records: increase --keys")
	}
	return (own + sources.Sum("starling_antientropy_fed_keys_total")) / float64(held), nil
}

func (r *ChangeReport) checkGoals(t *Table) {
	t.addRow("CHANGE", "TOOK", "BOTH LAYOUTS", "MOVED /LEAST", "P99 /BEFORE", "FAILED", "GOALS")
	for _, p := range []*ChangePart{&r.Join, &r.Killed} {
		p.OverP99 = bench.Ratio(p.Load.Latency.P99, p.Before.Latency.P99)
		p.Met = p.OverP99 <= changeP99 && p.Both <= changeBoth && p.Moved <= changeMoved && p.Failed == 0
		moved := "-"
		if p.Moved > 0 {
			moved = formatFloat(p.Moved)
		}
		t.addRow(p.Load.Name, formatFloat(p.Seconds)+" s", formatFloat(p.Both)+" s", moved, formatFloat(p.OverP99),
			formatCount(p.Failed), goalStatus(p.Met))
	}
	t.addLinef("goals: both layouts active for at most %g s, at most %g times the minimum moved, p99 within %g times that before, no failures",
		changeBoth, changeMoved, changeP99)
}
