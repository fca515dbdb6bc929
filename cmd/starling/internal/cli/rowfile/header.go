package rowfile

import (
	"bytes"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"
)

const (
	// maxTitleLines limits the search for the header of a CSV file.
	maxTitleLines = 100
	// maxIndexColumns limits the unnamed columns that get a generated name.
	maxIndexColumns = 16
)

// header is a line of a CSV file, read with one separator, that may hold the names of the columns.
type header struct {
	line      int // counted from 1; 0 if the file has no header
	offset    int // in bytes
	separator rune
	names     []string // without surrounding spaces
	width     int      // the number of names that are not empty
	isPadded  bool     // a name is surrounded by spaces, as in "id, name"
	isLax     bool     // its quotes do not follow RFC 4180
	isQuoted  bool     // a name is enclosed in quotes
	rivalLine int      // the next line that names the key field too, or 0

	// indexNames has generated names for the unnamed columns at the left, where pandas and R write their row labels.
	indexNames []string
}

// parseHeader reads the record at an offset of head. The result has no names if the record is invalid.
func parseHeader(head []byte, line, offset int, separator rune, o Options) header {
	h := header{line: line, offset: offset, separator: separator}
	for _, isPadded := range []bool{false, true} {
		s := scanner{in: scanLines(bytes.NewReader(head[offset:]), head), separator: separator, isPadded: isPadded, options: o}
		if r, err := s.readRecord(); err == nil {
			h.isPadded = isPadded || slices.ContainsFunc(r.cells, hasPadding)
			h.isQuoted, h.isLax = r.isQuoted, !r.isQuoted && o.Quoting != QuotingNone && strings.Contains(r.text, `"`)
			return h.replaceNames(r.cells, o)
		}
	}
	return h
}

func hasPadding(cell string) bool { return hasText(cell) && strings.TrimSpace(cell) != cell }

// replaceNames returns h with the names in cells.
func (h header) replaceNames(cells []string, o Options) header {
	h.names, h.indexNames, h.width = make([]string, 0, len(cells)+1), nil, 0
	if o.HasRowNames {
		h.names = append(h.names, "")
	}
	for _, cell := range cells {
		if h.names = append(h.names, strings.ReplaceAll(strings.TrimSpace(cell), "\r\n", "\n")); hasText(cell) {
			h.width++
		}
	}
	for i := range min(maxIndexColumns, slices.IndexFunc(h.names, hasText)) {
		name := "column" + strconv.Itoa(i+1)
		for slices.Contains(h.names, name) {
			name += "_"
		}
		h.indexNames = append(h.indexNames, name)
	}
	return h
}

// A match says how well a line fits the key field. A higher one is better.
type match int

const (
	matchNone    match = iota
	matchIndex         // the field is a generated name
	matchLax           // the line has stray quotes, so it may be a title
	matchSingle        // the line has only the field's name, so it may be a title
	matchSeveral       // the line has the field's name among others
)

func (h header) matchField(field string) match {
	switch column := h.findColumn(field); {
	case column < 0:
		return matchNone
	case column < len(h.indexNames):
		return matchIndex
	case h.isLax:
		return matchLax
	case h.width == 1:
		return matchSingle
	}
	return matchSeveral
}

// A candidate is a possible header. To limit memory, it keeps only enough names for an error message.
type candidate struct {
	header

	match   match
	columns int
}

