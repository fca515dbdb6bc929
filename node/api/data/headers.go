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

// Limits of what a client may store beside a value, in bytes.
const (
	maxMetaBytes   = 8 << 10 // all metadata, names and values
	maxContentType = 1 << 10
)

// metaEncoding is where a record keeps the Content-Encoding of a value: among the
// metadata, whose names are in lower case where clients have given them.
const metaEncoding = fasthttp.HeaderContentEncoding

// metaHeader names the header field that tells of metadata.
func metaHeader(name string) string {
	if name == metaEncoding {
		return fasthttp.HeaderContentEncoding
	}
	return schema.HeaderMetaPrefix + name
}

// requestHeaders are the header fields of a request on a key.
type requestHeaders struct {
	context      string
	hasContext   bool
	writeID      kv.WriteID
	firstAttempt bool // no earlier attempt under the write id was made
	contentType  string
	encoding     string    // of the body of a write
	meta         []kv.Meta // sorted by name
	ifMatch      etags
	ifNoneMatch  etags
	accept       []byte // valid until the answer
}

// parseHeaders reads the header fields of a request on a key; write says that it
// changes the key.
func parseHeaders(h *fasthttp.RequestHeader, write bool) (requestHeaders, error) {
	var f requestHeaders
	for name, value := range h.All() {
		if err := f.parseHeader(name, value, write); err != nil {
			return requestHeaders{}, err
		}
	}
	return f, f.checkMeta()
}

// parseHeader takes in one field, whose name fasthttp has normalised.
func (f *requestHeaders) parseHeader(name, value []byte, write bool) error {
	switch string(name) {
	case fasthttp.HeaderAccept:
		if f.accept != nil { // several lines are one list
			value = slices.Concat(f.accept, []byte{','}, value)
		}
		f.accept = value
	case fasthttp.HeaderIfMatch:
		return f.ifMatch.parseLine(value, false)
	case fasthttp.HeaderIfNoneMatch:
		return f.ifNoneMatch.parseLine(value, true)
	case fasthttp.HeaderContentType, fasthttp.HeaderContentEncoding, fasthttp.HeaderContentRange, fasthttp.HeaderIfUnmodifiedSince:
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

// parseEntityHeader takes in a field that says something about the body of a write.
func (f *requestHeaders) parseEntityHeader(name string, value []byte) error {
	switch name {
	case fasthttp.HeaderContentEncoding:
		if f.encoding != "" {
			f.encoding += ", "
		}
		f.encoding += string(value)
	case fasthttp.HeaderContentRange:
		return httpd.BadRequest("a value is written whole: Content-Range is not known here")
	case fasthttp.HeaderIfUnmodifiedSince:
		return httpd.BadRequest("a date is too coarse to guard a write: use If-Match with an ETag, or the context of a read")
	case fasthttp.HeaderContentType:
		if len(value) > maxContentType {
			return httpd.TooLarge(fmt.Sprintf("Content-Type has at most %d bytes", maxContentType))
		}
		f.contentType = string(value)
	}
	return nil
}

// parseStarlingHeader takes in a field of Starling's own.
func (f *requestHeaders) parseStarlingHeader(name, value []byte) error {
	if meta, ok := bytes.CutPrefix(name, []byte(schema.HeaderMetaPrefix)); ok {
		if len(meta) == 0 {
			return httpd.BadRequest("a metadata field needs a name after " + schema.HeaderMetaPrefix)
		}
		f.meta = append(f.meta, kv.Meta{Name: strings.ToLower(string(meta)), Value: string(value)})
		return nil
	}
	switch string(name) {
	case schema.HeaderContext:
		if f.hasContext {
			return httpd.BadRequest(schema.HeaderContext + " is given twice")
		}
		f.context, f.hasContext = string(value), true
	case schema.HeaderWriteID:
		return f.setWriteID(value)
	case schema.HeaderAttempt:
		n, err := strconv.Atoi(string(value))
		if f.firstAttempt = n == 1; err != nil || n < 1 {
			return httpd.BadRequest(schema.HeaderAttempt + " counts the attempts under one write id: 1, 2 and so on")
		}
	default:
		return httpd.BadRequest(fmt.Sprintf("unknown header %s: known in requests are %s, %s, %s and %s*",
			name, schema.HeaderContext, schema.HeaderWriteID, schema.HeaderAttempt, schema.HeaderMetaPrefix))
	}
	return nil
}

func (f *requestHeaders) setWriteID(value []byte) error {
	if !f.writeID.IsZero() {
		return httpd.BadRequest(schema.HeaderWriteID + " is given twice")
	}
	id, err := kv.ParseWriteID(string(value))
	if err != nil {
		return httpd.BadRequest(schema.HeaderWriteID + ": " + err.Error())
	}
	f.writeID = id
	return nil
}

// checkMeta sorts the metadata and checks what can be said of it as a whole.
func (f *requestHeaders) checkMeta() error {
	if f.encoding != "" && !strings.EqualFold(f.encoding, "identity") {
		f.meta = append(f.meta, kv.Meta{Name: metaEncoding, Value: f.encoding})
	}
	slices.SortFunc(f.meta, kv.CompareMeta)
	size := 0
	for i, m := range f.meta {
		if i > 0 && f.meta[i-1].Name == m.Name {
			return httpd.BadRequest(schema.HeaderMetaPrefix + m.Name + " is given twice")
		}
		size += len(m.Name) + len(m.Value)
	}
	if size > maxMetaBytes {
		return httpd.TooLarge(fmt.Sprintf("metadata has at most %d bytes, names and values together, this has %d", maxMetaBytes, size))
	}
	return nil
}

// writeCondition is what must hold for a write.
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
