package lab

import (
	"context"
	"errors"
	"fmt"
	"math/bits"
	"net/http"
	"slices"
	"time"

	"github.com/starling-kv/starling/bench"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// Growth is the command that measures how the cost of a request grows with the number of keys or nodes.
type Growth struct {
	Setup
	RoundsFlag

	Of        []string      `default:"keys,nodes" enum:"keys,nodes" help:"Dimensions to measure: keys, nodes."`
	KeyCounts []int64       `default:"10000,1000000" placeholder:"KEYS" help:"Key counts to measure, each on three nodes."`
	Clusters  []int         `default:"3,9" placeholder:"NODES" help:"Cluster sizes to measure, each with --keys keys."`
	Idle      time.Duration `default:"5s" help:"How long to measure the CPU time of the idle nodes."`
}

// Help returns the command's detailed help.
func (*Growth) Help() string {
	return `Measures the CPU time of all nodes per 100,000 requests in a closed loop, as the
number of keys or nodes grows; n=3 r=2 w=2. Each size has its own cluster. The
clusters run at the same time and are measured in turn, because a machine's speed
can change within minutes by more than the effect. Results are medians.

With more than three nodes, most requests reach a node that is not a replica of
their key. ROUTED clients read the layout from /v1/cluster and use the first replica.
IDLE is the number of cores used without requests, which every result includes.

Examples:
  starling bench growth --of keys --key-counts 10000,1000000 --overwrites 2 --set durability=async
  starling bench growth --of nodes --overwrites 2 --set durability=async --json growth.json`
}

// Goals for how much the CPU time per request may grow as keys are added, and as nodes are added. Each limit
// is a multiple of the CPU time per request in the first (baseline) cluster.
const (
	growthKeys, growthNodes = 1.6, 1.2
)

// GrowthReport is the JSON report of [Growth].
type GrowthReport struct {
	bench.Machine

	Rows []GrowthRow `json:"rows"`
}

// GrowthRow holds the results for one cluster under one load.
type GrowthRow struct {
	Series

	// Of is the quantity that grows: "keys", "nodes" or "nodes, routed". In the last case, the client sends
	// each request directly to a replica of its key.
	Of    string `json:"of"`
	Nodes int    `json:"nodes"`
	Keys  int64  `json:"keys"`
	// CPU time per request as a multiple of that of the first (baseline) cluster, measured in the same
	// repetition
	Growth float64 `json:"over_first"`
	Calls  float64 `json:"peer_calls_per_request"`
	Idle   float64 `json:"idle_cores"`

	trial *trial
	dial  bench.Dial
}

const ofRouted = "nodes, routed"

// Measure runs the experiment.
func (c *Growth) Measure(ctx context.Context, p *Program) (Outcome, error) {
	r := &GrowthReport{Machine: thisMachine()}
	for _, of := range c.Of {
		rows, err := c.measureDimension(ctx, p, of)
		if err != nil {
			return Outcome{}, err
		}
		r.Rows = append(r.Rows, rows...)
	}
	return c.saveOutcome(r, c.buildTable(r))
}

// clusterSize is the number of nodes and keys of a cluster.
type clusterSize struct {
	nodes int
	keys  int64
}

func (c *Growth) clusterSizes(of string) (all []clusterSize) {
	if of == "keys" {
		for _, keys := range c.KeyCounts {
			all = append(all, clusterSize{3, keys})
		}
		return all
	}
	for _, nodes := range c.Clusters {
		all = append(all, clusterSize{nodes, c.Keys})
	}
	return all
}

// measureDimension measures how cost grows with the number of keys (of="keys") or nodes (of="nodes"). It
// starts one cluster of each size. All clusters stay up, but only one is measured at a time.
func (c *Growth) measureDimension(ctx context.Context, p *Program, of string) (rows []GrowthRow, err error) {
	var clusters []*trial
	defer func() {
		for _, t := range clusters {
			err = errors.Join(err, t.close())
		}
	}()
	setup := c.Setup
	for _, s := range c.clusterSizes(of) {
		here := setup
		here.Keys = s.keys
		t, err := here.startTrial(ctx, p, s.nodes, nil)
		if err != nil {
			return nil, err
		}
		clusters = append(clusters, t)
		setup.PortBase += s.nodes
		row := GrowthRow{Of: of, Nodes: s.nodes, Keys: s.keys, trial: t, dial: t.base.Dial}
		rows = append(rows, row)
		if of == "nodes" {
			row.Of = ofRouted
			if row.dial, err = t.routedDial(ctx); err != nil {
				return nil, err
			}
			rows = append(rows, row)
		}
		if err := t.preloadKeys(ctx); err != nil {
			return nil, err
		}
	}
	steps := []step{func(ctx context.Context) error { return c.measureIdle(ctx, rows) }}
	for range c.Rounds {
		for i := range rows {
			steps = append(steps, func(ctx context.Context) error { return rows[i].measureRound(ctx) })
		}
	}
	return rows, inSequence(steps...)(ctx)
}

// measureIdle measures how many cores each cluster uses without requests.
func (c *Growth) measureIdle(ctx context.Context, rows []GrowthRow) error {
	var begun time.Time
	used := make([]time.Duration, len(rows))
	sample := func(context.Context) (err error) { // the first call only records the starting CPU time
		for i := range rows {
			now, errOf := bench.CPUOf(rows[i].trial.PIDs())
			rows[i].Idle, used[i] = (now-used[i]).Seconds()/time.Since(begun).Seconds(), now
			err = errors.Join(err, errOf)
		}
		begun = time.Now()
		return err
	}
	return inSequence(sample, sleepStep(c.Idle), sample)(ctx)
}

// measureRound puts one cluster under load while the others are idle.
func (r *GrowthRow) measureRound(ctx context.Context) error {
	name := fmt.Sprintf("%s: %d nodes, %s keys", r.Of, r.Nodes, formatCount(r.Keys))
	return r.addRound(ctx, r.trial, name, func(c *bench.Config) { c.Dial = r.dial })
}

// routedDial returns a dial function whose connections send each request to the first replica of its key.
func (t *trial) routedDial(ctx context.Context) (bench.Dial, error) {
	var c schema.Cluster
	if err := t.Request(ctx, http.MethodGet, t.Nodes[0].Client+"/v1/cluster", &c); err != nil {
		return nil, err
	}
	if c.Layout == nil || bits.OnesCount(uint(len(c.Layout.Partitions))) != 1 {
		return nil, errors.New("the cluster returned no layout to route by")
	}
	first := make([]int, len(c.Layout.Partitions))
	for p, owners := range c.Layout.Partitions {
		first[p] = -1
		for i, n := range t.Nodes {
			if len(owners) > 0 && n.Name == owners[0] {
				first[p] = i
			}
		}
		if first[p] < 0 {
			return nil, fmt.Errorf("the first replica of partition %d is not one of the started nodes", p)
		}
	}
	shift := 64 - bits.TrailingZeros(uint(len(first)))
	r := &bench.Routed{HTTP: t.link, Node: func(key []byte) int { return first[kv.Key{Bucket: Bucket, Name: string(key)}.Hash()>>shift] }}
	return r.Dial, nil
}

func (c *Growth) buildTable(r *GrowthReport) (all Table) {
	c.addHeading(&all, r.Machine, "nodes")
	all.addLinef("medians of %d rounds", c.Rounds)
	all.addRow("OF", "NODES", "KEYS", "CPU s/100k", "/FIRST", "PER SECOND", "p99 ms", "CALLS", "IDLE cores", "FAILED")
	for i := range r.Rows {
		row := &r.Rows[i]
		row.computeMedians()
		first := slices.IndexFunc(r.Rows, func(o GrowthRow) bool { return o.Of == row.Of })
		row.Growth = row.cpuRatio(&r.Rows[first].Series)
		row.Calls = row.medianOf(func(_ int, p *bench.Phase) float64 { return p.PeerCalls })
		all.addRow(row.Of, row.Nodes, formatCount(row.Keys), formatFloat(row.CPU), formatFloat(row.Growth), formatCount(row.Throughput),
			formatFloat(row.P99), formatFloat(row.Calls), formatFloat(row.Idle), row.countFailures())
	}
	all.addLinef("goals: keys within %g times the first row; nodes within %g times where clients route", growthKeys, growthNodes)
	return all
}
