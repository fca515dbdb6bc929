package index

import (
	"bytes"
	"encoding/binary"
	"encoding/json/jsontext"
	"errors"
	"fmt"
	"io"
	"math"
	"math/big"
	"slices"
	"strconv"
	"strings"
	"sync"

	"github.com/starling-kv/starling/kv"
)

// Value is an indexed value, encoded so that values of one [Type] sort bytewise. A string is its own encoding.
type Value string

// ParseValue converts the text of a query's parameter to a value of the index's type.
func (d *Definition) ParseValue(text string) (Value, error) {
	if len(text) > MaxValueBytes {
		return "", fmt.Errorf("an indexed value has at most %d bytes: use a shorter one", MaxValueBytes)
	}
	if d.Type == String {
		return Value(text), nil
	}
	if number := jsontext.Value(text); number.Kind() != '0' || !number.IsValid() || strings.TrimSpace(text) != text {
		return "", fmt.Errorf("index %s holds numbers: use a JSON number, such as 42 or -1.5, and not %q", d.Name, text)
	}
	return encodeNumber(text), nil
}

// encodeNumber encodes a valid JSON number as the nearest float64, followed by the distance from it. The distance keeps integers
// of 64 bits exact, and is 0 for the numbers outside their range.
func encodeNumber(text string) Value {
	nearest, _ := strconv.ParseFloat(text, 64) // an overflow gives an infinity
	var distance int64
	if size := math.Abs(nearest); size >= 1<<53 && size <= 1<<64 {
		if exact, _, err := big.ParseFloat(text, 10, 128, big.ToNearestEven); err == nil {
			distance, _ = exact.Sub(exact, big.NewFloat(nearest)).Int64()
		}
	}
	bits := math.Float64bits(math.Abs(nearest)) | 1<<63
	if nearest < 0 {
		bits = ^bits
	}
	return Value(binary.BigEndian.AppendUint16(binary.BigEndian.AppendUint64(make([]byte, 0, 10), bits), uint16(distance+1<<15)))
}

// Extract returns the values that a document has in the index, sorted and without duplicates. An array gives one for each element.
// A missing field, another type and invalid JSON give none. If an object repeats a name, the last one counts, as in most parsers.
//
// If the document exceeds [MaxEntries] or [MaxValueBytes], it has no values, and the error is the [kv.Error] that refuses its write.
func (d *Definition) Extract(document []byte) ([]Value, error) {
	x, _ := extractors.Get().(*extractor)
	defer x.release()
	x.kind, x.input = d.Type, *bytes.NewBuffer(document) // the decoder reads a Buffer without a copy
	x.decoder.Reset(&x.input, lenient...)
	if x.readValue(d.Pointer) != nil {
		return nil, nil
	}
	if _, err := x.decoder.ReadToken(); !errors.Is(err, io.EOF) {
		return nil, nil
	}
	switch {
	case x.isTooLong:
		return nil, d.explainLimit(fmt.Sprintf("values of at most %d bytes", MaxValueBytes), "shorten or hash the value")
	case len(x.values) > MaxEntries:
		return nil, d.explainLimit(fmt.Sprintf("arrays of at most %d values", MaxEntries), "split the document")
	}
	slices.Sort(x.values)
	return slices.Compact(x.values), nil
}

// Matches reports whether a document has the value v in the index.
func (d *Definition) Matches(document []byte, v Value) bool {
	values, _ := d.Extract(document) // a document beyond the limits is not indexed
	return slices.Contains(values, v)
}

// CheckLimits returns the error of [Definition.Extract] for the first index whose limits a document exceeds.
func CheckLimits(indexes []Definition, document []byte) error {
	if len(document) <= 2*MaxEntries { // too short for either limit
		return nil
	}
	for i := range indexes {
		if _, err := indexes[i].Extract(document); err != nil {
			return err
		}
	}
	return nil
}

