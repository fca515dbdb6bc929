package rowfile

import (
	"errors"
	"fmt"
	"slices"
	"strings"
)

// Quoting says how a CSV file uses double quotes.
type Quoting string

// These are the values of --quoting.
const (
	QuotingDefault   Quoting = ""          // like QuotingCSV, but a row that suggests another style is an error
	QuotingCSV       Quoting = "csv"       // quotes may enclose a cell, in which "" is a quote
	QuotingBackslash Quoting = "backslash" // quotes may enclose a cell; in every cell, \" is a quote and \\ is a backslash
	QuotingNone      Quoting = "none"      // quotes are ordinary text
)

const quotingRemedy = "add --quoting none if quotes are ordinary text, or --quoting csv if they enclose cells"

// checkDefaultQuoting refuses a record whose writer may have meant another style than [QuotingCSV].
func checkDefaultQuoting(r record, h header) error {
	if !r.isQuoted && strings.Contains(r.text, `\"`) {
		return errors.New(`the row contains \": add --quoting backslash if that stands for a quote, or --quoting csv to keep the backslash`)
	}
	// Programs that never quote avoid commas and semicolons as separators, because these are common in text.
	if !r.isQuoted || h.isQuoted || h.separator == ',' || h.separator == ';' {
		return nil
	}
	hasCellWith := func(chars string) bool {
		return slices.ContainsFunc(r.cells, func(cell string) bool { return strings.ContainsAny(cell, chars) })
	}
	switch hasSeparator, hasLines := hasCellWith(string(h.separator)), hasCellWith("\r\n"); {
	case hasSeparator && (hasLines || h.isShort(r)):
		return errors.New("the text between two quotes may be one cell or several: " + quotingRemedy)
	case !hasSeparator && !hasLines && !hasCellWith(`"`):
		return errors.New("a cell is enclosed in quotes that it does not need: " + quotingRemedy)
	}
	return nil
}

// maskEscapedQuotes checks the escapes in a line, and replaces each \" with \q, so that only enclosing quotes remain.
// Row names reveal a file from R, which does not escape backslashes, so \\ would lose one.
func maskEscapedQuotes(line []byte, hasRowNames bool) error {
	for i := 0; i < len(line); i++ {
		if line[i] != '\\' {
			continue
		}
		switch escape := string(line[i:min(i+2, len(line))]); {
		case escape == `\"`:
			line[i+1] = 'q'
		case escape != `\\` || hasRowNames:
			return fmt.Errorf(`the backslash in %#.10q is ambiguous, because --quoting backslash knows only \" and, without --row-names, \\: `+
				`write the file as standard CSV, as with qmethod = "double" in R, and use --quoting csv`, line[i:])
		}
		i++
	}
	return nil
}

var unescaper = strings.NewReplacer(`\q`, `"`, `\\`, `\`)

// unescapeCells decodes the cells of a record whose lines have passed [maskEscapedQuotes].
func unescapeCells(r record) error {
	for i, cell := range r.cells {
		if r.isQuoted && strings.Contains(cell, `"`) {
			return errors.New(`a quote is written as "", and not as \": use --quoting csv`)
		}
		r.cells[i] = unescaper.Replace(cell)
	}
	return nil
}
