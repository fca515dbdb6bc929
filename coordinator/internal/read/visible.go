package read

import (
	"slices"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// Visible returns the values that a client sees in the record r at the given time, and whether r holds a
// tombstone: see [kv.Record.Visible]. Under last write wins, the latest version hides all earlier ones, even
// after it has expired. If r holds a counter, its total is the first value, under a synthetic dot that r does
// not hold.
func Visible(policy bucket.Policy, r kv.Record, now time.Time) (values []kv.Version, deleted bool) {
	// A counter or an expiry may have been written on top of an attempt that expires later, and must stay visible.
	if len(r.Live) > 1 && !hasCounterOrExpiry(&r) {
		r.Live = alignExpiries(r.Live)
	}
	values, deleted = r.Visible(now)
	if policy == bucket.LWW && (len(r.Live) > 1 || r.Notes != nil) {
		values = nil
		if v, ok := r.Latest(r.Over(kv.HLC(0).Next(now))); ok && (!v.Value.Expired(now) || r.Overridden(now)) {
			values = []kv.Version{v}
		}
	}
	if hasCounterOrExpiry(&r) {
		values = applyCountersAndExpiry(policy, values, r, now)
	}
	return values, deleted
}

// alignExpiries returns the versions with all attempts at a write expiring at the earliest of their times. A paused
// replica can apply an attempt late, and start its TTL then. That must not bring back a value that has expired.
func alignExpiries(live []kv.Version) []kv.Version {
	for i := range live {
		if live[i].Value.Expires == 0 || live[i].Value.WriteID.IsZero() {
			continue
		}
		for j := range live {
			own, other := &live[i].Value, &live[j].Value
			if other.WriteID == own.WriteID && other.Expires != 0 && other.Expires < own.Expires {
				live = slices.Clone(live) // the caller's record may be shared
				live[i].Value.Expires = other.Expires
			}
		}
	}
	return live
}

// typeNumber is the content type of a counter's value.
const typeNumber = "text/plain; charset=utf-8"

// hasCounterOrExpiry reports whether a record holds an increment or an expiry, besides values and tombstones.
// It must be cheap, because every read calls it.
func hasCounterOrExpiry(r *kv.Record) bool {
	for i := range r.Live {
		if k := r.Live[i].Value.Kind; k != kv.KindValue && k != kv.KindTombstone {
			return true
		}
	}
	return false
}

// applyCountersAndExpiry returns the given values with the record's increments added and its expiry applied.
// Values that were written concurrently with a counter stay visible as its siblings.
func applyCountersAndExpiry(policy bucket.Policy, values []kv.Version, r kv.Record, now time.Time) []kv.Version {
	if r.Overridden(now) {
		for i := range values {
			values[i].Value.Expires = r.ExplicitEnd()
		}
	}
	n, on, ok := counterValue(policy, r, r.Over(kv.Instant(now.UnixMilli())))
	switch {
	case !ok:
		return values
	case policy == bucket.LWW:
		return []kv.Version{counterVersion(n, r)}
	}
	return append([]kv.Version{counterVersion(n, r)}, r.Beside(values, on)...)
}

// counterValue returns the total of a counter: its starting value plus all increments. ok is false if the
// record has no increment in effect, or if the bucket is last-write-wins and the last write is not a number.
//
// In a bucket that keeps siblings, the second result identifies the sibling that holds the starting value, if
// any.
func counterValue(policy bucket.Policy, r kv.Record, since kv.HLC) (n kv.Number, on vclock.Dot, ok bool) {
	if _, added := r.Added(since); !added {
		return n, on, false
	}
	if policy == bucket.Siblings {
		return r.Counter(since)
	}
	n, _, err := r.Number(since)
	return n, on, err == nil
}

// counterVersion wraps a counter's total n in a synthetic [kv.Version], so that it can be returned like any
// other value.
func counterVersion(n kv.Number, r kv.Record) kv.Version {
	text := []byte(n.String())
	v := kv.Version{Value: kv.Sibling{
		Kind: kv.KindValue, N: r.NMax, Stamp: r.LatestStamp(), Expires: r.End(), ContentType: typeNumber,
		Length: uint64(len(text)), Checksum: kv.Checksum(text), Inline: text,
	}}
	// Make up a dot (version) for the counter, because ETags are derived from dots. Hash the total and the
	// dots of all contributing writes, so that any new write changes the ETag.
	name := text
	for _, live := range r.Live {
		name = vclock.AppendDot(name, live.Dot)
		if live.Value.Stamp == v.Value.Stamp {
			v.Dot = live.Dot
		}
	}
	v.Dot.Counter = xxhash.Sum64(name)
	return v
}

// EntryOf returns a record's value as a client sees it, ignoring versions written before cutoff. It also
// returns the stored version that holds the value. For a counter with increments, no single version does, and
// it returns the zero Version.
func EntryOf(name string, r kv.Record, policy bucket.Policy, cutoff kv.HLC) (s Entry, last kv.Version) {
	last, exists := r.Latest(cutoff)
	n, _, added := counterValue(policy, r, cutoff)
	if !exists && !added {
		return Entry{Name: name}, last
	}
	s = Entry{
		Name: name, Exists: true, Data: last.Value.Inline, ContentType: last.Value.ContentType, Meta: last.Value.Meta, Stamp: r.LatestStamp(),
	}
	if len(name) == kv.LongNameBytes {
		tail, _ := r.NameTail()
		s.NameTail = string(tail.Value.Inline)
	}
	if added {
		s.Data, last = []byte(n.String()), kv.Version{}
	}
	return s, last
}
