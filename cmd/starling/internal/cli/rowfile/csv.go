package rowfile

import (
	"bufio"
	"cmp"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/starling-kv/starling/internal/base/jsontext"
)

// csvParser reads the rows below the header of a CSV file.
type csvParser struct {
	header      header
	keyColumns  []int
	valueColumn int // -1 for the whole row

	allowShortRows bool

	in scanner

	hasRows    bool // a row has been read
	hasIndex   bool // an unnamed column at the left has data
	shortRows  int  // the number of rows that lack their last cells
	shortLine  int  // the line of the first one
	mergedLine int  // the first line of a row that would be several complete rows if quotes were text, or 0
	totalLine  int  // the line of the latest row if it looks like a spreadsheet's totals, and otherwise 0
}

var totalLabel = regexp.MustCompile(`(?i)^\s*((grand )?totals?|sum):?\s*$`)

// newCSVParser finds the header in head, which is the beginning of in, and reads past it.
func newCSVParser(in *bufio.Reader, head []byte, o Options) (*csvParser, error) {
	h, err := findHeader(head, o)
	if err != nil {
		return nil, err
	}
	p := &csvParser{header: h, valueColumn: -1, allowShortRows: o.AllowShortRows}
	for _, name := range o.KeyFields {
		column := h.findColumn(name)
		if column < 0 {
			return nil, h.explainMissingColumn(name)
		}
		p.keyColumns = append(p.keyColumns, column)
	}
	if o.ValueField != "" {
		if p.valueColumn = h.findColumn(o.ValueField); p.valueColumn < 0 {
			return nil, h.explainMissingColumn(o.ValueField)
		}
	}
	_, _ = in.Discard(h.offset) // cannot fail, because these bytes are buffered
	p.in = scanner{in: scanLines(in, head), separator: h.separator, isPadded: h.isPadded, options: o, lines: max(0, h.line-1)}
	if h.line == 0 {
		return p, nil
	}
	if _, err := p.readRecord(); err != nil {
		return nil, fmt.Errorf("line %d: %w", h.line, err)
	}
	if h.offset+len(p.in.text) > len(head) {
		return nil, fmt.Errorf("line %d: the header does not end within the first %d KiB: remove some columns", h.line, headBytes>>10)
	}
	return p, nil
}

func hasText(cell string) bool { return strings.TrimSpace(cell) != "" }

// readRecord returns the header, or the next record that is not empty.
func (p *csvParser) readRecord() (record, error) {
	for {
		switch r, err := p.in.readRecord(); {
		case err != nil:
			return r, err
		case r.line != p.header.line && !slices.ContainsFunc(r.cells, hasText):
		case p.in.options.Quoting == QuotingDefault:
			if p.mergedLine == 0 && p.resemblesRows(r) {
				p.mergedLine = r.line
			}
			return r, checkDefaultQuoting(r, p.header)
		default:
			return r, nil
		}
	}
}

// resemblesRows reports whether a record has several lines, each with as many separators as the header.
func (p *csvParser) resemblesRows(r record) bool {
	if p.header.isQuoted || !strings.Contains(r.text, "\n") { // a program that quotes the header also quotes cells
		return false
	}
	for line := range strings.Lines(r.text) {
		if strings.Count(line, string(p.header.separator)) != len(p.header.names)-1 {
			return false
		}
	}
	return true
}

func (p *csvParser) readRow() (row Row, keyParts []string, err error) {
	r, err := p.readRecord()
	if row.Line = r.line; err != nil {
		return row, nil, err
	}
	cells := make([]string, len(p.header.names))
	copy(cells, r.cells)
	if p.header.isPadded {
		for i := range cells {
			cells[i] = strings.TrimSpace(cells[i])
		}
	}
	if err := cmp.Or(p.checkLength(r), p.checkCells(cells)); err != nil {
		return row, nil, err
	}
	p.hasRows = true
	if p.totalLine = 0; totalLabel.MatchString(cells[0]) {
		p.totalLine = r.line
	}
	for _, column := range p.keyColumns {
		keyParts = append(keyParts, strings.TrimSpace(cells[column]))
	}
	if p.valueColumn >= 0 {
		row.Value, row.ContentType = cells[p.valueColumn], contentTypeText
	} else {
		row.ContentType = contentTypeJSON
		row.Value, err = p.encodeObject(cells)
	}
	return row, keyParts, err
}

