package whatif

import (
	"cmp"
	"slices"
	"strings"
	"sync"
	"time"
)

// Period is the time span that an estimate covers.
type Period string

// The periods for which an estimate can be requested.
const (
	LastHour Period = "hour"  // the last 50 to 60 minutes
	Today    Period = "today" // since midnight UTC
)

const (
	// TopBuckets is the number of buckets that a report lists.
	TopBuckets = 10
	// maxTracked limits the number of buckets whose samples are counted separately. It is larger than
	// TopBuckets, so that a rarely used bucket does not evict a bucket that belongs in the report.
	maxTracked = 32
	// Others is the name under which the samples of all buckets beyond maxTracked are counted together. No
	// real bucket has this name.
	Others = ""

	slotLength = 10 * time.Minute
	slots      = int(time.Hour / slotLength)
	day        = 24 * time.Hour
)

// Ledger accumulates one node's sampled requests by bucket, for the last hour and for today, in bounded
// memory. The zero value is ready to use, and safe for concurrent use.
type Ledger struct {
	mu      sync.Mutex
	buckets []*account
	others  account
	aged    time.Time // start of the 10-minute interval in which the buckets' activity scores were last halved
}

// account holds the sampled requests of one bucket, aggregated by time interval.
type account struct {
	name string
	// score measures how busy the bucket is, for the Space-Saving algorithm (Metwally et al., 2005): a new
	// bucket evicts the bucket with the lowest score and inherits that score.
	score uint64
	hour  [slots]span
	today span
}

// span aggregates the requests that were sampled in one 10-minute interval or one day.
type span struct {
	begins time.Time
	counts Counts
}

// add adds the samples c to s. begins is the start of the time interval that the samples belong to. Samples
// from a later interval replace the contents of s, and samples from an earlier interval are ignored.
func (s *span) add(begins time.Time, c *Counts) {
	if begins.After(s.begins) {
		*s = span{begins: begins}
	}
	if begins.Equal(s.begins) {
		s.counts.Merge(c)
	}
}

// Add adds c, the counts of one sampled request, to a bucket. The argument now is the wall clock time of the
// request.
func (l *Ledger) Add(bucket string, now time.Time, c *Counts) {
	c.Since = now.UTC()
	slot := now.Truncate(slotLength)
	l.mu.Lock()
	defer l.mu.Unlock()
	// the clock jumped backward; without a reset, samples would be ignored until it caught up
	if slot.Before(l.aged.Add(-slotLength)) {
		l.buckets, l.others, l.aged = nil, account{}, slot
	}
	if slot.After(l.aged) {
		for _, a := range l.buckets {
			a.score >>= slot.Sub(l.aged) / slotLength
		}
		l.aged = slot
	}
	a := l.ensureAccount(bucket)
	a.score++
	a.hour[uint64(slot.Unix())/uint64(slotLength.Seconds())%uint64(slots)].add(slot, c)
	a.today.add(now.Truncate(day), c)
}

func (l *Ledger) ensureAccount(bucket string) *account {
	if i := slices.IndexFunc(l.buckets, func(a *account) bool { return a.name == bucket }); i >= 0 {
		return l.buckets[i]
	}
	if len(l.buckets) < maxTracked {
		l.buckets = append(l.buckets, &account{name: strings.Clone(bucket)})
		return l.buckets[len(l.buckets)-1]
	}
	idlest := slices.MinFunc(l.buckets, func(a, b *account) int { return cmp.Compare(a.score, b.score) })
	for i := range idlest.hour {
		l.others.hour[i].add(idlest.hour[i].begins, &idlest.hour[i].counts)
	}
	l.others.today.add(idlest.today.begins, &idlest.today.counts)
	*idlest = account{name: strings.Clone(bucket), score: idlest.score}
	return idlest
}

// Buckets maps bucket names, or [Others], to their aggregated request samples.
type Buckets map[string]*Counts

// Add adds a copy of c to the counts of a bucket.
func (b Buckets) Add(bucket string, c *Counts) {
	if c == nil || c.Since.IsZero() {
		return
	}
	if b[bucket] == nil {
		b[bucket] = new(Counts)
	}
	b[bucket].Merge(c)
}

// Buckets returns a copy of each bucket's aggregated samples for the period p that ends now.
func (l *Ledger) Buckets(p Period, now time.Time) Buckets {
	l.mu.Lock()
	defer l.mu.Unlock()
	all := make(Buckets)
	for _, a := range append(slices.Clip(l.buckets), &l.others) {
		spans, from := a.hour[:], now.Truncate(slotLength).Add(slotLength-time.Hour)
		if p == Today {
			spans, from = []span{a.today}, now.Truncate(day)
		}
		for _, s := range slices.SortedFunc(slices.Values(spans), func(a, b span) int { return a.begins.Compare(b.begins) }) {
			if !s.begins.Before(from) {
				all.Add(a.name, &s.counts)
			}
		}
	}
	return all
}
