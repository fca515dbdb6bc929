package parse

import (
	"bytes"
	"encoding/json"
	"errors"
	"io"
	"strconv"
	"strings"
	"time"
)

// JSON decodes exactly one JSON document. It refuses unknown fields, so that a misspelled field is not
// silently ignored.
func JSON(b []byte, into any) error {
	d := json.NewDecoder(bytes.NewReader(b))
	d.DisallowUnknownFields()
	if err := d.Decode(into); err != nil {
		return err
	}
	if _, err := d.Token(); !errors.Is(err, io.EOF) {
		return errors.New("unexpected data after the JSON object")
	}
	return nil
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
