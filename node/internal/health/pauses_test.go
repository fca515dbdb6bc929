package health

import (
	"testing"
	"time"
)

func TestPauseMeterKeepsRecentPauses(t *testing.T) {
	t.Parallel()
	var m PauseMeter
	start := time.Now()
	for i, late := range []time.Duration{time.Minute, time.Second, time.Millisecond, 2 * time.Second} {
		m.addSample(start.Add(time.Duration(2*i)*time.Minute), late)
	}
	if count, seconds := m.SumRecent(); count != 2 || seconds != 3 {
		t.Errorf("got %d pauses of %v s, want 2 of 3 s", count, seconds)
	}
}
