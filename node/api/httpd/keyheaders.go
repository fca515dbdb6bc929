package httpd

import (
	"bytes"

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
func (x *Exchange) RefuseKeyHeaders() error {
	for name, value := range x.Header.All() {
		if x.isKeyHeader(name, value) {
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
