package bench

import (
	hdr "github.com/HdrHistogram/hdrhistogram-go"
)

// Result holds the measurements of a run. It covers the requests that were scheduled, or in a closed loop
// sent, after the warm-up.
type Result struct {
	Counts

	Workload    Workload `json:"workload"`
	Keys        int64    `json:"keys"`
	KeySize     int      `json:"key_bytes"`
	ValueSize   int      `json:"value_bytes"`
	Connections int      `json:"connections"`
	Rate        float64  `json:"rate"` // requested rate; 0 for a closed loop
	WarmUp      float64  `json:"warm_up_seconds"`
	Seconds     float64  `json:"seconds"`
	Seed        uint64   `json:"seed"`
	Tokens      bool     `json:"tokens"`

	Done       int64             `json:"done"`
	Throughput float64           `json:"throughput"` // successful requests per second
	Latency    Latency           `json:"latency"`
	ByKind     map[string]ByKind `json:"by_operation"`
	Curve      []Point           `json:"percentiles"`
	Timeline   []Second          `json:"timeline"`
	// Lag is the delay between the scheduled and the actual send time in an open loop, and is included in
	// Latency. Its median shows the inaccuracy of this process's timers, and its tail the waiting for busy
	// connections.
	Lag *Latency `json:"lag,omitempty"`
	CPU *CPU     `json:"cpu,omitempty"` // nil if the server processes are not known

	histogram *hdr.Histogram // latencies of all operations
}

// ByKind holds the results for one kind of operation.
type ByKind struct {
	Done    int64   `json:"done"`
	Latency Latency `json:"latency"`
	Curve   []Point `json:"percentiles"`
}

// CPU holds user and system CPU time, in seconds.
type CPU struct {
	Servers float64 `json:"servers"`
	Client  float64 `json:"client"`
	// Others is the time used by other processes, and by the kernel on behalf of no process. A high value
	// invalidates the measurement.
	Others  float64 `json:"others"`
	Per100k float64 `json:"servers_per_100k"` // server time per 100,000 successful requests
	// Costs holds the servers' operating system counters per successful request.
	Costs Costs `json:"per_request,omitzero"`
}

// buildResult merges the recorders. It must be called after all workers have finished.
func (l *load) result() Result {
	r := Result{
		Workload: l.Workload, Keys: l.Keys, KeySize: l.KeySize, ValueSize: l.ValueSize, Connections: l.Connections,
		Rate: l.Rate, WarmUp: l.WarmUp.Seconds(), Seconds: l.Duration.Seconds(), Seed: l.Seed, Tokens: l.Tokens != nil,
		ByKind: map[string]ByKind{}, Timeline: l.timeline, histogram: newHistogram(),
	}
	lag := newHistogram()
	var kinds [operations]*hdr.Histogram
	for op := range kinds {
		kinds[op] = newHistogram()
		for _, rec := range l.recorders {
			kinds[op].Merge(rec.total[op])
		}
		r.histogram.Merge(kinds[op])
		if n := kinds[op].TotalCount(); n > 0 {
			r.ByKind[Operation(op).String()] = ByKind{n, latencyOf(kinds[op]), curve(kinds[op])}
		}
	}
	for _, rec := range l.recorders {
		r.Counts.add(rec.counts)
		lag.Merge(rec.lag)
	}
	r.Done = r.histogram.TotalCount()
	r.Throughput = float64(r.Done) / r.Seconds
	r.Latency, r.Curve = latencyOf(r.histogram), curve(r.histogram)
	if l.Rate > 0 {
		of := latencyOf(lag)
		r.Lag = &of
	}
	if l.cpu.ok {
		r.CPU = l.cpu.of(r.Done)
	}
	return r
}

func (m *cpuMeter) of(done int64) *CPU {
	s := m.spent
	return &CPU{
		Servers: s.servers.Seconds(), Client: s.self.Seconds(),
		Others:  max(0, (s.all - s.servers - s.self).Seconds()), // can be negative, because the clocks are read at different times
		Per100k: s.servers.Seconds() * 1e5 / max(1, float64(done)), Costs: m.costs.each(max(1, float64(done))),
	}
}
