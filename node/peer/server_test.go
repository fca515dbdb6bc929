package peer

import (
	"testing"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/node/transport"
)

func TestWindow(t *testing.T) {
	tests := []struct {
		name string
		give []uint64
		want []bool
	}{
		{"in order", []uint64{1, 2, 3}, []bool{true, true, true}},
		{"a duplicate", []uint64{1, 1}, []bool{true, false}},
		{"reordered", []uint64{2, 1, 1, 2}, []bool{true, true, false, false}},
		{"after a large gap", []uint64{1, 1 << 40, 1<<40 - 5, 1<<40 - 5}, []bool{true, true, true, false}},
		{"oldest number in the window", []uint64{windowBits, 1, 1}, []bool{true, true, false}},
		{"older than the window", []uint64{windowBits + 1, 1}, []bool{true, false}},
		{"bit reused by a later number", []uint64{5, windowBits + 5, windowBits + 5}, []bool{true, true, false}},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			var w replayWindow
			for i, n := range tt.give {
				if got := w.accept(n); got != tt.want[i] {
					t.Errorf("accept(%d), call %d: got %v, want %v", n, i+1, got, tt.want[i])
				}
			}
		})
	}
}

// A replay window never accepts a number twice, and accepts every new number that is still within its range.
func TestWindowAgainstASet(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		var w replayWindow
		taken := make(map[uint64]bool)
		last := uint64(0)
		for range rapid.IntRange(1, 60).Draw(t, "calls") {
			n := uint64(max(1, int64(last)+rapid.Int64Range(-2*windowBits, 2*windowBits).Draw(t, "step")))
			last = max(last, n)
			want := !taken[n] && n+windowBits > last
			if got := w.accept(n); got != want {
				t.Fatalf("accept(%d) after %d: got %v, want %v", n, last, got, want)
			}
			taken[n] = true
		}
	})
}

func TestDuplicateFilterPerSender(t *testing.T) {
	var c duplicateFilter
	for _, from := range []transport.Peer{
		{ID: 1, Start: 1, Process: 10},
		{ID: 2, Start: 1, Process: 10},
		{ID: 1, Start: 1, Process: 11}, // the disk was wiped
		{ID: 1, Start: 2, Process: 12},
		{ID: 1, Start: 2, Process: 13}, // the disk was rolled back
	} {
		if !c.accept(from, 7) || c.accept(from, 7) {
			t.Errorf("%+v: want each number accepted exactly once per process of each node", from)
		}
	}
}
