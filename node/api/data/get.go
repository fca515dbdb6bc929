package data

import (
	"cmp"
	"net/http"
	"slices"
	"time"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/schema"
)

// typeOctetStream is the content type of values that were stored without one.
const typeOctetStream = "application/octet-stream"

// getKey handles GET and HEAD under /kv/. It responds with the key's value, with all its siblings, or with
// 404. If the path names only a bucket, it lists the bucket's keys.
func (s *Service) getKey(x *httpd.Exchange) error {
	if isBucketPath(x.Path) {
		return s.listKeys(x)
	}
	c, err := s.newCall(x, readParams)
	if err != nil {
		return err
	}
	return s.serveRead(x, &c)
}

// serveRead admits a parsed read, runs it, and responds.
func (s *Service) serveRead(x *httpd.Exchange, c *call) (err error) {
	if err := c.awaitAdmission(x); err != nil {
		return err
	}
	defer x.Leave()
	var result coordinator.GetResult
	if isStrict(x) {
		result, err = s.readStrictly(x, c)
	} else {
		result, err = s.readValues(x, c)
	}
	if err != nil {
		return err
	}
	return s.respondResult(x, c, result)
}

func isStrict(x *httpd.Exchange) bool { return string(x.Header.Peek("Prefer")) == preferStrict }

// respondResult checks the conditions of a read, and responds with its result.
func (s *Service) respondResult(x *httpd.Exchange, c *call, result coordinator.GetResult) error {
	s.convertToWallTime(result.Values)
	if err := cmp.Or(c.checkIfMatch(result), c.checkUnmodified(result.Values)); err != nil {
		return err
	}
	if err := x.Reserve(valueBytes(result)); err != nil {
		return err
	}
	if len(result.Values) == 0 {
		return c.notFoundError(result)
	}
	s.respondRead(x, c, result, len(result.Values) > 1)
	if len(result.Values) > 1 && !prefersJSON(c.accept) {
		x.AddHeader(schema.HeaderAdvice, siblingsAdvice)
	}
	if x.DiscardOversizedHead() {
		s.respondRead(x, c, result, true) // this form has the metadata in the body, and no advice
	}
	return nil
}

// siblingsAdvice explains a multipart response to a person. A client that asks for JSON already expects siblings.
const siblingsAdvice = "the key has several values (siblings): to replace them, PUT with this response's " + schema.HeaderContext +
	" or with overwrite=true; for JSON, send Accept: application/json"

// respondRead responds to a read of a key that has values.
func (s *Service) respondRead(x *httpd.Exchange, c *call, result coordinator.GetResult, asSiblings bool) {
	multipart := asSiblings && !prefersJSON(c.accept)
	if asSiblings {
		x.AddHeader(fasthttp.HeaderVary, fasthttp.HeaderAccept)
	}
	// Some browsers display the parts of a multipart response.
	if slices.ContainsFunc(result.Values, func(v coordinator.Value) bool { return !httpd.IsInertType(contentType(v.Value)) }) {
		x.SandboxValue()
	}
	switch {
	case c.isNotModified(result, multipart):
		x.SetStatus(fasthttp.StatusNotModified)
		// An expiry can change while the ETag stays. A cache keeps the headers that a 304 omits, so send even an empty one.
		x.AddHeader(schema.HeaderExpires, formatExpiry(findLastToExpire(result.Values)))
	case asSiblings:
		respondSiblings(x, result.Values, multipart)
	default:
		respondValue(x, result.Values[0], &s.encodings)
	}
	c.addContext(x, result.Token)
	if multipart {
		x.AddHeader(fasthttp.HeaderETag, `"`+formatHex(result.ETag)+multipartSuffix+`"`)
	} else {
		addETag(x, result.ETag)
	}
}

// convertToWallTime converts the write and expiry times of the values from the cluster's hybrid clock to the
// wall clock.
func (s *Service) convertToWallTime(values []coordinator.Value) {
	for i := range values {
		v := &values[i].Value
		v.Expires = WallExpiry(s.Clock, v.Expires)
		v.Stamp = kv.Instant(s.Clock.DayOf(v.Stamp.Time().UnixMilli()))
	}
}

// LatestExpiry is the end of the year 9999 in Unix milliseconds. RFC 3339 cannot express a later time.
const LatestExpiry = 253_402_300_799_999

// WallExpiry converts a stored expiry to the wall clock, for a response. It is capped, because encoding a later time as JSON
// fails, and would take the other keys of a watch or an export with it.
func WallExpiry(clock *kv.Clock, expiry int64) int64 { return min(clock.DayOf(expiry), LatestExpiry) }

