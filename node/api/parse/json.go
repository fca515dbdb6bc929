package parse

import (
	"bytes"
	"encoding/json"
	"encoding/json/jsontext"
	jsonv2 "encoding/json/v2"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"
	"time"
)

// JSON decodes exactly one JSON document. It refuses unknown and repeated fields, so that none is silently
// ignored.
func JSON(b []byte, into any) error {
	// The decoder reads a bytes.Buffer in place. It refuses repeated names at any depth.
	d := jsontext.NewDecoder(bytes.NewBuffer(b), jsontext.AllowInvalidUTF8(true))
	if _, err := d.ReadValue(); err != nil {
		return err
	}
	if _, err := d.ReadToken(); !errors.Is(err, io.EOF) {
		return errors.New("unexpected data after the JSON object")
	}
	return jsonv2.Unmarshal(b, into, json.DefaultOptionsV1(), jsonv2.RejectUnknownMembers(true))
}

// DescribeJSONError rewords an error from [JSON] for the client, without the names of Go types.
func DescribeJSONError(err error) string {
	if errors.Is(err, io.EOF) {
		return "the body is empty"
	}
	if e, ok := errors.AsType[*jsontext.SyntacticError](err); ok {
		if errors.Is(e, jsontext.ErrDuplicateName) {
			return fmt.Sprintf("%.100q is given twice in one object", e.JSONPointer.LastToken())
		}
		return e.Err.Error()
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
