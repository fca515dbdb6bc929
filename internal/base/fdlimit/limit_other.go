//go:build !unix

package fdlimit

import "math"

// Get returns the largest possible value, because this system sets no limit.
func Get() (uint64, error) { return math.MaxUint64, nil }