// checkIfMatch returns a precondition error if a read has an If-Match header that the result does not match.
//
// Conditions apply only to responses with status 200 (RFC 9110, section 13.2.1).
func (c *call) checkIfMatch(result coordinator.GetResult) error {
	if !c.ifMatch.given || len(result.Values) != 1 || c.ifMatch.matchesTag(result.ETag, true) {
		return nil
	}
	return c.ifMatch.explainWeakTag(&kv.Error{
		Code: kv.CodePrecondition, Message: "the key's ETag does not match If-Match: read the key again", Context: c.sealToken(result.Token),
	})
}

// checkUnmodified returns a precondition error if the key's only value is newer than If-Unmodified-Since. It ignores an
// invalid date, as RFC 9110 requires.
func (c *call) checkUnmodified(values []coordinator.Value) error {
	if c.unmodifiedSince == "" || len(values) != 1 {
		return nil
	}
	if since, err := http.ParseTime(c.unmodifiedSince); err == nil && values[0].Value.Stamp.Time().Unix() > since.Unix() {
		return &kv.Error{Code: kv.CodePrecondition, Message: "the value is newer than If-Unmodified-Since: read it without that header"}
	}
	return nil
}

// isNotModified reports whether a read of a key that has values gets status 304.
func (c *call) isNotModified(result coordinator.GetResult, multipart bool) bool {
	return len(result.Values) == 1 && c.ifNoneMatch.matchesForm(result.ETag, multipart)
}

// findLastToExpire returns the value that outlives the others.
func findLastToExpire(values []coordinator.Value) (last kv.Sibling) {
	for _, v := range values {
		if v.Value.Expires == 0 {
			return v.Value
		}
		if v.Value.Expires > last.Expires {
			last = v.Value
		}
	}
	return last
}

// notFoundError returns the error for a key without a value. The error includes the key's context token, so
// that the client's next write can replace the tombstone.
func (c *call) notFoundError(result coordinator.GetResult) error {
	e := &kv.Error{Code: kv.CodeNotFound, Message: "the key has no value", Context: c.sealToken(result.Token)}
	if result.Deleted {
		e.Message = "the key was deleted"
	}
	return e
}

// valueBytes returns the total size of the values, which stay in memory until they are sent.
func valueBytes(result coordinator.GetResult) (n int) {
	for _, v := range result.Values {
		n += len(v.Data)
	}
	return n
}

// timeMillis is the RFC 3339 time format with milliseconds.
const timeMillis = "2006-01-02T15:04:05.000Z07:00"

func respondValue(x *httpd.Exchange, v coordinator.Value, encodings *encodingChecker) {
	s := v.Value
	if x.IsHead() {
		x.RespondStream(fasthttp.StatusOK, contentType(s), int(s.Length), nil)
	} else {
		x.RespondBytes(fasthttp.StatusOK, contentType(s), v.Data)
	}
	var buf [64]byte
	x.AddHeaderBytes(schema.HeaderChecksum, appendChecksum(buf[:0], s.Checksum))
	x.AddHeaderBytes(fasthttp.HeaderLastModified, appendModified(buf[:0], s, x.Date()))
	if s.Expires != 0 {
		x.AddHeaderBytes(schema.HeaderExpires, time.UnixMilli(s.Expires).UTC().AppendFormat(buf[:0], timeMillis))
	}
	for _, m := range s.Meta {
		value := httpd.CleanHeaderValue(m.Value)
		if m.Name == metaEncoding {
			if value = encodings.chooseEncoding(x, value, v.Data); value == "" {
				x.AddHeader(fasthttp.HeaderVary, fasthttp.HeaderAcceptEncoding)
				continue
			}
		}
		x.AddHeader(metaHeader(m.Name), value)
	}
}

// appendModified appends a value's write time for the Last-Modified header. The writing node's clock may be
// ahead, so the time is capped at now, the time in the response's Date header.
func appendModified(dst []byte, s kv.Sibling, now time.Time) []byte {
	at := s.Stamp.Time()
	if at.After(now) {
		at = now
	}
	return fasthttp.AppendHTTPDate(dst, at)
}

// contentType returns a value's Content-Type header. Batches and imports can store control characters in it, which
// clients reject. Release 0.3 even stored line breaks, which would let the writer add headers to other clients' responses.
func contentType(s kv.Sibling) string {
	if s.ContentType == "" || httpd.CleanHeaderValue(s.ContentType) != s.ContentType {
		return typeOctetStream
	}
	return s.ContentType
}

func addETag(x *httpd.Exchange, id uint64) {
	var buf [etagDigits + 2]byte
	x.AddHeaderBytes(fasthttp.HeaderETag, appendETag(buf[:0], id))
}

// appendChecksum appends a value's checksum in the format of the header X-Starling-Checksum.
func appendChecksum(dst []byte, sum uint64) []byte {
	return appendHex(append(dst, "xxh64:"...), sum)
}
