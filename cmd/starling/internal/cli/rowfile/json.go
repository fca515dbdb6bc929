package rowfile

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strings"
	"unicode/utf8"

	"github.com/starling-kv/starling/internal/exportfile"
)

// jsonParser reads a sequence of JSON objects, which may be enclosed in an array and may span lines. It finds
// the end of each object itself, because a [json.Decoder] neither counts lines nor limits the size of a value.
type jsonParser struct {
	options Options
	in      *bufio.Reader
	line    int // the line of the next byte
	inArray bool
	count   int    // the number of objects so far
	text    []byte // the latest object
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

// readObject reads into p.text until the braces are balanced.
func (p *jsonParser) readObject() error {
	p.text = p.text[:0]
	var n nesting
	for len(p.text) < maxRowBytes {
		c, err := p.in.ReadByte()
		if errors.Is(err, io.EOF) {
			return errors.New("the object has no closing brace: check whether the file is truncated")
		}
		if err != nil {
			return err
		}
		p.text = append(p.text, c)
		if n.addByte(c); n.braces == 0 {
			return nil
		}
	}
	return fmt.Errorf("the object is larger than %d MiB: split it, or extract its rows, as in jq -c '.items[]'", maxRowBytes>>20)
}

func (p *jsonParser) decodeObject() (fields object, err error) {
	readErr := p.readObject()
	if fields = p.text; !json.Valid(p.text) {
		err = json.Unmarshal(p.text, &struct{}{})
	}
	// A syntax error before the end of the text is also the reason why readObject found no closing brace.
	if e, ok := errors.AsType[*json.SyntaxError](err); ok && (readErr == nil || int(e.Offset) < len(p.text)) {
		line := p.line + bytes.Count(p.text[:max(0, e.Offset-1)], []byte("\n"))
		return nil, fmt.Errorf("invalid JSON (%w, on line %d): correct or remove the object", err, line)
	}
	p.line += bytes.Count(p.text, []byte("\n"))
	switch err = cmp.Or(readErr, err); {
	case err != nil:
		return nil, err
	case !utf8.Valid(p.text):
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
		case raw[0] == '"':
			parts[i], err = decodeString(raw)
		case len(bytes.Trim(raw, "-0123456789")) == 0: // other numbers have several spellings, such as 1.0 and 1e0
			parts[i] = string(raw)
		default:
			err = fmt.Errorf("the key field %q is %#.60q: make it a string or an integer, or choose another field", name, raw)
		}
		if err != nil {
			return nil, err
		}
	}
	return parts, nil
}

func (p *jsonParser) extractValue(fields object) (value, contentType string, err error) {
	raw := p.text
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

// decodeString decodes a valid JSON string, unless package json would silently replace a part of it.
func decodeString(raw []byte) (text string, err error) {
	if exportfile.CheckLossless(raw) != nil {
		return "", fmt.Errorf(`the string %#.60q has half of a surrogate pair: correct its \u escapes`, raw)
	}
	err = json.Unmarshal(raw, &text)
	return text, err
}
