package kv

import (
	"slices"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/vclock"
)

// View is what a client sees in a record. Reads, queries, listings, counts and backups all use it, so that they agree.
// Its methods build only the form that the caller needs: a listing, for example, formats no counter.
type View struct {
	// Cutoff is when the key last expired. Collection items that were written earlier are gone.
	Cutoff HLC

	record Record    // the record without the values that have ended, and with the expiries of retried writes aligned
	stored []Version // the siblings before those changes
	latest int       // the index in record.Live of the value that wins by timestamp, or -1 if it is not visible
	lww    bool
	now    time.Time
}

// View decides what a client sees at the time now in r, which is a key's own record. The argument lww says whether the
// bucket's policy is last write wins. If so, the latest value hides all earlier ones, even after it has expired.
func (r Record) View(lww bool, now time.Time) View {
	at := Instant(now.UnixMilli())
	v := View{Cutoff: r.Over(at), stored: r.Live, lww: lww, now: now}
	since := v.Cutoff
	// A counter or an expiry may have been written on top of an attempt that expires later, and must stay visible.
	// Cutoff is never aligned, because it must match the one by which writes and garbage collection remove items.
	if len(r.Live) > 1 && !r.HasCounterOrExpiry() {
		r.Live = alignExpiries(r.Live)
		since = r.Over(at)
	}
	r = r.WithoutEnded(lww, at)
	v.record, v.latest = r, r.findLatest(since)
	if v.latest >= 0 && r.Live[v.latest].Value.Expired(now) && !r.Overridden(now) {
		v.latest = -1
	}
	return v
}

// ViewSince is [Record.View] for a record whose expiry is already decided, such as a collection item, which expires by
// its key's [View.Cutoff].
func (r Record) ViewSince(lww bool, cutoff HLC) View {
	return View{Cutoff: cutoff, record: r, stored: r.Live, latest: r.findLatest(cutoff), lww: lww, now: cutoff.Time()}
}

// Values returns the visible values, which may share storage with the record and must not be modified. A counter's total
// comes first, under a synthetic dot that the record does not hold.
func (v View) Values() []Version {
	values, total, isCounter := v.selectValues()
	if v.record.Overridden(v.now) {
		if v.lww { // only then is the value still part of the record
			values = slices.Clone(values)
		}
		for i := range values {
			if !v.record.EndsAlone(&values[i].Value) {
				values[i].Value.Expires = v.record.ExplicitEnd()
			}
		}
	}
	if isCounter {
		return append([]Version{counterVersion(total, v.record, v.ValueExpiry())}, values...)
	}
	return values
}

// Count returns the length of [View.Values].
func (v View) Count() int {
	if v.lww && v.latest >= 0 {
		return 1 // with or without increments, so the value need not be parsed
	}
	values, _, isCounter := v.selectValues()
	if isCounter {
		return 1 + len(values)
	}
	return len(values)
}

// Single returns the value for a client that cannot receive siblings. latest is the stored value that wins by timestamp,
// if any. If the record holds a counter, total is its text, and replaces the data of latest. Once a latest value of
// release 0.8 has expired, Single overlooks older siblings.
func (v View) Single() (latest Version, total []byte, ok bool) {
	if v.latest >= 0 {
		latest, ok = v.record.Live[v.latest], true
	}
	if n, _, isCounter := v.sumCounter(); isCounter {
		return latest, []byte(n.String()), true
	}
	return latest, nil, ok
}

// Deleted reports whether the siblings include a delete.
func (v View) Deleted() bool {
	return slices.ContainsFunc(v.stored, func(s Version) bool { return isDelete(&s.Value) })
}

// Expiry returns when the key and its items will expire, in Unix milliseconds, or 0 if no expiry lies ahead.
func (v View) Expiry() int64 {
	r := v.record
	r.Live = v.stored
	if end := r.End(); Instant(end) > v.Cutoff { // End goes first, because a script detects a change by comparing the result with it
		return end
	}
	return r.NextEnd(v.Cutoff)
}

// ValueExpiry returns when the result of [View.Single] will expire. That is [View.Expiry], unless the value ends alone.
func (v View) ValueExpiry() int64 {
	at := v.latest
	if at >= 0 && !v.lww && v.record.HasCounterOrExpiry() {
		if base, isCounter := v.record.findBaseValue(v.Cutoff); isCounter {
			at = base
		}
	}
	if at >= 0 && v.record.EndsAlone(&v.record.Live[at].Value) {
		return v.record.Live[at].Value.Expires
	}
	return v.Expiry()
}

// selectValues returns the counter's total, if there is one, and the stored values that are visible besides it.
func (v View) selectValues() (values []Version, total Number, isCounter bool) {
	total, on, isCounter := v.sumCounter()
	switch {
	case !v.lww:
		if values, _ = v.record.Visible(v.now); isCounter {
			values = v.record.Beside(values, on)
		}
	case !isCounter && v.latest >= 0:
		values = slices.Clip(v.record.Live[v.latest : v.latest+1])
	}
	return values, total, isCounter
}

// sumCounter returns a counter's initial value plus all increments. ok is false if no increment is in effect, or if
// the last write wins and is not a number. In a bucket that keeps siblings, on is the dot of the initial value, if any.
func (v View) sumCounter() (n Number, on vclock.Dot, ok bool) {
	if _, added := v.record.Added(v.Cutoff); !added {
		return n, on, false
	}
	if !v.lww {
		return v.record.Counter(v.Cutoff)
	}
	n, _, err := v.record.Number(v.Cutoff)
	return n, on, err == nil
}

// alignExpiries returns the versions with all attempts at a write expiring at the earliest of their times. A paused
// replica can apply an attempt late, and start its TTL then. That must not bring back a value that has expired.
func alignExpiries(live []Version) []Version {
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

// HasCounterOrExpiry reports whether a record holds an increment or an expiry, besides values and tombstones.
// If it does not, [View.Single] is the same under both conflict policies.
func (r Record) HasCounterOrExpiry() bool {
	for i := range r.Live {
		if k := r.Live[i].Value.Kind; k != KindValue && k != KindTombstone {
			return true
		}
	}
	return false
}

// counterVersion wraps a counter's total n in a synthetic [Version], so that it can be returned like any
// other value.
func counterVersion(n Number, r Record, expires int64) Version {
	text := []byte(n.String())
	v := Version{Value: Sibling{
		Kind: KindValue, N: r.NMax, Stamp: r.LatestStamp(), Expires: expires, ContentType: typeNumber,
		Length: uint64(len(text)), Checksum: Checksum(text), Inline: text,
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
