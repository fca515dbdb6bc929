package kv

import "time"

// HLC is a hybrid logical clock timestamp (Kulkarni et al., 2014). The upper 48 bits are Unix milliseconds,
// and the lower 16 bits are a logical counter.
type HLC uint64

// Next returns a timestamp that is later than h and not earlier than now.
func (h HLC) Next(now time.Time) HLC {
	wall := HLC(max(0, now.UnixMilli())) << 16
	return max(h+1, wall)
}

// Time returns the physical time of h, without the logical counter.
func (h HLC) Time() time.Time { return time.UnixMilli(int64(h >> 16)) }

// Instant returns the earliest timestamp within the Unix millisecond ms.
func Instant(ms int64) HLC {
	return HLC(min(max(0, ms), 1<<48-1)) << 16
}
