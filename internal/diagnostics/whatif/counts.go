package whatif

import (
	"cmp"
	"math"
	"slices"
	"time"
)

// Counts aggregates the sampled requests of one bucket. It holds only totals and histograms, so it does not
// grow with the number of samples. Nodes exchange it as JSON.
type Counts struct {
	Since time.Time `json:"since,omitzero"` // time of the first sample
	// W is the bucket's default write quorum. Each sampled read notes it, so that stale reads can be
	// estimated even if no write was sampled.
	W      int      `json:"w,omitempty"`
	Reads  []Row    `json:"reads,omitempty"`
	Writes []Row    `json:"writes,omitempty"`
	Misses []Misses `json:"misses,omitempty"`
}

// Row aggregates how the sampled requests would have fared with N replicas and a read or write quorum of
// Count.
type Row struct {
	N       int    `json:"n"`
	Count   int    `json:"count"`
	Samples uint32 `json:"samples"`
	// Chosen counts the samples whose request actually ran with N replicas and the quorum Count. For the
	// other samples, the row is hypothetical.
	Chosen uint32    `json:"chosen,omitempty"`
	Failed uint32    `json:"failed,omitempty"`
	Took   Histogram `json:"took,omitempty"`
	// Acked is a histogram of the time from a write's timestamp until Count replicas had acknowledged it. It
	// is empty in rows for reads.
	Acked Histogram `json:"acked,omitempty"`
}

// Misses counts the sampled reads that would have been stale with the settings N, R and W. A read is stale if
// its first R replies lack a write that is already on at least W replicas. Ages is a histogram with one entry
// per stale read: the age of the oldest write that it missed.
type Misses struct {
	N      int           `json:"n"`
	R      int           `json:"r"`
	W      int           `json:"w"`
	Ages   Histogram     `json:"ages"`
	Oldest time.Duration `json:"oldest_ns"`
}

// findRow returns the row for n replicas and a quorum of count, or nil if there is none.
func findRow(rows []Row, n, count int) *Row {
	if i := slices.IndexFunc(rows, func(r Row) bool { return r.N == n && r.Count == count }); i >= 0 {
		return &rows[i]
	}
	return nil
}

// ensureRow is like findRow, but appends an empty row to rows if none matches.
func ensureRow(rows *[]Row, n, count int) *Row {
	if r := findRow(*rows, n, count); r != nil {
		return r
	}
	*rows = append(*rows, Row{N: n, Count: count})
	return &(*rows)[len(*rows)-1]
}

func (c *Counts) findMisses(n, r, w int) *Misses {
	if i := slices.IndexFunc(c.Misses, func(m Misses) bool { return m.N == n && m.R == r && m.W == w }); i >= 0 {
		return &c.Misses[i]
	}
	return nil
}

// Merge adds o to c. Afterwards c shares no memory with o.
func (c *Counts) Merge(o *Counts) {
	if c.Since.IsZero() || !o.Since.IsZero() && o.Since.Before(c.Since) {
		c.Since = o.Since
	}
	c.W = cmp.Or(o.W, c.W)
	mergeRows(&c.Reads, o.Reads)
	mergeRows(&c.Writes, o.Writes)
	for _, m := range o.Misses {
		to := c.findMisses(m.N, m.R, m.W)
		if to == nil {
			c.Misses = append(c.Misses, Misses{N: m.N, R: m.R, W: m.W})
			to = &c.Misses[len(c.Misses)-1]
		}
		to.Ages.merge(m.Ages)
		to.Oldest = max(to.Oldest, m.Oldest)
	}
}

func mergeRows(rows *[]Row, more []Row) {
	for _, r := range more {
		to := ensureRow(rows, r.N, r.Count)
		to.Samples, to.Chosen, to.Failed = to.Samples+r.Samples, to.Chosen+r.Chosen, to.Failed+r.Failed
		to.Took.merge(r.Took)
		to.Acked.merge(r.Acked)
	}
}

