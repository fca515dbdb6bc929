// Package duration parses the durations that users type.
package duration

import (
	"fmt"
	"math"
	"strings"
	"time"
)

// Parse is like [time.ParseDuration], but also accepts a leading number of days, as in 30d, 1.5d or 1d12h. A day
// has 24 hours.
func Parse(text string) (time.Duration, error) {
	count, rest, hasDays := strings.Cut(text, "d")
	if !hasDays {
		return time.ParseDuration(text)
	}
	hours, err := time.ParseDuration(count + "h")
	var extra time.Duration
	if err == nil && rest != "" {
		extra, err = time.ParseDuration(rest)
	}
	isUnsigned := strings.Trim(count, "0123456789.") == "" && !strings.ContainsAny(rest, "+-")
	if err != nil || !isUnsigned || rest == "0" || hours > (math.MaxInt64-extra)/24 {
		return 0, fmt.Errorf("invalid duration %q", text)
	}
	return 24*hours + extra, nil
}
