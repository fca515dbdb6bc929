package bench

import "time"

// Phase summarizes one run within a longer experiment, such as the time during a fault.
type Phase struct {
	Name       string  `json:"name"`
	Seconds    float64 `json:"seconds"`
	Rate       float64 `json:"rate"` // requested rate; 0 if requests were sent back to back (a closed loop)
	Throughput float64 `json:"throughput"`
	Latency    Latency `json:"latency"`
	Reads      Latency `json:"reads"`
	Writes     Latency `json:"writes"`
	Counts     Counts  `json:"counts"`
	CPU        *CPU    `json:"cpu,omitempty"`
	// PeerCalls is the number of calls from the coordinating nodes to other nodes per successful request.
	PeerCalls float64 `json:"peer_calls_per_request,omitempty"`
	// Extra is the fraction of calls between nodes that were hedged requests (sent because another replica
	// was late) or probes of whether a slow node has recovered.
	Extra float64 `json:"extra_calls,omitempty"`
	// AfterEnd holds the requests that [Config.CutOff] has left out of the figures above.
	AfterEnd Summary `json:"after_end,omitzero"`

	Began    time.Time  `json:"-"` // end of the warm-up
	Timeline []Interval `json:"-"`
}

// The node metrics that [CountCalls] reads.
const (
	metricCalls    = "starling_transport_calls_total"
	metricForwards = "starling_coordinator_forwards_total"
	metricHedges   = "starling_coordinator_hedges_total"
	metricRescues  = "starling_coordinator_rescues_total"
	metricProbes   = "starling_coordinator_probes_total"
)

// NewPhase summarizes a run. The argument grown holds the increase of the nodes' Prometheus counters during
// the run and its warm-up.
func NewPhase(name string, r *Result, grown Metrics) Phase {
	p := Phase{
		Name: name, Seconds: r.Seconds, Rate: r.Rate, Throughput: r.Throughput, Latency: r.Latency,
		Reads: r.ByKind[Read.String()].Latency, Writes: r.ByKind[Update.String()].Latency, Counts: r.Counts, CPU: r.CPU, Timeline: r.Timeline,
		AfterEnd: r.AfterEnd, Began: r.Began,
	}
	if calls := grown.Sum(metricCalls); calls > 0 {
		p.PeerCalls = calls / max(1, float64(r.Done)) * r.Seconds / (r.Seconds + r.WarmUp)
		p.Extra = CountCalls(grown).Extra
	}
	return p
}

// Calls counts the calls between the nodes of a Starling cluster.
type Calls struct {
	Total    float64 `json:"total"`
	Forwards float64 `json:"forwards"` // writes that a node passed on to a replica
	Hedges   float64 `json:"hedges"`   // calls that were made because another one was later than usual
	Rescues  float64 `json:"rescues"`  // calls that were made because another one got no response for a long time
	Probes   float64 `json:"probes"`   // calls that tested whether a slow node had recovered
	Extra    float64 `json:"extra"`    // hedges, rescues and probes as a fraction of all calls
}

// CountCalls reads the calls from the increase of the nodes' Prometheus counters.
func CountCalls(grown Metrics) Calls {
	c := Calls{
		Total: grown.Sum(metricCalls), Forwards: grown.Sum(metricForwards),
		Hedges: grown.Sum(metricHedges), Rescues: grown.Sum(metricRescues), Probes: grown.Sum(metricProbes),
	}
	c.Extra = Ratio(c.Hedges+c.Rescues+c.Probes, c.Total)
	return c
}

// WorstP99 returns the highest p99 latency of any interval of a timeline. For a healthy run, this shows how
// high the p99 gets by chance alone.
func WorstP99(timeline []Interval) (worst float64) {
	for _, s := range timeline {
		worst = max(worst, s.Latency.P99)
	}
	return worst
}

// RecoveryTime returns the end of the last bad interval of a timeline, or 0 if there is none. An interval is
// bad if it has failures, no requests, or a 99th percentile above bound milliseconds. ok is false if the
// timeline is empty or ends with a bad interval.
func RecoveryTime(timeline []Interval, bound float64) (at float64, ok bool) {
	ok = len(timeline) > 0
	for i, s := range timeline {
		if s.Failed > 0 || s.Done == 0 || s.Latency.P99 > bound {
			at, ok = s.At, i < len(timeline)-1
		}
	}
	return at, ok
}

// Ratio returns a divided by b, or 0 if b is 0.
func Ratio(a, b float64) float64 {
	if b == 0 {
		return 0
	}
	return a / b
}
