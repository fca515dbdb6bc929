package bench

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

// fakeSystem returns a system whose requests take the given time, or twice as long in its variant with synced
// writes.
func fakeSystem(name string, latency time.Duration, events *[]string) System {
	return System{
		Name: name, Version: "1", Setting: "fake", Tokens: name == Starling,
		Variants: []Variant{{Name: VariantName(name, false)}, {Name: VariantName(name, true), Sync: true, WritesOnly: true}},
		Start: func(_ context.Context, store string) (Instance, error) {
			*events = append(*events, "start "+name+" "+store)
			return &fakeInstance{name, newFakeStore(latency), latency, events}, nil
		},
	}
}

type fakeInstance struct {
	name    string
	store   *fakeStore
	latency time.Duration
	events  *[]string
}

func (i *fakeInstance) Dial(v Variant, preload bool) Dial {
	latency := i.latency
	switch {
	case preload:
		latency = 0
		*i.events = append(*i.events, "fill "+i.name)
	case v.Sync:
		latency *= 2
	}
	i.store.latency = func() time.Duration { return latency }
	return i.store.dial
}

func (i *fakeInstance) Endpoints() []string { return nil }

func (i *fakeInstance) PIDs() []int { return nil }

func (i *fakeInstance) Stop() error {
	*i.events = append(*i.events, "stop "+i.name)
	return nil
}

func testComparison(rows []Row, systems ...System) Comparison {
	return Comparison{
		Systems: systems, Rows: rows, Rounds: 2, Keys: 10, LargeKeys: 5, KeySize: 8,
		Settle: 10 * time.Second, WarmUp: time.Second, Duration: time.Second,
		Log:     func(string) {},
		Preload: func(ctx context.Context, _ string, p Preload) error { return p.Run(ctx) },
		Save:    func(*Report) error { return nil },
	}
}

func TestCompare(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var events []string
		begun := time.Now()
		c := testComparison(Rows(4)[:2],
			fakeSystem(Skeleton, time.Millisecond, &events), fakeSystem(Starling, 2*time.Millisecond, &events),
			System{Name: "absent", Missing: "apt-get install absent"})
		r, err := Compare(t.Context(), c)
		if err != nil {
			t.Fatal(err)
		}
		want := "start skeleton values-100, fill skeleton, stop skeleton, start skeleton values-100, stop skeleton, " +
			"start starling values-100, fill starling, stop starling, start starling values-100, stop starling, " +
			"start skeleton values-100, stop skeleton, start starling values-100, stop starling"
		if got := strings.Join(events, ", "); got != want {
			t.Errorf("events: %s\nwant: %s", got, want)
		}
		if len(r.Rows) != 2 || len(r.Rows[0].Cells) != 2 || len(r.Rows[1].Cells) != 4 || r.Systems[2].Missing == "" {
			t.Fatalf("%+v", r)
		}
		if took := time.Since(begun); took < 2*2*(c.Settle+3*(c.WarmUp+c.Duration)) {
			t.Errorf("done after %v: not every start had time to settle", took)
		}
		reads, writes := r.Rows[0].Cells, r.Rows[1].Cells
		if !isNear(reads[0].Throughput, 4000) || !isNear(reads[1].OfSkeleton, 0.5) || !isNear(reads[0].StarlingOver, 0.5) ||
			reads[0].Rounds != 2 {
			t.Errorf("reads: %+v", reads)
		}
		if writes[3].Variant != "starling sync" || !isNear(writes[3].Throughput, 1000) || !isNear(writes[3].OfSkeleton, 0.5) {
			t.Errorf("writes: %+v", writes)
		}
	})
}

// If one system fails, Compare reports the failure and still measures the other systems in all rounds.
func TestCompareFails(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var events []string
		starts := 0
		broken := System{
			Name: "broken", Variants: []Variant{{Name: "broken"}},
			Start: func(context.Context, string) (Instance, error) {
				starts++
				return nil, errors.New("no disk")
			},
		}
		r, err := Compare(t.Context(), testComparison(Rows(4)[:1], broken, fakeSystem(Skeleton, time.Millisecond, &events)))
		if err == nil || !strings.Contains(err.Error(), "round 1, broken: no disk") || starts != 1 {
			t.Errorf("error %v after %d starts", err, starts)
		}
		if r == nil || len(r.Rows) != 1 || len(r.Rows[0].Cells) != 1 || r.Rows[0].Cells[0].Rounds != 2 {
			t.Errorf("%+v", r)
		}
	})
}

// Compare saves its results after each round of measurements, and stops if saving fails.
func TestCompareSavesEachRound(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var events []string
		c := testComparison(Rows(4)[:1], fakeSystem(Starling, time.Millisecond, &events))
		c.Rounds = 3
		var kept []int
		full := errors.New("disk full")
		c.Save = func(r *Report) error {
			kept = append(kept, r.Rows[0].Cells[0].Rounds)
			if len(kept) == 2 {
				return full
			}
			return nil
		}
		r, err := Compare(t.Context(), c)
		if !errors.Is(err, full) || !slices.Equal(kept, []int{1, 2}) || r.Rows[0].Cells[0].Rounds != 2 {
			t.Errorf("kept after %v rounds, error %v, %+v", kept, err, r)
		}
	})
}

// Large values get their own data set, and a data set that no workload uses is not created.
func TestCompareLargeValues(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var events []string
		s := fakeSystem(Starling, time.Millisecond, &events)
		s.Variants = s.Variants[:1]
		c := testComparison(Rows(4)[3:], s)
		c.Rounds = 1
		r, err := Compare(t.Context(), c)
		if err != nil || r.Rows[0].ValueSize != largeValue || len(r.Rows) != 3 || len(r.Rows[0].Cells) != 1 {
			t.Errorf("%+v, %v", r, err)
		}
		want := "start starling values-100, fill starling, stop starling, start starling values-100, stop starling, " +
			"start starling values-1024, fill starling, stop starling, start starling values-1024, stop starling"
		if got := strings.Join(events, ", "); got != want {
			t.Errorf("events: %s\nwant: %s", got, want)
		}
		events = nil
		c.Rows = c.Rows[:1]
		_, err = Compare(t.Context(), c)
		if got := strings.Join(events, ", "); err != nil || strings.Contains(got, "values-100,") {
			t.Errorf("with only large values: %s, %v", got, err)
		}
	})
}

type degradedInstance struct{ Instance }

func (degradedInstance) Stop() error { return errors.New("a node was lost") }

func TestCompareDropsResultsOfADegradedCluster(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var events []string
		s := fakeSystem("fragile", time.Millisecond, &events)
		start, starts := s.Start, 0
		s.Start = func(ctx context.Context, store string) (Instance, error) {
			in, err := start(ctx, store)
			if starts++; starts == 3 { // the preload and the first round succeed
				in = degradedInstance{in}
			}
			return in, err
		}
		r, err := Compare(t.Context(), testComparison(Rows(4)[:1], s))
		if rounds := r.Rows[0].Cells[0].Rounds; err == nil || rounds != 1 {
			t.Errorf("%d rounds, %v; want one round and an error", rounds, err)
		}
	})
}
