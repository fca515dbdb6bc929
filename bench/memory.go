package bench

import (
	"fmt"
	"os"
)

// Resident is the resident memory of a process, in bytes.
type Resident struct {
	Anon int64 `json:"anonymous"` // anonymous memory, such as the heap
	File int64 `json:"file"`      // file-backed pages, which the kernel can reclaim
	Peak int64 `json:"peak"`      // highest total so far
}

// ResidentOf reads the resident memory of a process from /proc/PID/status.
func ResidentOf(pid int) (Resident, error) {
	b, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	if err != nil {
		return Resident{}, err
	}
	return parseStatus(b)
}

// parseStatus reads lines such as "RssAnon:    1234 kB".
func parseStatus(b []byte) (r Resident, err error) {
	fields := map[string]*int64{"RssAnon": &r.Anon, "RssFile": &r.File, "VmHWM": &r.Peak}
	if err := readFields(b, fields); err != nil {
		return Resident{}, err
	}
	return Resident{Anon: r.Anon << 10, File: r.File << 10, Peak: r.Peak << 10}, nil
}

// Slope returns the bytes per additional key, from a least-squares line through the points. It returns 0 for
// fewer than two distinct points.
func Slope(keys, resident []float64) float64 {
	n := float64(len(keys))
	var x, y, xx, xy float64
	for i, k := range keys {
		x, y, xx, xy = x+k, y+resident[i], xx+k*k, xy+k*resident[i]
	}
	if d := n*xx - x*x; d != 0 {
		return (n*xy - x*y) / d
	}
	return 0
}
