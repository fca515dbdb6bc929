package badgerengine

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/dgraph-io/badger/v4"
)

const (
	// tableWrittenPrefix begins the message that badger logs after a compaction has built an output table
	// (levels.go, subcompact). It is logged on the compaction's goroutine with no lock held, and its last
	// argument is the time that the table took. TestCompactionsPause fails if a new version of badger changes
	// the text.
	tableWrittenPrefix = "[%d] LOG Compact. Added"

	// A compaction pauses for pauseFactor times as long as it has worked, but at most for maxPause at a time.
	// This limits compactions to a quarter of one CPU, where they would otherwise use all CPUs.
	pauseFactor = 3
	maxPause    = time.Second
	// l0UrgentTrigger is the number of level 0 tables at which compactions stop pausing, because tables are
	// being flushed faster than they are compacted.
	l0UrgentTrigger = l0CompactionTrigger + 1
)

// throttle pauses compactions between output tables, so that they do not take the CPU from requests for a
// second at a time. Slow compactions delay nothing as long as level 0 has few tables.
type throttle struct {
	db      atomic.Pointer[badger.DB] // nil until the database is open
	closing chan struct{}             // closed when the database begins to close
	pauses  atomic.Int64              // number of pauses so far

	mu         sync.Mutex
	resumeAt   time.Time // end of the latest pause that was assigned
	lastActive time.Time // when a compaction last reported progress
}

func newThrottle() *throttle { return &throttle{closing: make(chan struct{})} }

// pauseAfterTable pauses the calling compaction. args are the arguments of badger's tableWrittenPrefix
// message.
func (p *throttle) pauseAfterTable(args []any) {
	if len(args) == 0 {
		return
	}
	if took, ok := args[len(args)-1].(time.Duration); ok {
		p.pauseAfter(took)
	}
}

// pauseAfter blocks a compaction that has just worked for the duration took, until it may continue.
func (p *throttle) pauseAfter(took time.Duration) {
	p.mu.Lock()
	p.lastActive = time.Now()
	p.mu.Unlock()
	if p.isUrgent() {
		return
	}
	p.pauses.Add(1)
	timer := time.NewTimer(p.reservePause(time.Now(), took))
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-p.closing:
	}
}

// reservePause returns how long a compaction must pause after working for the duration took. The pauses of
// concurrent subcompactions add up. Time beyond maxPause is dropped, and not charged to later compactions.
func (p *throttle) reservePause(now time.Time, took time.Duration) time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.resumeAt.Before(now) {
		p.resumeAt = now
	}
	pause := min(p.resumeAt.Sub(now)+pauseFactor*took, maxPause)
	p.resumeAt = now.Add(pause)
	return pause
}

// idleTime returns the time since a compaction last reported progress.
func (p *throttle) idleTime() time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	return time.Since(p.lastActive)
}

func (p *throttle) isUrgent() bool {
	db := p.db.Load()
	return db != nil && db.Levels()[0].NumTables >= l0UrgentTrigger
}
