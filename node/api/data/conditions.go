package data

import (
	"cmp"
	"fmt"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/base/shell"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/schema"
)

// Outside a linearizable bucket, the coordinator checks a condition against an earlier read, so several concurrent writes can pass
// it. This file keeps clients from relying on such a check by accident:
//
//   - A put with If-None-Match: * becomes an exclusive write, unless it has exclusive=false.
//   - A write with an ETag in If-Match is refused, unless it has a context.
//
// With exclusive=false or a context, the client accepts that concurrent writes become siblings. The clients' update sends both.

// checkExclusive refuses headers and parameters that contradict exclusive=true.
func (c *call) checkExclusive() error {
	if c.params.exclusive && (c.hasContext || c.ifMatch.given || c.ifNoneMatch.given || c.params.overwrite) {
		return httpd.BadRequest("exclusive=true writes only if the key has no value: remove the context, If-Match, If-None-Match and overwrite")
	}
	return nil
}

// isExclusive reports whether at most one of several concurrent puts like this one may create the key's value.
// Together with If-Match, If-None-Match: * never holds.
func (c *call) isExclusive() bool {
	return c.params.exclusive || (c.ifNoneMatch.any && !c.ifMatch.given && !c.params.notExclusive)
}

// isCompareAndSwap reports whether a write selects the values to replace by their ETag, without a context.
func (c *call) isCompareAndSwap() bool {
	return c.ifMatch.given && !c.ifMatch.any && len(c.token.Seen) == 0 && len(c.token.Floor) == 0
}

// putExclusive stores p only if the key has no value.
func (s *Service) putExclusive(c *call, p *coordinator.Put) (coordinator.PutResult, error) {
	if err := s.Buckets().CheckFeatures(c.key.Bucket, bucket.Locks); err != nil {
		return coordinator.PutResult{}, err
	}
	op := coordinator.Op{Verb: coordinator.VerbSet, Value: p.Value, ContentType: p.ContentType, Meta: p.Meta, Exclusive: true}
	if p.TTL != 0 {
		op.Ends = cmp.Or(p.Expires, s.Clock.EndAfter(p.TTL))
	}
	m := c.newMutation([]coordinator.Op{op})
	m.NoDefaultTTL = p.NoDefaultTTL
	done, err := s.KV.Mutate(c.ctx, m)
	if err == nil && done.ETag == 0 {
		err = lostLockError()
	}
	return coordinator.PutResult{Token: done.Token, ETag: done.ETag, Siblings: 1, Acked: done.Acked}, err
}

// compareAndSwap sends a write for which isCompareAndSwap is true, provided that its bucket is linearizable.
func (s *Service) compareAndSwap(c *call, p coordinator.Put) (coordinator.PutResult, error) {
	b, err := s.KV.BucketOf(c.key)
	if err != nil {
		return coordinator.PutResult{}, err
	}
	if !b.HasHomes {
		return coordinator.PutResult{}, &kv.Error{
			Code: kv.CodeContextRequired, Outcome: kv.NotApplied,
			Message: fmt.Sprintf("bucket %s is not linearizable, so several concurrent writes with the same ETag in If-Match could succeed: "+
				"run %s, or also send the %s of the read, and accept that concurrent writes can all succeed",
				c.key.Bucket, shell.Command("starling bucket set %s --home", c.key.Bucket), schema.HeaderContext),
		}
	}
	done, err := s.KV.Put(c.ctx, p)
	// With a ttl, the write renews a lock. Any other retry must report that it was applied, or its client would apply it again.
	if err == nil && done.ETag == 0 && c.params.ttl != 0 {
		err = lostLockError()
	}
	return done, err
}

// lostLockError is for a write that has acquired or renewed a lock, but whose result has no ETag: the value is no longer the key's
// only one. This happens if the write is a retry, and the lock has expired or was replaced since the first attempt.
func lostLockError() error {
	return &kv.Error{
		Code: kv.CodePrecondition, Outcome: kv.Unknown,
		Message: "the value was written, but has since expired or been replaced, so it holds no lock: read the key again",
	}
}
