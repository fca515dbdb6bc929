package api

import (
	"time"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// typeUnknown is the content type of values that were given none.
const typeUnknown = "application/octet-stream"

// get answers GET and HEAD of a key: its value, all its siblings, or 404; and of a bucket:
// its keys.
func (s *DataService) get(x *Exchange) error {
	if namesBucket(x.Path) {
		return s.list(x)
	}
	c, err := s.newCall(x, readParams)
	if err != nil {
		return err
	}
	if err := s.enter(&c); err != nil {
		return err
	}
	defer s.Server.Leave()
	got, err := s.read(x, &c)
	if err != nil {
		return err
	}
	s.date(got.Values)
	if err := c.preconditions(got); err != nil {
		return err
	}
	if err := x.Reserve(heldBy(got)); err != nil {
		return err
	}
	several := len(got.Values) > 1
	asParts := several && !prefersJSON(c.accept)
	if several {
		x.AddHeader(fasthttp.HeaderVary, fasthttp.HeaderAccept)
	}
	switch {
	case len(got.Values) == 0:
		return c.absent(got)
	case c.ifNoneMatch.matchesForm(got.ETag, asParts):
		x.SetStatus(fasthttp.StatusNotModified)
	case several:
		answerSiblings(x, got.Values, asParts)
	default:
		answerValue(x, got.Values[0])
	}
	c.addContext(x, got.Token)
	if asParts {
		x.AddHeader(fasthttp.HeaderETag, `"`+hexWord(got.ETag)+partsSuffix+`"`)
	} else {
		addETag(x, got.ETag)
	}
	return nil
}

// date puts the time of day in the place of hybrid time.
func (s *DataService) date(values []coordinator.Value) {
	for i := range values {
		v := &values[i].Value
		v.Expires = s.Clock.DayOf(v.Expires)
		v.Stamp = kv.Instant(s.Clock.DayOf(v.Stamp.Time().UnixMilli()))
	}
}

// preconditions judges If-Match of a read.
func (c *call) preconditions(got coordinator.Got) error {
	if !c.ifMatch.given || c.ifMatch.matches(got.ETag, len(got.Values) > 0) {
		return nil
	}
	return &kv.Error{
		Code: kv.CodePrecondition, Message: "the key holds something else than If-Match names", Context: c.seal(got.Token),
	}
}

// absent tells of a key without a value. What is known of it goes along: a
// write that carries the context replaces the delete.
func (c *call) absent(got coordinator.Got) error {
	e := &kv.Error{Code: kv.CodeNotFound, Message: "the key has no value", Context: c.seal(got.Token)}
	if got.Deleted {
		e.Message = "the key was deleted"
	}
	return e
}

// heldBy is the memory that the values take until they are sent.
func heldBy(got coordinator.Got) (n int) {
	for _, v := range got.Values {
		n += len(v.Data)
	}
	return n
}

// timeMillis is RFC 3339 with milliseconds.
const timeMillis = "2006-01-02T15:04:05.000Z07:00"

func answerValue(x *Exchange, v coordinator.Value) {
	s := v.Value
	if x.IsHead() {
		x.RespondStream(fasthttp.StatusOK, contentType(s), int(s.Length), nil)
	} else {
		x.RespondBytes(fasthttp.StatusOK, contentType(s), v.Data)
	}
	var buf [64]byte
	x.AddHeaderBytes(HeaderChecksum, appendChecksum(buf[:0], s.Checksum))
	x.AddHeaderBytes(fasthttp.HeaderLastModified, appendModified(buf[:0], s, x.Began))
	if s.Expires != 0 {
		x.AddHeaderBytes(HeaderExpires, time.UnixMilli(s.Expires).UTC().AppendFormat(buf[:0], timeMillis))
	}
	for _, m := range s.Meta {
		x.AddHeader(metaHeader(m.Name), m.Value)
	}
}

// appendModified appends when a value was written, but nothing later than the Date of
// an answer at now: clocks differ.
func appendModified(dst []byte, s kv.Sibling, now time.Time) []byte {
	at := s.Stamp.Time()
	if at.After(now) {
		at = now
	}
	return fasthttp.AppendHTTPDate(dst, at)
}

func contentType(s kv.Sibling) string {
	if s.ContentType == "" {
		return typeUnknown
	}
	return s.ContentType
}

func addETag(x *Exchange, id uint64) {
	var buf [etagDigits + 2]byte
	x.AddHeaderBytes(fasthttp.HeaderETag, appendETag(buf[:0], id))
}

// appendChecksum appends the checksum of a value as header fields give it.
func appendChecksum(dst []byte, sum uint64) []byte {
	return appendHex(append(dst, "xxh64:"...), sum)
}

// showsLatest reports whether a bucket shows the latest value of a key alone.
func (s *DataService) showsLatest(name string) bool {
	e, _ := s.Buckets().Get(name)
	return e.Policy() == bucket.LWW
}
