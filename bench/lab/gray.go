package lab

import (
	"context"
	"errors"
	"net"
	"time"

	"github.com/starling-kv/starling/bench"
	"github.com/starling-kv/starling/bench/proxy"
	"github.com/starling-kv/starling/internal/dev/devcluster"
)

// Gray is the command that measures gray failures, in which a node is degraded but not down.
type Gray struct {
	Setup

	Faults []string      `default:"stalled,slow,lossy" enum:"stalled,slow,lossy" help:"Faults to inject: stalled, slow, lossy."`
	Share  float64       `default:"0.5" help:"Load as a fraction of the peak throughput."`
	Rate   float64       `placeholder:"PER-SECOND" help:"Fixed request rate. Replaces --share, and skips measuring the peak."`
	Onset  time.Duration `default:"10s" help:"Time after a fault begins or ends that is reported separately."`
	Slow   float64       `default:"10" help:"Factor by which the slow fault multiplies response times."`
	Drop   float64       `default:"0.05" help:"Fraction of frames that the lossy fault drops."`
}

// Help returns the command's detailed help.
func (*Gray) Help() string {
	return `Starts three nodes with n=3 r=2 w=2; clients use n1 and n2, and n3 gets the
fault. Measures the peak throughput in a closed loop, and then half of it in an
open loop: before, during and after each fault.

stalled stops the process with SIGSTOP. For slow and lossy, a proxy in front of
n3's peer port delays each reply until the call has taken ten times as long, or
drops one frame in twenty in both directions. Gossip and n3's own requests are
not affected. The proxy is always in the path, and its CPU time counts as the
load generator's.

/HEALTHY is relative to the median of all healthy phases: the first one, and the
one after each fault.

DETECTED is the time from the start of the fault until the p99 of every later
quarter second is no worse than the worst one of the healthy phase. RECOVERED is
the same, measured from the end of the fault.

Examples:
  starling bench gray run --keys 1000000 --overwrites 2 --set durability=async --json gray.json
  starling bench gray run --faults slow,lossy --rate 2000`
}

// graySlice is the length of the intervals for which latency is reported. The time that the cluster takes to
// detect a fault is measured in these steps.
const graySlice = 250 * time.Millisecond

// Goals for a cluster with one degraded node. They limit the p99 and p99.9 latencies, as multiples of those
// in a healthy cluster, and the fraction of calls between nodes that are hedged requests or health probes.
const (
	grayP99, grayP999, grayExtra = 1.5, 2.0, 0.05
)

// grayHost is the address at which other nodes reach the faulty node, through the proxy.
const grayHost = "127.0.1.3"

// GrayReport is the JSON report of [Gray].
type GrayReport struct {
	bench.Machine

	Share   float64     `json:"share_of_peak"`
	Peak    bench.Phase `json:"peak"`
	Healthy bench.Phase `json:"healthy"`
	Faults  []GrayFault `json:"faults"`
}

// GrayFault holds the results for one fault.
type GrayFault struct {
	Fault     string   `json:"fault"`
	Detected  Recovery `json:"detected"`
	Recovered Recovery `json:"recovered"`

	Onset  bench.Phase `json:"onset"`
	During bench.Phase `json:"during"`
	Return bench.Phase `json:"return"`
	After  bench.Phase `json:"after"`

	// Latencies during the fault, divided by their median over the periods without a fault.
	ReadsP99   float64 `json:"reads_p99_over_healthy"`
	ReadsP999  float64 `json:"reads_p99_9_over_healthy"`
	WritesP99  float64 `json:"writes_p99_over_healthy"`
	WritesP999 float64 `json:"writes_p99_9_over_healthy"`
	Met        bool    `json:"goals_met"`
}

// Measure runs the experiment.
func (c *Gray) Measure(ctx context.Context, p *Program) (out Outcome, err error) {
	plan := devcluster.Plan{Nodes: 3, PortBase: c.PortBase}
	peer := plan.Node(3).Peer
	front, err := proxy.Listen(ctx, withHost(grayHost, peer), peer, c.Seed)
	if err != nil {
		return out, err
	}
	defer func() { err = errors.Join(err, front.Close()) }()
	r := &GrayReport{Machine: thisMachine(), Share: c.Share, Faults: make([]GrayFault, len(c.Faults))}
	return c.runTrial(ctx, p, 3, c.nodeArgs(p, plan), r, func(t *trial) ([]step, func() Table) {
		t.excludeNode(faultyNode)
		steps := []step{t.preloadKeys}
		if c.Rate == 0 {
			steps = append(steps, t.phaseStep(&r.Peak, "peak", nil))
		}
		load := func(cfg *bench.Config) {
			cfg.Rate, cfg.Slice = c.Rate, graySlice
			if c.Rate == 0 {
				cfg.Rate = r.Peak.Throughput * c.Share
			}
		}
		onset := func(cfg *bench.Config) {
			load(cfg)
			cfg.WarmUp, cfg.Duration = 0, c.Onset
		}
		steps = append(steps, t.phaseStep(&r.Healthy, "healthy", load))
		for i, name := range c.Faults {
			f := &r.Faults[i]
			f.Fault = name
			begin, end := c.faultSteps(name, front, t)
			faulty := inSequence(begin, t.phaseStep(&f.Onset, name+": onset", onset), t.phaseStep(&f.During, name, load))
			steps = append(steps,
				// end the fault even after an error, because a suspended process could not shut down
				func(ctx context.Context) error { return errors.Join(faulty(ctx), end(ctx)) },
				t.phaseStep(&f.Return, name+": return", onset),
				t.phaseStep(&f.After, name+": after", load))
		}
		return steps, func() Table { return t.buildTable(r.Machine, r.checkGoals) }
	})
}

