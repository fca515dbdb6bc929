package watermark

import (
	"fmt"
	"sync"
	"time"

	"github.com/starling-kv/starling/node/storage/engine"
)

// Purpose is what an update takes space for.
type Purpose int

const (
	ForRecords  Purpose = iota
	ForRemovals         // deletes, and what goes for good: they free space in the end
	ForMetadata         // the few small facts that the node needs to go on, such as a layout
)

// gauge judges free space with hysteresis: full below low, and from then on
// until high is reached again.
type gauge struct {
	low, high uint64
	meta      uint64 // facts are refused below it
	free      uint64
	full      bool
}

// withFree returns the gauge after free bytes were found.
func (g gauge) withFree(free uint64) gauge {
	g.free = free
	g.full = free < g.low || g.full && free < g.high
	return g
}

// hasRoom reports whether there is room. Removals and facts may use a part of the margin.
func (g gauge) hasRoom(u Purpose) bool { return g.free >= g.requiredFree(u) }

// requiredFree returns the free space from which on a write is admitted.
func (g gauge) requiredFree(u Purpose) uint64 {
	switch {
	case u == ForMetadata:
		return g.meta
	case u == ForRemovals: // small, so that the engine never takes all that it can at once
		return g.meta + (g.low-min(g.low, g.meta))/4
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
func NewGuard(cfg Config) *Guard {
	return &Guard{cfg: cfg, gauge: gauge{low: cfg.Low, high: cfg.High, meta: cfg.Meta}}
}

// Guard asks for the free space now and then and refuses writes below it.
// It is safe for concurrent use.
type Guard struct {
	cfg Config

	mu         sync.Mutex
	gauge      gauge
	measuredAt time.Time
	written    int // since then
}

// Admit returns [ErrDiskFull] if there is no room, and [ErrShort] for what is no fact and
// would have to wait for the end of a shortage.
func (w *Guard) Admit(u Purpose) error {
	if u != ForMetadata && w.cfg.Shortage != nil {
		if err := w.cfg.Shortage(); err != nil {
			return err
		}
	}
	if w.cfg.Free == nil {
		return nil
	}
	if w.claimRefresh() {
		w.Refresh()
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	if !w.gauge.hasRoom(u) {
		return fmt.Errorf("%w: %d bytes are free, writes need %d", engine.ErrDiskFull, w.gauge.free, w.gauge.requiredFree(u))
	}
	return nil
}

// AddWritten tells how many bytes were committed.
func (w *Guard) AddWritten(n int) {
	if w.cfg.Free == nil {
		return
	}
	w.mu.Lock()
	w.written += n
	w.mu.Unlock()
	if w.claimRefresh() {
		w.Refresh()
	}
}

// claimRefresh reports whether it is time to look, to one caller only.
func (w *Guard) claimRefresh() bool {
	now := w.cfg.Now()
	w.mu.Lock()
	defer w.mu.Unlock()
	if since := now.Sub(w.measuredAt); w.written < w.cfg.Bytes && since >= 0 && since < w.cfg.Interval { // clocks may go back
		return false
	}
	w.measuredAt, w.written = now, 0
	return true
}

// Refresh asks for the free space. If nobody knows, the last answer stands.
func (w *Guard) Refresh() {
	if w.cfg.Free == nil {
		return
	}
	free, err := w.cfg.Free()
	if err != nil {
		return
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.gauge = w.gauge.withFree(free)
}

// Status returns how it stands. It looks where that is due: whoever waits with
// its writes for space to be freed would otherwise wait for a write.
func (w *Guard) Status() (free uint64, full bool) {
	if w.cfg.Free != nil && w.claimRefresh() {
		w.Refresh()
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.gauge.free, w.gauge.full
}

// HasShortage reports whether the engine is holding back writes until a system resource, such as open files, is available.
func (w *Guard) HasShortage() bool { return w.cfg.Shortage != nil && w.cfg.Shortage() != nil }
