package rowfile

import (
	"bufio"
	"encoding/csv"
	"errors"
	"fmt"
	"io"
	"regexp"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/starling-kv/starling/internal/jsontext"
)

// csvParser reads the rows below the header of a CSV file.
type csvParser struct {
	header      header
	keyColumns  []int
	valueColumn int // -1 for the whole row

	in        *csv.Reader
	limit     *io.LimitedReader // renewed for each row, so that an unclosed quote cannot fill the memory
	line      int               // the line on which the latest record begins
	totalLine int               // the line of the latest row if it looks like a spreadsheet's totals, and otherwise 0
}

var totalLabel = regexp.MustCompile(`(?i)^\s*((grand )?totals?|sum):?\s*$`)

// newCSVParser finds the header in head, which is the beginning of in, and reads past it.
func newCSVParser(in *bufio.Reader, head []byte, o Options) (*csvParser, error) {
	h, err := findHeader(head, o)
	if err != nil {
		return nil, err
	}
	p := &csvParser{header: h, valueColumn: -1, limit: &io.LimitedReader{R: in}}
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
	p.in = newCSVReader(p.limit, h.separator, h.isPadded)
	if _, err = p.readCells(); err == nil && h.offset+int(p.in.InputOffset()) > len(head) {
		err = fmt.Errorf("line %d: the header does not end within the first %d KiB: remove some columns", h.line, headBytes>>10)
	}
	return p, err
}

func hasText(cell string) bool { return strings.TrimSpace(cell) != "" }

// readCells returns the next record that is not empty.
func (p *csvParser) readCells() ([]string, error) {
	for {
		p.limit.N = 2 * maxRowBytes // quotes are doubled in the file
		cells, err := p.in.Read()
		syntax, isSyntax := errors.AsType[*csv.ParseError](err)
		if isSyntax {
			p.line = p.header.line - 1 + syntax.StartLine
		} else if len(cells) > 0 {
			line, _ := p.in.FieldPos(0)
			p.line = p.header.line - 1 + line
		}
		switch {
		case p.limit.N == 0:
			return nil, errRowTooLarge
		case isSyntax:
			return nil, fmt.Errorf(`column %d has a missing or misplaced quote: enclose the whole cell in quotes, and write "" for each quote in it`,
				len(cells)+1)
		case err != nil || slices.ContainsFunc(cells, hasText):
			return cells, err
		}
	}
}

func (p *csvParser) readRow() (row Row, keyParts []string, err error) {
	cells, err := p.readCells()
	if p.header.isPadded {
		for i := range cells {
			cells[i] = strings.TrimSpace(cells[i])
		}
	}
	if err == nil {
		err = p.checkCells(cells)
	}
	if row.Line = p.line; err != nil {
		return row, nil, err
	}
	if p.totalLine = 0; totalLabel.MatchString(cells[0]) {
		p.totalLine = p.line
	}
	for _, column := range p.keyColumns {
		keyParts = append(keyParts, strings.TrimSpace(cells[column]))
	}
	if p.valueColumn >= 0 {
		row.Value, row.ContentType = cells[p.valueColumn], contentTypeText
	} else {
		row.Value, row.ContentType = encodeObject(p.header.names, cells), contentTypeJSON
	}
	return row, keyParts, nil
}

// checkCells checks that each named column has a cell, and that no other column has data.
func (p *csvParser) checkCells(cells []string) error {
	names := p.header.names
	shared := min(len(names), len(cells))
	if slices.ContainsFunc(names[shared:], hasText) || slices.ContainsFunc(cells[shared:], hasText) {
		return fmt.Errorf("the header on line %d has %d columns, but this row has %d: correct or remove the row, and quote cells that contain %q",
			p.header.line, len(names), len(cells), p.header.separator)
	}
	repeatsHeader := p.header.width > 1
	for i, cell := range cells[:shared] {
		switch {
		case !utf8.ValidString(cell):
			return errNotUTF8
		case names[i] == "" && hasText(cell):
			return fmt.Errorf("column %d has data but no name: name it on line %d, or choose another header with --header-line", i+1, p.header.line)
		}
		repeatsHeader = repeatsHeader && strings.TrimPrefix(cell, byteOrderMark) == names[i]
	}
	if repeatsHeader {
		return errors.New("the row repeats the header: remove it, or import one file at a time")
	}
	return nil
}

// encodeObject returns the named cells as a JSON object, in the order of the columns.
func encodeObject(names, cells []string) string {
	var out strings.Builder
	delimiter := byte('{')
	for i, name := range names {
		if name != "" {
			out.WriteByte(delimiter)
			_ = jsontext.Write(&out, []byte(name)) // writing to a Builder cannot fail
			out.WriteByte(':')
			_ = jsontext.Write(&out, []byte(cells[i]))
			delimiter = ','
		}
	}
	out.WriteByte('}')
	return out.String()
}

func (p *csvParser) listNotes() (notes []string) {
	if p.header.line > 1 {
		notes = append(notes, fmt.Sprintf("the header is on line %d, and the lines above it were skipped", p.header.line))
	}
	if p.header.isPadded {
		notes = append(notes, "the header is padded with spaces, so the spaces around all cells were removed")
	}
	if p.totalLine > 0 {
		notes = append(notes, fmt.Sprintf("line %d was imported, but looks like a row of totals: delete its key if it is not data", p.totalLine))
	}
	return notes
}
