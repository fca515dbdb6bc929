package data

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"unicode/utf8"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
)

// fieldValue is the value of a hash field in a request: a string, or a number that is stored exactly as
// written.
type fieldValue string

// UnmarshalJSON implements [json.Unmarshaler].
func (c *fieldValue) UnmarshalJSON(b []byte) error {
	if b[0] == '-' || '0' <= b[0] && b[0] <= '9' {
		*c = fieldValue(b)
		return nil
	}
	return (*jsontext.Text)(c).UnmarshalJSON(b)
}

// maxMutationJSON is the size limit of a JSON request body. JSON needs up to six bytes to escape one byte of
// data.
const maxMutationJSON = 6*coordinator.MaxMutationBytes + 64<<10

// readJSON reads the request body and decodes it as JSON. If the body is invalid, the error message shows the
// argument example as a sample of a valid body.
func (s *Service) readJSON(x *httpd.Exchange, c *call, into any, example string) error {
	body, err := s.readJSONBody(x, c)
	if err != nil {
		return err
	}
	return decodeBody(body, into, example)
}

// readJSONBody reads the request body, and checks that it is safe to decode.
func (s *Service) readJSONBody(x *httpd.Exchange, c *call) ([]byte, error) {
	body, err := s.readWriteBody(x, c, maxMutationJSON)
	if e := (*kv.Error)(nil); errors.As(err, &e) && e.Code == kv.CodeTooLarge {
		return nil, httpd.TooLarge(fmt.Sprintf("the JSON body exceeds %d MiB: send several smaller requests", maxMutationJSON>>20))
	}
	if err != nil {
		return nil, err
	}
	if !utf8.Valid(body) {
		return nil, httpd.BadRequest(`the body is not UTF-8: encode binary data in base64, such as {"base64": "/w=="}`)
	}
	if jsontext.HasManyElements(body, maxElements) {
		return nil, httpd.BadRequest(fmt.Sprintf("the request has more than %d operations or %d JSON fields: send several smaller requests",
			coordinator.MaxOps, maxElements))
	}
	return body, nil
}

func decodeBody(body []byte, into any, example string) error {
	if err := parse.JSON(body, into); err != nil {
		return httpd.BadRequest(fmt.Sprintf("invalid request body: %s; send JSON such as %s", parse.DescribeJSONError(err), example))
	}
	return nil
}

// maxElements limits the number of JSON array elements and object fields in a request body. It leaves room
// for about 20 metadata entries in each request of a full batch.
const maxElements = 32 * maxBatch

// respondItems responds with v as JSON, without escaping HTML characters, and counts the body against the
// memory budget.
func respondItems(x *httpd.Exchange, v any) error {
	var out bytes.Buffer
	encoder := json.NewEncoder(&out)
	encoder.SetEscapeHTML(false)
	if err := encoder.Encode(v); err != nil {
		return err
	}
	if err := x.Reserve(out.Len()); err != nil {
		return err
	}
	x.RespondBytes(fasthttp.StatusOK, httpd.TypeJSON, out.Bytes())
	return nil
}
