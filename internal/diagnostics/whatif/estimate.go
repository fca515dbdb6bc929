package whatif

import (
	"cmp"
	"maps"
	"math"
	"slices"
	"time"
)

// RemoteRTT is the round-trip time assumed for a distant client. A write keeps replicating while its
// acknowledgement and the next read are in transit, so such a client gets fewer stale reads than a local one.
const RemoteRTT = 10 * time.Millisecond

// Report estimates the staleness, latency and failures that other quorum sizes would give, for one bucket or
// for several together.
type Report struct {
	Traffic

	Since time.Time `json:"since,omitzero"` // time of the first sample
	// ByR and ByW hold the estimates for each read quorum and each write quorum. They are ordered by
	// replication factor, the largest first, and then by quorum size.
	ByR []Option `json:"by_r"`
	ByW []Option `json:"by_w"`
}

// Traffic is the number of requests, extrapolated from the samples.
type Traffic struct {
	Bucket   string `json:"bucket,omitempty"`
	Reads    uint64 `json:"reads"`
	Writes   uint64 `json:"writes"`
	Surveyed uint64 `json:"surveyed"` // number of sampled reads
	Timed    uint64 `json:"timed"`    // number of sampled writes
}

// Option is the estimated outcome of requests with N replicas and a quorum of Count.
type Option struct {
	N       int    `json:"n"`
	Count   int    `json:"count"` // quorum size: r for reads, w for writes
	Now     bool   `json:"now"`   // Now marks the setting in current use: most sampled requests ran with this N and Count.
	Samples uint64 `json:"samples"`
	// Missed is the fraction of reads that would miss an acknowledged write, for a client with no network
	// delay to the node. MissedRemote is the same for a client whose round trip takes [RemoteRTT]. The two
	// fields are nil if no read was sampled.
	//
	// The fraction depends on both r and w, but Count gives only one of them. The estimate takes the other
	// from the sampled requests.
	Missed       *Share  `json:"missed,omitempty"`
	MissedRemote *Share  `json:"missed_10ms_away,omitempty"`
	Oldest       float64 `json:"oldest_seconds,omitempty"` // age of the oldest write that a read would have missed
	P50          float64 `json:"p50_seconds,omitempty"`
	P99          float64 `json:"p99_seconds,omitempty"`
	Failed       Share   `json:"failed"`
}

// Share is an estimated ratio from 0 to 1. Low and High are one-sided 95% confidence bounds.
type Share struct {
	Ratio float64 `json:"ratio"`
	Low   float64 `json:"low"`
	High  float64 `json:"high"`
}

// shareOf returns the ratio events/n with its confidence bounds. The bounds are the score interval of a
// Poisson count with z² = 3, so with no events the upper bound is 3/n.
func shareOf(events, n float64) Share {
	const zz = 3
	middle, spread := events+zz/2.0, math.Sqrt(zz*(events+zz/4.0))
	return Share{Ratio: events / n, Low: max(0, middle-spread) / n, High: min(1, (middle+spread)/n)}
}

// Estimate returns one report for all the buckets together. It estimates each bucket's stale reads from the
// latencies of that bucket's own writes.
func Estimate(all Buckets) Report {
	var sum Counts
	ordered := make([]*Counts, 0, len(all))
	for _, name := range slices.Sorted(maps.Keys(all)) {
		sum.Merge(all[name])
		ordered = append(ordered, all[name])
	}
	return Report{
		Since: sum.Since, Traffic: sum.estimateTraffic(""),
		ByR: buildOptions(sum.Reads, ordered, (*Counts).missedWithR),
		ByW: buildOptions(sum.Writes, ordered, (*Counts).missedWithW),
	}
}

func (c *Counts) estimateTraffic(bucket string) Traffic {
	reads, writes := countSamples(c.Reads), countSamples(c.Writes)
	return Traffic{Bucket: bucket, Reads: reads * SampleInterval, Writes: writes * SampleInterval, Surveyed: reads, Timed: writes}
}

// Busiest returns the traffic of up to [TopBuckets] buckets, busiest first.
func (b Buckets) Busiest() (all []Traffic) {
	for name, c := range b {
		if name != Others {
			all = append(all, c.estimateTraffic(name))
		}
	}
	slices.SortFunc(all, func(a, b Traffic) int {
		return cmp.Or(cmp.Compare(b.Reads+b.Writes, a.Reads+a.Writes), cmp.Compare(a.Bucket, b.Bucket))
	})
	return all[:min(len(all), TopBuckets)]
}

