package trials

import "testing"

func TestOf(t *testing.T) {
	defer func(before uint64) { multiplier = before }(multiplier)
	for _, tt := range []struct{ times, runs, want uint64 }{{1, 300, 300}, {20, 300, 6000}, {0, 300, 300 / divisor}, {0, 2, 1}} {
		multiplier = tt.times
		if got := Of(tt.runs); got != tt.want {
			t.Errorf("with multiplier %d, Of(%d) = %d, want %d", tt.times, tt.runs, got, tt.want)
		}
	}
}
