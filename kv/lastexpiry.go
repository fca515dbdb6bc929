package kv

import "slices"

// A renewal replaces the key's earlier expiry. If a pin then voids the renewal, the key would have none, and would stay forever.
// That is right if a client has removed all data that the earlier expiry applied to. Otherwise a merge keeps one expiry.

// keepLastExpiry returns r, the merge of a and b, with one of their expiries if retries have cost it the last one.
// unvoided is that merge before it dropped any retries.
func (r Record) keepLastExpiry(a, b, unvoided Record) Record {
	if r.hasExpiry() || (!a.hasExpiry() && !b.hasExpiry()) {
		return r
	}
	both := slices.Concat(a.Live, b.Live)
	if !slices.ContainsFunc(both, func(v Version) bool { return v.Value.Kind == KindEnd && r.HasPin(NameExpiry(v.Value.WriteID)) }) {
		return r
	}
	last, ok := r.findLastExpiry(both)
	if !a.hasExpiry() || !b.hasExpiry() || r.mayHaveCleared(&last.Value) {
		last, ok = r.findLastExpiry(unvoided.Live)
		ok = ok && r.holdsRenewedData(&last.Value)
	}
	if ok {
		at, _ := findDot(r.Live, last.Dot)
		r.Live = slices.Insert(slices.Clone(r.Live), at, last)
	}
	return r
}

// findLastExpiry returns the expiry among the siblings that passes last, of those that were set since r last expired.
func (r Record) findLastExpiry(among []Version) (last Version, ok bool) {
	for _, v := range among {
		if v.Value.Kind != KindEnd || v.Value.Stamp < r.Notes.getCut() {
			continue
		}
		if !ok || !outlasts(&last.Value, &v.Value) || (last.Value.Expires == v.Value.Expires && last.Dot.Compare(v.Dot) < 0) {
			last, ok = v, true
		}
	}
	return last, ok
}

func (r Record) hasExpiry() bool {
	for i := range r.Live { // this runs on every merge, so avoid copying the large siblings
		if r.Live[i].Value.Kind == KindEnd {
			return true
		}
	}
	return false
}

// mayHaveCleared reports whether r holds a put or delete that may have removed the expiry on purpose. If it does not, two records
// can lack each other's expiries only because renewals have replaced each other:
//
//  1. Renewals A and B are stored on different replicas.
//  2. A retry of each replaces the other.
//  3. The pins of both void the retries.
func (r Record) mayHaveCleared(expiry *Sibling) bool {
	return slices.ContainsFunc(r.Live, func(v Version) bool {
		return (v.Value.Kind == KindValue || v.Value.Kind == KindTombstone) && v.Value.Stamp > expiry.Stamp
	})
}

// holdsRenewedData reports whether the expiry has replaced an earlier one, and r still holds data that was written before it:
//
//  1. A counter is set with a TTL, and an increment on the same replica renews it.
//  2. A retry of the increment succeeds elsewhere, and a delete removes it. The delete has missed the counter's value.
//  3. The value survives the delete, but its expiry was replaced by one that the retry's pin voids.
func (r Record) holdsRenewedData(expiry *Sibling) bool {
	return expirySetAt(expiry) < expiry.Stamp && slices.ContainsFunc(r.Live, func(v Version) bool {
		switch s := &v.Value; {
		case r.isGone(&v, 0) || s.Stamp > expiry.Stamp:
			return false
		case s.Kind == KindTotal && s.Stamp == expiry.Stamp: // the sum's last increment is the voided attempt itself
			return r.remainingTotal(&v).count > 1
		default:
			return (s.Kind == KindValue || (s.Kind == KindTotal && r.netTotal(&v).count > 0)) && s.Stamp < expiry.Stamp
		}
	})
}
