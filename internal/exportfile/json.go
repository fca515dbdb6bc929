package exportfile

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"
	"time"
	"unicode/utf16"
	"unicode/utf8"

	"github.com/starling-kv/starling/internal/base/jsontext"
)

// Data is a byte string that may be large. Its JSON form is that of a [jsontext.Text], except that it also uses
// base64 for valid UTF-8 that escaping would inflate. A value of NUL bytes would otherwise grow to six times
// its size, and no node would accept the line.
type Data string

// MarshalJSON implements [json.Marshaler].
func (d Data) MarshalJSON() ([]byte, error) {
	if b := []byte(d); isInflatedByEscaping(b) {
		return append(base64.StdEncoding.AppendEncode([]byte(`{"base64":"`), b), `"}`...), nil
	}
	return jsontext.Text(d).MarshalJSON()
}

// UnmarshalJSON implements [json.Unmarshaler].
func (d *Data) UnmarshalJSON(b []byte) error { return (*jsontext.Text)(d).UnmarshalJSON(b) }

// EncodeFieldName returns the name of a hash field as a [jsontext.Name] in JSON. It uses base64 where [Data] does.
func EncodeFieldName(name string) string {
	if b := []byte(name); isInflatedByEscaping(b) {
		return "base64:" + base64.StdEncoding.EncodeToString(b)
	}
	return jsontext.Name(name).JSON()
}

// isInflatedByEscaping reports whether b would grow by more than half as a JSON string. The allowance keeps short
// text with a few escape sequences readable.
func isInflatedByEscaping(b []byte) bool {
	const allowance = 32
	return jsontext.Size(b) > len(b)+len(b)/2+allowance
}

// Encode returns v as one line of JSON, with its newline.
func Encode(v any) ([]byte, error) {
	var out bytes.Buffer
	e := json.NewEncoder(&out)
	e.SetEscapeHTML(false)
	err := e.Encode(v)
	return out.Bytes(), err
}

// decodeStrictly decodes one JSON object. It rejects input of which package json would drop or replace a part.
func decodeStrictly(b []byte, into any) error {
	if !utf8.Valid(b) {
		return errors.New(`the text is not UTF-8: save the file as UTF-8, and write binary data as {"base64": "/w=="}`)
	}
	d := json.NewDecoder(bytes.NewReader(b))
	d.DisallowUnknownFields()
	err := d.Decode(into)
	if e, ok := errors.AsType[*json.UnmarshalTypeError](err); ok {
		return fmt.Errorf("%q cannot be a JSON %s: see docs/reference/formats.md for the format", e.Field, e.Value)
	}
	if _, ok := errors.AsType[*time.ParseError](err); ok {
		return errors.New("invalid time: use RFC 3339, such as 2030-01-02T15:04:05Z")
	}
	_, syntax := errors.AsType[*json.SyntaxError](err)
	switch {
	case syntax, errors.Is(err, io.ErrUnexpectedEOF):
		return fmt.Errorf("invalid JSON (%w): put one complete object on each line, or export again if the file is truncated", err)
	case err != nil && strings.HasPrefix(err.Error(), "json: unknown field"):
		return fmt.Errorf("%.200s: correct its name or remove it", strings.TrimPrefix(err.Error(), "json: "))
	case err != nil:
		return err
	case len(bytes.TrimSpace(b[d.InputOffset():])) > 0:
		return errors.New("unexpected text after the JSON object: put one object on each line")
	}
	return CheckLossless(b)
}

// CheckLossless rejects valid JSON that package json decodes with a silent loss: an object with a repeated
// name, or a string with half of a surrogate pair.
func CheckLossless(b []byte) error {
	var open []map[string]bool // the names so far in each enclosing object
	var last []byte            // the latest string
	for i := 0; i < len(b); i++ {
		switch b[i] {
		case '{':
			open = append(open, map[string]bool{})
		case '}':
			open = open[:len(open)-1]
		case ':':
			if open[len(open)-1][string(last)] {
				return fmt.Errorf("the name %.50q appears twice in one object: remove one of them", last)
			}
			open[len(open)-1][string(last)] = true
		case '"':
			n, err := measureString(b[i+1:])
			if err != nil {
				return err
			}
			last, i = b[i+1:i+1+n], i+1+n
		}
	}
	return nil
}

// measureString returns the position of the closing quote, given the text after a valid JSON string's opening quote.
func measureString(b []byte) (n int, err error) {
	for ; b[n] != '"'; n++ {
		if b[n] != '\\' {
			continue
		}
		if r := parseEscape(b[n:]); utf16.IsSurrogate(r) {
			if utf16.DecodeRune(r, parseEscape(b[n+6:])) == utf8.RuneError {
				return 0, fmt.Errorf(`%s is half of a surrogate pair: write binary data as {"base64": "/w=="}`, b[n:n+6])
			}
			n += 6
		}
		n++
	}
	return n, nil
}

// parseEscape returns the value of the \u escape sequence at the beginning of b, or 0 if there is none.
func parseEscape(b []byte) rune {
	if len(b) < 6 || string(b[:2]) != `\u` {
		return 0
	}
	n, err := strconv.ParseUint(string(b[2:6]), 16, 16)
	if err != nil {
		return 0
	}
	return rune(n)
}
