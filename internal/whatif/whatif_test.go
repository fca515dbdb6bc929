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

// overwrite returns r after a write that replaces all siblings and is timestamped age before noon.
func written(r kv.Record, kind kv.Kind, age time.Duration) kv.Record {
	s := kv.Sibling{Kind: kind, Stamp: kv.Instant(noon.Add(-age).UnixMilli())}
	r, _ = r.Put(s, r.Clock, 1, func() vclock.Actor { return 7 }, time.Time{})
	return r
}

var old = written(kv.Record{}, kv.KindValue, time.Hour)

func fresh(age time.Duration) kv.Record { return written(old, kv.KindValue, age) }

// newSurvey returns a survey with r=1 at noon. The replicas reply in preference order, after 1, 2 and 3 ms.
func survey(w int, records ...kv.Record) *Survey {
	s := &Survey{At: noon, R: 1, W: w}
	for i, r := range records {
		s.Answers = append(s.Answers, Answer{Place: i, Took: time.Duration(i+1) * ms, Records: []kv.Record{r}})
	}
	return s
}

func write(w int, after ...time.Duration) *Write {
	out := &Write{W: w}
	for _, d := range after {
		out.Acks = append(out.Acks, Ack{After: d})
	}
	return out
}

type sample interface{ Counts() *Counts }

func estimate(samples ...sample) Report {
	var l Ledger
	for _, s := range samples {
		l.Add("b", noon, s.Counts())
	}
	return Estimate(l.Buckets(LastHour, noon))
}

func option(t *testing.T, all []Option, n, count int) Option {
	t.Helper()
	i := slices.IndexFunc(all, func(o Option) bool { return o.N == n && o.Count == count })
	if i < 0 {
		t.Fatalf("no option with n=%d and %d answers in %+v", n, count, all)
	}
	return all[i]
}

func about(t *testing.T, what string, got, want, tolerance float64) {
	t.Helper()
	if !(math.Abs(got-want) <= tolerance) {
		t.Errorf("%s: got %g, want %g", what, got, want)
	}
}

func TestOneSurveyAnswersForEachR(t *testing.T) {
	s := survey(1, old, old, fresh(time.Second))
	got := estimate(s)
	for r, want := range map[int]float64{1: 1, 2: 1, 3: 0} {
		o := option(t, got.ByR, 3, r)
		about(t, fmt.Sprintf("missed with r=%d", r), o.Missed.Ratio, want, 0)
		about(t, "oldest", o.Oldest, want, 0)
		about(t, "p50", o.P50, float64(r)/1000, float64(r)/5000)
		if o.Now != (r == 1) {
			t.Errorf("r=%d: now is %v", r, o.Now)
		}
	}
	s.Answers[0].Failed = true // the read falls back to the next replica
	got = estimate(s)
	for r, want := range map[int]float64{1: 0, 2: 0, 3: 1} {
		about(t, fmt.Sprintf("failed with r=%d", r), option(t, got.ByR, 3, r).Failed.Ratio, want, 0)
	}
	about(t, "missed with r=2", option(t, got.ByR, 3, 2).Missed.Ratio, 0, 0)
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
		{fresh(time.Second), 2, 1, [3]float64{1, 1, 0}},
	} {
		// The bucket's default is w=3, but the sampled write uses another w.
		got := estimate(survey(3, old, fresh(time.Second), c.third), write(c.w, ms, ms, ms))
		about(t, fmt.Sprintf("w=%d", c.w), option(t, got.ByR, 3, 1).Missed.Ratio, c.missed, 0)
		for i, want := range c.missedW {
			about(t, fmt.Sprintf("with w=%d instead", i+1), option(t, got.ByW, 3, i+1).Missed.Ratio, want, 0)
		}
	}
}

func TestMissIsWeighedByAge(t *testing.T) {
	writes := []sample{
		write(1, 5*ms, 99*ms, 99*ms), write(1, 20*ms, 99*ms, 99*ms), write(1, 40*ms, 99*ms, 99*ms), write(1, 80*ms, 99*ms, 99*ms),
	}
	for age, want := range map[time.Duration][2]float64{2 * ms: {0, 0}, 10 * ms: {0.25, 0}, 26 * ms: {0.5, 0.25}, time.Second: {1, 1}} {
		o := option(t, estimate(slices.Concat(writes, []sample{survey(1, old, fresh(age), old)})...).ByR, 3, 1)
		about(t, fmt.Sprint(age), o.Missed.Ratio, want[0], 0.02)
		about(t, fmt.Sprint(age, ", away"), o.MissedAway.Ratio, want[1], 0.02)
	}
}

func TestReplacedWriteIsMissed(t *testing.T) {
	before := fresh(90 * ms)
	after := written(written(written(before, kv.KindValue, 60*ms), kv.KindValue, 30*ms), kv.KindValue, 0)
	o := option(t, estimate(survey(1, before, after, after), write(1, 5*ms, 5*ms, 5*ms)).ByR, 3, 1)
	about(t, "missed", o.Missed.Ratio, 1, 0)
	about(t, "oldest", o.Oldest, 0.06, 0.001)
}

func TestReapedDeleteIsNotMissed(t *testing.T) {
	deleted := written(old, kv.KindTombstone, time.Minute)
	about(t, "reaped here", option(t, estimate(survey(1, kv.Record{}, deleted, deleted)).ByR, 3, 1).Missed.Ratio, 0, 0)
	about(t, "not deleted here", option(t, estimate(survey(1, old, deleted, deleted)).ByR, 3, 1).Missed.Ratio, 1, 0)
}

