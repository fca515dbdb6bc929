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

// JSON reads one JSON document and refuses fields that are not known: a misspelt
// one must not pass for none.
func JSON(b []byte, into any) error {
	d := json.NewDecoder(bytes.NewReader(b))
	d.DisallowUnknownFields()
	if err := d.Decode(into); err != nil {
		return err
	}
	if _, err := d.Token(); !errors.Is(err, io.EOF) {
		return errors.New("there is more behind the JSON object")
	}
	return nil
}

// DescribeJSONError tells clients what JSON found wrong, in their words.
func DescribeJSONError(err error) string {
	if errors.Is(err, io.EOF) {
		return "it is empty"
	}
	if e, ok := errors.AsType[*json.UnmarshalTypeError](err); ok {
		what := "it"
		if e.Field != "" {
			what = strconv.Quote(e.Field)
		}
		return what + " cannot be of type " + e.Value
	}
	return strings.TrimPrefix(err.Error(), "json: ")
}

// JSONTTL is a time to live: a number of seconds, a duration or "never".
type JSONTTL struct {
	Duration time.Duration // 0: never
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
