package coordinator

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/bucket"
	"github.com/starling-kv/starling/kv"
)

// bucket returns what is known of the bucket of a key.
func (c *Coordinator) bucket(key kv.Key) (bucket.Entry, error) {
	if c.Bucket == nil {
		return bucket.Entry{}, nil
	}
	return c.Bucket(key.Bucket)
}

// CheckBucket says what is wrong with properties, and whether reads see what was written
// before where both choose nothing else: r + w > n.
func (d Defaults) CheckBucket(p bucket.Properties) (strict bool, err error) {
	n := cmp.Or(p.N, d.N)
	r, err := countOf("r", p.R, n, d.R)
	if err != nil {
		return false, err
	}
	w, err := countOf("w", p.W, n, d.W)
	switch {
	case err != nil:
		return false, err
	case p.N < 0 || p.N > kv.MaxN:
		return false, badRequest("n=%d: use 1 to %d replicas", p.N, kv.MaxN)
	case p.TTL != 0 && (p.TTL < MinTTL || p.TTL > MaxTTL):
		return false, badRequest("ttl=%v: a time to live is %v to 10 years", p.TTL, MinTTL)
	case p.MaxValue < 0 || p.MaxValue > ObjectBytes:
		return false, badRequest("max_value=%d: use 1 to %d bytes", p.MaxValue, ObjectBytes)
	case p.MaxSiblings < 0 || p.MaxSiblings > SiblingsMax:
		return false, badRequest("max_siblings=%d: use 1 to %d", p.MaxSiblings, SiblingsMax)
	}
	return r.meets(w, n), nil
}

// CheckHome refuses properties with which no owner could decide alone about a key.
func (d Defaults) CheckHome(p bucket.Properties) error {
	n := cmp.Or(p.N, d.N)
	w, err := countOf("w", p.W, n, d.W)
	if err == nil && (w.byZone() || !w.meets(w, n)) {
		err = badRequest("w=%v: in a bucket with homes a quorum of all owners stores each write: use w=quorum or all", w)
	}
	return err
}

// countOf reads a count of a bucket, in which n may be the cluster's.
func countOf(what, text string, n int, otherwise Count) (Count, error) {
	if text == "" {
		return cmp.Or(otherwise, Quorum), nil
	}
	c, err := ParseCount(text)
	if err != nil {
		return c, badRequest("%s=%v", what, err)
	}
	if c.isNumber() && c.number > n {
		return c, badRequest("%s=%d asks for more answers than n=%d has replicas: lower %s or raise n", what, c.number, n, what)
	}
	return c, nil
}

// meets reports whether c of n owners and o of them always have one in common. A majority
// in one zone only meets those that ask in each, and all.
func (c Count) meets(o Count, n int) bool {
	for _, pair := range [][2]Count{{c, o}, {o, c}} {
		if pair[0].word == countLocalQuorum {
			return pair[1].word == countEachQuorum || pair[1].Of(n) >= n
		}
	}
	return c.Of(n)+o.Of(n) > n
}

// count is how many replicas answer: what a request asks for, else its bucket, else the
// cluster.
func (c *Coordinator) count(asked Count, ofBucket string, otherwise Count) (Count, error) {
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
	return c.inZone(cmp.Or(asked, otherwise, Quorum)), nil
}

// in returns the write as its bucket has it.
func (p Put) in(b *bucket.Entry) (Put, error) {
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

// visible returns the values to show of a record at now, and whether there is a delete
// among what it holds: see [kv.Record.Visible]. Where the latest alone is shown, it hides
// what was written before for as long as it is there, and with its end all of that ends.
func visible(policy bucket.Policy, r kv.Record, now time.Time) (values []kv.Version, deleted bool) {
	values, deleted = r.Visible(now)
	if policy == bucket.LWW && (len(r.Live) > 1 || r.Notes != nil) {
		values = nil
		if v, ok := r.Latest(r.Over(kv.HLC(0).Next(now))); ok && (!v.Value.Expired(now) || r.Overridden(now)) {
			values = []kv.Version{v}
		}
	}
	if holdsEdits(&r) {
		values = afterEdits(policy, values, r, now)
	}
	return values, deleted
}

// across returns the plan of a request that meets those of every n in w, too: it counts
// among the first owners for each.
func (p plan) across(w bucket.Widths) plan {
	if w == 0 || w == bucket.Width(p.n) { // nearly always
		return p
	}
	layouts := len(p.view.Active())
	for _, n := range w.All() {
		groups := p.view.OwnersByLayout(p.partition, n)
		known := slices.ContainsFunc(slices.Collect(slices.Chunk(p.groups, layouts)), func(block [][]kv.NodeID) bool {
			return slices.EqualFunc(groups, block, slices.Equal) // n is p.n, or there are no more owners
		})
		if !known {
			p.groups = append(slices.Clip(p.groups), groups...)
		}
		p.wide = max(p.wide, n, p.n)
	}
	p.widths |= w
	return p
}

// tallyAll returns the count of c among all owners, whatever their zone.
func (p plan) tallyAll(c Count) *Tally {
	t := NewTally(c, p.groups)
	if p.wide == 0 { // nearly always
		return t
	}
	layouts := len(p.view.Active())
	t.ask(func(i int) int {
		if i < layouts {
			return needs(c, p.groups[i])
		}
		return c.beside(p.n, p.groups[i])
	})
	return t
}

// beside is how many answers c, which is chosen for n, asks for among the owners of
// another one: a number that is all of n, or a quorum, is that among them, too.
func (c Count) beside(n int, owners []kv.NodeID) int {
	switch {
	case c.isNumber() && c.number >= n:
		c = All
	case c.isNumber() && c.number >= Quorum.Of(n):
		c = Quorum
	}
	return needs(c, owners)
}