func TestNoneOfNMeansUnderThreeInN(t *testing.T) {
	surveys := slices.Repeat([]sample{survey(1, old, old, old)}, 1000)
	o := option(t, estimate(surveys...).ByR, 3, 1)
	if want := (Share{High: 0.003}); *o.Missed != want || o.Failed != want {
		t.Errorf("got %+v and %+v, want %+v", *o.Missed, o.Failed, want)
	}
	some := shareOf(100, 1000)
	about(t, "low", some.Low, 0.084, 0.001)
	about(t, "high", some.High, 0.119, 0.001)
}

func TestSmallerNGoesByItsFirstOwners(t *testing.T) {
	s := survey(1, old, old, fresh(time.Second))
	s.Answers[0].Place, s.Answers[2].Place = 2, 0 // this node is the third replica, and the first replica is slow
	got := estimate(s, write(1, 8*ms, 4*ms, ms))
	about(t, "missed with n=2", option(t, got.ByR, 2, 1).Missed.Ratio, 1, 0)
	about(t, "missed with n=1", option(t, got.ByR, 1, 1).Missed.Ratio, 0, 0)
	about(t, "read with n=1", option(t, got.ByR, 1, 1).P50, 0.003, 0.0006)
	about(t, "write with n=2", option(t, got.ByW, 2, 1).P50, 0.004, 0.0008)
	if len(got.ByR) != 6 || len(got.ByW) != 6 || got.ByR[0].N != 3 {
		t.Errorf("want the options of n=3, 2 and 1: %+v", got)
	}
}

func TestBucketsAreWeighedByTheirOwnWrites(t *testing.T) {
	var l Ledger
	l.Add("careful", noon, survey(2, old, fresh(time.Second), old).Counts())
	l.Add("hasty", noon, write(1, ms, ms, ms).Counts())
	about(t, "missed", option(t, Estimate(l.Buckets(LastHour, noon)).ByR, 3, 1).Missed.Ratio, 0, 0)
}

func TestCountsOfNodesAddUp(t *testing.T) {
	samples := []sample{survey(2, old, fresh(20*ms), old), survey(2, old, old, old), write(1, 5*ms, ms, ms), write(1, 50*ms, 60*ms, 70*ms)}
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
	about(t, "missed", option(t, Estimate(all).ByR, 3, 1).Missed.Ratio, 0.25, 0)
}

func TestPeriods(t *testing.T) {
	var l Ledger
	for at := -13 * time.Hour; at <= 0; at += time.Minute {
		l.Add("b", noon.Add(at), survey(1, old).Counts())
	}
	for _, c := range []struct {
		period Period
		after  time.Duration
		want   uint64
	}{{LastHour, 0, 51}, {Today, 0, 12*60 + 1}, {LastHour, 30 * time.Minute, 21}, {LastHour, time.Hour, 0}, {Today, 12 * time.Hour, 0}} {
		if got := Estimate(l.Buckets(c.period, noon.Add(c.after))); got.Surveyed != c.want || got.Reads != c.want*Every {
			t.Errorf("%+v: got %+v", c, got.Traffic)
		}
	}
	back := noon.Add(-48 * time.Hour)
	l.Add("b", back, survey(1, old).Counts())
	if got := Estimate(l.Buckets(LastHour, back)); got.Surveyed != 1 {
		t.Errorf("after the clock was set back: %+v", got.Traffic)
	}
}

func TestBusiestBucketsStayAmongManyIdleOnes(t *testing.T) {
	var l Ledger
	const rounds = 500
	for i := range kept { // fill the ledger before the busy buckets appear
		l.Add(fmt.Sprint("early", i), noon, survey(1, old).Counts())
	}
	for round := range rounds {
		for i := range 10 {
			l.Add(fmt.Sprint("idle", round, "-", i), noon, survey(1, old).Counts())
			l.Add(fmt.Sprint("busy", i), noon, survey(1, old).Counts())
		}
	}
	all := l.Buckets(Today, noon)
	if got := Estimate(all).Surveyed; len(all) > kept+1 || got != kept+20*rounds {
		t.Errorf("%d buckets with %d surveys", len(all), got)
	}
	busiest := all.Busiest()
	if len(busiest) != Busiest {
		t.Fatalf("%+v", busiest)
	}
	for i, b := range busiest {
		if b.Bucket != fmt.Sprint("busy", i) || b.Surveyed != rounds {
			t.Errorf("place %d: %+v", i, b)
		}
	}
}

func TestSamplerHasNoRhythm(t *testing.T) {
	var s Sampler
	var due [4]int
	for i := range 1000 * Every {
		if s.Due() {
			due[i%len(due)]++
		}
	}
	if due[0]+due[1]+due[2]+due[3] != 1000 || slices.Min(due[:]) < 200 {
		t.Errorf("samples by the place in a cycle of four requests: %v", due)
	}
}

func TestTimes(t *testing.T) {
	var times Times
	for i := range 1000 {
		times.add(time.Duration(i+1) * ms)
	}
	about(t, "p50", times.quantile(0.5).Seconds(), 0.5, 0.01)
	about(t, "p99", times.quantile(0.99).Seconds(), 0.99, 0.06)
	about(t, "within 100 ms", times.within(100*ms), 0.1, 0.005)
	if times.add(1000 * time.Hour); len(times) != lastBin+1 {
		t.Errorf("%d bins", len(times))
	}
}
