package hotkeys

import (
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/kv"
)

// A key with 1% of the samples is found among far more keys than there are counters, even if it appears late.
func TestHotKeyAmongMany(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var tracker Tracker
		for i := range 100_000 {
			tracker.Record(kv.Key{Bucket: "b", Name: strconv.Itoa(i)}, false)
			if i >= 50_000 && i%100 == 0 {
				tracker.Record(kv.Key{Bucket: "b", Name: "hot"}, true)
			}
		}
		got := tracker.Estimate()
		if len(got) > MaxKeys || got[0].Key != "hot" || got[0].Samples < 495 || got[0].Samples > 500 || got[0].Reads != 0 {
			t.Errorf("%d keys, of which the busiest is %+v", len(got), got[0])
		}
	})
}

// A steady load is reported at its true rate in every window, and is forgotten a minute after it stops.
func TestRatesAndExpiry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var tracker Tracker
		tracker.Record(kv.Key{Bucket: "b", Name: strings.Repeat("k", kv.MaxKeyBytes+1)}, false)
		for second := range 100 {
			tracker.Record(kv.Key{Bucket: "b", Name: "k"}, false)
			time.Sleep(time.Second)
			if got := tracker.Estimate(); len(got) != 1 || got[0].Reads < SampleInterval-0.01 || got[0].Reads > SampleInterval+0.01 {
				t.Fatalf("after %d seconds: %+v", second+1, got)
			}
		}
		time.Sleep(2 * window)
		if got := tracker.Estimate(); len(got) != 0 {
			t.Errorf("a minute after the last request: %+v", got)
		}
	})
}

func TestMerge(t *testing.T) {
	got := Merge([]Key{{"a", "k", 3, 0, 1}, {"b", "k", 2, 0, 1}, {"b", "k", 1, 1, 2}})
	if want := []Key{{"b", "k", 3, 1, 3}, {"a", "k", 3, 0, 1}}; !slices.Equal(got, want) {
		t.Errorf("got %+v, want %+v", got, want)
	}
}

// BenchmarkRequest measures the average cost per request in the worst case, in which every key is new.
func BenchmarkRequest(b *testing.B) {
	var tracker Tracker
	b.ReportAllocs()
	for i := 0; b.Loop(); i++ {
		if ShouldSample() {
			tracker.Record(kv.Key{Bucket: "b", Name: strconv.Itoa(i)}, false)
		}
	}
}
