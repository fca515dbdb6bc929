package health

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/diagnostics/doctor"
)

const (
	pauseSampleInterval = 200 * time.Millisecond
	minPause            = 100 * time.Millisecond // a timer that fires this late reveals a pause
)

// PauseMeter records when the process did not run, for example because it was suspended or swapped out. Such a node replies
// normally between its pauses, so neither gossip nor a health check notices them. The node's lag meter cannot either, because it
// sleeps on an idle node.
type PauseMeter struct {
	mu     sync.Mutex
	recent []processPause // within doctor.PauseWindow
}

type processPause struct {
	end    time.Time
	length time.Duration
}

// Run takes samples until ctx is done.
func (m *PauseMeter) Run(ctx context.Context) {
	for last := time.Now(); deadline.Sleep(ctx, pauseSampleInterval) == nil; {
		now := time.Now()
		m.addSample(now, now.Sub(last)-pauseSampleInterval)
		last = now
	}
}

func (m *PauseMeter) addSample(now time.Time, late time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.recent = slices.DeleteFunc(m.recent, func(p processPause) bool { return now.Sub(p.end) > doctor.PauseWindow })
	if late >= minPause {
		m.recent = append(m.recent, processPause{now, late})
	}
}

// SumRecent returns the number of recent pauses and a lower bound of their total length.
func (m *PauseMeter) SumRecent() (count int, seconds float64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, p := range m.recent {
		seconds += p.length.Seconds()
	}
	return len(m.recent), seconds
}
