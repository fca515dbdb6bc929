// Package watermark refuses writes before a disk fills up, because an engine with memory-mapped files crashes
// on a full disk.
//
// A [Guard] refuses ordinary writes once free space falls below the low watermark, and accepts them again
// when it reaches the high watermark. Deletes may use part of the space below the low watermark, and metadata
// a larger part, so that a full node can still free space and follow the cluster.
package watermark

import (
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/node/storage/engine"
)

// Purpose classifies a write. It determines how much of the reserved free space the write may use.
type Purpose int

// The purposes of a write.
const (
	// ForRecords is an ordinary write, which may not use the reserved space.
	ForRecords  Purpose = iota
	ForRemovals         // deletes and garbage collection, which eventually free space
	ForMetadata         // small metadata that the node needs to keep working, such as the ring layout
)

// gauge decides with hysteresis whether the disk is full. It becomes full when free space falls below low,
// and stays full until free space reaches high.
type gauge struct {
	low, high uint64
	meta      uint64 // free space below which all writes are refused, even those of metadata
	free      uint64
	full      bool
}

// withFree returns the gauge updated for a measurement of free bytes.
func (g gauge) withFree(free uint64) gauge {
	g.free = free
	g.full = free < g.low || g.full && free < g.high
	return g
}

// hasRoom reports whether a write for the given purpose is allowed. Removals and metadata may use part of the
// space below the low watermark.
func (g gauge) hasRoom(purpose Purpose) bool { return g.free >= g.requiredFree(purpose) }

// requiredFree returns the free space that a write for the given purpose requires.
func (g gauge) requiredFree(purpose Purpose) uint64 {
	switch {
	case purpose == ForMetadata:
		return g.meta
	case purpose == ForRemovals: // deletes write little, so they may use part of the reserved space
		return g.meta + (g.low-min(g.low, g.meta))/4
	case g.full:
		return g.high
	}
	return g.low
}

// queueSlack is how many bytes may still be written after free disk space has fallen below a watermark. It is
// the default size of the store's write queue, plus the default number of bytes written between two
// measurements of free space.
const queueSlack = 80 << 20

// MinLow returns the lowest safe low watermark for an engine that may need reserve bytes beyond its stored
// data. It adds room for queued writes. The margin matters because an engine with memory-mapped files crashes
// on a full disk.
func MinLow(reserve uint64) uint64 { return reserve + queueSlack }

// DefaultLow returns the default low watermark for a disk of total bytes. The result is 2% of the disk,
// clamped to between 256 MiB and 8 GiB. If [MinLow] is higher, DefaultLow returns that instead.
func DefaultLow(total, reserve uint64) uint64 {
	return max(MinLow(reserve), 256<<20, min(total/50, 8<<30))
}

// High returns the high watermark: the free space at which a full disk accepts writes again. The result is
// the low watermark plus a margin of 10%, and the margin is capped at (total-low)/4. Without the cap, a small
// disk might never free enough space, because even a compaction cannot free some engine files.
func High(total, low uint64) uint64 { return low + min(low/10, (total-min(total, low))/4) }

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
	// Shortage, if set, returns an error while the engine lacks a resource such as file descriptors. The
	// guard then refuses all writes except those of metadata.
	Shortage func() error
}

// NewGuard returns a guard that measures the free space when it is first used.
func NewGuard(cfg Config) *Guard {
	return &Guard{cfg: cfg, gauge: gauge{low: cfg.Low, high: cfg.High, meta: cfg.Meta}}
}

// Guard measures the free disk space periodically and refuses writes when it is too low. It is safe for
// concurrent use.
type Guard struct {
	cfg Config

	wasFull atomic.Bool // a copy of gauge.full

	mu         sync.Mutex
	gauge      gauge
	measuredAt time.Time
	written    int // bytes written since free space was last measured
}

// Admit returns nil if a write for the given purpose may proceed. If [Config.Shortage] returns an error,
// Admit returns the same error, except for metadata writes. If there is too little disk space, Admit returns
// [engine.ErrDiskFull].
func (g *Guard) Admit(purpose Purpose) error {
	if purpose != ForMetadata && g.cfg.Shortage != nil {
		if err := g.cfg.Shortage(); err != nil {
			return err
		}
	}
	if g.cfg.Free == nil {
		return nil
	}
	if g.claimRefresh() {
		g.Refresh()
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	if !g.gauge.hasRoom(purpose) {
		return fmt.Errorf("%w: %d bytes are free, but writes require %d", engine.ErrDiskFull, g.gauge.free, g.gauge.requiredFree(purpose))
	}
	return nil
}

// CheckFull is like Admit for an ordinary write, but costs nearly nothing if the last measurement has found space.
func (g *Guard) CheckFull() error {
	if !g.wasFull.Load() {
		return nil
	}
	return g.Admit(ForRecords)
}

// AddWritten records that n bytes were committed, and measures the free space if that is due.
func (g *Guard) AddWritten(n int) {
	if g.cfg.Free == nil {
		return
	}
	g.mu.Lock()
	g.written += n
	g.mu.Unlock()
	if g.claimRefresh() {
		g.Refresh()
	}
}

// claimRefresh reports whether free disk space is due to be measured again. Only one of several concurrent
// callers gets true.
func (g *Guard) claimRefresh() bool {
	now := g.cfg.Now()
	g.mu.Lock()
	defer g.mu.Unlock()
	// A negative interval means that the clock jumped backwards, and also triggers a measurement.
	if since := now.Sub(g.measuredAt); g.written < g.cfg.Bytes && since >= 0 && since < g.cfg.Interval {
		return false
	}
	g.measuredAt, g.written = now, 0
	return true
}

// Refresh measures the free space. If that fails, the previous measurement stays in effect.
func (g *Guard) Refresh() {
	if g.cfg.Free == nil {
		return
	}
	free, err := g.cfg.Free()
	if err != nil {
		return
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	g.gauge = g.gauge.withFree(free)
	g.wasFull.Store(g.gauge.full)
}

// Status returns the free space and whether the disk counts as full. It takes a new measurement if one is
// due, so that freed space is noticed even while nothing is written.
func (g *Guard) Status() (free uint64, full bool) {
	if g.cfg.Free != nil && g.claimRefresh() {
		g.Refresh()
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.gauge.free, g.gauge.full
}

// HasShortage reports whether the engine is holding back writes until a system resource, such as open files, is available.
func (g *Guard) HasShortage() bool { return g.cfg.Shortage != nil && g.cfg.Shortage() != nil }
