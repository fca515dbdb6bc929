package rowfile

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/json"
	"encoding/json/jsontext"
	"errors"
	"fmt"
	"io"
	"strings"
	"unicode/utf8"

	"github.com/starling-kv/starling/internal/base/shell"
	"github.com/starling-kv/starling/internal/exportfile"
)

// jsonParser reads a sequence of JSON objects, which may be enclosed in an array and may span lines.
type jsonParser struct {
	options Options
	in      *bufio.Reader
	line    int // the line of the next byte
	inArray bool
	count   int              // the number of objects so far
	decoder jsontext.Decoder // its buffer holds the latest object
}

func (p *jsonParser) readRow() (row Row, keyParts []string, err error) {
	err = p.skipToObject()
	if row.Line = p.line; err != nil {
		return row, nil, err
	}
	p.count++
	fields, err := p.decodeObject()
	if err == nil {
		keyParts, err = fields.extractKey(p.options.KeyFields)
	}
	if err == nil {
		row.Value, row.ContentType, err = p.extractValue(fields)
	}
	if err != nil && p.inArray { // the whole array may be on one line
		err = fmt.Errorf("object %d: %w", p.count, err)
	}
	return row, keyParts, err
}

func (*jsonParser) listNotes() []string { return nil }

// skipToObject reads up to the next opening brace. It ignores commas, because a missing or extra comma between
// two objects cannot change their meaning.
func (p *jsonParser) skipToObject() error {
	for {
		switch c, _, err := p.in.ReadRune(); {
		case errors.Is(err, io.EOF) && p.inArray:
			return errors.New("the array has no closing bracket: check whether the file is truncated")
		case err != nil:
			return err
		case c == '{':
			return p.in.UnreadRune()
		case c == '\n':
			p.line++
		case c == '[' && !p.inArray, c == ']' && p.inArray:
			p.inArray = !p.inArray
		case !strings.ContainsRune(" \t\r,"+byteOrderMark, c):
			return fmt.Errorf(`found %q instead of a JSON object: write each row like {"id": 1}, and remove comments and other text`, c)
		}
	}
}

// objectReader supplies one object to a [jsontext.Decoder], which would otherwise read ahead, and accept any size.
type objectReader struct {
	in   *bufio.Reader
	size int   // the number of bytes so far
	err  error // the reason why the object could not be read to its end
}

// Read implements [io.Reader]. It stops after each closing brace, because that may be the end of the object.
func (r *objectReader) Read(b []byte) (int, error) {
	switch _, r.err = r.in.Peek(1); {
	case r.size == maxRowBytes:
		r.err = fmt.Errorf("the object is larger than %d MiB: split it, or extract its rows, as in jq -c '.items[]'", maxRowBytes>>20)
	case errors.Is(r.err, io.EOF):
		r.err = errors.New("the object has no closing brace: check whether the file is truncated")
	}
	if r.err != nil {
		return 0, r.err
	}
	next, _ := r.in.Peek(min(len(b), r.in.Buffered(), maxRowBytes-r.size))
	if i := bytes.IndexByte(next, '}'); i >= 0 {
		next = next[:i+1]
	}
	r.size += len(next)
	return r.in.Read(b[:len(next)])
}

func (p *jsonParser) decodeObject() (object, error) {
	in := &objectReader{in: p.in}
	p.decoder.Reset(in, lenient...)
	text, err := p.decoder.ReadValue()
	if e, ok := errors.AsType[*jsontext.SyntacticError](err); ok && in.err == nil {
		line := p.line + bytes.Count(p.decoder.UnreadBuffer()[:e.ByteOffset], []byte("\n"))
		return nil, fmt.Errorf("invalid JSON (%w, on line %d): correct or remove the object", e.Err, line)
	}
	p.line += bytes.Count(text, []byte("\n"))
	fields := object(text)
	switch err = cmp.Or(in.err, err); {
	case err != nil:
		return nil, err
	case !utf8.Valid(text):
		return nil, errNotUTF8
	case p.count == 1 && string(fields.lookUpField("format")) == `"`+exportfile.Format+`"`:
		return nil, errors.New("the input comes from starling export, and names its own keys: remove --key-field")
	}
	return fields, nil
}

func (o object) extractKey(names []string) ([]string, error) {
	parts := make([]string, len(names))
	for i, name := range names {
		raw, err := o.findField(name)
		switch {
		case err != nil:
			err = fmt.Errorf("%w%s", err, o.suggestKeyField(name))
		case raw[0] == '"':
			parts[i], err = decodeString(raw)
		case isInteger(raw):
			parts[i] = string(raw)
		default:
			err = fmt.Errorf("the key field %q is %#.60q: make it a string or an integer, or choose another field%s",
				name, raw, o.suggestKeyField(name))
		}
		if err != nil {
			return nil, err
		}
	}
	return parts, nil
}

// isInteger reports whether a JSON value is an integer. Other numbers make no keys, because they have several spellings, such
// as 1.0 and 1e0.
func isInteger(raw []byte) bool { return len(bytes.Trim(raw, "-0123456789")) == 0 }

// suggestKeyField returns a hint with a nested field that can be a key and has the name in its path, or "". Dumps wrap their keys
// that way: MongoDB as _id.$oid, and DynamoDB as Item.id.S.
func (o object) suggestKeyField(name string) string {
	const maxDepth = 4
	if path := o.findKeyPath("", name, maxDepth); path != "" {
		return "; to use the nested field, give " + shell.Flag("--key-field", path)
	}
	return ""
}

func (o object) findKeyPath(prefix, name string, depth int) string {
	const maxPathBytes = 200
	for field, raw := range o.iterateFields {
		switch path := prefix + string(field); {
		case len(path) > maxPathBytes:
		case raw[0] == '{' && depth > 1 && !bytes.ContainsRune(field, '.'): // findField ends an outer name at its first dot
			if found := object(raw).findKeyPath(path+".", name, depth-1); found != "" {
				return found
			}
		case prefix != "" && path != name && (raw[0] == '"' || isInteger(raw)) && strings.Contains("."+path+".", "."+name+"."):
			return path
		}
	}
	return ""
}

func (p *jsonParser) extractValue(fields object) (value, contentType string, err error) {
	raw := []byte(fields)
	if p.options.ValueField != "" {
		if raw, err = fields.findField(p.options.ValueField); err != nil {
			return "", "", err
		}
	}
	if raw[0] == '"' {
		value, err = decodeString(raw)
		return value, contentTypeText, err
	}
	var compact bytes.Buffer
	err = json.Compact(&compact, raw)
	return compact.String(), contentTypeJSON, err
}

// decodeString decodes a JSON string that has valid syntax and is valid UTF-8.
func decodeString(raw []byte) (string, error) {
	text, err := jsontext.AppendUnquote(nil, raw)
	if err != nil {
		return "", fmt.Errorf(`the string %#.60q has half of a surrogate pair: correct its \u escapes`, raw)
	}
	return string(text), nil
}
