package main

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"
)

// result is the outcome of running one row.
type result struct {
	row     row
	command string
	partial bool // whether the run was smaller than the row's full size
	output  string
	err     error
	took    time.Duration
	commit  string
}

// reportedLines returns the distinct texts that follow a prefix such as "figure:" in the output, joined by
// semicolons.
func (r result) reportedLines(prefix string) string {
	var texts []string
	for _, m := range regexp.MustCompile(`\b`+prefix+`: (.+)`).FindAllStringSubmatch(r.output, -1) {
		if text := strings.TrimSpace(m[1]); !slices.Contains(texts, text) {
			texts = append(texts, text)
		}
	}
	return strings.Join(texts, "; ")
}

// hasFailed reports whether the command failed, or reported neither a figure nor a reason for skipping.
func (r result) hasFailed() bool {
	return r.err != nil || r.reportedLines("figure") == "" && r.reportedLines("skipped") == ""
}

func (r result) formatVerdict() string {
	missed, skipped := r.reportedLines("missed"), r.reportedLines("skipped")
	switch {
	case r.err != nil:
		return "**failed**: " + truncateCause(r.failureCause())
	case r.hasFailed():
		return "**failed**: the command reported no figure"
	case r.reportedLines("figure") == "":
		return "not run: " + skipped
	}
	verdict := "reached"
	switch {
	case missed != "":
		verdict = "**missed**: " + missed
	case skipped != "" || r.partial:
		verdict = "held so far"
	}
	if skipped != "" {
		verdict += "; left out: " + skipped
	}
	if r.partial {
		whole := time.Duration(float64(r.took) * r.row.fullFactor)
		return fmt.Sprintf("%s; a short run of %s, the whole would take about %s", verdict, formatDuration(r.took), formatDuration(whole))
	}
	return fmt.Sprintf("%s; a full run of %s", verdict, formatDuration(r.took))
}

// failureCause returns the command's "broken" lines. If there are none, it returns the last output line that
// is not a status line of go test or make.
func (r result) failureCause() string {
	if broken := r.reportedLines("broken"); broken != "" {
		return broken
	}
	bookkeeping := regexp.MustCompile(`^(FAIL|PASS|ok\s|=== |--- |exit status|make|$)|\b(figure|missed|skipped): `)
	for _, line := range slices.Backward(strings.Split(r.output, "\n")) {
		if line = strings.TrimSpace(line); !bookkeeping.MatchString(line) {
			return fmt.Sprintf("%s (%v)", line, r.err)
		}
	}
	return r.err.Error()
}

// truncateCause shortens the description of a failure so that it fits in a table cell.
func truncateCause(text string) string {
	const most = 300
	if runes := []rune(text); len(runes) > most {
		return string(runes[:most]) + "…"
	}
	return text
}

func formatDuration(d time.Duration) string {
	switch {
	case d < 2*time.Minute:
		return fmt.Sprintf("%.0f s", max(d.Seconds(), 1))
	case d < 2*time.Hour:
		return fmt.Sprintf("%.0f min", d.Minutes())
	}
	return fmt.Sprintf("%.0f h", d.Hours())
}

func (r result) formatLine() string {
	return tableLine(r.row, r.command, r.reportedLines("figure"), r.commit, r.formatVerdict())
}
