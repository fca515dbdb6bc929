package main

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// row is one row of the scorecard: a guarantee, and the commands that test it.
type row struct {
	number     int
	scenario   string // the fault or the invalid input that the row applies
	promise    string
	short      string  // shell command that takes 30 to 60 s; empty if the row has no command
	full       string  // shell command for the full size; empty if the short command already has that size
	fullFactor float64 // amount of work of the full command, as a multiple of the short one
}

// allRows returns all rows, sorted by number.
func allRows() []row {
	all := slices.Concat(simulationRows, faultRows, repairRows, inputRows)
	slices.SortFunc(all, func(a, b row) int { return a.number - b.number })
	return all
}

// selectRows returns the rows that a list such as "3,4,5" or "all" names.
func selectRows(all []row, list string) ([]row, error) {
	switch list {
	case "":
		return nil, nil
	case "all":
		return all, nil
	}
	var chosen []row
	for name := range strings.SplitSeq(list, ",") {
		i := slices.IndexFunc(all, func(r row) bool { return strconv.Itoa(r.number) == strings.TrimSpace(name) })
		if i < 0 {
			return nil, fmt.Errorf("no row %q: use numbers from 1 to %d, separated by commas, or all", name, len(all))
		}
		chosen = append(chosen, all[i])
	}
	return chosen, nil
}

// goTest returns the command that runs the named tests of a package. The names are separated by "|".
func goTest(pkg, names string) string { return goTestMatching(pkg, "^("+names+")$") }

// goTestMatching returns the command that runs the tests of a package whose names match pattern. It sets no timeout,
// because the scorecard has its own.
func goTestMatching(pkg, pattern string) string {
	return fmt.Sprintf("go test -tags e2e %s -v -count=1 -timeout=0 -run '%s'", pkg, pattern)
}

// promiseTest returns the command that runs a test of package promises at the given size.
func promiseTest(name string, size int) string {
	return fmt.Sprintf("%s -size=%d", goTest("./chaos/promises", "Test"+name), size)
}
