package api

import (
	"encoding/json"
	"fmt"
	"slices"
	"strconv"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"
	"github.com/valyala/fasthttp"
)

// Latencies counts requests by how long they took: the first count is of those below 128 µs, each
// further one of those below twice as much, the last one of all others.
type Latencies [latencyBuckets + 1]uint32

const latencyBuckets = 20

// Load is what clients have asked of the node by HTTP since its start.
type Load struct {
	Reads, Writes Latencies
	Refused       uint32 // requests on keys that failed for a reason on the side of the cluster
}

var knownHistoryParams = append(slices.Clip(knownSelfParams), Param[selfParams]{
	Name: adminParamAfter, Set: func(p *selfParams, v string) (err error) {
		if p.after, err = strconv.ParseInt(v, 10, 64); err != nil {
			return fmt.Errorf("%q: use the time of the last sample that is known", v)
		}
		return nil
	},
})

// history answers with the last hour of all nodes.
func (s *AdminService) history(x *Exchange) error {
	p, err := Query(x.Query, knownHistoryParams)
	if err != nil {
		return err
	}
	own := s.Overview.History(p.after)
	if p.self {
		x.RespondJSON(fasthttp.StatusOK, own)
		return nil
	}
	all := map[string]any{s.Inspector.Cluster().Node: own}
	ctx, cancel := x.WithTimeout(inspectTimeout)
	defer cancel()
	for name, told := range s.Overview.Ask(ctx, "/history?self=true&after="+strconv.FormatInt(p.after, 10)) {
		if told.Silent == "" && json.Valid(told.Answer) {
			all[name] = told.Answer
		}
	}
	x.RespondJSON(fasthttp.StatusOK, map[string]any{"nodes": all})
	return nil
}

func read(m prometheus.Metric) *dto.Metric {
	var out dto.Metric
	_ = m.Write(&out) // fails for metrics alone that were never valid
	return &out
}

// add adds the counts of a histogram, whose buckets each hold those before them.
func (l *Latencies) add(h *dto.Histogram) {
	below := uint64(0)
	for i, b := range h.GetBucket() {
		l[i] += uint32(b.GetCumulativeCount() - below)
		below = b.GetCumulativeCount()
	}
	l[latencyBuckets] += uint32(h.GetSampleCount() - below)
}

// Since returns what was counted since an earlier moment, without the zeros at the end.
func (l *Latencies) Since(before Latencies) []uint32 {
	out := make([]uint32, 0, len(l))
	used := 0
	for i := range l {
		out = append(out, l[i]-before[i])
		if out[i] != 0 {
			used = i + 1
		}
	}
	return out[:used]
}
