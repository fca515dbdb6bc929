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
// Unprefixed routes refuse it only if ignoring it gives a wrong result. The arguments name the headers that the caller honors.
func (x *Exchange) RefuseKeyHeaders(honored ...string) error {
	for name, value := range x.Header.All() {
		if x.isKeyHeader(name, value) && (x.IsV1 || x.affectsResult(name)) && !slices.Contains(honored, string(name)) {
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

// affectsResult reports whether ignoring a key header would make the request do something that the client did not ask
// for. Clients send the other key headers out of habit, such as a write ID with every POST.
func (x *Exchange) affectsResult(name []byte) bool {
	isForwarded := x.Route == ForwardPath // the other node may serve a key, but does not receive the header
	switch string(name) {
	case schema.HeaderSession:
		return true
	case fasthttp.HeaderIfMatch, fasthttp.HeaderIfNoneMatch, fasthttp.HeaderIfUnmodifiedSince, fasthttp.HeaderContentRange:
		return !x.isSafe() || isForwarded
	case fasthttp.HeaderContentEncoding: // elsewhere, a body that really is encoded fails to parse
		return isForwarded
	}
	describesValue := string(name) == schema.HeaderContext || bytes.HasPrefix(name, []byte(schema.HeaderMetaPrefix))
	return describesValue && (x.isPostWrite || isForwarded)
}

// IsValidHeader reports whether a header with this name and value can be sent, and reaches a client unchanged.
func IsValidHeader(name, value string) bool {
	return name != "" && allBytes([]byte(name), isTokenByte) && allBytes([]byte(value), isValueByte) && strings.Trim(value, " \t") == value
}
