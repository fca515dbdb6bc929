package data

import (
	"bytes"
	"cmp"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/jsontext"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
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
	if err := c.awaitAdmission(x); err != nil {
		return err
	}
	defer s.Server.Leave()
	result, err := s.readValues(x, &c)
	if err != nil {
		return err
	}
	s.convertToWallTime(result.Values)
	if err := c.checkIfMatch(result); err != nil {
		return err
	}
	if err := x.Reserve(valueBytes(result)); err != nil {
		return err
	}
	hasSiblings := len(result.Values) > 1
	multipart := hasSiblings && !prefersJSON(c.accept)
	if hasSiblings {
		x.AddHeader(fasthttp.HeaderVary, fasthttp.HeaderAccept)
	}
	switch {
	case len(result.Values) == 0:
		return c.notFoundError(result)
	case c.ifNoneMatch.matchesForm(result.ETag, multipart):
		x.SetStatus(fasthttp.StatusNotModified)
	case hasSiblings:
		respondSiblings(x, result.Values, multipart)
	default:
		respondValue(x, result.Values[0])
	}
	c.addContext(x, result.Token)
	if multipart {
		x.AddHeader(fasthttp.HeaderETag, `"`+formatHex(result.ETag)+multipartSuffix+`"`)
	} else {
		addETag(x, result.ETag)
	}
	return nil
}

// convertToWallTime converts the write and expiry times of the values from the cluster's hybrid clock to the
// wall clock.
func (s *Service) convertToWallTime(values []coordinator.Value) {
	for i := range values {
		v := &values[i].Value
		v.Expires = s.Clock.DayOf(v.Expires)
		v.Stamp = kv.Instant(s.Clock.DayOf(v.Stamp.Time().UnixMilli()))
	}
}

// checkIfMatch returns a precondition error if a read has an If-Match header that the result does not match.
func (c *call) checkIfMatch(result coordinator.GetResult) error {
	if !c.ifMatch.given || c.ifMatch.matchesTag(result.ETag, len(result.Values) > 0) {
		return nil
	}
	return &kv.Error{
		Code: kv.CodePrecondition, Message: "the key's ETag does not match If-Match: read the key again", Context: c.sealToken(result.Token),
	}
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

func respondValue(x *httpd.Exchange, v coordinator.Value) {
	s := v.Value
	if x.IsHead() {
		x.RespondStream(fasthttp.StatusOK, contentType(s), int(s.Length), nil)
	} else {
		x.RespondBytes(fasthttp.StatusOK, contentType(s), v.Data)
	}
	var buf [64]byte
	x.AddHeaderBytes(schema.HeaderChecksum, appendChecksum(buf[:0], s.Checksum))
	x.AddHeaderBytes(fasthttp.HeaderLastModified, appendModified(buf[:0], s, x.Began))
	if s.Expires != 0 {
		x.AddHeaderBytes(schema.HeaderExpires, time.UnixMilli(s.Expires).UTC().AppendFormat(buf[:0], timeMillis))
	}
	for _, m := range s.Meta {
		x.AddHeader(metaHeader(m.Name), m.Value)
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

// contentType returns a value's Content-Type header. A node of release 0.3 can store a content type with line
// breaks, which would let the writer add headers to other clients' responses.
func contentType(s kv.Sibling) string {
	if s.ContentType == "" || strings.IndexByte(s.ContentType, '\n') >= 0 || strings.IndexByte(s.ContentType, '\r') >= 0 {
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

// listPage is one page of a bucket's keys. If more keys may follow, the client passes Next as the query
// parameter "after" to get the next page.
type listPage struct {
	Keys []jsontext.Text `json:"keys"`
	Next jsontext.Text   `json:"next,omitempty"`
}

var listParameters = []parse.Param[coordinator.List]{
	{Name: "prefix", Set: func(l *coordinator.List, v string) error { l.Prefix = v; return nil }},
	{Name: paramAfter, Set: func(l *coordinator.List, v string) error { l.After = v; return nil }},
	{Name: paramLimit, Set: func(l *coordinator.List, v string) (err error) {
		if l.Limit, err = strconv.Atoi(v); err != nil || l.Limit < 1 || l.Limit > coordinator.MaxList {
			return fmt.Errorf("%q: use 1 to %d keys", v, coordinator.MaxList)
		}
		return nil
	}},
	{Name: "siblings", Set: func(l *coordinator.List, v string) (err error) { l.Siblings, err = parse.Bool(v); return err }},
	{Name: "n", Set: func(l *coordinator.List, v string) (err error) { l.N, err = parse.ReplicaCount(v); return err }},
	{Name: "r", Set: func(l *coordinator.List, v string) (err error) { l.R, err = quorum.ParseCount(v); return err }},
	{Name: "timeout", Set: func(l *coordinator.List, v string) (err error) { l.Timeout, err = parse.Timeout(v); return err }},
}

// isBucketPath reports whether a path under /kv/ names only a bucket and no key.
func isBucketPath(path []byte) bool { return len(path) > 0 && bytes.IndexByte(path, '/') < 0 }

// listKeys responds with one page of a bucket's keys.
func (s *Service) listKeys(x *httpd.Exchange) error {
	l, err := parse.Query(x.Query, listParameters)
	if err = cmp.Or(err, x.RefuseKeyHeaders()); err != nil {
		return err
	}
	if l.Bucket, err = parse.Unescape(string(x.Path)); err != nil {
		return err
	}
	// The key's name is a placeholder: only the bucket name is being validated.
	if err := (kv.Key{Bucket: l.Bucket, Name: "-"}).Validate(); err != nil {
		return httpd.BadRequest(err.Error())
	}
	c := call{params: keyParams{Options: l.Options}}
	if err := c.awaitAdmission(x); err != nil {
		return err
	}
	defer s.Server.Leave()
	l.Timeout = cmp.Or(c.params.Timeout, l.Timeout)
	found, err := s.KV.List(s.Server.BaseContext(), l)
	if err != nil {
		return err
	}
	page, size := listPage{Keys: make([]jsontext.Text, len(found.Keys)), Next: jsontext.Text(found.Next)}, 0
	for i, k := range found.Keys {
		page.Keys[i] = jsontext.Text(k.Name)
		size += len(k.Name)
	}
	if err := x.Reserve(size); err != nil {
		return err
	}
	x.RespondJSON(fasthttp.StatusOK, page)
	return nil
}
