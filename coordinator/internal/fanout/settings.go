package fanout

import (
	"cmp"
	"fmt"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/bucket/smalln"
	"github.com/starling-kv/starling/kv"
)

// Defaults are the cluster's settings for requests that do not specify their own.
type Defaults struct {
	N       int
	R, W    quorum.Count
	Timeout time.Duration
}

// BucketOf returns the properties of a key's bucket.
func (p *Pool) BucketOf(key kv.Key) (bucket.Entry, error) {
	if p.Bucket == nil {
		return bucket.Entry{}, nil
	}
	return p.Bucket(key.Bucket)
}

// ResolveN fills in o.N and o.Factors for a request to the bucket b, which has the given name. It is the one place that decides
// which quorums a request needs, and it is safe to repeat. A zero o.R or o.W stands for a majority.
//
// A key's replicas for one n are the first of its replicas for any larger n. A quorum of the larger set can therefore miss a write
// on the smaller one: replicas 3 to 5 lack a write on replicas 1 and 2. So a request also needs a quorum for each smaller n that
// the bucket's keys may have:
//
//   - the bucket's n, if the request has chosen a larger one;
//   - each n that other requests have chosen for keys that still exist;
//   - the old n, while the bucket's n is changing. Unless the request has chosen a smaller n, that applies to a larger old n too.
func (p *Pool) ResolveN(name string, b *bucket.Entry, o message.Options) message.Options {
	n := b.NOrDefault(p.Defaults.N)
	o.N = cmp.Or(o.N, n)
	switch {
	case o.N < n:
		o.Factors |= b.Factors.Below(o.N)
	case o.N > n:
		o.Factors |= b.Factors | bucket.FactorsOf(n)
	default:
		o.Factors |= b.Factors
	}
	if p.SmallN == nil || b.HasHomes || o.SkipsSmallerN { // a new home reads such keys from all nodes
		return o
	}
	if smallest := p.SmallN.FindSmallestN(name); smallest > 0 {
		o.Factors |= smalln.ChooseFactors(smallest, min(o.N, n), o.R.IsMajority(o.N) && o.W.IsMajority(o.N))
	}
	return o
}

// CheckBucket validates the properties of a bucket. strict reports whether r + w > n holds for requests that
// specify neither r nor w, so that reads see earlier writes.
func (d Defaults) CheckBucket(p bucket.Properties) (strict bool, err error) {
	n := cmp.Or(p.N, d.N)
	r, err := parseBucketCount("r", p.R, n, d.R)
	if err != nil {
		return false, err
	}
	w, err := parseBucketCount("w", p.W, n, d.W)
	switch {
	case err != nil:
		return false, err
	case p.N < 0 || p.N > kv.MaxN:
		return false, message.BadRequest("n=%d: use 1 to %d replicas", p.N, kv.MaxN)
	case p.TTL != 0 && (p.TTL < message.MinTTL || p.TTL > message.MaxTTL):
		return false, message.BadRequest("ttl=%v: the TTL must be between %v and 10 years", p.TTL, message.MinTTL)
	case p.MaxValue < 0 || p.MaxValue > message.ObjectBytes:
		return false, message.BadRequest("max_value=%d: use 1 to %d bytes", p.MaxValue, message.ObjectBytes)
	case p.MaxSiblings < 0 || p.MaxSiblings > message.SiblingsMax:
		return false, message.BadRequest("max_siblings=%d: use 1 to %d", p.MaxSiblings, message.SiblingsMax)
	}
	return r.Overlaps(w, n), nil
}

// CheckHome refuses properties that are unsafe in a linearizable bucket (home=true), where any two write
// quorums must overlap.
func (d Defaults) CheckHome(p bucket.Properties) error {
	n := cmp.Or(p.N, d.N)
	w, err := parseBucketCount("w", p.W, n, d.W)
	if err == nil && (w.ByZone() || !w.Overlaps(w, n)) {
		err = message.BadRequest("w=%v: a bucket with homes must store each write on a majority of all replicas: use w=quorum or all", w)
	}
	return err
}

