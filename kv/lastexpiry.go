package kv

import "slices"

// restoreExpiry returns r, the merge of a and b, with their latest expiry if retried renewals have replaced each other in a cycle:
//
//  1. Renewals are stored on different replicas, and a retry of each replaces another.
//  2. Each replica learns a part of the cycle, and voids one renewal in favor of the next.
//  3. The replicas merge. Every expiry has been dropped by one of them, so the key would stay forever.
func (r Record) restoreExpiry(a, b Record) Record {
	if !a.hasExpiry() || !b.hasExpiry() || r.hasExpiry() {
		return r
	}
	both := slices.Concat(a.Live, b.Live)
	isPinned := func(v Version) bool { return v.Value.Kind == KindEnd && r.HasPin(NameExpiry(v.Value.WriteID)) }
	if last, ok := r.findLastExpiry(both); ok && slices.ContainsFunc(both, isPinned) && !r.mayHaveCleared(&last.Value) {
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

// mayHaveCleared reports whether r holds a put or delete that may have removed the expiry on purpose.
func (r Record) mayHaveCleared(expiry *Sibling) bool {
	return slices.ContainsFunc(r.Live, func(v Version) bool {
		return (v.Value.Kind == KindValue || v.Value.Kind == KindTombstone) && v.Value.Stamp > expiry.Stamp
	})
}
