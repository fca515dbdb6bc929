package data

import (
	"strconv"
	"strings"
	"time"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/schema"
)

// putKey handles PUT /kv/{bucket}/{key}.
func (s *Service) putKey(x *httpd.Exchange) error {
	c, err := s.newCall(x, putParams)
	if err != nil {
		return err
	}
	if err := c.checkExclusive(); err != nil {
		return err
	}
	put := coordinator.Put{ContentType: c.contentType, Meta: c.meta, NoDefaultTTL: c.params.neverExpires}
	if put.TTL, put.Expires, err = s.chooseExpiry(&c.params); err != nil {
		return err
	}
	if put.Value, err = s.readValueBody(x, &c); err != nil {
		return err
	}
	if err := c.awaitAdmission(x); err != nil {
		return err
	}
	defer x.Leave()
	if err := s.checkKeptExpiry(x, &c, &put); err != nil {
		return err
	}
	done, err := s.writeValue(x, &c, put)
	if err != nil {
		return err
	}
	c.respondWritten(x, done)
	return nil
}

// chooseExpiry returns the fields TTL and Expires of a [coordinator.Put]. A time that has passed is valid, because a client
// that keeps a value's expiry cannot prevent that.
func (s *Service) chooseExpiry(p *keyParams) (ttl time.Duration, expires int64, err error) {
	if p.ttl != 0 && (p.neverExpires || !p.expires.IsZero()) {
		return 0, 0, httpd.BadRequest("parameters ttl and expires both set the expiry: remove one")
	}
	if p.expires.IsZero() {
		return p.ttl, 0, nil
	}
	left := p.expires.Sub(s.Clock.Day())
	if left > coordinator.MaxTTL {
		return 0, 0, httpd.BadRequest("parameter expires: give a time within the next 10 years")
	}
	return max(left.Truncate(time.Millisecond), coordinator.MinTTL), s.Clock.EndAt(p.expires.UnixMilli()), nil
}

// readWriteBody reads the body of a write, and fails if it is longer than limit bytes.
func (s *Service) readWriteBody(x *httpd.Exchange, c *call, limit int) ([]byte, error) {
	if err := x.RequireLength(c.contentType != "" || c.encoding != ""); err != nil {
		return nil, err
	}
	// If the body has not arrived yet, first wait for a slot under the concurrency limit, so that an
	// overloaded node refuses the write without reading the body. Then release the slot, so that a slow
	// upload does not block other requests.
	if !x.IsBodyBuffered() {
		if err := c.awaitAdmission(x); err != nil {
			return nil, err
		}
		x.Leave()
	}
	body, err := x.ReadBody(limit)
	if err == nil {
		s.Server.CountReceived(len(body))
	}
	return body, err
}

// deleteKey handles DELETE /kv/{bucket}/{key}.
//
// A delete removes only the values that its causal context covers, so without a context it would silently
// remove nothing. The request therefore needs a context, If-Match or overwrite=true, unless the bucket uses
// last write wins. A context that covers no values counts as missing. A client gets such a context in the
// response to a blind write that created a sibling.
func (s *Service) deleteKey(x *httpd.Exchange) error {
	if isBucketPath(x.Path) {
		return s.deletePrefix(x)
	}
	c, err := s.newCall(x, deleteParams)
	if err != nil {
		return err
	}
	if c.params.ttl != 0 {
		return httpd.BadRequest("parameter ttl: a delete cannot have a ttl: remove it, or PUT a value with a ttl")
	}
	if len(c.meta) > 0 {
		return httpd.BadRequest("a delete stores no metadata and no Content-Encoding: remove these headers")
	}
	if c.params.items {
		return s.deleteWithItems(x, &c)
	}
	if !s.selectsValues(&c) {
		return &kv.Error{
			Code: kv.CodeContextRequired,
			Message: "the delete has no context: read the key and send the " + schema.HeaderContext +
				" of that response, or add overwrite=true to delete all values",
		}
	}
	if err := c.awaitAdmission(x); err != nil {
		return err
	}
	defer x.Leave()
	done, err := s.writeValue(x, &c, coordinator.Put{Tombstone: true})
	if err != nil {
		return err
	}
	c.respondWritten(x, done)
	if len(done.Kinds) > 0 {
		x.AddHeader(schema.HeaderHolds, strings.Join(nameKinds(done.Kinds), ", "))
		x.AddHeader(schema.HeaderAdvice, "the key's collections remain, and keep their expiry: to remove them, DELETE with items=true")
	}
	return nil
}

func nameKinds(kinds []kv.ItemKind) (names []string) {
	for _, kind := range kinds {
		names = append(names, kind.String())
	}
	return names
}

// selectsValues reports whether a delete says which values to remove.
func (s *Service) selectsValues(c *call) bool {
	return len(c.token.Seen) > 0 || c.params.overwrite || c.ifMatch.given || s.isLastWriteWins(c.key.Bucket)
}

// respondWritten responds to a successful write with 204 and the context token for the client's next request
// on the key.
func (c *call) respondWritten(x *httpd.Exchange, done coordinator.PutResult) {
	x.SetStatus(fasthttp.StatusNoContent)
	c.addContext(x, done.Token)
	// The ETag stands for all of the key's values, so it is set only if the client has seen them all.
	if done.ETag != 0 {
		addETag(x, done.ETag)
	}
	if k := siblingsAfter(done, x.Header.IsDelete()); k > 0 {
		x.AddHeader(schema.HeaderSiblings, strconv.Itoa(k))
	}
	c.addWriteHeaders(x, done.Acked, done.Hinted)
}

// siblingsAfter returns the sibling count to report to the client: the number of values that the key has
// after a write or delete. It returns 0 if the only value is the one just written.
func siblingsAfter(done coordinator.PutResult, deleted bool) int {
	if done.Siblings == 1 && !deleted {
		return 0
	}
	return done.Siblings
}

// addWriteHeaders adds the response headers with the write id, the replicas that acknowledged the write, and
// the fallback nodes that stored it.
func (c *call) addWriteHeaders(x *httpd.Exchange, acked, hinted []string) {
	if !c.writeID.IsZero() {
		x.AddHeader(schema.HeaderWriteID, c.writeID.String())
	}
	if len(acked) > 0 {
		x.AddHeader(schema.HeaderAcked, strings.Join(acked, ", "))
	}
	if len(hinted) > 0 {
		x.AddHeader(schema.HeaderHinted, strings.Join(hinted, ", "))
	}
}

// deleteWithItems handles a DELETE with items=true, which removes the key's value and all its collections.
func (s *Service) deleteWithItems(x *httpd.Exchange, c *call) error {
	if c.hasContext || c.ifMatch.given || c.ifNoneMatch.given {
		return httpd.BadRequest("items=true deletes the value and all collections: remove the context, If-Match and If-None-Match")
	}
	if _, err := s.clearKey(x, c, append(kv.CollectionKinds(), 0)...); err != nil {
		return err
	}
	x.SetStatus(fasthttp.StatusNoContent)
	return nil
}

// isLastWriteWins reports whether the named bucket resolves conflicts by last write wins instead of keeping
// siblings.
func (s *Service) isLastWriteWins(name string) bool {
	e, _ := s.Buckets().Get(name)
	return e.Policy() == bucket.LWW
}
