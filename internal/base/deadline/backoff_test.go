package deadline

import (
	"math"
	"testing"
	"time"
)

func TestBackoffDoublesUpToMax(t *testing.T) {
	b := Backoff{Initial: 50, Max: 3000}
	for failures, want := range map[int]time.Duration{0: 0, 1: 50, 2: 100, 6: 1600, 7: 3000, 60: 3000, 65: 3000, math.MaxInt: 3000} {
		if got := b.Delay(failures); got != want {
			t.Errorf("after %d failures: got %v, want %v", failures, got, want)
		}
	}
}

func TestJitterCoversUpperHalf(t *testing.T) {
	b := Backoff{Initial: 50, Max: 3000}
	shortest, longest := b.Max, time.Duration(0)
	for i := range uint64(200) {
		delay := b.JitteredDelay(2, math.MaxUint64-i)
		shortest, longest = min(shortest, delay), max(longest, delay)
	}
	if shortest != 50 || longest != 100 {
		t.Errorf("got delays from %v to %v, want 50ns to 100ns", shortest, longest)
	}
}
