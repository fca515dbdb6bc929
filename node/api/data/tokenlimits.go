package data

import (
	"cmp"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/auth/access"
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

// measureAttributes returns how many bytes a write's attributes add toward a token's max_value. An ordinary content type is
// free, because many clients send one unasked.
func (c *call) measureAttributes() int64 {
	const freeTypeBytes = 128
	size := max(len(c.contentType)-freeTypeBytes, 0)
	for _, m := range c.meta {
		size += len(m.Name) + len(m.Value)
	}
	return int64(size)
}

// readValueBody reads the value of a PUT, within the size limits of the node and of the client's token.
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