// parseBucketCount parses and validates a bucket's r or w. Empty text stands for the cluster's default.
func parseBucketCount(name, text string, n int, fallback quorum.Count) (quorum.Count, error) {
	if text == "" {
		return cmp.Or(fallback, quorum.Quorum), nil
	}
	c, err := quorum.ParseCount(text)
	if err != nil {
		return c, message.BadRequest("%s=%v", name, err)
	}
	if c.IsNumber() && c.Number() > n {
		return c, message.BadRequest("%s=%d requires more replies than n=%d has replicas: lower %s or raise n", name, c.Number(), n, name)
	}
	return c, nil
}

// resolveCount returns the r or w for a request: the one that it specifies, or else that of its bucket, or
// else that of the cluster.
func (p *Pool) resolveCount(requested quorum.Count, bucketCount string, fallback quorum.Count) (quorum.Count, error) {
	if requested == (quorum.Count{}) && bucketCount != "" {
		var err error
		if requested, err = quorum.ParseCount(bucketCount); err != nil {
			return requested, &kv.Error{
				Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
				Message: fmt.Sprintf("the bucket sets r or w to %s, which this node's release does not support: "+
					"upgrade the node, or set r and w in the request", bucketCount),
			}
		}
	}
	return p.bindZone(cmp.Or(requested, fallback, quorum.Quorum)), nil
}

// ResolveOptions validates a request's key and options, and fills in the defaults. A forwarded request then means the
// same on nodes with other defaults.
func (p *Pool) ResolveOptions(key kv.Key, o message.Options) (message.Options, error) {
	if err := key.Validate(); err != nil {
		return o, message.BadRequest("%v", err)
	}
	b, err := p.BucketOf(key)
	if err != nil {
		return o, err
	}
	if err := p.checkPlacement(key.Bucket, &b, &o); err != nil {
		return o, err
	}
	if o.AnyN = o.AnyN && !b.HasHomes; o.AnyN {
		o.R, o.W = quorum.All, quorum.All
	}
	if o.R, err = p.resolveCount(o.R, b.R, p.Defaults.R); err != nil {
		return o, err
	}
	if o.W, err = p.resolveCount(o.W, b.W, p.Defaults.W); err != nil {
		return o, err
	}
	if o = p.ResolveN(key.Bucket, &b, o); o.N < 1 || o.N > kv.MaxN {
		return o, message.BadRequest("n=%d: use 1 to %d replicas", o.N, kv.MaxN)
	}
	if o.Timeout == 0 {
		o.Timeout = p.Defaults.Timeout
	}
	if o.Timeout < 0 || o.Timeout > message.MaxTimeout {
		return o, message.BadRequest("timeout=%v: use more than 0 and at most %v", o.Timeout, message.MaxTimeout)
	}
	return o, p.checkSession(&o)
}

// checkPlacement refuses a request that would use other nodes than the rest of the cluster expects for its bucket.
func (p *Pool) checkPlacement(name string, b *bucket.Entry, o *message.Options) error {
	if o.Sloppy && b.ReplicasOnly {
		return message.BadRequest("sloppy=true is not allowed: bucket %s has replicas_only=true: omit sloppy", name)
	}
	if o.N == 0 && b.N == 0 && p.CheckDefaultN != nil {
		return p.CheckDefaultN()
	}
	return nil
}

// bindZone turns local_quorum into "a quorum in this node's zone". The request then keeps its meaning if it
// is forwarded to a node in another zone.
func (p *Pool) bindZone(count quorum.Count) quorum.Count {
	if count == quorum.LocalQuorum {
		self, _ := p.Cluster.View().Member(p.Self)
		return quorum.LocalQuorumIn(self.Zone)
	}
	return count
}

// CheckClockSync returns an error until this node's clock is synchronized with the cluster.
func (p *Pool) CheckClockSync() error {
	if p.CheckClock == nil {
		return nil
	}
	return p.CheckClock()
}
