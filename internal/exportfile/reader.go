package exportfile

import (
	"bufio"
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"

	"github.com/starling-kv/starling/internal/base/linescan"
)

const (
	// Format is the name of the file format in its header.
	Format = "starling-export"
	// Version is the version of the file format.
	Version = 1
	// MaxLineBytes limits a line, so that it fits into the 48 MiB that a node has for request bodies. An
	// exported line holds up to MaxLineData bytes, which grow by at most half in JSON: see [Data].
	MaxLineBytes = 40 << 20
	// MaxLineData is more than the siblings of a key have, unless concurrent writes have passed their limit.
	MaxLineData = 20 << 20
)

// Header is the first line of a file.
type Header struct {
	Type    string `json:"type"`
	Format  string `json:"format"`
	Version int    `json:"version"`
	Bucket  string `json:"bucket"`
	// Properties is a body for PUT /buckets/{bucket}. It is nil if the bucket uses the cluster's defaults.
	Properties map[string]json.RawMessage `json:"properties,omitempty"`
}

// Trailer is the last line of a file. It shows that the export was completed.
type Trailer struct {
	Type  string `json:"type"`
	Lines *int   `json:"lines"` // number of lines between the header and the trailer; nil if it is not to be checked
}

// Reader reads a file, and checks its lines and their order. It accepts a byte order mark, CRLF, blank lines
// and a missing final newline.
type Reader struct {
	Header Header
	Number int // position in the file of the line that was read last, counted from 1

	in       *bufio.Scanner
	previous *Line
	lines    int
}

// NewReader reads the header of a file.
func NewReader(in io.Reader) (*Reader, error) {
	r := &Reader{in: linescan.New(in, "\n", MaxLineBytes)}
	b, err := r.readText()
	if errors.Is(err, io.EOF) {
		return nil, errors.New("the input is empty: check that starling export succeeded")
	}
	if err != nil {
		return nil, err
	}
	// Check the version before the other fields, because a newer format may have more of them.
	err = decodeStrictly(b, &r.Header)
	switch h := r.Header; {
	case h.Type != TypeHeader || h.Format != Format:
		err = errors.New("the header is missing or invalid for an export: add --key-field NAME to import CSV or JSON, " +
			"or use an unchanged file from starling export")
	case h.Version == 0:
		err = fmt.Errorf(`the version is missing or not an integer: write "version":%d`, Version)
	case h.Version != Version:
		err = fmt.Errorf("the format has version %d, but this release reads version %d: use the release that wrote the file", h.Version, Version)
	}
	return r, r.addNumber(err)
}

func (r *Reader) addNumber(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("line %d: %w", r.Number, err)
}

// readText returns the next line that is not blank.
func (r *Reader) readText() ([]byte, error) {
	for r.in.Scan() {
		r.Number++
		if b := bytes.TrimSpace(bytes.TrimPrefix(r.in.Bytes(), []byte("\ufeff"))); len(b) > 0 {
			return b, nil
		}
	}
	switch err := r.in.Err(); {
	case errors.Is(err, bufio.ErrTooLong):
		return nil, fmt.Errorf("line %d is longer than %d MiB: split the key into several parts", r.Number+1, MaxLineBytes>>20)
	case err != nil:
		return nil, err
	}
	return nil, io.EOF
}

// Next returns the next part of a key, and its text, which is valid until the next call. It returns [io.EOF]
// only at the end of a complete file.
func (r *Reader) Next() (*Line, []byte, error) {
	b, err := r.readText()
	if errors.Is(err, io.EOF) {
		return nil, nil, fmt.Errorf(`the export is truncated after line %d, because {"type":"end"} is missing: export again`, r.Number)
	}
	if err != nil {
		return nil, nil, err
	}
	l, err := ParseLine(b)
	if end := (Trailer{}); err != nil && json.Unmarshal(b, &end) == nil && end.Type == TypeEnd {
		return nil, nil, r.checkEnd(b)
	}
	if err == nil {
		err = r.checkOrder(l)
	}
	r.previous = l
	r.lines++
	return l, b, r.addNumber(err)
}

func (r *Reader) checkOrder(l *Line) error {
	want := 0
	if r.previous != nil && r.previous.Key == l.Key {
		want = r.previous.Part + 1
	}
	if l.Part != want {
		return fmt.Errorf(`"part" is %d, but should be %d: keep the lines of a key together, and number them from 0`, l.Part, want)
	}
	if l.Index > 0 {
		if want := r.previous.Index + len(r.previous.Values); l.Index != want {
			return fmt.Errorf(`"index" is %d, but should be %d: count the siblings in the key's earlier lines`, l.Index, want)
		}
	}
	if l.Part > 0 && l.IsQueue() {
		return checkContinues(r.previous, l)
	}
	return nil
}

// checkContinues checks that a line of a list or stream fits the previous line of its key. A node notices a
// mismatch only after it has replaced the target's key.
func checkContinues(previous, l *Line) error {
	switch {
	case !previous.IsQueue() || (previous.List == nil) != (l.List == nil):
		return fmt.Errorf("a line of type %s cannot follow one of type %s: begin the key with its list or stream", l.Type, previous.Type)
	case l.List != nil:
		if want := previous.List.Index + len(previous.List.Elements); l.List.Index != want {
			return fmt.Errorf(`"index" is %d, but should be %d: count the elements in the key's earlier lines`, l.List.Index, want)
		}
	}
	return nil
}

// checkEnd returns [io.EOF] if the trailer b is correct and nothing follows it.
func (r *Reader) checkEnd(b []byte) error {
	var end Trailer
	if err := decodeStrictly(b, &end); err != nil {
		return r.addNumber(err)
	}
	if end.Lines != nil && *end.Lines != r.lines {
		return r.addNumber(fmt.Errorf(`the export had %d lines of data, but the input has %d: export again, or remove "lines" `+
			"if you changed the file on purpose", *end.Lines, r.lines))
	}
	if _, err := r.readText(); err != nil {
		return err
	}
	return r.addNumber(errors.New("unexpected text after the end of the export: import one export at a time"))
}
