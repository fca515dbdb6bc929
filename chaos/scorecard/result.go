package main

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"
)

// A result is one run of a row.
type result struct {
	row     row
	command string
	partial bool // the run had less than the promised size
	output  string
	err     error
	took    time.Duration
	commit  string
}

// said returns the distinct texts that follow a prefix of the protocol in the output.
func (r result) said(prefix string) string {
	var texts []string
	for _, m := range regexp.MustCompile(`\b`+prefix+`: (.+)`).FindAllStringSubmatch(r.output, -1) {
		if text := strings.TrimSpace(m[1]); !slices.Contains(texts, text) {
			texts = append(texts, text)
		}
	}
	return strings.Join(texts, "; ")
}

// failed reports whether the run broke a promise, or proved nothing without saying why.
func (r result) failed() bool {
	return r.err != nil || r.said("figure") == "" && r.said("skipped") == ""
}

func (r result) verdict() string {
	missed, skipped := r.said("missed"), r.said("skipped")
	switch {
	case r.err != nil:
		return "**failed**: " + clip(r.cause())
	case r.failed():
		return "**failed**: the command reported no figure"
	case r.said("figure") == "":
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
		whole := time.Duration(float64(r.took) * r.row.times)
		return fmt.Sprintf("%s; a short run of %s, the whole would take about %s", verdict, span(r.took), span(whole))
	}
	return fmt.Sprintf("%s; a full run of %s", verdict, span(r.took))
}

// cause explains a failure in the command's own words: its "broken" lines, or
// else its last line that is not bookkeeping of go test or make.
func (r result) cause() string {
	if broken := r.said("broken"); broken != "" {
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

// clip keeps a cause short enough for a cell.
func clip(text string) string {
	const most = 300
	if runes := []rune(text); len(runes) > most {
		return string(runes[:most]) + "…"
	}
	return text
}

func span(d time.Duration) string {
	switch {
	case d < 2*time.Minute:
		return fmt.Sprintf("%.0f s", max(d.Seconds(), 1))
	case d < 2*time.Hour:
		return fmt.Sprintf("%.0f min", d.Minutes())
	}
	return fmt.Sprintf("%.0f h", d.Hours())
}

func (r result) line() string {
	return tableLine(r.row, r.command, r.said("figure"), r.commit, r.verdict())
}
