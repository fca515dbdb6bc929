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
	tableHeader = "| row | trial | promise | command | figure reached | commit | verdict |\n|---|---|---|---|---|---|---|\n"
)

// rewriteTable returns the page with the given lines in its table. Other rows keep
// their lines; a row without a line gets one which says that it never ran.
func rewriteTable(page string, all []row, lines map[int]string) (string, error) {
	before, rest, opened := strings.Cut(page, startMarker)
	table, after, closed := strings.Cut(rest, endMarker)
	if !opened || !closed {
		return "", fmt.Errorf("the table has no markers: add the lines %q and %q", startMarker, endMarker)
	}
	kept := make(map[int]string)
	for line := range strings.Lines(table) {
		first, _, _ := strings.Cut(strings.TrimPrefix(line, "| "), " ")
		if number, err := strconv.Atoi(first); err == nil {
			kept[number] = line
		}
	}
	var b strings.Builder
	for _, r := range all {
		b.WriteString(cmp.Or(lines[r.number], kept[r.number], tableLine(r, r.short, "", "", "never ran")))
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
