package rowfile

import (
	"bytes"
	"encoding/csv"
	"fmt"
	"io"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"
)

// maxTitleLines limits the search for the header of a CSV file.
const maxTitleLines = 100

// header is a line of a CSV file, read with one separator, that may hold the names of the columns.
type header struct {
	line      int // counted from 1
	offset    int // in bytes
	separator rune
	names     []string // without surrounding spaces
	width     int      // the number of names that are not empty
	isPadded  bool     // a name is surrounded by spaces, as in "id, name"
}

func newCSVReader(in io.Reader, separator rune, isPadded bool) *csv.Reader {
	r := csv.NewReader(in)
	r.Comma, r.FieldsPerRecord, r.ReuseRecord = separator, -1, true
	r.TrimLeadingSpace = isPadded && !unicode.IsSpace(separator) // trimming tabs would drop empty cells
	return r
}

// parseHeader reads the first record of text. The result has no names if the record is invalid.
func parseHeader(text []byte, separator rune) header {
	h := header{separator: separator}
	cells, err := newCSVReader(bytes.NewReader(text), separator, false).Read()
	if err != nil { // a space may precede an opening quote
		h.isPadded = true
		if cells, err = newCSVReader(bytes.NewReader(text), separator, true).Read(); err != nil {
			return h
		}
	}
	for _, cell := range cells {
		name := strings.TrimSpace(cell)
		h.names = append(h.names, name)
		if name != "" {
			h.width++
			h.isPadded = h.isPadded || name != cell
		}
	}
	return h
}

// listCandidates reads each line that may be the header with each separator that the file may use.
func listCandidates(head []byte, o Options) (all []header) {
	separators := []rune{',', ';', '\t', '|'}
	if o.Separator != 0 {
		separators = []rune{o.Separator}
	}
	line, offset := 1, 0
	for text := range bytes.Lines(head) {
		isWanted := line == o.HeaderLine || (o.HeaderLine == 0 && line <= maxTitleLines)
		if isWanted && len(bytes.TrimSpace(text)) > 0 {
			for _, separator := range separators {
				h := parseHeader(head[offset:], separator)
				h.line, h.offset = line, offset
				all = append(all, h)
			}
		}
		line, offset = line+1, offset+len(text)
	}
	return all
}

// findHeader returns the first line that names the first key field. That name also reveals the separator, so
// there is no need to guess it from the data.
func findHeader(head []byte, o Options) (header, error) {
	all, field := listCandidates(head, o), o.KeyFields[0]
	if len(all) == 0 {
		return header{}, fmt.Errorf("line %d is empty or missing: give the line of the column names with --header-line", max(1, o.HeaderLine))
	}
	// A line with only the field's name may be a title, so prefer one with several columns.
	i := slices.IndexFunc(all, func(h header) bool { return h.width > 1 && h.findColumn(field) >= 0 })
	if i < 0 {
		i = slices.IndexFunc(all, func(h header) bool { return h.findColumn(field) >= 0 })
	}
	if i < 0 {
		return header{}, slices.MaxFunc(all, func(a, b header) int { return a.width - b.width }).explainMissingColumn(field)
	}
	found := all[i]
	// If the field's name was found in a row of data, skipping the lines above it would lose rows.
	for _, h := range all[:i] {
		if h.separator == found.separator && h.width >= found.width {
			return header{}, fmt.Errorf("line %d looks like the header (%s), but %q appears only on line %d: "+
				"correct --key-field, or add --header-line %[4]d", h.line, quoteNames(h.names), field, found.line)
		}
	}
	return found, found.checkNames()
}

// findColumn returns the index of a column, or -1. It ignores case unless there is an exact match.
func (h header) findColumn(name string) int {
	if i := slices.Index(h.names, name); i >= 0 {
		return i
	}
	return slices.IndexFunc(h.names, func(other string) bool { return strings.EqualFold(name, other) })
}

func (h header) explainMissingColumn(name string) error {
	if !utf8.ValidString(strings.Join(h.names, ",")) {
		return fmt.Errorf("line %d: %w", h.line, errNotUTF8)
	}
	return fmt.Errorf("line %d: the column %q is not among [%s]: choose one of these, add a header line, or set --separator",
		h.line, name, quoteNames(h.names))
}

func (h header) checkNames() error {
	seen := map[string]bool{}
	for _, name := range h.names {
		switch {
		case !utf8.ValidString(name):
			return fmt.Errorf("line %d: %w", h.line, errNotUTF8)
		case strings.Contains(name, "\r"):
			return fmt.Errorf("line %d: the file mixes CR and LF line endings: save it with LF or CRLF", h.line)
		case name != "" && seen[name]:
			return fmt.Errorf("line %d: two columns are named %.60q: rename one of them", h.line, name)
		}
		seen[name] = true
	}
	return nil
}
