package data

import (
	"cmp"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
)

// keepStricterQuorums removes r and w from a request with no_overrides if the bucket requires more than a majority. The
// server has already refused every value but "quorum".
func (s *Service) keepStricterQuorums(limits access.Limits, bucket string, o *coordinator.Options) {
	if !limits.NoOverrides {
		return
	}
	b, _ := s.Buckets().Get(bucket)
	n := cmp.Or(b.N, s.Defaults.N)
	if exceedsMajority(b.R, s.Defaults.R, n) {
		o.R = quorum.Count{}
	}
	if exceedsMajority(b.W, s.Defaults.W, n) {
		o.W = quorum.Count{}
	}
}

func exceedsMajority(property string, byDefault quorum.Count, n int) bool {
	count, err := quorum.ParseCount(property)
	if err != nil { // the bucket does not set it
		count = byDefault
	}
	return count == quorum.All || count == quorum.EachQuorum || count.Of(n) > quorum.Quorum.Of(n)
}

// checkKeptExpiry lets a token with no_overrides send the parameter expires only to keep the expiry of the values that If-Match names,
// as the clients' update does. It copies the stored time into p, so that repeated writes cannot move it.
func (s *Service) checkKeptExpiry(x *httpd.Exchange, c *call, p *coordinator.Put) error {
	const tolerance = time.Second // nodes differ slightly in how they convert stored times
	if !x.Visitor().Limits().NoOverrides || (p.Expires == 0 && !p.NoDefaultTTL) {
		return nil
	}
	if len(c.ifMatch.list) == 0 {
		return httpd.OverrideForbidden("expires")
	}
	g := c.newGet()
	g.NoValues = true
	current, err := s.KV.Get(c.ctx, g)
	if err != nil {
		return err
	}
	stored, exists := findLastToExpire(current.Values).Expires, len(current.Values) > 0
	switch {
	case exists && (stored == 0) == p.NoDefaultTTL && max(stored-p.Expires, p.Expires-stored) <= tolerance.Milliseconds():
		p.Expires = stored
		return nil
	case c.ifMatch.matchesTag(current.ETag, exists):
		return httpd.OverrideForbidden("expires")
	}
	changed := &kv.Error{Code: kv.CodePrecondition, Outcome: kv.Unknown, Message: "the key has changed: read it again"}
	if c.firstAttempt { // otherwise an earlier attempt may have been applied before that change
		changed.Outcome = kv.NotApplied
	}
	return changed
}

func (c *call) measureAttributes() int64 {
	return int64(access.MeasureAttributes(c.contentType, c.meta))
}

// readValueBody reads the body of a PUT or PATCH, within the size limits of the node and of the client's token.
func (s *Service) readValueBody(x *httpd.Exchange, c *call) ([]byte, error) {
	limits, attributes := x.Visitor().Limits(), c.measureAttributes()
	if err := httpd.CheckValueSize(limits, x.ContentLength()+attributes); err != nil {
		return nil, err
	}
	value, err := s.readWriteBody(x, c, s.Server.Limits().ValueBytes)
	if err != nil {
		return nil, err
	}
	return value, httpd.CheckValueSize(limits, int64(len(value))+attributes) // a chunked body announces no length
}

// checkLimits returns an error if the request exceeds the limits of a derived token.
func (r *batchRequest) checkLimits(limits access.Limits, attributeBytes int64) error {
	switch {
	case r.TTL != nil && limits.NoOverrides:
		return httpd.OverrideForbidden("ttl")
	case r.Value != nil:
		return httpd.CheckValueSize(limits, int64(len(*r.Value))+attributeBytes)
	}
	return nil
}