func buildOptions(rows []Row, buckets []*Counts, missedWith func(c *Counts, n, count int) missEstimate) []Option {
	rows = slices.DeleteFunc(rows, func(r Row) bool { return r.Samples == 0 })
	slices.SortFunc(rows, func(a, b Row) int { return cmp.Or(cmp.Compare(b.N, a.N), cmp.Compare(a.Count, b.Count)) })
	all, now := make([]Option, len(rows)), 0
	for i, r := range rows {
		all[i] = Option{
			N: r.N, Count: r.Count, Samples: uint64(r.Samples), Failed: shareOf(float64(r.Failed), float64(r.Samples)),
			P50: r.Took.quantile(0.5).Seconds(), P99: r.Took.quantile(0.99).Seconds(),
		}
		var m missEstimate
		for _, c := range buckets {
			m.add(missedWith(c, r.N, r.Count), 1)
		}
		if m.surveys > 0 {
			all[i].Missed, all[i].MissedRemote = new(shareOf(m.near, m.surveys)), new(shareOf(m.remote, m.surveys))
			all[i].Oldest = m.oldest.Seconds()
		}
		if r.Chosen > rows[now].Chosen {
			now = i
		}
	}
	if len(all) > 0 {
		all[now].Now = true
	}
	return all
}

// missEstimate holds the expected number of sampled reads that would have missed an acknowledged write.
type missEstimate struct {
	surveys      float64 // number of sampled reads to which enough replicas replied
	near, remote float64
	oldest       time.Duration
}

func (m *missEstimate) add(o missEstimate, weight float64) {
	m.surveys, m.near, m.remote = m.surveys+weight*o.surveys, m.near+weight*o.near, m.remote+weight*o.remote
	if weight*o.near > 0 {
		m.oldest = max(m.oldest, o.oldest)
	}
}

// missedWithR estimates the number of stale reads with n replicas and the read quorum r. The result also
// depends on the write quorum, so it is averaged over the quorums of the sampled writes. Without write
// samples, the bucket's default write quorum is used.
func (c *Counts) missedWithR(n, r int) (m missEstimate) {
	timed := countSamples(c.Writes)
	if timed == 0 {
		return c.estimateMisses(n, r, min(c.W, n))
	}
	for _, w := range c.Writes {
		if w.Chosen > 0 {
			m.add(c.estimateMisses(n, r, min(w.Count, n)), float64(w.Chosen)/float64(timed))
		}
	}
	return m
}

// missedWithW estimates the number of stale reads with n replicas and the write quorum w. It averages over
// the read quorums that sampled reads used.
func (c *Counts) missedWithW(n, w int) (m missEstimate) {
	surveyed := countSamples(c.Reads)
	for _, r := range c.Reads {
		if r.Chosen > 0 {
			m.add(c.estimateMisses(n, min(r.Count, n), w), float64(r.Chosen)/float64(surveyed))
		}
	}
	return m
}

// estimateMisses estimates the number of stale reads for the given n, r and w. A read is not stale if the
// write that it missed was still unacknowledged. So each missed write is weighted by the probability that a
// write of its age had been acknowledged.
func (c *Counts) estimateMisses(n, r, w int) (m missEstimate) {
	if reads := findRow(c.Reads, n, r); reads != nil {
		m.surveys = float64(reads.Samples - reads.Failed)
	}
	misses := c.findMisses(n, r, w)
	if misses == nil {
		return m
	}
	var acked Histogram
	if writes := findRow(c.Writes, n, w); writes != nil {
		acked = writes.Acked
	}
	for bin, count := range misses.Ages {
		if count > 0 {
			age := interpolateBin(bin, 0.5)
			m.near += float64(count) * ackedShare(acked, age)
			m.remote += float64(count) * ackedShare(acked, age-RemoteRTT)
		}
	}
	m.oldest = misses.Oldest
	return m
}

// ackedShare returns the fraction of writes that are already acknowledged when they reach the given age.
// Without write samples, it assumes that writes are acknowledged immediately. That overestimates the number
// of stale reads.
//
// Timestamps are rounded down to the millisecond, so a write can be up to 1 ms younger than it seems. The
// result is therefore averaged over that millisecond.
func ackedShare(acked Histogram, age time.Duration) (share float64) {
	const steps = 4
	for i := range steps {
		switch younger := age - time.Duration(2*i+1)*time.Millisecond/(2*steps); {
		case younger <= 0:
		case acked.total() == 0:
			share++
		default:
			share += acked.shareUpTo(younger)
		}
	}
	return share / steps
}
