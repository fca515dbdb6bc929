package rowfile

import (
	"bytes"
	"encoding/json/jsontext"
	"fmt"
	"slices"
	"strings"
)

// lenient makes a decoder allow repeated names, so that it needs no memory to remember them. It also allows invalid Unicode,
// for which this package has more helpful errors.
var lenient = []jsontext.Options{jsontext.AllowDuplicateNames(true), jsontext.AllowInvalidUTF8(true)}

// object is the text of a valid JSON object. It is searched in place, because a map of many short fields would take
// over ten times as much memory.
type object []byte

// iterateFields yields the name and the JSON of each field. The name is valid only until the next iteration.
func (o object) iterateFields(yield func(name, raw []byte) bool) {
	d := jsontext.NewDecoder(bytes.NewBuffer(o), lenient...) // reads o in place
	_, _ = d.ReadToken()                                     // errors are impossible, because the object is valid
	name := make([]byte, 0, 32)
	for d.PeekKind() == jsontext.KindString {
		quoted, _ := d.ReadValue()
		name, _ = jsontext.AppendUnquote(name[:0], quoted)
		raw, _ := d.ReadValue()
		if !yield(name, o[d.InputOffset()-int64(len(raw)):d.InputOffset()]) { // unlike raw, this stays valid
			return
		}
	}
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
