package doctor

import (
	"fmt"
	"maps"
	"slices"
)

// Homeless returns a line for each database of Redis clients whose keys have no homes: with the
// command that gives them some, or why they have none. Nothing is wrong with such a database.
func Homeless(s State) (lines []string) {
	against := make(map[string]string)
	for _, told := range s.Repairs {
		for name, why := range told.Homeless {
			against[name] = max(against[name], why) // nodes may have other settings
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
