// Package jsontext represents arbitrary bytes in JSON, because the names of keys and items need not be valid
// UTF-8. Every byte string survives a round trip unchanged.
package jsontext

import (
	"bytes"
	"cmp"
	"encoding/base64"
	"encoding/json"
	"encoding/json/jsontext"
	jsonv2 "encoding/json/v2"
	"fmt"
	"io"
	"strings"
	"unicode/utf8"
)

// Text is a byte string. Its JSON form is a string if it is valid UTF-8, and {"base64": "..."} otherwise.
type Text string

type binaryText struct {
	Base64 *[]byte `json:"base64"`
}

// MarshalJSON implements [json.Marshaler].
func (t Text) MarshalJSON() ([]byte, error) {
	if !utf8.ValidString(string(t)) {
		return json.Marshal(binaryText{new([]byte(t))})
	}
	return jsonv2.Marshal(string(t), jsontext.EscapeForJS(true)) // HTML escaping is left to the encoder of the enclosing document
}

// Size returns an upper bound on the length of b as a JSON [Text], without encoding b.
func Size(b []byte) int {
	if !utf8.Valid(b) {
		return len(`{"base64":""}`) + base64.StdEncoding.EncodedLen(len(b))
	}
	size := len(`""`) + len(b) + 3*(bytes.Count(b, []byte("\u2028"))+bytes.Count(b, []byte("\u2029")))
	for _, c := range b {
		switch {
		case c == '"' || c == '\\' || c == '\n' || c == '\r' || c == '\t':
			size++
		case c < ' ':
			size += len(`u0000`)
		}
	}
	return size
}

// Write writes b in the JSON form of a [Text] without copying it. It makes many small writes, so w should be buffered.
func Write(w io.Writer, b []byte) error {
	if !utf8.Valid(b) {
		_, opening := io.WriteString(w, `{"base64":"`)
		encoder := base64.NewEncoder(base64.StdEncoding, w)
		_, err := encoder.Write(b)
		err = cmp.Or(opening, err, encoder.Close())
		_, closing := io.WriteString(w, `"}`)
		return cmp.Or(err, closing)
	}
	_, err := io.WriteString(w, `"`)
	for len(b) > 0 && err == nil {
		plain, escape, rest := cutEscape(b)
		if _, err = w.Write(plain); err == nil {
			_, err = io.WriteString(w, escape)
		}
		b = rest
	}
	_, closing := io.WriteString(w, `"`)
	return cmp.Or(err, closing)
}

// escapes has the escape sequence of each ASCII character that needs one, as package json writes it.
var escapes = func() (all [utf8.RuneSelf]string) {
	for c := range ' ' {
		all[c] = fmt.Sprintf(`\u%04x`, c)
	}
	all['"'], all['\\'], all['\b'], all['\f'], all['\n'], all['\r'], all['\t'] = `\"`, `\\`, `\b`, `\f`, `\n`, `\r`, `\t`
	return all
}()

// cutEscape splits valid UTF-8 around the first character that needs an escape sequence, and returns that sequence.
func cutEscape(b []byte) (plain []byte, escape string, rest []byte) {
	const lineSeparator, paragraphSeparator = "\u2028", "\u2029"
	for i, c := range b {
		switch {
		case c < utf8.RuneSelf && escapes[c] != "":
			return b[:i], escapes[c], b[i+1:]
		case c != lineSeparator[0]:
		case string(b[i:i+3]) == lineSeparator:
			return b[:i], `\u2028`, b[i+3:]
		case string(b[i:i+3]) == paragraphSeparator:
			return b[:i], `\u2029`, b[i+3:]
		}
	}
	return b, "", nil
}

// UnmarshalJSON implements [json.Unmarshaler].
func (t *Text) UnmarshalJSON(b []byte) error {
	switch b[0] {
	case '"':
		if len(b) > 1 && bytes.IndexByte(b, '\\') < 0 && utf8.Valid(b) { // package json has already checked the syntax
			*t = Text(b[1 : len(b)-1])
			return nil
		}
		return json.Unmarshal(b, (*string)(t))
	case '{':
		var in binaryText
		d := json.NewDecoder(bytes.NewReader(b))
		d.DisallowUnknownFields()
		if err := d.Decode(&in); err != nil || in.Base64 == nil {
			return fmt.Errorf(`%.100s is not a valid string: write data that is not valid UTF-8 as {"base64": "/w=="}`, b)
		}
		*t = Text(*in.Base64)
		return nil
	}
	return fmt.Errorf("%.100s is not a valid string: put it in quotes", b)
}

// Name is a byte string that serves as a field name in a JSON object, where only strings are allowed. A name
// that is not valid UTF-8, or that starts with "base64:", is written as "base64:" followed by its base64
// encoding.
type Name string

const base64Prefix = "base64:"

// JSON returns the name as it appears in JSON. A name that is not valid UTF-8, or that begins with "base64:",
// becomes "base64:" followed by its base64 encoding. Any other name is unchanged.
//
// Call JSON yourself when a Name is a map key, because package json does not call marshalers for string keys.
func (n Name) JSON() string {
	if utf8.ValidString(string(n)) && !strings.HasPrefix(string(n), base64Prefix) {
		return string(n)
	}
	return base64Prefix + base64.StdEncoding.EncodeToString([]byte(n))
}

// UnmarshalText implements [encoding.TextUnmarshaler], which package json uses to decode map keys.
func (n *Name) UnmarshalText(b []byte) error {
	encoded, binary := bytes.CutPrefix(b, []byte(base64Prefix))
	if !binary {
		*n = Name(b)
		return nil
	}
	decoded, err := base64.StdEncoding.AppendDecode(nil, encoded)
	if err != nil {
		return fmt.Errorf("invalid base64 in the name %.100q: a name that itself starts with %q must also be base64-encoded", b, base64Prefix)
	}
	*n = Name(decoded)
	return nil
}

// HasManyElements reports whether a JSON text has more than limit array elements and object members, judging by the commas
// outside strings. Check this before decoding, because an element of two bytes can take hundreds in memory.
func HasManyElements(text []byte, limit int) bool {
	if len(text) <= limit || bytes.Count(text, []byte(",")) < limit {
		return false
	}
	commas, inString := 0, false
	for i := 0; i < len(text) && commas < limit; i++ {
		switch c := text[i]; {
		case c == '\\':
			i++
		case c == '"':
			inString = !inString
		case c == ',' && !inString:
			commas++
		}
	}
	return commas == limit
}
