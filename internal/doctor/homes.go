package doctor

import (
	"fmt"
	"maps"
	"slices"
)

// ListNonLinearizable returns one line for each Redis database whose keys have no homes (replicas that order
// their writes). The line gives the command that enables homes, or the reason why they cannot be enabled.
// Such a database is not a fault.
func Homeless(s State) (lines []string) {
	against := make(map[string]string)
	for _, report := range s.Repairs {
		for name, why := range report.Homeless {
			against[name] = max(against[name], why) // settings may differ between nodes, so prefer a non-empty reason
		}
	}
	for _, name := range slices.Sorted(maps.Keys(against)) {
		line := fmt.Sprintf("%s has no homes, and several clients may get the same number: starling bucket set %s --home ends that, "+
			"for good. No member can go back to release 0.2 afterwards", name, name)
		if why := against[name]; why != "" {
			line = fmt.Sprintf("%s has no homes, and several clients may get the same number: %s", name, why)
		}
		lines = append(lines, line)
	}
	return lines
}
