package rowfile

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/csv"
	"errors"
	"fmt"
	"io"
	"regexp"
	"strings"
	"unicode"

	"github.com/starling-kv/starling/internal/base/linescan"
)

const (
	// maxRecordBytes limits the text of a record, in which quotes are doubled.
	maxRecordBytes = 2 * maxRowBytes
	// maxCells limits the memory for a record of many short cells. No header can have that many.
	maxCells = headBytes
)

var (
	errBadQuote = errors.New(`the row has a missing or misplaced quote: use --quoting none if quotes are ordinary text, or ` +
		`--quoting backslash if they are written as \"; otherwise enclose the whole cell in quotes, without spaces around them, ` +
		`and write "" for each quote in it`)
	errTooManyCells = fmt.Errorf("the row has more than %d cells: correct or remove it", maxCells)

	firstLineEndsWithCR = regexp.MustCompile(`^[^\r\n]*\r+[^\r\n]`)
)

// A record is a line of a CSV file, or several if a quoted cell has line breaks.
type record struct {
	line         int    // the first line
	text         string // without the last line break
	cells        []string
	isQuoted     bool // at least one cell is enclosed in quotes
	isTerminated bool // the record ends with a line break
}

// scanLines returns the lines of in with their line breaks. A carriage return ends a line only if it ends the first line
// of head, as in files from classic Mac OS.
func scanLines(in io.Reader, head []byte) *bufio.Scanner {
	breaks := "\n"
	if firstLineEndsWithCR.Match(head) {
		breaks = "\r\n"
	}
	return linescan.New(in, breaks, maxRecordBytes)
}

// scanner reads records. It collects the lines of each one before it calls encoding/csv, which by itself would neither
// limit the size of a record nor keep the CRLF in a quoted cell.
type scanner struct {
	in        *bufio.Scanner // from [scanLines]
	separator rune
	isPadded  bool // spaces may precede an opening quote
	options   Options
	lines     int // the number of lines before the next one

	text   []byte       // the lines of the latest record
	buffer bufio.Reader // saves encoding/csv from allocating one for each record
}

// readRecord returns the next record. Its line is set even after an error.
func (s *scanner) readRecord() (r record, err error) {
	r.line, s.text = s.lines+1, s.text[:0]
	quotes, err := s.appendLine()
	r.isQuoted = s.hasOpeningQuote()
	for err == nil && r.isQuoted && quotes%2 == 1 {
		var more int
		if more, err = s.appendLine(); errors.Is(err, io.EOF) {
			err = errBadQuote
		}
		quotes += more
	}
	if err != nil {
		return r, err
	}
	r.text = strings.TrimSuffix(strings.TrimSuffix(string(s.text), "\n"), "\r")
	r.isTerminated = len(r.text) < len(s.text)
	if r.cells, err = s.splitCells(r); err == nil && s.options.Quoting == QuotingBackslash {
		err = unescapeCells(r)
	}
	return r, err
}

// appendLine adds the next line to s.text, and returns the number of its quotes, or [io.EOF] if there is no line.
func (s *scanner) appendLine() (quotes int, err error) {
	found := s.in.Scan()
	line := s.in.Bytes()
	switch err = s.in.Err(); {
	case errors.Is(err, bufio.ErrTooLong), len(s.text)+len(line) > maxRecordBytes:
		return 0, errRowTooLarge
	case err != nil, !found:
		return 0, cmp.Or(err, io.EOF)
	case s.options.Quoting == QuotingBackslash:
		err = maskEscapedQuotes(line, s.options.HasRowNames)
	}
	s.text, s.lines = append(s.text, line...), s.lines+1
	return bytes.Count(line, []byte(`"`)), err
}

// allowsPadding reports whether the file may have spaces around its cells. Nobody pads tabs or spaces.
func (s *scanner) allowsPadding() bool { return !unicode.IsSpace(s.separator) }

// hasOpeningQuote reports whether a cell of s.text begins with a quote. If none does, its quotes are text, as in 27".
func (s *scanner) hasOpeningQuote() bool {
	if s.options.Quoting == QuotingNone {
		return false
	}
	for cell := range bytes.SplitSeq(s.text, []byte(string(s.separator))) {
		if s.allowsPadding() {
			cell = bytes.TrimSpace(cell)
		}
		if bytes.HasPrefix(cell, []byte(`"`)) {
			return true
		}
	}
	return false
}

func (s *scanner) splitCells(r record) ([]string, error) {
	if len(r.text) >= maxCells && r.countSeparators(s.separator) >= maxCells {
		return nil, errTooManyCells
	}
	if !r.isQuoted {
		return strings.Split(r.text, string(s.separator)), nil
	}
	s.buffer.Reset(strings.NewReader(strings.ReplaceAll(r.text, "\r\n", "\r\r\n"))) // encoding/csv removes one CR before each LF
	reader := csv.NewReader(&s.buffer)
	reader.Comma, reader.TrimLeadingSpace = s.separator, s.isPadded && s.allowsPadding()
	cells, err := reader.Read()
	if err != nil {
		return nil, errBadQuote
	}
	return cells, nil
}

// countSeparators counts the separators outside quoted cells.
func (r record) countSeparators(separator rune) (n int) {
	isInside := false
	for part := range strings.SplitSeq(r.text, `"`) {
		if !isInside {
			n += strings.Count(part, string(separator))
		}
		isInside = r.isQuoted && !isInside
	}
	return n
}
