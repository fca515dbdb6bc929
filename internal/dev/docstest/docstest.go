// Package docstest keeps the generated parts of the manual up to date. A test builds Markdown from the code and passes it
// to [Check]. Only tests import this package, so the generators add nothing to the binary.
//
// The name of such a test ends in Reference. `make docs` runs all of them with -update, which rewrites the pages.
package docstest

import (
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// These comments enclose the generated part of a page. The rest of the page is written by hand.
const (
	beginMarker = "<!-- Generated from the code. Do not edit this part: run `make docs`. -->\n"
	endMarker   = "<!-- End of the generated part. -->\n"
)

// Check fails the test unless the generated part of the page at path equals text. If update is true, it rewrites that part
// instead, unless the test has already failed.
func Check(tb testing.TB, path, text string, update bool) {
	tb.Helper()
	page, err := os.ReadFile(path)
	if err != nil {
		tb.Fatal(err)
	}
	head, rest, begun := strings.Cut(string(page), beginMarker)
	current, tail, ended := strings.Cut(rest, endMarker)
	if !begun || !ended {
		tb.Fatalf("%s lacks the comments that enclose its generated part:\n%s%s", path, beginMarker, endMarker)
	}
	text = "\n" + strings.TrimSpace(text) + "\n\n"
	switch {
	case current == text:
	case !update:
		tb.Errorf("%s is out of date: run make docs\n%s", path, describeFirstDifference(current, text))
	case !tb.Failed():
		if err := os.WriteFile(path, []byte(head+beginMarker+text+endMarker+tail), 0o600); err != nil {
			tb.Fatal(err)
		}
	}
}

// describeFirstDifference quotes the first line in which a page differs from the text that the code generates.
func describeFirstDifference(page, generated string) string {
	for {
		got, pageRest, _ := strings.Cut(page, "\n")
		want, generatedRest, _ := strings.Cut(generated, "\n")
		if got != want || pageRest == "" && generatedRest == "" {
			return fmt.Sprintf("the page has: %s\nthe code has: %s", got, want)
		}
		page, generated = pageRest, generatedRest
	}
}

// Table returns a Markdown table, followed by an empty line. The cells are Markdown. It leaves out columns that are
// empty in every row, and returns nothing if there are no rows.
func Table(header []string, rows [][]string) string {
	var columns []int
	for i := range header {
		if slices.ContainsFunc(rows, func(row []string) bool { return row[i] != "" }) {
			columns = append(columns, i)
		}
	}
	if columns == nil {
		return ""
	}
	var out strings.Builder
	writeRow := func(cells []string) {
		for _, i := range columns {
			out.WriteString("| " + strings.ReplaceAll(cells[i], "|", `\|`) + " ")
		}
		out.WriteString("|\n")
	}
	writeRow(header)
	out.WriteString(strings.Repeat("|---", len(columns)) + "|\n")
	for _, row := range rows {
		writeRow(row)
	}
	return out.String() + "\n"
}

// Code formats each word as code, and separates the words with commas. It skips empty words.
func Code(words ...string) string {
	var formatted []string
	for _, word := range words {
		if word != "" {
			formatted = append(formatted, "`"+word+"`")
		}
	}
	return strings.Join(formatted, ", ")
}

// notProse matches the parts of a help text that are not ordinary words.
var notProse = regexp.MustCompile(strings.Join([]string{
	`docs/[a-z-]+\.md`,                           // a page of the manual
	`\B(-o json|--?[a-z]([a-z-]*[a-z])?(=\w+)?)`, // a flag
	`\w+://([^\s,;]*[^\s,;.])?`,                  // a URL
	`\w+(_\w+)+(=\w+)?`,                          // an environment variable or another identifier
	`\w[\w-]*~\w+`,                               // the name of a bucket with a group policy
	`[*<>~$\[\]\\]`,                              // a character that Markdown would interpret
}, "|"))

// Prose converts a plain help text to Markdown for a page in docs/reference. Flags and identifiers become code, and the
// names of pages become links.
func Prose(text string) string {
	return notProse.ReplaceAllStringFunc(text, func(match string) string {
		if page, ok := strings.CutPrefix(match, "docs/"); ok {
			return fmt.Sprintf("[%s](../%s)", page, page)
		}
		if len(match) == 1 {
			return `\` + match
		}
		return Code(match)
	})
}