// listCandidates reads each line that may be the header with each separator that the file may use.
func listCandidates(head []byte, o Options) (all []candidate) {
	separators := []rune{',', ';', '\t', '|'}
	if o.Separator != 0 {
		separators = []rune{o.Separator}
	}
	line, offset := 1, 0
	for lines := scanLines(bytes.NewReader(head), head); lines.Scan(); {
		text := lines.Bytes()
		isWanted := line == o.HeaderLine || (o.HeaderLine == 0 && line <= maxTitleLines)
		if isWanted && len(bytes.TrimSpace(text)) > 0 {
			for _, separator := range separators {
				h := parseHeader(head, line, offset, separator, o)
				c := candidate{header: h, match: h.matchField(o.KeyFields[0]), columns: len(h.names)}
				c.names = slices.Clone(h.names[:min(len(h.names), maxQuotedNames+1)])
				all = append(all, c)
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
	if len(o.Columns) > 0 {
		return buildHeader(all, o)
	}
	best := slices.MaxFunc(all, compareCandidates)
	if best.match == matchNone {
		return header{}, slices.MaxFunc(all, func(a, b candidate) int { return a.width - b.width }).explainMissingColumn(field)
	}
	found := parseHeader(head, best.line, best.offset, best.separator, o)
	// If the field's name was found in a row of data, skipping the lines above it would lose rows.
	for _, h := range all {
		if h.line < found.line && h.separator == found.separator && h.width >= found.width && (!h.isLax || found.isLax) {
			return header{}, fmt.Errorf("line %d looks like the header (%s), but %q appears only on line %d: "+
				"correct --key-field, or add --header-line %[4]d", h.line, quoteNames(h.names), field, found.line)
		}
		if found.rivalLine == 0 && h.line > found.line && h.match > matchIndex {
			found.rivalLine = h.line
		}
	}
	return found, found.checkNames()
}

func compareCandidates(a, b candidate) int {
	if a.match == matchIndex && b.match == matchIndex && a.line == b.line { // a generated name does not reveal the separator
		return a.width - b.width
	}
	return int(a.match - b.match)
}

// buildHeader returns a header with the names in o.Columns. Its separator is the one that gives the first line as many cells.
func buildHeader(all []candidate, o Options) (header, error) {
	h, line := header{line: o.HeaderLine}.replaceNames(o.Columns, o), all[0].line
	want := len(h.names)
	if o.HasRowNames && o.HeaderLine == 0 { // parseHeader has added a column to a line that already has a row name
		want++
	}
	if o.Separator == 0 {
		all = slices.DeleteFunc(all, func(c candidate) bool { return c.line != line || c.columns != want })
		if len(all) == 0 || (len(all) > 1 && want > 1) {
			return h, fmt.Errorf("line %d: cannot tell which separator gives %d cells: correct --columns, or set --separator", line, len(h.names))
		}
	}
	if h.separator = all[0].separator; o.HeaderLine > 0 {
		h.offset, h.isPadded, h.isQuoted = all[0].offset, all[0].isPadded, all[0].isQuoted
	}
	return h, h.checkNames()
}

// findColumn returns the index of a column, or -1. It ignores case unless there is an exact match.
func (h header) findColumn(name string) int {
	if i := slices.Index(h.names, name); i >= 0 {
		return i
	}
	if i := slices.IndexFunc(h.names, func(other string) bool { return strings.EqualFold(name, other) }); i >= 0 {
		return i
	}
	return slices.Index(h.indexNames, name)
}

// isShort reports whether a record lacks the cell of a named column.
func (h header) isShort(r record) bool {
	return len(r.cells) < len(h.names) && slices.ContainsFunc(h.names[len(r.cells):], hasText)
}

// describeOrigin returns where the names come from, for an error message.
func (h header) describeOrigin() string {
	if h.line == 0 {
		return "--columns"
	}
	return fmt.Sprintf("line %d", h.line)
}

func (h header) explainMissingColumn(name string) error {
	if !utf8.ValidString(strings.Join(h.names, ",")) {
		return fmt.Errorf("line %d: %w", h.line, errNotUTF8)
	}
	return fmt.Errorf("%s: the column %q is not among [%s]: choose one of these, set --separator or --quoting, "+
		"or add --columns if the file has no header", h.describeOrigin(), name, quoteNames(h.names))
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
			return fmt.Errorf("%s: two columns are named %.60q: rename one of them, or replace the header with --header-line and --columns",
				h.describeOrigin(), name)
		}
		seen[name] = true
	}
	return nil
}
