package exportcmd

import (
	"bytes"
	"io"
	"time"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/rowfile"
	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/exportfile"
)

// sourceLine is a line in the export format, which is the only format that nodes import.
type sourceLine struct {
	text   []byte // without a newline; valid until the next line is read
	number int    // the line of the input that it comes from
	part   int    // see [exportfile.Line.Part]
}

// source reads an export, or converts a file of rows into the lines of one. Exactly one of export and rows is set.
type source struct {
	export *exportfile.Reader
	rows   *rowfile.Reader
	header exportfile.Header // empty for rows
	ttl    time.Duration     // the TTL of each row; 0 for none

	features bucket.Features // used by the lines that have been checked
}

// openSource starts to read an export if options is nil, and otherwise a file of rows.
func openSource(in io.Reader, options *rowfile.Options) (*source, error) {
	text, err := rowfile.OpenText(in, options != nil && options.IsWindows1252)
	if err != nil {
		return nil, err
	}
	if options != nil {
		rows, err := rowfile.NewReader(text, *options)
		return &source{rows: rows}, err
	}
	export, err := exportfile.NewReader(text)
	if err != nil {
		return nil, err
	}
	return &source{export: export, header: export.Header}, nil
}

// checkLine reads the next line without converting it, and reports whether it begins a key.
func (s *source) checkLine() (beginsKey bool, err error) {
	if s.export != nil {
		line, _, err := s.export.Next()
		if err != nil {
			return false, err
		}
		s.features |= line.FindFeatures(time.Now())
		return line.Part == 0, nil
	}
	_, err = s.rows.Next()
	return err == nil, err
}

// readLine returns the next line, or [io.EOF] at the end of a complete input.
func (s *source) readLine() (sourceLine, error) {
	if s.export != nil {
		line, text, err := s.export.Next()
		if err != nil {
			return sourceLine{}, err
		}
		return sourceLine{text: text, number: s.export.Number, part: line.Part}, nil
	}
	row, err := s.rows.Next()
	if err != nil {
		return sourceLine{}, err
	}
	value := exportfile.Value{Data: (*exportfile.Data)(&row.Value), ContentType: jsontext.Text(row.ContentType)}
	if s.ttl != 0 {
		value.Expires = time.Now().Add(s.ttl)
	}
	text, err := exportfile.Encode(exportfile.Line{Key: jsontext.Text(row.Key), Type: exportfile.TypeValue, Values: []exportfile.Value{value}})
	return sourceLine{text: bytes.TrimSpace(text), number: row.Line}, err
}
