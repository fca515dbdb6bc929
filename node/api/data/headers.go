package data

import (
	"bytes"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/schema"
)

// Size limits, in bytes, of the attributes that a client may store with a value.
const (
	maxMetaBytes   = 8 << 10 // all metadata names and values together
	maxContentType = 1 << 10
)

// metaEncoding is the metadata name under which a value's Content-Encoding is stored. It cannot collide with
// the names that clients choose, which are stored in lower case.
const metaEncoding = fasthttp.HeaderContentEncoding

// metaHeader returns the name of the response header for a metadata entry.
func metaHeader(name string) string {
	if name == metaEncoding {
		return fasthttp.HeaderContentEncoding
	}
	return schema.HeaderMetaPrefix + name
}

// requestHeaders are the parsed headers of a request on a key.
type requestHeaders struct {
	context      string
	session      string
	hasContext   bool
	hasSession   bool
	writeID      kv.WriteID
	firstAttempt bool // the client states that this is the first attempt with this write id, not a retry
	contentType  string
	encoding     string    // Content-Encoding of a write
	meta         []kv.Meta // metadata, sorted by name
	ifMatch      etags
	ifNoneMatch  etags
	accept       []byte // value of the Accept header; points into the request's buffer, which is reused

	unmodifiedSince string // value of If-Unmodified-Since, unless If-Match takes precedence

	hasIdempotencyKey bool // the client expects a retry to be safe, which needs a write ID
}

// parseHeaders parses the headers of a request on a key. The headers that describe a body are parsed only if
// write is true.
func parseHeaders(h *fasthttp.RequestHeader, write bool) (requestHeaders, error) {
	var f requestHeaders
	for name, value := range h.All() {
		if err := f.parseHeader(name, value, write); err != nil {
			return requestHeaders{}, err
		}
	}
	if f.ifMatch.given { // RFC 9110, section 13.1.4
		f.unmodifiedSince = ""
	}
	if write && f.unmodifiedSince != "" {
		return f, httpd.BadRequest("If-Unmodified-Since is too imprecise for a write: use If-Match with an ETag, or the context of a read")
	}
	if write && f.hasIdempotencyKey && f.writeID.IsZero() {
		return f, httpd.BadRequest("Idempotency-Key is not supported, so a retry would repeat the write: " +
			"remove the header, and send a UUIDv7 in X-Starling-Write-Id, or in a batch as the write_id of each write")
	}
	return f, f.checkMeta()
}

// parseHeader parses one request header. The name must be in the canonical capitalization that fasthttp
// produces.
func (f *requestHeaders) parseHeader(name, value []byte, write bool) error {
	switch string(name) {
	case fasthttp.HeaderAccept:
		// Several Accept lines form one list.
		if f.accept != nil {
			value = slices.Concat(f.accept, []byte{','}, value)
		}
		f.accept = value
	case fasthttp.HeaderIfMatch:
		return f.ifMatch.parseLine(value, false)
	case fasthttp.HeaderIfNoneMatch:
		return f.ifNoneMatch.parseLine(value, true)
	case fasthttp.HeaderIfUnmodifiedSince:
		f.unmodifiedSince = string(value)
	case "Idempotency-Key":
		f.hasIdempotencyKey = true
	case fasthttp.HeaderContentType, fasthttp.HeaderContentEncoding, fasthttp.HeaderContentRange:
		if write {
			return f.parseEntityHeader(string(name), value)
		}
	default:
		if bytes.HasPrefix(name, []byte(schema.HeaderPrefix)) {
			return f.parseStarlingHeader(name, value)
		}
	}
	return nil
}

// parseEntityHeader parses a header that describes the body of a write, and refuses the unsupported ones.
func (f *requestHeaders) parseEntityHeader(name string, value []byte) error {
	switch name {
	case fasthttp.HeaderContentEncoding:
		if f.encoding != "" {
			f.encoding += ", "
		}
		f.encoding += string(value)
	case fasthttp.HeaderContentRange:
		return httpd.BadRequest("Content-Range is not supported: send the whole value")
	case fasthttp.HeaderContentType:
		if len(value) > maxContentType {
			return httpd.TooLarge(fmt.Sprintf("Content-Type is too long: use at most %d bytes", maxContentType))
		}
		f.contentType = string(value)
	}
	return nil
}

// parseStarlingHeader parses a header whose name starts with X-Starling-.
func (f *requestHeaders) parseStarlingHeader(name, value []byte) error {
	if meta, ok := bytes.CutPrefix(name, []byte(schema.HeaderMetaPrefix)); ok {
		if len(meta) == 0 {
			return httpd.BadRequest("a metadata header needs a name after " + schema.HeaderMetaPrefix)
		}
		f.meta = append(f.meta, kv.Meta{Name: strings.ToLower(string(meta)), Value: string(value)})
		return nil
	}
	switch string(name) {
	case schema.HeaderContext:
		if f.hasContext {
			return httpd.BadRequest(schema.HeaderContext + " is given twice: send it only once")
		}
		f.context, f.hasContext = string(value), true
	case schema.HeaderWriteID:
		return f.setWriteID(value)
	case schema.HeaderSession:
		return f.setSession(value)
	case schema.HeaderAttempt:
		n, err := strconv.Atoi(string(value))
		if f.firstAttempt = n == 1; err != nil || n < 1 {
			return httpd.BadRequest(schema.HeaderAttempt + " is invalid: number the attempts with one write id 1, 2, and so on")
		}
	default:
		return httpd.BadRequest(fmt.Sprintf("unknown header %s: a request may have %s, %s, %s, %s and %s*",
			name, schema.HeaderContext, schema.HeaderWriteID, schema.HeaderAttempt, schema.HeaderSession, schema.HeaderMetaPrefix))
	}
	return nil
}

func (f *requestHeaders) setWriteID(value []byte) error {
	if !f.writeID.IsZero() {
		return httpd.BadRequest(schema.HeaderWriteID + " is given twice: send it only once")
	}
	id, err := kv.ParseWriteID(string(value))
	if err != nil {
		return httpd.BadRequest(schema.HeaderWriteID + ": " + err.Error())
	}
	f.writeID = id
	return nil
}

// checkMeta adds the content encoding to the metadata, sorts the metadata, and checks it for duplicates and
// total size.
func (f *requestHeaders) checkMeta() error {
	if f.encoding != "" && !strings.EqualFold(f.encoding, identityEncoding) {
		f.meta = append(f.meta, kv.Meta{Name: metaEncoding, Value: f.encoding})
	}
	slices.SortFunc(f.meta, kv.CompareMeta)
	size := 0
	for i, m := range f.meta {
		if i > 0 && f.meta[i-1].Name == m.Name {
			return httpd.BadRequest(schema.HeaderMetaPrefix + m.Name + " is given twice: send it only once")
		}
		size += len(m.Name) + len(m.Value)
	}
	if size > maxMetaBytes {
		return httpd.TooLarge(fmt.Sprintf("the metadata has %d bytes: shorten its names and values to at most %d bytes", size, maxMetaBytes))
	}
	return nil
}

// writeCondition returns the condition that If-Match and If-None-Match place on a write.
func (f *requestHeaders) writeCondition() coordinator.Condition {
	c := coordinator.Condition{IfMatchAny: f.ifMatch.any, IfAbsent: f.ifNoneMatch.any}
	if !c.IfMatchAny {
		c.IfMatch = f.ifMatch.allTags()
	}
	if !c.IfAbsent {
		c.IfNoneMatch = f.ifNoneMatch.allTags()
	}
	return c
}
