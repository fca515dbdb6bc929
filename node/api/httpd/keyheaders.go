package httpd

import (
	"bytes"
	"slices"
	"strings"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/node/api/schema"
)

// WithKeyHeaders declares that the route's handlers honor or refuse the headers that [Exchange.RefuseKeyHeaders] looks
// for. It returns r.
func (r *Route) WithKeyHeaders() *Route {
	r.hasKeyHeaders = true
	return r
}

// RefuseKeyHeaders returns an error if the request has a header, such as a condition, that changes its meaning but that
// only requests on one key support. The server calls it for all other routes, so that none can ignore such a header.
// The arguments name the headers that the caller honors.
func (x *Exchange) RefuseKeyHeaders(honored ...string) error {
	for name, value := range x.Header.All() {
		if x.isKeyHeader(name, value) && !slices.Contains(honored, string(name)) {
			return BadRequest("this route does not support the header " + string(name) + ": remove it, or send a separate request for each key")
		}
	}
	return nil
}

func (x *Exchange) isKeyHeader(name, value []byte) bool {
	switch string(name) {
	case fasthttp.HeaderIfMatch:
		return true
	case fasthttp.HeaderIfNoneMatch, fasthttp.HeaderIfUnmodifiedSince, fasthttp.HeaderContentRange:
		return !x.isSafe() // caches add conditions to reads, and accept a full response
	case fasthttp.HeaderContentEncoding:
		return !x.isSafe() && !bytes.EqualFold(value, []byte("identity"))
	case schema.HeaderWriteID, schema.HeaderAttempt:
		return x.Header.IsPost() // the other methods are safe to retry without a write ID
	}
	return bytes.HasPrefix(name, []byte(schema.HeaderPrefix))
}

// IsValidHeader reports whether a header with this name and value can be sent, and reaches a client unchanged.
func IsValidHeader(name, value string) bool {
	return name != "" && allBytes([]byte(name), isTokenByte) && allBytes([]byte(value), isValueByte) && strings.Trim(value, " \t") == value
}