// nodeArgs makes the faulty node advertise the proxy's address. It turns off encryption between nodes,
// because the proxy must parse their frames.
func (c *Gray) nodeArgs(p *Program, plan devcluster.Plan) Args {
	settings := c.nodeSettings()
	settings["plain-peers"] = yes
	serve := p.Serve(plan, settings)
	return func(h devcluster.Workspace, n devcluster.Node) []string {
		if n.Name != faultyNode {
			return serve(h, n)
		}
		n.Gossip = withHost(grayHost, n.Gossip)
		return append(serve(h, n), "--advertise-host="+grayHost)
	}
}

// withHost returns address with its host replaced.
func withHost(host, address string) string {
	_, port, _ := net.SplitHostPort(address) // cannot fail, because the cluster plan generates valid addresses
	return net.JoinHostPort(host, port)
}

// faultSteps returns the steps that begin and end the named fault.
func (c *Gray) faultSteps(name string, front *proxy.Proxy, t *trial) (begin, end step) {
	set := func(f proxy.Fault) step {
		return func(context.Context) error {
			front.Set(f)
			return nil
		}
	}
	switch pid := t.Nodes[2].PID; name {
	case "slow":
		return set(proxy.Fault{Slow: c.Slow}), set(proxy.Fault{})
	case "lossy":
		return set(proxy.Fault{Drop: c.Drop}), set(proxy.Fault{})
	default:
		return func(context.Context) error { return devcluster.Suspend(pid) }, func(context.Context) error { return devcluster.Resume(pid) }
	}
}

func (r *GrayReport) checkGoals(t *Table) {
	// Use the median of all fault-free periods as the baseline. With a single period, one stall in it would
	// make any fault look harmless.
	healthy := Series{Rounds: []bench.Phase{r.Healthy}}
	for i := range r.Faults {
		healthy.Rounds = append(healthy.Rounds, r.Faults[i].After)
	}
	t.addRow("FAULT", "DETECTED", "WORST p99 ms", "READS p99 /HEALTHY", "p99.9", "WRITES p99", "p99.9", "EXTRA", "RECOVERED", "GOALS")
	for i := range r.Faults {
		f := &r.Faults[i]
		f.Detected, f.Recovered = findRecovery(&f.Onset, &r.Healthy), findRecovery(&f.Return, &r.Healthy)
		f.checkGoals(healthy)
		t.addRow(f.Fault, f.Detected, formatFloat(f.Detected.WorstMS), formatFloat(f.ReadsP99), formatFloat(f.ReadsP999),
			formatFloat(f.WritesP99), formatFloat(f.WritesP999), formatFloat(100*f.During.Extra)+"%", f.Recovered, goalStatus(f.Met))
	}
	t.addLinef("goals: p99 within %g times and p99.9 within %g times of healthy after detection, extra calls within %g%%, no failures",
		grayP99, grayP999, 100*grayExtra)
}

func (f *GrayFault) checkGoals(healthy Series) {
	over := func(of func(p *bench.Phase) float64) float64 {
		return bench.Ratio(of(&f.During), healthy.medianOf(func(_ int, p *bench.Phase) float64 { return of(p) }))
	}
	f.ReadsP99 = over(func(p *bench.Phase) float64 { return p.Reads.P99 })
	f.ReadsP999 = over(func(p *bench.Phase) float64 { return p.Reads.P999 })
	f.WritesP99 = over(func(p *bench.Phase) float64 { return p.Writes.P99 })
	f.WritesP999 = over(func(p *bench.Phase) float64 { return p.Writes.P999 })
	f.Met = max(f.ReadsP99, f.WritesP99) <= grayP99 && max(f.ReadsP999, f.WritesP999) <= grayP999 &&
		f.During.Extra <= grayExtra && f.During.Counts.Failed()+f.During.Counts.Unsent == 0
}
