package storage

import (
	"errors"
	"testing"
	"time"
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
		{"under it", []reading{{99, false, true}}},
		{"facts use more of the margin", []reading{{50, false, true}, {49, false, false}}},
		{"removals use less of it", []reading{{62, false, true}, {61, false, true}}},
		{"refuses until the high mark", []reading{{99, false, true}, {100, false, true}, {149, false, true}, {150, true, true}}},
		{"full once more", []reading{{99, false, true}, {150, true, true}, {100, true, true}, {99, false, true}}},
	}
	for _, tt := range tests {
		g := gauge{low: 100, high: 150, meta: 50}
		for i, r := range tt.readings {
			g = g.withFree(r.free)
			if g.hasRoom(ForRecords) != r.records || g.hasRoom(ForMetadata) != r.facts || g.hasRoom(ForRemovals) != (r.free >= 62) {
				t.Errorf("%s: reading %d of %d free: records %v, removals %v, facts %v",
					tt.name, i, r.free, g.hasRoom(ForRecords), g.hasRoom(ForRemovals), g.hasRoom(ForMetadata))
			}
		}
	}
}

func TestWatermarkLooksNowAndThen(t *testing.T) {
	now, looks, free := time.Unix(0, 0), 0, uint64(1000)
	var broken error
	w := NewGuard(Config{
		Free:     func() (uint64, error) { looks++; return free, broken },
		Now:      func() time.Time { return now },
		Interval: time.Second, Bytes: 100, Low: 100, High: 100,
	})
	step := func(name string, wantLooks int, wantFull bool) {
		t.Helper()
		err := w.Admit(ForRecords)
		if looks != wantLooks || errors.Is(err, ErrDiskFull) != wantFull {
			t.Errorf("%s: %d looks and %v, want %d and full=%v", name, looks, err, wantLooks, wantFull)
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
	free, broken = 0, errors.New("no answer")
	now = now.Add(time.Second)
	step("without an answer the last one stands", 4, false)
}

// While the engine waits, records are refused and facts wait with it.
func TestShortage(t *testing.T) {
	w := NewGuard(Config{Shortage: func() error { return ErrShort }})
	if err := w.Admit(ForRecords); !errors.Is(err, ErrShort) {
		t.Errorf("a record: %v", err)
	}
	if err := w.Admit(ForMetadata); err != nil {
		t.Errorf("a fact: %v", err)
	}
}

func TestWatermark(t *testing.T) {
	const gib = 1 << 30
	for _, tt := range []struct{ total, reserve, low uint64 }{
		{gib, 0, 256 << 20},
		{gib, 600 << 20, 680 << 20},
		{100 * gib, gib, 2 * gib},
		{4000 * gib, gib, 8 * gib},
	} {
		if low := Watermark(tt.total, tt.reserve); low != tt.low {
			t.Errorf("of %d with reserve %d: %d, want %d", tt.total, tt.reserve, low, tt.low)
		}
	}
}

func sized(n int) task { return task{size: n} }

func TestQueueBounds(t *testing.T) {
	tests := []struct {
		name string
		put  []int
		want []bool
	}{
		{"by number", []int{1, 1, 1, 1}, []bool{true, true, true, false}},
		{"by bytes", []int{60, 40, 1}, []bool{true, true, false}},
		{"a smaller one fits", []int{60, 50, 40}, []bool{true, false, true}},
		{"one of any size", []int{1000, 1}, []bool{true, false}},
	}
	for _, tt := range tests {
		q := newQueue(3, 100)
		for i, n := range tt.put {
			if err := q.put(sized(n)); (err == nil) != tt.want[i] || err != nil && !errors.Is(err, ErrBusy) {
				t.Errorf("%s: put %d of %d bytes: %v", tt.name, i, n, err)
			}
		}
	}
}

func TestQueueTakesInOrderAndWithinBounds(t *testing.T) {
	q := newQueue(100, 1000)
	for _, n := range []int{10, 20, 70, 200, 5, 5, 5} {
		if err := q.put(sized(n)); err != nil {
			t.Fatal(err)
		}
	}
	q.close()
	var got [][]int
	for q.awaitTask() {
		tasks := q.takeBatch(nil, 2, 100)
		sizes := make([]int, 0, len(tasks))
		for _, task := range tasks {
			sizes = append(sizes, task.size)
		}
		got = append(got, sizes)
	}
	want := [][]int{{10, 20}, {70}, {200}, {5, 5}, {5}}
	if len(got) != len(want) {
		t.Fatalf("took %v, want %v", got, want)
	}
	for i := range want {
		if len(got[i]) != len(want[i]) || got[i][0] != want[i][0] {
			t.Errorf("took %v, want %v", got, want)
		}
	}
	if tasks, bytes := q.depth(); tasks != 0 || bytes != 0 {
		t.Errorf("%d tasks and %d bytes are left", tasks, bytes)
	}
}

func TestQueueRefusesWithTheFirstReason(t *testing.T) {
	q := newQueue(1, 1)
	q.rejectWith(ErrFailed)
	q.rejectWith(ErrClosed)
	if err := q.put(sized(1)); !errors.Is(err, ErrFailed) {
		t.Errorf("put: %v, want ErrFailed", err)
	}
}
