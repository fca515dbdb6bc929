// Package rowfile turns the rows of CSV, JSON Lines and JSON arrays into keys and values for starling import.
//
// It holds one row in memory at a time. It never reinterprets a value: CSV cells stay strings, and JSON numbers
// keep their digits. Ambiguous input causes an error or a note that names the line and the remedy.
package rowfile

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"regexp"
	"strings"

	"github.com/starling-kv/starling/kv"
)

const (
	// maxRowBytes is the largest value that a node can be configured to accept.
	maxRowBytes = 16 << 20
	// maxQuotedNames limits the names of fields in an error message.
	maxQuotedNames = 20

	contentTypeJSON = "application/json"
	contentTypeText = "text/plain; charset=utf-8"
)

var (
	errRowTooLarge = fmt.Errorf("the row is larger than %d MiB: split it, add the closing quote if one is missing, "+
		"or use --quoting none if quotes are ordinary text", maxRowBytes>>20)
	errNotUTF8 = errors.New("the text is not UTF-8: add --encoding windows-1252 if that is its encoding, or save the file as UTF-8")
)

// Options says how to read rows, and how to derive keys and values from them.
type Options struct {
	FileName        string   // its extension helps to detect the format; may be empty
	KeyFields       []string // the fields that form the key, joined by colons
	KeyPrefix       string
	ValueField      string // the field to store; empty for the whole row
	AllowDuplicates bool
	IsWindows1252   bool // the argument for [OpenText]

	// The remaining options apply only to CSV.
	Separator      rune     // 0 to detect it
	HeaderLine     int      // 0 to detect it
	Columns        []string // replaces the names on HeaderLine; if that is 0, the file has no header
	Quoting        Quoting
	HasRowNames    bool // each row begins with a cell that the header omits
	AllowShortRows bool // accept even those short rows that look like a footer or a truncation
}

// Row is a key and its value.
type Row struct {
	Line        int // the line on which the row begins, counted from 1
	Key         string
	Value       string
	ContentType string
}

// A parser reads one file format.
type parser interface {
	// readRow returns the next row without its Key, and the contents of its key fields. If it fails, the row's
	// Line is the position of the error. It returns [io.EOF] after the last row.
	readRow() (row Row, keyParts []string, err error)
	listNotes() []string
}

// keyHash is long enough that a billion different keys collide with a probability below 1e-11.
type keyHash [12]byte

// Reader reads the rows of a file.
type Reader struct {
	options Options
	parser  parser
	seen    map[keyHash]uint32 // the line of each key so far; empty if duplicates are allowed
	hasRows bool
}

var (
	jsonStart    = regexp.MustCompile(`^\s*(\{|\[\s*[\[\]{"])`)
	jsonFileName = regexp.MustCompile(`(?i)\.(json|jsonl|ndjson)(\.gz)?$`)
)

// NewReader detects the format of text, which comes from [OpenText].
func NewReader(text io.Reader, o Options) (*Reader, error) {
	in, head, err := peekHead(text)
	if err != nil {
		return nil, err
	}
	r := &Reader{options: o, seen: map[keyHash]uint32{}}
	switch mustBeCSV := o.Separator != 0 || o.HeaderLine != 0 || len(o.Columns) > 0; {
	case len(bytes.TrimSpace(head)) == 0:
		err = errors.New("the input is empty: check the program that wrote it")
	case !mustBeCSV && (jsonStart.Match(head) || jsonFileName.MatchString(o.FileName)):
		r.parser = &jsonParser{options: o, in: in, line: 1}
	default:
		r.parser, err = newCSVParser(in, head, o)
	}
	return r, err
}

// Next returns the next row, or [io.EOF] after the last one. A file without rows is an error.
func (r *Reader) Next() (Row, error) {
	row, keyParts, err := r.parser.readRow()
	switch {
	case errors.Is(err, io.EOF) && !r.hasRows:
		return Row{}, errors.New("the input has no rows: check the program that wrote it")
	case errors.Is(err, io.EOF):
		return Row{}, io.EOF
	case err == nil:
		row.Key = r.options.KeyPrefix + strings.Join(keyParts, ":")
		err = r.checkRow(row, keyParts)
	}
	if err != nil {
		return Row{}, fmt.Errorf("line %d: %w", row.Line, err)
	}
	r.hasRows = true
	return row, nil
}

// Notes describes what the reader has skipped or assumed, so that the user can check it. Call it after the last row.
func (r *Reader) Notes() []string { return r.parser.listNotes() }

func (r *Reader) checkRow(row Row, keyParts []string) error {
	for i, part := range keyParts {
		if part == "" {
			return fmt.Errorf("the key field %q is empty: fill it in, or remove the row", r.options.KeyFields[i])
		}
		if i < len(keyParts)-1 && strings.Contains(part, ":") { // otherwise (a:b, c) and (a, b:c) would get the same key
			return fmt.Errorf("the key field %q is %.100q, but only the last one may contain a colon, because colons join them: "+
				"make it the last --key-field, or add a field with the whole key to the file", r.options.KeyFields[i], part)
		}
	}
	if len(row.Value) > maxRowBytes {
		return errRowTooLarge
	}
	if r.options.IsWindows1252 && (strings.Contains(row.Value, "\ufffd") || strings.Contains(row.Key, "\ufffd")) {
		return errors.New("the row has a byte that Windows-1252 does not define: convert the file to UTF-8, and remove --encoding")
	}
	if err := (kv.Key{Bucket: "any", Name: row.Key}).Validate(); err != nil || r.options.AllowDuplicates {
		return err
	}
	sum := sha256.Sum256([]byte(row.Key))
	hash := keyHash(sum[:])
	if line, ok := r.seen[hash]; ok {
		return fmt.Errorf("the key %.100q already appears on line %d: add another --key-field to make the keys unique, "+
			"or --allow-duplicates to keep the last row", row.Key, line)
	}
	r.seen[hash] = uint32(row.Line)
	return nil
}

// quoteNames formats the names of fields for an error message.
func quoteNames(names []string) string {
	var quoted []string
	for _, name := range names[:min(len(names), maxQuotedNames)] {
		quoted = append(quoted, fmt.Sprintf("%.60q", name))
	}
	if len(names) > maxQuotedNames {
		quoted = append(quoted, "...")
	}
	return strings.Join(quoted, ", ")
}
