package whatif

import (
	"encoding/json"
	"fmt"
	"math"
	"slices"
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

const ms = time.Millisecond

var noon = time.Date(2026, 3, 1, 12, 0, 0, 0, time.UTC)

// overwrite replaces all siblings of r with a new one. The new sibling's timestamp is noon minus age.
func overwrite(r kv.Record, kind kv.Kind, age time.Duration) kv.Record {
	s := kv.Sibling{Kind: kind, Stamp: kv.Instant(noon.Add(-age).UnixMilli())}
	r, _ = r.Put(s, r.Clock, 1, func() vclock.Actor { return 7 }, time.Time{})
	return r
}

var old = overwrite(kv.Record{}, kv.KindValue, time.Hour)

func freshRecord(age time.Duration) kv.Record { return overwrite(old, kv.KindValue, age) }

// newSurvey returns a sampled read with r=1, made at noon. The replicas reply in preference order, after 1, 2
// and 3 ms.
func newSurvey(w int, records ...kv.Record) *Survey {
	s := &Survey{At: noon, R: 1, W: w}
	for i, r := range records {
		s.Replies = append(s.Replies, Reply{Position: i, Took: time.Duration(i+1) * ms, Records: []kv.Record{r}})
	}
	return s
}

func newWrite(w int, after ...time.Duration) *Write {
	out := &Write{W: w}
	for _, d := range after {
		out.Acks = append(out.Acks, Ack{After: d})
	}
	return out
}

type sample interface{ Counts() *Counts }

func estimateFrom(samples ...sample) Report {
	var l Ledger
	for _, s := range samples {
		l.Add("b", noon, s.Counts())
	}
	return Estimate(l.Buckets(LastHour, noon))
}

func findOption(t *testing.T, all []Option, n, count int) Option {
	t.Helper()
	i := slices.IndexFunc(all, func(o Option) bool { return o.N == n && o.Count == count })
	if i < 0 {
		t.Fatalf("no option with n=%d and quorum %d in %+v", n, count, all)
	}
	return all[i]
}

func assertNear(t *testing.T, what string, got, want, tolerance float64) {
	t.Helper()
	if !(math.Abs(got-want) <= tolerance) {
		t.Errorf("%s: got %g, want %g", what, got, want)
	}
}

func TestOneSurveyCoversEachR(t *testing.T) {
	s := newSurvey(1, old, old, freshRecord(time.Second))
	got := estimateFrom(s)
	for r, want := range map[int]float64{1: 1, 2: 1, 3: 0} {
		o := findOption(t, got.ByR, 3, r)
		assertNear(t, fmt.Sprintf("missed with r=%d", r), o.Missed.Ratio, want, 0)
		assertNear(t, "oldest", o.Oldest, want, 0)
		assertNear(t, "p50", o.P50, float64(r)/1000, float64(r)/5000)
		if o.Now != (r == 1) {
			t.Errorf("r=%d: now is %v", r, o.Now)
		}
	}
	s.Replies[0].Failed = true // the read falls back to the next replica
	got = estimateFrom(s)
	for r, want := range map[int]float64{1: 0, 2: 0, 3: 1} {
		assertNear(t, fmt.Sprintf("failed with r=%d", r), findOption(t, got.ByR, 3, r).Failed.Ratio, want, 0)
	}
	assertNear(t, "missed with r=2", findOption(t, got.ByR, 3, 2).Missed.Ratio, 0, 0)
}

func TestWriteCountsIfWOwnersHoldIt(t *testing.T) {
	for _, c := range []struct {
		third   kv.Record
		w       int
		missed  float64
		missedW [3]float64
	}{
		{old, 1, 1, [3]float64{1, 0, 0}},
		{old, 2, 0, [3]float64{1, 0, 0}},
		{freshRecord(time.Second), 2, 1, [3]float64{1, 1, 0}},
	} {
		// The bucket's default is w=3, but the sampled write uses another w.
		got := estimateFrom(newSurvey(3, old, freshRecord(time.Second), c.third), newWrite(c.w, ms, ms, ms))
		assertNear(t, fmt.Sprintf("w=%d", c.w), findOption(t, got.ByR, 3, 1).Missed.Ratio, c.missed, 0)
		for i, want := range c.missedW {
			assertNear(t, fmt.Sprintf("with w=%d instead", i+1), findOption(t, got.ByW, 3, i+1).Missed.Ratio, want, 0)
		}
	}
}

func TestMissIsWeighedByAge(t *testing.T) {
	writes := []sample{
		newWrite(1, 5*ms, 99*ms, 99*ms), newWrite(1, 20*ms, 99*ms, 99*ms), newWrite(1, 40*ms, 99*ms, 99*ms), newWrite(1, 80*ms, 99*ms, 99*ms),
	}
	for age, want := range map[time.Duration][2]float64{2 * ms: {0, 0}, 10 * ms: {0.25, 0}, 26 * ms: {0.5, 0.25}, time.Second: {1, 1}} {
		o := findOption(t, estimateFrom(slices.Concat(writes, []sample{newSurvey(1, old, freshRecord(age), old)})...).ByR, 3, 1)
		assertNear(t, fmt.Sprint(age), o.Missed.Ratio, want[0], 0.02)
		assertNear(t, fmt.Sprint(age, ", remote client"), o.MissedRemote.Ratio, want[1], 0.02)
	}
}

func TestReplacedWriteIsMissed(t *testing.T) {
	before := freshRecord(90 * ms)
	after := overwrite(overwrite(overwrite(before, kv.KindValue, 60*ms), kv.KindValue, 30*ms), kv.KindValue, 0)
	o := findOption(t, estimateFrom(newSurvey(1, before, after, after), newWrite(1, 5*ms, 5*ms, 5*ms)).ByR, 3, 1)
	assertNear(t, "missed", o.Missed.Ratio, 1, 0)
	assertNear(t, "oldest", o.Oldest, 0.06, 0.001)
}

func TestReapedDeleteIsNotMissed(t *testing.T) {
	deleted := overwrite(old, kv.KindTombstone, time.Minute)
	assertNear(t, "tombstone collected on the first replica",
		findOption(t, estimateFrom(newSurvey(1, kv.Record{}, deleted, deleted)).ByR, 3, 1).Missed.Ratio, 0, 0)
	assertNear(t, "delete missing on the first replica",
		findOption(t, estimateFrom(newSurvey(1, old, deleted, deleted)).ByR, 3, 1).Missed.Ratio, 1, 0)
}

func TestNoneOfNMeansUnderThreeInN(t *testing.T) {
	surveys := slices.Repeat([]sample{newSurvey(1, old, old, old)}, 1000)
	o := findOption(t, estimateFrom(surveys...).ByR, 3, 1)
	if want := (Share{High: 0.003}); *o.Missed != want || o.Failed != want {
		t.Errorf("got %+v and %+v, want %+v", *o.Missed, o.Failed, want)
	}
	some := shareOf(100, 1000)
	assertNear(t, "low", some.Low, 0.084, 0.001)
	assertNear(t, "high", some.High, 0.119, 0.001)
}

func TestSmallerNUsesFirstReplicas(t *testing.T) {
	s := newSurvey(1, old, old, freshRecord(time.Second))
	// Reverse the preference order: the fastest reply now comes from the last replica, and the slowest from
	// the first.
	s.Replies[0].Position, s.Replies[2].Position = 2, 0
	got := estimateFrom(s, newWrite(1, 8*ms, 4*ms, ms))
	assertNear(t, "missed with n=2", findOption(t, got.ByR, 2, 1).Missed.Ratio, 1, 0)
	assertNear(t, "missed with n=1", findOption(t, got.ByR, 1, 1).Missed.Ratio, 0, 0)
	assertNear(t, "read with n=1", findOption(t, got.ByR, 1, 1).P50, 0.003, 0.0006)
	assertNear(t, "write with n=2", findOption(t, got.ByW, 2, 1).P50, 0.004, 0.0008)
	if len(got.ByR) != 6 || len(got.ByW) != 6 || got.ByR[0].N != 3 {
		t.Errorf("want the options of n=3, 2 and 1: %+v", got)
	}
}

func TestBucketsAreWeighedByTheirOwnWrites(t *testing.T) {
	var l Ledger
	l.Add("careful", noon, newSurvey(2, old, freshRecord(time.Second), old).Counts())
	l.Add("hasty", noon, newWrite(1, ms, ms, ms).Counts())
	assertNear(t, "missed", findOption(t, Estimate(l.Buckets(LastHour, noon)).ByR, 3, 1).Missed.Ratio, 0, 0)
}

func TestCountsOfNodesAddUp(t *testing.T) {
	samples := []sample{
		newSurvey(2, old, freshRecord(20*ms), old), newSurvey(2, old, old, old),
		newWrite(1, 5*ms, ms, ms), newWrite(1, 50*ms, 60*ms, 70*ms),
	}
	all := make(Buckets)
	for _, s := range samples {
		var l Ledger
		l.Add("b", noon, s.Counts())
		var sent Buckets
		if text, err := json.Marshal(l.Buckets(LastHour, noon)); err != nil || json.Unmarshal(text, &sent) != nil {
			t.Fatalf("%v: %s", err, text)
		}
		all.Add("b", sent["b"])
	}
	assertNear(t, "missed", findOption(t, Estimate(all).ByR, 3, 1).Missed.Ratio, 0.25, 0)
}

func TestPeriods(t *testing.T) {
	var l Ledger
	for at := -13 * time.Hour; at <= 0; at += time.Minute {
		l.Add("b", noon.Add(at), newSurvey(1, old).Counts())
	}
	for _, c := range []struct {
		period Period
		after  time.Duration
		want   uint64
	}{{LastHour, 0, 51}, {Today, 0, 12*60 + 1}, {LastHour, 30 * time.Minute, 21}, {LastHour, time.Hour, 0}, {Today, 12 * time.Hour, 0}} {
		if got := Estimate(l.Buckets(c.period, noon.Add(c.after))); got.Surveyed != c.want || got.Reads != c.want*SampleInterval {
			t.Errorf("%+v: got %+v", c, got.Traffic)
		}
	}
	back := noon.Add(-48 * time.Hour)
	l.Add("b", back, newSurvey(1, old).Counts())
	if got := Estimate(l.Buckets(LastHour, back)); got.Surveyed != 1 {
		t.Errorf("after the clock jumped backward: %+v", got.Traffic)
	}
}

func TestBusiestBucketsStayAmongManyIdleOnes(t *testing.T) {
	var l Ledger
	const rounds = 500
	for i := range maxTracked { // fill the ledger's maxTracked slots with other buckets before the busy ones appear
		l.Add(fmt.Sprint("early", i), noon, newSurvey(1, old).Counts())
	}
	for round := range rounds {
		for i := range 10 {
			l.Add(fmt.Sprint("idle", round, "-", i), noon, newSurvey(1, old).Counts())
			l.Add(fmt.Sprint("busy", i), noon, newSurvey(1, old).Counts())
		}
	}
	all := l.Buckets(Today, noon)
	if got := Estimate(all).Surveyed; len(all) > maxTracked+1 || got != maxTracked+20*rounds {
		t.Errorf("%d buckets with %d surveys", len(all), got)
	}
	busiest := all.Busiest()
	if len(busiest) != TopBuckets {
		t.Fatalf("%+v", busiest)
	}
	for i, b := range busiest {
		if b.Bucket != fmt.Sprint("busy", i) || b.Surveyed != rounds {
			t.Errorf("rank %d: %+v", i, b)
		}
	}
}

func TestSamplerIsNotPeriodic(t *testing.T) {
	var s Sampler
	var due [4]int
	for i := range 1000 * SampleInterval {
		if s.ShouldSample() {
			due[i%len(due)]++
		}
	}
	if due[0]+due[1]+due[2]+due[3] != 1000 || slices.Min(due[:]) < 200 {
		t.Errorf("samples by position in a cycle of four requests: %v", due)
	}
}

func TestHistogram(t *testing.T) {
	var times Histogram
	for i := range 1000 {
		times.add(time.Duration(i+1) * ms)
	}
	assertNear(t, "p50", times.quantile(0.5).Seconds(), 0.5, 0.01)
	assertNear(t, "p99", times.quantile(0.99).Seconds(), 0.99, 0.06)
	assertNear(t, "within 100 ms", times.shareUpTo(100*ms), 0.1, 0.005)
	if times.add(1000 * time.Hour); len(times) != lastBin+1 {
		t.Errorf("%d bins", len(times))
	}
}
