package whatif

import (
	"cmp"
	"slices"
	"strings"
	"sync"
	"time"
)

// Period is the time that an estimate covers.
type Period string

// The periods.
const (
	LastHour Period = "hour"  // the last 50 to 60 minutes
	Today    Period = "today" // since midnight UTC
)

const (
	// Busiest is the number of buckets that a report lists.
	Busiest = 10
	// kept is the number of buckets with counts of their own. The spare places take the coming and
	// going of idle buckets, which would otherwise displace the tenth busiest.
	kept = 32
	// Others stands for all buckets without counts of their own. No bucket has this name.
	Others = ""

	slotLength = 10 * time.Minute
	slots      = int(time.Hour / slotLength)
	day        = 24 * time.Hour
)

// Ledger keeps one node's counts of the last hour and of today, by bucket, in bounded memory. The
// zero Ledger is ready, and safe for concurrent use.
type Ledger struct {
	mu      sync.Mutex
	buckets []*account
	others  account
	aged    time.Time // the slot in which scores were last halved
}

// account holds the counts of one bucket.
type account struct {
	name string
	// score ranks the buckets by the Space-Saving algorithm (Metwally and others, 2005): a new bucket
	// takes over the place and the score of the idlest.
	score uint64
	hour  [slots]span
	today span
}

// span holds the counts of a slot or of a day.
type span struct {
	begins time.Time
	counts Counts
}

// add adds the counts of the slot or day that begins at the given time. The later one stays.
func (s *span) add(begins time.Time, c *Counts) {
	if begins.After(s.begins) {
		*s = span{begins: begins}
	}
	if begins.Equal(s.begins) {
		s.counts.Merge(c)
	}
}

// Add adds a sample's counts at the time of day now.
func (l *Ledger) Add(bucket string, now time.Time, c *Counts) {
	c.Since = now.UTC()
	slot := now.Truncate(slotLength)
	l.mu.Lock()
	defer l.mu.Unlock()
	if slot.Before(l.aged.Add(-slotLength)) { // the clock was set back: nothing could be added until it had caught up
		l.buckets, l.others, l.aged = nil, account{}, slot
	}
	if slot.After(l.aged) {
		for _, a := range l.buckets {
			a.score >>= slot.Sub(l.aged) / slotLength
		}
		l.aged = slot
	}
	a := l.account(bucket)
	a.score++
	a.hour[uint64(slot.Unix())/uint64(slotLength.Seconds())%uint64(slots)].add(slot, c)
	a.today.add(now.Truncate(day), c)
}

func (l *Ledger) account(bucket string) *account {
	if i := slices.IndexFunc(l.buckets, func(a *account) bool { return a.name == bucket }); i >= 0 {
		return l.buckets[i]
	}
	if len(l.buckets) < kept {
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

// Buckets are counts by the name of their bucket, or under [Others].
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

// Buckets returns a copy of the counts of a period that ends now.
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
