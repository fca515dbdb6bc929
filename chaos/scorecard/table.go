package main

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"syscall"
)

const (
	startMarker = "<!-- scorecard: written by `make chaos ROW=n`, never by hand -->\n"
	endMarker   = "<!-- end of the scorecard -->\n"
	tableHeader = "| promise | result | verdict | commit | older run at full size | command |\n|---|---|---|---|---|---|\n"
)

// resultCells holds the Markdown text of the table cells that a run of a row determines.
type resultCells struct {
	headline, verdict, commit string
	olderFull                 string // the last full result, if the latest run was not one
}

// isFullResult reports whether the cells come from a run at the full size in which the guarantee held.
func (c resultCells) isFullResult() bool {
	return c.verdict == reachedVerdict || strings.HasPrefix(c.verdict, missedVerdict)
}

// addResult returns the cells after another run. A full run can take hours, so its result stays in the table
// until there is a newer one.
func (c resultCells) addResult(later resultCells) resultCells {
	switch {
	case later.isFullResult():
	case c.isFullResult():
		later.olderFull = fmt.Sprintf("%s at %s: %s", c.verdict, c.commit, c.headline)
	default:
		later.olderFull = c.olderFull
	}
	return later
}

// tableLine matches a line of the table, and captures its result cells and its row number.
var tableLine = regexp.MustCompile("(?m)^\\| .* \\| (.*) \\| (.*) \\| (.*) \\| (.*) \\| `make chaos ROW=(\\d+)` \\|$")

// updateTable writes results, indexed by row number, into the table of the Markdown file at path. It is safe
// to call from several goroutines or processes: each call rereads the file under a lock, and replaces it
// atomically.
func updateTable(path string, all []row, results map[int]resultCells) error {
	// Lock the directory, because a lock on the file would not survive its replacement.
	dir, err := os.Open(filepath.Dir(path))
	if err != nil {
		return fmt.Errorf("%w: run the scorecard in the root of the repository", err)
	}
	defer dir.Close() //nolint:errcheck // the directory is only locked
	if err := syscall.Flock(int(dir.Fd()), syscall.LOCK_EX); err != nil {
		return fmt.Errorf("lock %s: %w", dir.Name(), err)
	}
	page, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	changed, err := rewriteTable(string(page), all, results)
	if err != nil {
		return fmt.Errorf("%s: %w", path, err)
	}
	if err := os.WriteFile(path+".new", []byte(changed), 0o644); err != nil { //nolint:gosec // the page is public documentation
		return err
	}
	return os.Rename(path+".new", path)
}

// rewriteTable returns the Markdown page with the given results, indexed by row number, in its scorecard table.
// Other rows keep their results, and a row without a result is marked as never run.
func rewriteTable(page string, all []row, results map[int]resultCells) (string, error) {
	before, rest, opened := strings.Cut(page, startMarker)
	table, after, closed := strings.Cut(rest, endMarker)
	if !opened || !closed {
		return "", fmt.Errorf("the table has no markers: add the lines %q and %q", startMarker, endMarker)
	}
	cells := make(map[int]resultCells)
	for _, m := range tableLine.FindAllStringSubmatch(table, -1) {
		number, _ := strconv.Atoi(m[5]) // the pattern matches only digits
		cells[number] = resultCells{m[1], m[2], m[3], m[4]}
	}
	for number, c := range results {
		cells[number] = cells[number].addResult(c)
	}
	var b strings.Builder
	for _, r := range all {
		c := cells[r.number]
		fmt.Fprintf(&b, "| %s | %s | %s | %s | %s | `make chaos ROW=%d` |\n",
			escapeCell(r.promise), c.headline, cmp.Or(c.verdict, "never ran"), c.commit, c.olderFull, r.number)
	}
	return before + startMarker + "\n" + tableHeader + b.String() + "\n" + endMarker + after, nil
}

func escapeCell(text string) string { return strings.ReplaceAll(text, "|", `\|`) }