// Counts evaluates the read that s has sampled under every alternative setting: each replication factor up to
// the actual one, and each read quorum. For each setting, it computes the read's latency, and whether the
// read would have failed or been stale.
func (s *Survey) Counts() *Counts {
	c := &Counts{W: s.W}
	for n := 1; n <= len(s.Replies); n++ {
		replies := s.repliesAmong(n)
		var took time.Duration
		for r := 1; r <= n; r++ {
			to := ensureRow(&c.Reads, n, r)
			to.Samples++
			if r > len(replies) {
				to.Failed++
				continue
			}
			took = max(took, replies[r-1].Took)
			to.Took.add(took)
			c.addMisses(n, r, findMissedWrites(replies, r, s.At))
		}
	}
	ensureRow(&c.Reads, len(s.Replies), s.R).Chosen++
	return c
}

// addMisses counts one sampled read as stale, separately for each write quorum w. lacking lists the writes
// that the read missed. The read is stale for w if one of those writes was on at least w replicas.
func (c *Counts) addMisses(n, r int, lacking []missedWrite) {
	for w := 1; w <= n; w++ {
		m := Misses{N: n, R: r, W: w}
		for _, l := range lacking {
			if l.holders >= w {
				m.Oldest = max(m.Oldest, l.age)
			}
		}
		if m.Oldest > 0 {
			m.Ages.add(m.Oldest)
			c.Misses = append(c.Misses, m)
		}
	}
}

// Counts computes how the sampled write would have fared with every write quorum, at its own replication
// factor and at each smaller one.
func (w *Write) Counts() *Counts {
	c := new(Counts)
	for n := 1; n <= len(w.Acks); n++ {
		after := w.ackTimesAmong(n)
		for count := 1; count <= n; count++ {
			to := ensureRow(&c.Writes, n, count)
			to.Samples++
			switch {
			case count > len(after):
				to.Failed++
			case !w.Refused:
				to.Took.add(w.Queued + after[count-1])
				to.Acked.add(after[count-1])
			}
		}
	}
	ensureRow(&c.Writes, len(w.Acks), w.W).Chosen++
	return c
}

// countSamples returns the number of sampled requests from which the rows were computed.
func countSamples(rows []Row) (n uint64) {
	for _, r := range rows {
		n += uint64(r.Chosen)
	}
	return n
}

// Histogram is a histogram of durations. The first bin ends at 16 µs, and each further bin ends about a fifth
// later than the previous one. Trailing empty bins are omitted.
type Histogram []uint32

const (
	firstEdge     = 16 * time.Microsecond
	binsPerOctave = 4
	lastBin       = 22 * binsPerOctave // the last histogram bin starts above one minute, the longest request timeout
)

// binStart returns the lower bound of a histogram bin.
func binStart(bin int) time.Duration {
	if bin == 0 {
		return 0
	}
	return time.Duration(float64(firstEdge) * math.Exp2(float64(bin-1)/binsPerOctave))
}

// interpolateBin returns the duration that lies the given fraction of the way through a histogram bin.
func interpolateBin(bin int, fraction float64) time.Duration {
	return binStart(bin) + time.Duration(fraction*float64(binStart(bin+1)-binStart(bin)))
}

func binOf(d time.Duration) int {
	if d < firstEdge {
		return 0
	}
	return min(1+int(binsPerOctave*math.Log2(float64(d)/float64(firstEdge))), lastBin)
}

func (t *Histogram) grow(bins int) {
	if more := bins - len(*t); more > 0 {
		*t = append(*t, make(Histogram, more)...)
	}
}

func (t *Histogram) add(d time.Duration) {
	bin := binOf(d)
	t.grow(bin + 1)
	(*t)[bin]++
}

func (t *Histogram) merge(o Histogram) {
	t.grow(len(o))
	for bin, count := range o {
		(*t)[bin] += count
	}
}

func (t *Histogram) total() (sum float64) {
	for _, count := range *t {
		sum += float64(count)
	}
	return sum
}

// quantile returns the q-quantile, or 0 for an empty histogram.
func (t *Histogram) quantile(q float64) time.Duration {
	left := q * t.total()
	for bin, count := range *t {
		if count > 0 && left <= float64(count) {
			return interpolateBin(bin, left/float64(count))
		}
		left -= float64(count)
	}
	return 0
}

// shareUpTo returns the fraction of durations that are at most d. The histogram must not be empty.
func (t *Histogram) shareUpTo(d time.Duration) float64 {
	var below float64
	for bin, count := range *t {
		from, to := binStart(bin), binStart(bin+1)
		if d <= from {
			break
		}
		below += float64(count) * min(1, float64(d-from)/float64(to-from))
	}
	return below / t.total()
}
