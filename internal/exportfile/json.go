package exportfile

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	stdtext "encoding/json/jsontext"
	jsonv2 "encoding/json/v2"
	"errors"
	"fmt"
	"strings"
	"time"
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
	d := stdtext.NewDecoder(bytes.NewBuffer(b)) // reads b in place, and is stricter than package json
	object, err := d.ReadValue()
	if err == nil {
		err = jsonv2.Unmarshal(object, into, json.DefaultOptionsV1(), jsonv2.RejectUnknownMembers(true))
	}
	if e, ok := errors.AsType[*json.UnmarshalTypeError](err); ok {
		return fmt.Errorf("%q cannot be a JSON %s: see docs/reference/formats.md for the format", e.Field, e.Value)
	}
	if _, ok := errors.AsType[*time.ParseError](err); ok {
		return errors.New("invalid time: use RFC 3339, such as 2030-01-02T15:04:05Z")
	}
	switch e, isRefused := errors.AsType[*stdtext.SyntacticError](err); {
	case isRefused && errors.Is(e, stdtext.ErrDuplicateName):
		return fmt.Errorf("the name %.50q appears twice in one object: remove one of them", e.JSONPointer.LastToken())
	case isRefused && json.Valid(b): // the only other way in which the decoder is stricter
		return fmt.Errorf(`%.6s is half of a surrogate pair: write binary data as {"base64": "/w=="}`, b[e.ByteOffset:])
	case isRefused:
		return fmt.Errorf("invalid JSON (%w): put one complete object on each line, or export again if the file is truncated", e.Err)
	case err != nil && strings.HasPrefix(err.Error(), "json: unknown field"):
		return fmt.Errorf("%.200s: correct its name or remove it", strings.TrimPrefix(err.Error(), "json: "))
	case err != nil:
		return err
	case len(bytes.TrimSpace(b[d.InputOffset():])) > 0:
		return errors.New("unexpected text after the JSON object: put one object on each line")
	}
	return nil
}
