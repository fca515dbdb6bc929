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