// checkLength compares the number of cells with the header. Some programs omit empty cells at the end of a row, so it
// accepts and counts a short row, unless another cause is likely.
func (p *csvParser) checkLength(r record) error {
	const orAllow = ", or add --allow-short-rows if its other cells are empty"
	var remedy string
	// R writes one more cell in every row than in the header. Quotes distinguish an empty last cell from a trailing separator.
	mayHaveRowName := !p.hasRows && len(r.cells) == len(p.header.names)+1 && strings.HasSuffix(r.text, `"`)
	switch {
	case slices.ContainsFunc(r.cells[min(len(r.cells), len(p.header.names)):], hasText) || mayHaveRowName:
		remedy = fmt.Sprintf("correct or remove the row, and quote cells that contain %q; "+
			"or choose another header with --header-line, or add --row-names if the header omits the first column", p.header.separator)
	case p.allowShortRows || !p.header.isShort(r):
		return nil
	case len(r.cells) == 1:
		remedy = "remove it if it is a comment or a footer" + orAllow
	case !r.isTerminated:
		remedy = "check whether the file is truncated" + orAllow
	default:
		p.shortRows, p.shortLine = p.shortRows+1, cmp.Or(p.shortLine, r.line)
		return nil
	}
	origin := p.header.describeOrigin()
	if p.header.line > 0 {
		origin = "the header on " + origin
	}
	return fmt.Errorf("%s has %d columns, but this row has %d: %s", origin, len(p.header.names), len(r.cells), remedy)
}

// checkCells checks that the cells are text, and that each one with data has a name.
func (p *csvParser) checkCells(cells []string) error {
	names := p.header.names
	repeatsHeader := p.header.width > 1
	for i, cell := range cells {
		switch {
		case !utf8.ValidString(cell):
			return errNotUTF8
		case names[i] == "" && i >= len(p.header.indexNames) && hasText(cell):
			return fmt.Errorf("column %d has data but no name: name it in %s, choose another header with --header-line, "+
				"or replace the header with --header-line and --columns", i+1, p.header.describeOrigin())
		}
		repeatsHeader = repeatsHeader && strings.TrimPrefix(cell, byteOrderMark) == names[i]
	}
	if repeatsHeader {
		return errors.New("the row repeats the header: remove it, import one file at a time, or begin here with --header-line")
	}
	return nil
}

// valueWriter fails beyond maxRowBytes, because escaping can make a row six times as large.
type valueWriter struct{ text strings.Builder }

func (w *valueWriter) Write(b []byte) (int, error) {
	if w.text.Len()+len(b) > maxRowBytes {
		return 0, errRowTooLarge
	}
	w.text.Grow(len(b)) // doubles the buffer, which leaves less garbage
	return w.text.Write(b)
}

// WriteString saves an allocation for each escape sequence.
func (w *valueWriter) WriteString(s string) (int, error) { return w.Write([]byte(s)) }

// encodeObject returns the named cells and the row's labels as a JSON object, in the order of the columns.
func (p *csvParser) encodeObject(cells []string) (string, error) {
	var out valueWriter
	delimiter := byte('{')
	for i, name := range p.header.names {
		if i < len(p.header.indexNames) && hasText(cells[i]) {
			name, p.hasIndex = p.header.indexNames[i], true
		}
		if name == "" {
			continue
		}
		out.text.WriteByte(delimiter)
		err := jsontext.Write(&out, []byte(name))
		out.text.WriteByte(':')
		if err := cmp.Or(err, jsontext.Write(&out, []byte(cells[i]))); err != nil {
			return "", err
		}
		delimiter = ','
	}
	out.text.WriteByte('}')
	return out.text.String(), nil
}

func (p *csvParser) listNotes() []string {
	var notes []string
	if p.mergedLine > 0 {
		notes = append(notes, fmt.Sprintf("line %d begins a quoted cell whose lines look like rows, but did not become keys: %s",
			p.mergedLine, quotingRemedy))
	}
	if p.hasIndex {
		notes = append(notes, "the unnamed cells at the start of each row were stored as "+quoteNames(p.header.indexNames))
	}
	if p.shortRows > 0 {
		notes = append(notes, fmt.Sprintf("rows with too few cells were filled with empty ones (%d in all, first on line %d): "+
			"check that they are data, and add --allow-short-rows to omit this note", p.shortRows, p.shortLine))
	}
	if p.header.line > 1 {
		notes = append(notes, fmt.Sprintf("the header is on line %d, and the lines above it were skipped", p.header.line))
	}
	if h := p.header; h.rivalLine > 0 {
		notes = append(notes, fmt.Sprintf("line %d was taken as the header (%s), but line %d names the key field too: if that is the header, "+
			"delete the imported keys and add --header-line %[3]d", h.line, quoteNames(h.names), h.rivalLine))
	}
	if p.header.isPadded {
		notes = append(notes, "the header is padded with spaces, so the spaces around all cells were removed")
	}
	if p.totalLine > 0 {
		notes = append(notes, fmt.Sprintf("line %d was imported, but looks like a row of totals: delete its key if it is not data", p.totalLine))
	}
	return notes
}
