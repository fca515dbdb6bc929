package rowfile

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
)

// Quoting says how a CSV file uses double quotes.
type Quoting string

// These are the values of --quoting.
const (
	QuotingDetect    Quoting = ""
	QuotingCSV       Quoting = "csv"       // quotes may enclose a cell, in which "" is a quote
	QuotingBackslash Quoting = "backslash" // quotes may enclose a cell, in which \" is a quote
	QuotingNone      Quoting = "none"      // quotes are ordinary text
)

const quotingRemedy = "add --quoting none if quotes are ordinary text, or --quoting csv if they enclose cells"

// quotingCheck finds the records whose meaning depends on --quoting, if that flag is missing.
//
// A file that is valid by RFC 4180 may come from a CSV writer, so a doubt about it causes only a note, unless a wrong guess
// would drop rows of plain TSV. In all other files, a doubt is an error.
type quotingCheck struct {
	header     header
	mayBePlain bool // see [scanner.mayBePlain]
	hasEscapes bool // a cell that does not resemble rows has a doubled quote, which suggests a CSV writer

	// Each of these is the first line of its kind, or 0.
	quotedLine, literalLine int
	mergedLine              int // a quoted cell looks like several rows
}

func (q *quotingCheck) addRecord(r record) error {
	if r.hasLiteralQuote {
		q.literalLine = cmp.Or(q.literalLine, r.line)
	}
	if r.hasQuotedCell {
		if err := q.addQuotedRecord(r); err != nil {
			return err
		}
	}
	doubtfulLine := q.mergedLine
	if q.mayBePlain {
		doubtfulLine = q.quotedLine
	}
	if doubtfulLine > 0 && q.literalLine > 0 {
		return fmt.Errorf("quotes enclose a cell on line %d, but are ordinary text on line %d: %s", doubtfulLine, q.literalLine, quotingRemedy)
	}
	return nil
}

func (q *quotingCheck) addQuotedRecord(r record) error {
	q.quotedLine = cmp.Or(q.quotedLine, r.line)
	for column, cell := range r.cells {
		q.addCell(r, cell, column)
	}
	hasSeparator := func(cell string) bool { return strings.ContainsRune(cell, q.header.separator) }
	switch {
	case q.mayBePlain && q.mergedLine > 0 && q.quotedLine != q.header.line && !q.hasEscapes:
		return errors.New("a quoted cell has several lines that look like rows: " + quotingRemedy)
	case (r.hasSpaceBefore || r.hasSpaceAfter) && !q.header.isPadded:
		return errors.New("a cell has spaces outside its quotes: " + quotingRemedy)
	case q.mayBePlain && r.line != q.header.line && q.header.isShort(r) && slices.ContainsFunc(r.cells, hasSeparator):
		return errors.New("the row has too few cells, and a separator between quotes: " + quotingRemedy)
	}
	return nil
}

func (q *quotingCheck) addCell(r record, cell string, column int) {
	if q.resemblesRows(cell, column) {
		q.mergedLine = cmp.Or(q.mergedLine, r.line)
	} else if r.hasEscapedQuote && strings.Contains(cell, `"`) {
		q.hasEscapes = true
	}
}

// resemblesRows reports whether a cell has several lines, which would be rows if quotes were ordinary text. Tabs and the like
// are rare in text, so one suffices. Commas and semicolons must make every line a complete row.
func (q *quotingCheck) resemblesRows(cell string, column int) bool {
	separator, before := string(q.header.separator), column
	if q.mayBePlain && separator != " " && strings.Contains(cell, "\n") && strings.Contains(cell, separator) {
		return true
	}
	for lines := 1; ; lines++ {
		line, rest, found := strings.Cut(cell, "\n")
		if !found {
			return lines > 1 && strings.Count(line, separator) == column
		}
		if before+strings.Count(line, separator) != len(q.header.names)-1 {
			return false
		}
		cell, before = rest, 0
	}
}

func (q *quotingCheck) listNotes() []string {
	switch {
	case q.quotedLine == q.header.line: // a program that quotes the header also quotes cells
	case q.mergedLine > 0:
		return []string{fmt.Sprintf("line %d begins a quoted cell whose lines look like rows, but did not become keys: %s",
			q.mergedLine, quotingRemedy)}
	case q.mayBePlain && q.quotedLine > 0 && !q.hasEscapes:
		return []string{fmt.Sprintf("the quotes around cells were removed, first on line %d: %s", q.quotedLine, quotingRemedy)}
	}
	return nil
}