func (d *Definition) explainLimit(limit, remedy string) error {
	return &kv.Error{
		Code: kv.CodeTooLarge, Outcome: kv.NotApplied,
		Message: fmt.Sprintf("index %s of bucket %s allows %s at %q: %s", d.Name, d.Bucket, limit, d.Pointer, remedy),
	}
}

// lenient accepts what the parsers of applications accept. JavaScript writes an escape such as \ud83d for a string that was cut inside a
// character. That must not take a document out of its indexes, and thereby free its unique values.
var lenient = []jsontext.Options{jsontext.AllowDuplicateNames(true), jsontext.AllowInvalidUTF8(true)}

var extractors = sync.Pool{New: func() any { return new(extractor) }}

// An extractor collects the values at one JSON pointer, in a single pass over a document.
type extractor struct {
	input   bytes.Buffer
	decoder jsontext.Decoder
	text    []byte // the string that was unquoted last

	kind      Type
	values    []Value // up to one more than [MaxEntries]
	isTooLong bool
}

func (x *extractor) release() {
	x.input, x.values, x.isTooLong = bytes.Buffer{}, nil, false
	x.decoder.Reset(&x.input)
	extractors.Put(x)
}

// readValue consumes the next JSON value, and collects what the rest of the pointer selects in it.
func (x *extractor) readValue(pointer string) error {
	kind := x.decoder.PeekKind()
	switch {
	case pointer == "" && kind == '[':
		return x.readMembers(x.readScalar)
	case pointer == "":
		return x.readScalar()
	case kind != '[' && kind != '{':
		return x.decoder.SkipValue()
	}
	end := 1 + strings.IndexByte(pointer[1:], '/')
	if end == 0 {
		end = len(pointer)
	}
	step, position := jsontext.Pointer(pointer[:end]).LastToken(), -1
	return x.readMembers(func() (err error) {
		var isSelected bool
		if position++; kind == '[' {
			isSelected = step == strconv.Itoa(position)
		} else if isSelected, err = x.readName(step); err != nil {
			return err
		}
		if !isSelected {
			_, err = x.decoder.ReadValue()
			return err
		}
		x.values, x.isTooLong = nil, false
		return x.readValue(pointer[end:])
	})
}

// readMembers consumes an array or an object. readMember must consume one element, or one name with its value.
func (x *extractor) readMembers(readMember func() error) error {
	_, err := x.decoder.ReadToken()
	for err == nil {
		if kind := x.decoder.PeekKind(); kind == ']' || kind == '}' {
			_, err = x.decoder.ReadToken()
			break
		}
		err = readMember()
	}
	return err
}

func (x *extractor) readName(want string) (isEqual bool, err error) {
	quoted, err := x.decoder.ReadValue()
	return err == nil && x.unquote(quoted) && string(x.text) == want, err
}

// unquote stores a valid JSON string in x.text. It returns false if the result would be longer than [MaxValueBytes].
func (x *extractor) unquote(quoted []byte) bool {
	if len(quoted) > len(`\u0000`)*MaxValueBytes+2 {
		return false
	}
	x.text, _ = jsontext.AppendUnquote(x.text[:0], quoted) // invalid Unicode becomes U+FFFD
	return len(x.text) <= MaxValueBytes
}

// readScalar consumes the next JSON value, and collects it if it has the index's type.
func (x *extractor) readScalar() error {
	raw, err := x.decoder.ReadValue()
	isString, isNumber := x.kind == String && raw.Kind() == '"', x.kind == Number && raw.Kind() == '0'
	switch {
	case err != nil || len(x.values) > MaxEntries:
	case isString && x.unquote(raw):
		x.values = append(x.values, Value(x.text))
	case isNumber && len(raw) <= MaxValueBytes:
		x.values = append(x.values, encodeNumber(string(raw)))
	case isString || isNumber:
		x.isTooLong = true
	}
	return err
}
