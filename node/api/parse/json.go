package parse

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"time"
)

// JSON decodes exactly one JSON document. It refuses unknown and repeated fields, so that none is silently
// ignored.
func JSON(b []byte, into any) error {
	d := json.NewDecoder(bytes.NewReader(b))
	d.DisallowUnknownFields()
	if err := d.Decode(into); err != nil {
		return err
	}
	if _, err := d.Token(); !errors.Is(err, io.EOF) {
		return errors.New("unexpected data after the JSON object")
	}
	return checkUniqueNames(b)
}

// checkUniqueNames fails if an object in a valid JSON document spells a name twice. Package json would keep
// only the last value.
func checkUniqueNames(b []byte) error {
	names := make([][]byte, 0, 16) // the names in all open objects
	starts := make([]int, 0, 8)    // for each open object, the index of its first name
	var lastString []byte
	for i := 0; i < len(b); i++ {
		switch b[i] {
		case '"':
			lastString = b[i : i+measureString(b[i:])]
			i += len(lastString) - 1
		case ':':
			names = append(names, lastString)
		case '{':
			starts = append(starts, len(names))
		case '}':
			first := starts[len(starts)-1]
			slices.SortFunc(names[first:], bytes.Compare)
			for j := first + 1; j < len(names); j++ {
				if bytes.Equal(names[j-1], names[j]) {
					return fmt.Errorf("%.100s is given twice in one object", string(names[j]))
				}
			}
			names, starts = names[:first], starts[:len(starts)-1]
		}
	}
	return nil
}

// measureString returns the length of the valid JSON string at the start of b, including its quotes.
func measureString(b []byte) int {
	i := 1
	for ; b[i] != '"'; i++ {
		if b[i] == '\\' {
			i++
		}
	}
	return i + 1
}

// DescribeJSONError rewords an error from [JSON] for the client, without the names of Go types.
func DescribeJSONError(err error) string {
	if errors.Is(err, io.EOF) {
		return "the body is empty"
	}
	if e, ok := errors.AsType[*json.UnmarshalTypeError](err); ok {
		what := "the body"
		if e.Field != "" {
			what = strconv.Quote(e.Field)
		}
		return what + " cannot be of type " + e.Value
	}
	return strings.TrimPrefix(err.Error(), "json: ")
}

// JSONTTL is a time to live in a JSON body: a number of seconds, a duration such as "30m", or "never".
type JSONTTL struct {
	Duration time.Duration // zero if the JSON value is "never", meaning no expiry
}

// UnmarshalJSON implements [json.Unmarshaler].
func (t *JSONTTL) UnmarshalJSON(b []byte) (err error) {
	text := strings.Trim(string(b), `"`)
	if text == "never" {
		return nil
	}
	if t.Duration, err = TTL(text); err != nil {
		return errors.New(err.Error() + ", or never")
	}
	return nil
}
