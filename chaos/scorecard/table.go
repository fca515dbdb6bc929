package main

import (
	"cmp"
	"fmt"
	"strconv"
	"strings"
)

const (
	startMarker = "<!-- scorecard: written by `make chaos ROW=n`, never by hand -->\n"
	endMarker   = "<!-- end of the scorecard -->\n"
	tableHeader = "| row | scenario | promise | command | result | commit | verdict |\n|---|---|---|---|---|---|---|\n"
)

// rewriteTable returns the Markdown page with the given lines, indexed by row number, in its scorecard table.
// Other rows keep their results, and a row without a result is marked as never run.
func rewriteTable(page string, all []row, lines map[int]string) (string, error) {
	before, rest, opened := strings.Cut(page, startMarker)
	table, after, closed := strings.Cut(rest, endMarker)
	if !opened || !closed {
		return "", fmt.Errorf("the table has no markers: add the lines %q and %q", startMarker, endMarker)
	}
	kept := make(map[int]string) // the existing result cells of each table row, by row number
	for line := range strings.Lines(table) {
		cells := strings.SplitN(strings.TrimPrefix(line, "| "), " | ", 4)
		if number, err := strconv.Atoi(cells[0]); err == nil && len(cells) == 4 {
			kept[number] = cells[3]
		}
	}
	var b strings.Builder
	for _, r := range all {
		line := tableLine(r, r.short, "", "", "never ran")
		if results, ok := kept[r.number]; ok {
			line = strings.Join(append(strings.SplitN(line, " | ", 4)[:3], results), " | ")
		}
		b.WriteString(cmp.Or(lines[r.number], line))
	}
	return before + startMarker + "\n" + tableHeader + b.String() + "\n" + endMarker + after, nil
}

func tableLine(r row, command, figure, commit, verdict string) string {
	if command != "" {
		command = "`" + command + "`"
	}
	cells := []string{strconv.Itoa(r.number), r.scenario, r.promise, command, figure, commit, verdict}
	for i, cell := range cells {
		cells[i] = strings.ReplaceAll(cell, "|", `\|`)
	}
	return "| " + strings.Join(cells, " | ") + " |\n"
}
