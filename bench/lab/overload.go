package lab

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/starling-kv/starling/bench"
)

// Overload is the command that measures a cluster under far more load than it can serve.
type Overload struct {
	Setup

	Nodes            int           `default:"3" help:"Nodes of the cluster."`
	Times            float64       `default:"10" help:"Load, as a multiple of the peak of a closed loop."`
	FloodConnections int           `default:"2000" help:"Connections of the overload."`
	Patience         time.Duration `default:"1ms" help:"Clients give a request up whose connection is busy for longer."`
	Aftermath        time.Duration `default:"5s" help:"Half of the peak, right after the overload."`
}

// Help returns the command's detailed help.
func (*Overload) Help() string {
	return `The peak is that of a closed loop with --connections; normal is half of it in
an open loop. Then ten times the peak is due, in an open loop over so many
connections that the nodes must refuse: clients send each request at most once,
honour no Retry-After, and send the next as soon as it is due. A connection that
waits for an answer cannot send another request: what is due meanwhile is given
up unsent, and counted. OFFERED is all that was due; SENT is what reached the
cluster.

RECOVERED is when, after the overload, the 99th percentile of every later tenth
of a second was no worse than in the worst one of the normal part.

Example:
  starling bench overload --keys 1000000 --overwrites 2 --set durability=async --json overload.json`
}

// Targets under overload.
const (
	overloadGoodput = 0.9 // successful requests, as a fraction of the peak
	overloadP99     = 5.0 // p99 latency, as a multiple of that under normal load
	overloadReturn  = 2.0 // seconds until latency recovers
)

// overloadSlice is the timeline interval, and thus the resolution of the recovery time.
const overloadSlice = 100 * time.Millisecond

// OverloadReport is the JSON report of [Overload].
type OverloadReport struct {
	bench.Machine

	Peak      bench.Phase `json:"peak"`
	Normal    bench.Phase `json:"normal"`
	Overload  bench.Phase `json:"overload"`
	Aftermath bench.Phase `json:"aftermath"`

	Offered   float64  `json:"offered_per_second"`
	Sent      float64  `json:"sent_per_second"`
	Goodput   float64  `json:"goodput_over_peak"`
	OverPeak  float64  `json:"p99_over_peak"`
	OverHalf  float64  `json:"p99_over_normal"`
	Recovered Recovery `json:"recovered"`
	Met       bool     `json:"goals_met"`
}

// Measure runs the experiment.
func (c *Overload) Measure(ctx context.Context, p *Program) (Outcome, error) {
	r := &OverloadReport{Machine: thisMachine()}
	return c.runTrial(ctx, p, c.Nodes, nil, r, func(t *trial) ([]step, func() Table) {
		half := func(cfg *bench.Config) { cfg.Rate, cfg.Slice = r.Peak.Throughput/2, overloadSlice }
		return []step{
			t.preloadKeys,
			t.phaseStep(&r.Peak, "peak", nil),
			t.phaseStep(&r.Normal, "normal", half),
			t.phaseStep(&r.Overload, "overload", func(cfg *bench.Config) {
				cfg.Rate, cfg.Connections, cfg.MaxSendDelay = r.Peak.Throughput*c.Times, c.FloodConnections, c.Patience
			}),
			t.phaseStep(&r.Aftermath, "aftermath", func(cfg *bench.Config) {
				half(cfg)
				cfg.WarmUp, cfg.Duration = 0, c.Aftermath
			}),
		}, func() Table { return t.buildTable(r.Machine, func(t *Table) { c.checkGoals(r, t) }) }
	})
}

func (c *Overload) checkGoals(r *OverloadReport, t *Table) {
	o := r.Overload
	r.Offered = o.Rate
	r.Sent = o.Throughput + float64(o.Counts.Failed())/o.Seconds
	r.Goodput = bench.Ratio(o.Throughput, r.Peak.Throughput)
	r.OverPeak = bench.Ratio(o.Latency.P99, r.Peak.Latency.P99)
	r.OverHalf = bench.Ratio(o.Latency.P99, r.Normal.Latency.P99)
	r.Recovered = findRecovery(&r.Aftermath, &r.Normal)
	r.Met = r.Goodput >= overloadGoodput && r.OverHalf <= overloadP99 && r.Recovered.OK && r.Recovered.Seconds <= overloadReturn
	t.addRow("OFFERED", "SENT", "ACCEPTED", "GOODPUT /PEAK", "P99 OF ACCEPTED ms", "/NORMAL", "/PEAK", "RECOVERED", "GOALS")
	t.addRow(formatCount(r.Offered), formatCount(r.Sent), formatCount(o.Throughput), formatFloat(r.Goodput), formatFloat(o.Latency.P99),
		formatFloat(r.OverHalf), formatFloat(r.OverPeak), r.Recovered, goalStatus(r.Met))
	for _, kind := range slices.Sorted(maps.Keys(o.Counts.Errors)) {
		t.addLinef("overload: %s a second answered: %s", formatCount(float64(o.Counts.Errors[kind])/o.Seconds), kind)
	}
	t.addLinef("overload: %s a second given up unsent, since all %s connections waited for answers",
		formatCount(float64(o.Counts.GivenUp)/o.Seconds), formatCount(c.FloodConnections))
	t.addLinef("goals: goodput of %g of the peak, p99 of accepted within %g times normal, recovered within %g s",
		overloadGoodput, overloadP99, overloadReturn)
}
