package coordinator

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/bucket"
	"github.com/starling-kv/starling/kv"
)

// BucketOf returns what is known of the bucket of a key.
func (c *Pool) BucketOf(key kv.Key) (bucket.Entry, error) {
	if c.Bucket == nil {
		return bucket.Entry{}, nil
	}
	return c.Bucket(key.Bucket)
}

// CheckBucket says what is wrong with properties, and whether reads see what was written
// before where both choose nothing else: r + w > n.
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
		return false, BadRequest("n=%d: use 1 to %d replicas", p.N, kv.MaxN)
	case p.TTL != 0 && (p.TTL < MinTTL || p.TTL > MaxTTL):
		return false, BadRequest("ttl=%v: a time to live is %v to 10 years", p.TTL, MinTTL)
	case p.MaxValue < 0 || p.MaxValue > ObjectBytes:
		return false, BadRequest("max_value=%d: use 1 to %d bytes", p.MaxValue, ObjectBytes)
	case p.MaxSiblings < 0 || p.MaxSiblings > SiblingsMax:
		return false, BadRequest("max_siblings=%d: use 1 to %d", p.MaxSiblings, SiblingsMax)
	}
	return r.Overlaps(w, n), nil
}

// CheckHome refuses properties with which no owner could decide alone about a key.
func (d Defaults) CheckHome(p bucket.Properties) error {
	n := cmp.Or(p.N, d.N)
	w, err := parseBucketCount("w", p.W, n, d.W)
	if err == nil && (w.ByZone() || !w.Overlaps(w, n)) {
		err = BadRequest("w=%v: in a bucket with homes a quorum of all owners stores each write: use w=quorum or all", w)
	}
	return err
}

// parseBucketCount reads a count of a bucket, in which n may be the cluster's.
func parseBucketCount(what, text string, n int, otherwise Count) (Count, error) {
	if text == "" {
		return cmp.Or(otherwise, Quorum), nil
	}
	c, err := ParseCount(text)
	if err != nil {
		return c, BadRequest("%s=%v", what, err)
	}
	if c.IsNumber() && c.Number() > n {
		return c, BadRequest("%s=%d asks for more answers than n=%d has replicas: lower %s or raise n", what, c.Number(), n, what)
	}
	return c, nil
}

// Overlaps reports whether c of n owners and o of them always have one in common. A majority
// in one zone only meets those that ask in each, and all.
func (c Count) Overlaps(o Count, n int) bool {
	for _, pair := range [][2]Count{{c, o}, {o, c}} {
		if pair[0].word == countLocalQuorum {
			return pair[1].word == countEachQuorum || pair[1].Of(n) >= n
		}
	}
	return c.Of(n)+o.Of(n) > n
}

// resolveCount is how many replicas answer: what a request asks for, else its bucket, else the
// cluster.
func (c *Pool) resolveCount(asked Count, ofBucket string, otherwise Count) (Count, error) {
	if asked == (Count{}) && ofBucket != "" {
		var err error
		if asked, err = ParseCount(ofBucket); err != nil {
			return asked, &kv.Error{
				Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
				Message: fmt.Sprintf("the bucket's requests ask for %s replicas, which this node's release does not know: "+
					"upgrade the node, or choose r and w in the request", ofBucket),
			}
		}
	}
	return c.bindZone(cmp.Or(asked, otherwise, Quorum)), nil
}

// ApplyBucket returns the write as its bucket has it.
func (p Put) ApplyBucket(b *bucket.Entry) (Put, error) {
	size := len(p.Value)
	for i := range p.Ops {
		size = max(size, len(p.Ops[i].Value))
	}
	if b.MaxValue > 0 && size > b.MaxValue {
		return p, &kv.Error{
			Code: kv.CodeTooLarge, Outcome: kv.NotApplied,
			Message: fmt.Sprintf("a value has at most %d bytes in bucket %s, this one has %d: part it over several keys, "+
				"or raise max_value of the bucket", b.MaxValue, p.Key.Bucket, size),
		}
	}
	if p.TTL == 0 && !p.Tombstone {
		p.TTL = b.TTL
	}
	if b.Policy() == bucket.LWW && len(p.Token.Seen) == 0 && p.Condition.IsZero() {
		p.Overwrite = true
	}
	return p, nil
}

// Visible returns the values to show of a record at now, and whether there is a delete
// among what it holds: see [kv.Record.Visible]. Where the latest alone is shown, it hides
// what was written before for as long as it is there, and with its end all of that ends.
func Visible(policy bucket.Policy, r kv.Record, now time.Time) (values []kv.Version, deleted bool) {
	values, deleted = r.Visible(now)
	if policy == bucket.LWW && (len(r.Live) > 1 || r.Notes != nil) {
		values = nil
		if v, ok := r.Latest(r.Over(kv.HLC(0).Next(now))); ok && (!v.Value.Expired(now) || r.Overridden(now)) {
			values = []kv.Version{v}
		}
	}
	if holdsEdits(&r) {
		values = applyCountersAndExpiry(policy, values, r, now)
	}
	return values, deleted
}

// WithWidths returns the plan of a request that meets those of every n in w, too: it counts
// among the first owners for each.
func (p Plan) WithWidths(w bucket.Widths) Plan {
	if w == 0 || w == bucket.Width(p.N) { // nearly always
		return p
	}
	layouts := len(p.View.Active())
	for _, n := range w.All() {
		groups := p.View.OwnersByLayout(p.Partition, n)
		known := slices.ContainsFunc(slices.Collect(slices.Chunk(p.Groups, layouts)), func(block [][]kv.NodeID) bool {
			return slices.EqualFunc(groups, block, slices.Equal) // n is p.n, or there are no more owners
		})
		if !known {
			p.Groups = append(slices.Clip(p.Groups), groups...)
		}
		p.MaxN = max(p.MaxN, n, p.N)
	}
	p.Widths |= w
	return p
}

// NewZonelessTally returns the count of c among all owners, whatever their zone.
func (p Plan) NewZonelessTally(c Count) *Tally {
	t := NewTally(c, p.Groups)
	if p.MaxN == 0 { // nearly always
		return t
	}
	layouts := len(p.View.Active())
	t.setNeeds(func(i int) int {
		if i < layouts {
			return neededIn(c, p.Groups[i])
		}
		return c.neededAmong(p.N, p.Groups[i])
	})
	return t
}

// neededAmong is how many answers c, which is chosen for n, asks for among the owners of
// another one: a number that is all of n, or a quorum, is that among them, too.
func (c Count) neededAmong(n int, owners []kv.NodeID) int {
	switch {
	case c.IsNumber() && c.number >= n:
		c = All
	case c.IsNumber() && c.number >= Quorum.Of(n):
		c = Quorum
	}
	return neededIn(c, owners)
}
