package lab

import (
	"context"
	"fmt"

	"github.com/starling-kv/starling/bench"
)

// Series holds the rounds of one repeated measurement, and their medians.
type Series struct {
	CPU        float64       `json:"cpu_per_100k"` // CPU seconds of all nodes per 100,000 requests
	Throughput float64       `json:"throughput"`
	P99        float64       `json:"p99_ms"`
	Rounds     []bench.Phase `json:"rounds"`
}

// addRound measures one more round.
func (s *Series) add(ctx context.Context, t *trial, name string, change func(*bench.Config)) error {
	var p bench.Phase
	err := t.phase(&p, fmt.Sprintf("%s, round %d", name, len(s.Rounds)+1), change)(ctx)
	s.Rounds = append(s.Rounds, p)
	return err
}

// medianOf returns the median over all rounds of the value that figure extracts.
func (s *Series) median(figure func(i int, p *bench.Phase) float64) float64 {
	values := make([]float64, len(s.Rounds))
	for i := range s.Rounds {
		values[i] = figure(i, &s.Rounds[i])
	}
	return bench.Median(values)
}

func (s *Series) sumUp() {
	s.CPU = s.median(func(_ int, p *bench.Phase) float64 { return cpuOf(p) })
	s.Throughput = s.median(func(_ int, p *bench.Phase) float64 { return p.Throughput })
	s.P99 = s.median(func(_ int, p *bench.Phase) float64 { return p.Latency.P99 })
}

// cpuRatio returns the median ratio of the CPU time of s to that of o, compared round by round.
func (s *Series) over(o *Series) float64 {
	return s.median(func(i int, p *bench.Phase) float64 { return bench.Over(cpuOf(p), cpuOf(&o.Rounds[i])) })
}

func (s *Series) failed() (n int64) {
	for _, p := range s.Rounds {
		n += p.Counts.Failed() + p.Counts.Missing
	}
	return n
}

func cpuOf(p *bench.Phase) float64 {
	if p.CPU == nil {
		return 0
	}
	return p.CPU.Per100k
}

// RoundsFlag is the --rounds flag of the experiments that compare series.
type InRounds struct {
	Rounds int `default:"5" help:"How often each row is measured, in turn."`
}

// Validate checks the flag after it is parsed.
func (r *InRounds) Validate() error {
	if r.Rounds < 1 {
		return usage("--rounds must be more than 0")
	}
	return nil
}
