package rowfile

import (
	"bytes"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
)

// nesting tracks the strings and brackets of JSON text.
type nesting struct {
	braces, brackets    int
	inString, isEscaped bool
}

func (n *nesting) addByte(c byte) {
	switch {
	case n.isEscaped:
		n.isEscaped = false
	case c == '"':
		n.inString = !n.inString
	case n.inString:
		n.isEscaped = c == '\\'
	case c == '{':
		n.braces++
	case c == '}':
		n.braces--
	case c == '[':
		n.brackets++
	case c == ']':
		n.brackets--
	}
}

// object is the text of a valid JSON object. It is searched in place, because a map of many short fields would take
// over ten times as much memory.
type object []byte

// iterateFields yields the name and the JSON of each field.
func (o object) iterateFields(yield func(name, raw []byte) bool) {
	var n nesting
	start, colon := 1, 0
	for i, c := range o {
		switch {
		case n.inString || n.braces != 1 || n.brackets != 0:
		case c == ':':
			colon = i
		case (c == ',' || c == '}') && colon > start:
			if !yield(decodeName(bytes.TrimSpace(o[start:colon])), bytes.TrimSpace(o[colon+1:i])) {
				return
			}
			start = i + 1
		}
		n.addByte(c)
	}
}

func decodeName(quoted []byte) []byte {
	if bytes.IndexByte(quoted, '\\') < 0 {
		return quoted[1 : len(quoted)-1]
	}
	var name string
	_ = json.Unmarshal(quoted, &name) // the object is valid
	return []byte(name)
}

// lookUpField returns the JSON of the last field with this name, or nil.
func (o object) lookUpField(name string) (found []byte) {
	for other, raw := range o.iterateFields {
		if string(other) == name {
			found = raw
		}
	}
	return found
}

// findField returns a field's JSON. A name such as user.id also finds a field of a nested object.
func (o object) findField(name string) ([]byte, error) {
	if raw := o.lookUpField(name); raw != nil {
		return raw, nil
	}
	if outer, inner, ok := strings.Cut(name, "."); ok {
		if nested := o.lookUpField(outer); bytes.HasPrefix(nested, []byte("{")) {
			return object(nested).findField(inner)
		}
	}
	var names []string
	var hint string
	for other, raw := range o.iterateFields {
		if len(names) <= maxQuotedNames {
			names = append(names, string(other))
		}
		if hint == "" && raw[0] == '[' && bytes.Contains(raw, []byte("{")) {
			hint = fmt.Sprintf("; if the rows are in %.60q, extract them with jq -c '.%.60[1]q[]'", other)
		}
	}
	slices.Sort(names)
	return nil, fmt.Errorf("the field %q is not among [%s]: add it, or choose another field%s", name, quoteNames(names), hint)
}
