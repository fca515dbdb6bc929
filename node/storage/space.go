package storage

import (
	"fmt"
	"sync"
	"time"
)

// use is what an update takes space for.
type use int

const (
	forRecords  use = iota
	forRemovals     // deletes, and what goes for good: they free space in the end
	forFacts        // the few small facts that the node needs to go on, such as a layout
)

// gauge judges free space with hysteresis: full below low, and from then on
// until high is reached again.
type gauge struct {
	low, high uint64
	facts     uint64 // facts are refused below it
	free      uint64
	full      bool
}

// read returns the gauge after free bytes were found.
func (g gauge) read(free uint64) gauge {
	g.free = free
	g.full = free < g.low || g.full && free < g.high
	return g
}

// admits reports whether there is room. Removals and facts may use a part of the margin.
func (g gauge) admits(u use) bool { return g.free >= g.needs(u) }

// needs returns the free space from which on a write is admitted.
func (g gauge) needs(u use) uint64 {
	switch {
	case u == forFacts:
		return g.facts
	case u == forRemovals: // small, so that the engine never takes all that it can at once
		return g.facts + (g.low-min(g.low, g.facts))/4
	case g.full:
		return g.high
	}
	return g.low
}

// queueSlack is what may still be written when a watermark has been passed: the
// default bounds of what waits, and of what is written between two looks.
const queueSlack = 80 << 20

// LeastFree is the lowest watermark at which an engine may write that can need
// reserve bytes beyond what is stored: that and what may be waiting. An engine
// that maps its files into memory dies when the disk is full.
func LeastFree(reserve uint64) uint64 { return reserve + queueSlack }

// Watermark proposes a low watermark for a disk of total bytes: [LeastFree], at
// least 256 MiB, and 2% of the disk up to 8 GiB.
func Watermark(total, reserve uint64) uint64 {
	return max(LeastFree(reserve), 256<<20, min(total/50, 8<<30))
}

// HighWatermark returns the free space at which a full disk takes writes again: a tenth above low. On a small disk it is at
// most a quarter of the space for data above low, because the engine's log and its last tables stay after a compaction.
func HighWatermark(total, low uint64) uint64 { return low + min(low/10, (total-min(total, low))/4) }

// Config configures a [Guard].
type Config struct {
	// Free returns the free disk space in bytes. If it is nil, no write is refused for lack of space.
	Free func() (uint64, error)
	// Now returns the current time.
	Now func() time.Time
	// Free is called again after Interval has passed or Bytes have been written, whichever comes first.
	Interval time.Duration
	Bytes    int
	// Record writes are refused once free space falls below Low, until it reaches High. Metadata writes are refused below Meta.
	Low, High, Meta uint64
	// Shortage, if set, returns the reason why the engine is holding back writes, or nil if it is not.
	Shortage func() error
}

// NewGuard returns a guard that measures the free space when it is first used.
func NewGuard(cfg Config) *watermark {
	return &watermark{cfg: cfg, gauge: gauge{low: cfg.Low, high: cfg.High, facts: cfg.Meta}}
}

// watermark asks for the free space now and then and refuses writes below it.
// It is safe for concurrent use.
type watermark struct {
	cfg Config

	mu      sync.Mutex
	gauge   gauge
	asked   time.Time
	written int // since then
}

// admit returns [ErrDiskFull] if there is no room, and [ErrShort] for what is no fact and
// would have to wait for the end of a shortage.
func (w *watermark) admit(u use) error {
	if u != forFacts && w.cfg.Shortage != nil {
		if err := w.cfg.Shortage(); err != nil {
			return err
		}
	}
	if w.cfg.Free == nil {
		return nil
	}
	if w.due() {
		w.look()
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	if !w.gauge.admits(u) {
		return fmt.Errorf("%w: %d bytes are free, writes need %d", ErrDiskFull, w.gauge.free, w.gauge.needs(u))
	}
	return nil
}

// wrote tells how many bytes were committed.
func (w *watermark) wrote(n int) {
	if w.cfg.Free == nil {
		return
	}
	w.mu.Lock()
	w.written += n
	w.mu.Unlock()
	if w.due() {
		w.look()
	}
}

// due reports whether it is time to look, to one caller only.
func (w *watermark) due() bool {
	now := w.cfg.Now()
	w.mu.Lock()
	defer w.mu.Unlock()
	if since := now.Sub(w.asked); w.written < w.cfg.Bytes && since >= 0 && since < w.cfg.Interval { // clocks may go back
		return false
	}
	w.asked, w.written = now, 0
	return true
}

// look asks for the free space. If nobody knows, the last answer stands.
func (w *watermark) look() {
	if w.cfg.Free == nil {
		return
	}
	free, err := w.cfg.Free()
	if err != nil {
		return
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.gauge = w.gauge.read(free)
}

// state returns how it stands. It looks where that is due: whoever waits with
// its writes for space to be freed would otherwise wait for a write.
func (w *watermark) state() (free uint64, full bool) {
	if w.cfg.Free != nil && w.due() {
		w.look()
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.gauge.free, w.gauge.full
}

// HasShortage reports whether the engine is holding back writes until a system resource, such as open files, is available.
func (w *watermark) HasShortage() bool { return w.cfg.Shortage != nil && w.cfg.Shortage() != nil }
