package watermark

import (
	"errors"
	"testing"
	"time"

	"github.com/starling-kv/starling/node/storage/engine"
)

func TestGauge(t *testing.T) {
	type reading struct {
		free           uint64
		records, facts bool
	}
	tests := []struct {
		name     string
		readings []reading
	}{
		{"plenty", []reading{{1000, true, true}}},
		{"at the low mark", []reading{{100, true, true}}},
		{"below the low mark", []reading{{99, false, true}}},
		{"metadata uses more of the margin", []reading{{50, false, true}, {49, false, false}}},
		{"removals use less of the margin", []reading{{62, false, true}, {61, false, true}}},
		{"refuses until the high mark", []reading{{99, false, true}, {100, false, true}, {149, false, true}, {150, true, true}}},
		{"full once more", []reading{{99, false, true}, {150, true, true}, {100, true, true}, {99, false, true}}},
	}
	for _, tt := range tests {
		g := gauge{low: 100, high: 150, meta: 50}
		for i, r := range tt.readings {
			g = g.withFree(r.free)
			if g.hasRoom(ForRecords) != r.records || g.hasRoom(ForMetadata) != r.facts || g.hasRoom(ForRemovals) != (r.free >= 62) {
				t.Errorf("%s: reading %d of %d free: records %v, removals %v, metadata %v",
					tt.name, i, r.free, g.hasRoom(ForRecords), g.hasRoom(ForRemovals), g.hasRoom(ForMetadata))
			}
		}
	}
}

func TestGuardMeasuresPeriodically(t *testing.T) {
	now, measurements, free := time.Unix(0, 0), 0, uint64(1000)
	var broken error
	w := NewGuard(Config{
		Free:     func() (uint64, error) { measurements++; return free, broken },
		Now:      func() time.Time { return now },
		Interval: time.Second, Bytes: 100, Low: 100, High: 100,
	})
	step := func(name string, wantMeasurements int, wantFull bool) {
		t.Helper()
		err := w.Admit(ForRecords)
		if measurements != wantMeasurements || errors.Is(err, engine.ErrDiskFull) != wantFull {
			t.Errorf("%s: %d measurements and %v, want %d and full=%v", name, measurements, err, wantMeasurements, wantFull)
		}
	}
	step("the first time", 1, false)
	free = 0
	step("soon after", 1, false)
	now = now.Add(time.Second)
	step("after a while", 2, true)
	free = 1000
	w.AddWritten(99)
	step("after few bytes", 2, true)
	w.AddWritten(1)
	step("after many bytes", 3, false)
	free, broken = 0, errors.New("statfs failed")
	now = now.Add(time.Second)
	step("a failed measurement keeps the last result", 4, false)
}

// While the engine is out of file descriptors or memory maps, record writes must be refused, but metadata
// writes must be admitted.
func TestShortage(t *testing.T) {
	w := NewGuard(Config{Shortage: func() error { return engine.ErrShortage }})
	if err := w.Admit(ForRecords); !errors.Is(err, engine.ErrShortage) {
		t.Errorf("record write: %v, want a shortage error", err)
	}
	if err := w.Admit(ForMetadata); err != nil {
		t.Errorf("metadata write: %v, want nil", err)
	}
}

func TestDefaultLow(t *testing.T) {
	const gib = 1 << 30
	for _, tt := range []struct{ total, reserve, low uint64 }{
		{gib, 0, 256 << 20},
		{gib, 600 << 20, 680 << 20},
		{100 * gib, gib, 2 * gib},
		{4000 * gib, gib, 8 * gib},
	} {
		if low := DefaultLow(tt.total, tt.reserve); low != tt.low {
			t.Errorf("low watermark for %d bytes with reserve %d is %d, want %d", tt.total, tt.reserve, low, tt.low)
		}
	}
}
