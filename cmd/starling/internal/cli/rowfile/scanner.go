package rowfile

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"unicode"
)

// maxRecordBytes limits the text of a record, in which quotes are doubled.
const maxRecordBytes = 2 * maxRowBytes

// A record is a line of a CSV file, or several if a quoted cell has line breaks.
type record struct {
	line         int      // the first line
	cells        []string // at most the scanner's maxCells
	count        int      // the number of cells, including those beyond maxCells
	hasExtraText bool     // a cell beyond maxCells is not blank
	isTerminated bool     // the record ends with a line break

	hasQuotedCell   bool
	endsWithQuote   bool
	hasEscapedQuote bool // inside a quoted cell
	hasLiteralQuote bool // inside a cell that is not quoted
	hasSpaceBefore  bool // spaces before an opening quote were skipped
	hasSpaceAfter   bool // spaces after a closing quote were skipped
}

// scanner splits text into records. Unlike encoding/csv, it keeps CRLF in quoted cells, limits the memory for a
// record, and reports how the record uses quotes.
type scanner struct {
	in        *bufio.Reader
	separator rune
	quoting   Quoting
	maxCells  int
	lines     int // the number of lines before the next one

	record record
	text   []byte // the lines of the record so far
	pos    int    // the next byte of text
	end    int    // the length of text without its last line break
}

// readRecord returns the next record, whose cells are valid until the next call. Its line is set even after an error.
func (s *scanner) readRecord() (record, error) {
	s.record, s.text, s.pos = record{line: s.lines + 1, cells: s.record.cells[:0]}, s.text[:0], 0
	err := s.appendLine()
	for ; err == nil && s.pos <= s.end; s.pos += len(string(s.separator)) {
		var cell string
		s.record.count++
		if cell, err = s.readCell(); s.record.count <= s.maxCells {
			s.record.cells = append(s.record.cells, cell)
		} else if hasText(cell) {
			s.record.hasExtraText = true
		}
	}
	s.record.endsWithQuote = err == nil && bytes.HasSuffix(s.text[:s.end], []byte(`"`))
	return s.record, err
}

// appendLine adds the next line to s.text, or returns [io.EOF] if there is none.
func (s *scanner) appendLine() error {
	for start := len(s.text); ; {
		part, err := s.in.ReadSlice('\n')
		if size := len(s.text) + len(part); size > maxRecordBytes {
			return errRowTooLarge
		} else if size > cap(s.text) { // doubling leaves less garbage than the small steps of append
			s.text = slices.Grow(s.text, min(size, maxRecordBytes-len(s.text)))
		}
		s.text = append(s.text, part...)
		switch {
		case err == nil, errors.Is(err, io.EOF) && len(s.text) > start:
			s.lines++
			s.record.isTerminated = err == nil
			s.end = len(bytes.TrimSuffix(bytes.TrimSuffix(s.text, []byte("\n")), []byte("\r")))
			return nil
		case !errors.Is(err, bufio.ErrBufferFull):
			return err
		}
	}
}

// readToSeparator advances to the next separator, or to the end of the line.
func (s *scanner) readToSeparator() []byte {
	text := s.text[s.pos:s.end]
	if i := bytes.IndexRune(text, s.separator); i >= 0 {
		text = text[:i]
	}
	s.pos += len(text)
	return text
}

// trimPadding removes leading spaces, unless the file is separated by tabs or spaces, which nobody pads.
func (s *scanner) trimPadding(text []byte) []byte {
	if unicode.IsSpace(s.separator) {
		return text
	}
	return bytes.TrimLeftFunc(text, unicode.IsSpace)
}

func (s *scanner) readCell() (string, error) {
	plain := s.readToSeparator()
	if s.quoting == QuotingNone || bytes.IndexByte(plain, '"') < 0 {
		return string(plain), nil
	}
	if trimmed := s.trimPadding(plain); trimmed[0] == '"' {
		plainEnd := s.pos
		s.pos -= len(trimmed) - 1
		inner, err := s.readToClosingQuote()
		if err != nil {
			return "", err
		}
		if rest := s.readToSeparator(); len(s.trimPadding(rest)) == 0 {
			s.record.hasSpaceBefore = s.record.hasSpaceBefore || len(trimmed) < len(plain)
			s.record.hasSpaceAfter = s.record.hasSpaceAfter || len(rest) > 0
			return s.unescapeCell(inner), nil
		}
		// A plain cell may begin with a quotation, as in: "Heroes" on vinyl.
		if s.pos != plainEnd || !s.mayBePlain() || bytes.Contains(plain, []byte(`\"`)) {
			return "", s.explainBadQuote()
		}
	}
	s.record.hasLiteralQuote = true
	return string(plain), nil
}

// readToClosingQuote returns the text before the closing quote, and advances past that quote.
func (s *scanner) readToClosingQuote() ([]byte, error) {
	for start := s.pos; ; {
		i := bytes.IndexByte(s.text[s.pos:], '"')
		if i < 0 {
			s.pos = len(s.text)
			if err := s.appendLine(); errors.Is(err, io.EOF) {
				return nil, s.explainBadQuote()
			} else if err != nil {
				return nil, err
			}
			continue
		}
		switch s.pos += i + 1; {
		case s.quoting == QuotingBackslash && s.text[s.pos-2] == '\\':
		case s.quoting != QuotingBackslash && bytes.HasPrefix(s.text[s.pos:], []byte(`"`)):
			s.pos++
		default:
			return s.text[start : s.pos-1], nil
		}
	}
}

func (s *scanner) unescapeCell(inner []byte) string {
	escape := `""`
	if s.quoting == QuotingBackslash {
		escape = `\"`
	}
	cell := strings.ReplaceAll(string(inner), escape, `"`)
	s.record.hasQuotedCell = true
	s.record.hasEscapedQuote = s.record.hasEscapedQuote || len(cell) < len(inner)
	return cell
}

// mayBePlain reports whether the file may come from a program that never quotes. Such programs avoid commas and
// semicolons as separators, because these are common in text.
func (s *scanner) mayBePlain() bool {
	return s.quoting == QuotingDetect && s.separator != ',' && s.separator != ';'
}

func (s *scanner) explainBadQuote() error {
	return fmt.Errorf(`column %d has a missing or misplaced quote: use --quoting none if quotes are ordinary text, or --quoting backslash `+
		`if they are written as \"; otherwise enclose the whole cell in quotes, and write "" for each quote in it`, s.record.count)
}
