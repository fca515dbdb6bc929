package write

import (
	"cmp"
	"math/bits"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// The types of writes, by their effect.
const (
	valueKinds     = "POBNTS"
	dataKinds      = valueKinds + "I"
	replacingKinds = "ODBNTS" // these replace whatever they find
	removingKinds  = "XDL"
	expiringKinds  = "TEF"
)

// checkHistory checks the states that include the newest attempt. The others were checked before that attempt.
func (s *search) checkHistory(h *history, states []replica) {
	s.checkRepeat(h)
	s.checkDelete(h)
	complete, checksValues := make([]replica, 0, 16), h.selectWrites("MUC") == 0 // the other checks do not know these types
	for _, r := range states {
		if checksValues {
			s.checkState(h, r)
		}
		if int(r.from) != 1<<h.n-1 {
			continue
		}
		if complete = append(complete, r); checksValues {
			s.checkComplete(h, r)
		}
	}
	// Anti-entropy, with all old messages delivered again, must lead from every complete state to the same one.
	for i := 0; i < len(complete) && len(complete) > 1; i++ {
		for pass, old := 0, (replica{}); complete[i] != old && pass < 8; pass++ {
			old = complete[i]
			for _, other := range h.states {
				complete[i] = s.merge(complete[i], other)
			}
		}
		s.require(complete[i] == complete[0], "the replicas do not converge", h, complete[i])
	}
}

// checkRepeat checks that the newest attempt has not overlooked a write whose client had seen its value.
func (s *search) checkRepeat(h *history) {
	a := &h.attempts[h.n-1]
	for i := range h.writesOf(a.base.from).all {
		isOverlooked := h.writes[i].context.shown.has(a.write) && h.writes[a.write].kind.is(valueKinds)
		s.require(!isOverlooked || h.hasLostEvidence(), "a write is applied again on top of the one that has replaced it", h, a.stored)
	}
}

// checkDelete checks that the newest attempt, if it is a delete, has kept the expiry of what it leaves, and no other.
func (s *search) checkDelete(h *history) {
	a, now, later := &h.attempts[h.n-1], timeOfAttempt(h.n-1), baseTime.Add(2*time.Hour)
	w := &h.writes[a.write]
	if !w.kind.is("XDC") || w.context.isBlind {
		return
	}
	before, after := a.base, a.stored
	if w.kind.hasMajority() {
		before, after = s.merge(before, h.majority), s.merge(after, h.majority)
	}
	listData := func(r replica, at time.Time) set { return s.view(r, at).shown | s.viewItems(r, at) }
	left := listData(after, now) & listData(before, now)
	// Only an expiry of the whole key is certain to stay without a majority, or beside another value.
	// See "Expiry" in docs/reference/http.md, and "Deletes and expiries" in kv/DESIGN.md.
	if before.own.Told() != 0 || (w.kind.hasMajority() && s.view(after, now).stored == 0 && before.own.End() != 0) {
		extended := listData(after, later) &^ listData(before, later)
		s.require(extended&h.listMajorityWrites(w.after) == 0, "a delete extends the life of what it leaves", h, after)
	}
	if a.base.own.End() == 0 && !s.hasDefaultTTL && !s.isMixed && !s.renewsKey && h.selectWrites("EFR") == 0 {
		s.require(a.stored.own.End() == 0, "a delete turns the TTL of a value into an expiry of the key", h, a.stored)
	}
	shortened := left & listData(before, later) &^ listData(after, later) & h.selectWrites(valueKinds)
	s.require(shortened&w.after == 0, "a delete makes another value expire", h, after)
	if w.kind.hasMajority() && !w.kind.is("X") && a.base.listItems(0) == 0 && !a.stored.own.Shows(0) {
		s.require(a.stored.own.End() == 0, "a key that was deleted whole keeps its expiry", h, a.stored)
	}
}

// checkState checks a state that some replica may hold, or some read may return.
func (s *search) checkState(h *history, r replica) {
	v, included := s.view(r, endOfHistory), h.writesOf(r.from)
	s.require(!r.isAsymmetric, "a merge is not commutative", h, r)
	isComplete := int(r.from) == 1<<h.n-1 // until then, the receipt of an increment may be on its way
	s.require(v.doubled == 0 || (!isComplete && v.doubled&^h.selectWrites("I") == 0), "a write counts twice", h, r)
	s.require(v.shown != 0 || h.selectWrites(removingKinds+expiringKinds) != 0, "a key that nobody has deleted is empty", h, r)
	s.require(!s.renewsKey || v.shown&^h.listUnrenewed() == 0 || r.own.End() != 0, "a counter that was changed with a TTL has no expiry", h, r)
	for i := range (v.shown & h.selectWrites("L")).all {
		s.require(bits.OnesCount8(uint8(r.from&h.writes[i].attempts)) < 2, "a withdrawn lock returns", h, r)
	}
	if h.hasMinority || h.hasLostEvidence() || h.majority.from&^r.from != 0 {
		return
	}
	s.require(len(r.own.Live) > 0, "writes replace each other under majorities", h, r)
	if !s.lastWriteWins && !h.hasForgot && v.stored&^h.selectWrites("OB") == 0 && h.selectWrites(expiringKinds+"I") == 0 {
		s.winners[v.stored] = cmp.Or(s.winners[v.stored], v.shown)
		s.require(s.winners[v.stored] == v.shown, "the visible overwrite depends on which attempts have arrived", h, r)
	}
	for i := range included.all { // a majority may return r after this write was acknowledged
		s.require(v.shown&h.listReplaced(i)&^h.listUnconfirmed(i) == 0, "a replaced value returns under majorities", h, r)
	}
}

// listReplaced returns the writes that write i must replace, if all use majorities.
func (h *history) listReplaced(i int) set {
	if w := &h.writes[i]; w.kind.is(replacingKinds) {
		return w.after
	}
	return h.writes[i].context.shown &^ h.selectWrites("I") // a write may leave a counter that has grown since its read
}

// listUnrenewed returns the writes that lose their expiry, because a renewal has replaced it, and a delete that has missed them has
// removed another attempt at that renewal. See "Stranded attempts" in kv/DESIGN.md.
func (h *history) listUnrenewed() (writes set) {
	for d := range h.attemptsOf(h.selectWrites("D")).all {
		seen := h.attempts[d].base.from
		for voided := range (h.attemptsOf(h.writesOf(seen)&h.selectWrites("IS")) &^ seen).all {
			writes |= h.writesOf(h.attempts[voided].base.from) &^ h.listMajorityWrites(h.writes[h.attempts[d].write].after)
		}
	}
	return writes
}

// listUnconfirmed returns the retried writes that had no acknowledged retry when write i began, if an increment has forgotten their
// IDs. Unlike an overwrite, it leaves the retry's value in place. The clients would have confirmed these writes: see kv/DESIGN.md.
func (h *history) listUnconfirmed(i int) set {
	var retries set
	for a := range h.n {
		if h.attempts[a].forgets && !h.kindOf(a).is("I") {
			return 0
		}
		if h.hasForgot && h.attempts[a].pins {
			retries |= 1 << a
		}
	}
	return h.writesOf(retries &^ h.writes[i].mustRead)
}

// listDisplaced returns the writes that write i may replace or hide.
func (s *search) listDisplaced(h *history, i int) (writes set) {
	w := &h.writes[i]
	if !w.kind.is(replacingKinds) && (!s.lastWriteWins || !w.kind.is(valueKinds)) {
		return h.writesOf(w.context.source.from) &^ (1 << i)
	}
	for j := range h.nWrites {
		// A delayed attempt may displace a later write unless both have a majority: see kv/DESIGN.md. A majority
		// overwrite in a bucket with siblings never does.
		isExposed := !h.writes[j].kind.hasMajority() && (s.lastWriteWins || w.kind.is("S"))
		mayBeLate := w.isRetried() && (!w.kind.hasMajority() || isExposed)
		if j != i && (mayBeLate || !h.writes[j].after.has(i)) {
			writes |= 1 << j
		}
	}
	return writes
}

// checkComplete checks a state that includes all attempts, and treats every write as acknowledged.
func (s *search) checkComplete(h *history, r replica) {
	v := s.view(r, endOfHistory)
	// A missing write needs a chain of replacements that ends in a visible write, a delete or an expiry.
	explained := v.shown | h.selectWrites(removingKinds) | h.listExpired()
	excused := explained
	for range h.nWrites {
		for i := range h.nWrites {
			if excused |= s.listDisplaced(h, i); explained.has(i) {
				explained |= s.listDisplaced(h, i)
			}
		}
	}
	data := h.selectWrites(dataKinds)
	s.require(data&^excused == 0, "a write is lost", h, r)
	// Otherwise writes that have replaced each other are lost beside an unrelated sibling: see kv/DESIGN.md.
	s.require(data&^explained == 0 || h.hasMinority || h.hasLostEvidence(), "writes replace each other under majorities", h, r)

	var overwrites set
	for i := range (v.shown & h.selectWrites("OBNS")).all {
		if w := &h.writes[i]; w.kind.hasMajority() && w.id.Compare(r.own.IDFloor) > 0 {
			overwrites |= 1 << i
		}
	}
	s.require(bits.OnesCount8(uint8(overwrites)) < 2, "majority overwrites leave siblings", h, r)
	s.checkCounter(h, r, v)
	s.checkExpiries(h, r, v)
	s.checkLaterChanges(h, r, v)
}

// listExpired returns the writes that may have expired by the end of the history.
func (h *history) listExpired() set {
	var last time.Time
	for a := range h.attemptsOf(h.selectWrites(expiringKinds)).all {
		if end := timeOfAttempt(a).Add(h.kindOf(a).ttl()); end.After(last) {
			last = end
		}
	}
	var older set
	for a := 0; a < h.n && timeOfAttempt(a).Before(last) && !h.isRenewedInTime(); a++ {
		older |= 1 << a
	}
	return h.writesOf(older)
}

// isRenewedInTime reports whether a renewal has come before any expiry had passed, and no expiry has replaced a renewal.
func (h *history) isRenewedInTime() bool {
	renewals := h.attemptsOf(h.selectWrites("R"))
	first := timeOfAttempt(bits.TrailingZeros8(uint8(renewals)))
	for a := range h.attemptsOf(h.selectWrites(expiringKinds)).all {
		if k := h.kindOf(a); k.is("T") || h.attempts[a].base.from&renewals != 0 || !first.Before(timeOfAttempt(a).Add(k.ttl())) {
			return false
		}
	}
	for a := range (h.attemptsOf(h.selectWrites(dataKinds)) &^ (renewals&-renewals - 1)).all {
		if h.attempts[a].base.from&renewals == 0 { // a write that overtakes the renewal makes the old expiry final
			return false
		}
	}
	return renewals != 0
}

// checkCounter checks that increments add to a number that a majority had acknowledged before them.
func (s *search) checkCounter(h *history, r replica, v view) {
	if h.hasLostEvidence() { // a deleted value can return beside the counter that has followed it
		return
	}
	values := h.selectWrites(valueKinds)
	for i := range h.selectWrites("I").all {
		if values&^h.listMajorityWrites(h.writes[i].after) != 0 {
			return
		}
	}
	s.require(v.shown&values == 0 || v.single&values != 0 || h.selectWrites(expiringKinds) != 0, "an increment hides a counter's value", h, r)
}

func (h *history) listMajorityWrites(among set) (writes set) {
	for i := range among.all {
		if h.writes[i].kind.hasMajority() {
			writes |= 1 << i
		}
	}
	return writes
}

// checkExpiries checks that an expiry with a majority removes its own value, and what a majority had acknowledged before.
func (s *search) checkExpiries(h *history, r replica, v view) {
	for i := range h.listMajorityWrites(h.selectWrites(expiringKinds)).all {
		if !s.mayExtend(h, i) {
			s.require(v.shown&(h.listMajorityWrites(h.writes[i].after)|1<<i) == 0, "expired data returns", h, r)
		}
	}
}

// mayExtend reports whether another write may extend or remove the expiry that write i sets. A renewal may do so in
// time, and so may any write with a majority that is concurrent.
func (s *search) mayExtend(h *history, i int) bool {
	w := &h.writes[i]
	end := timeOfAttempt(bits.Len8(uint8(w.attempts)) - 1).Add(w.kind.ttl())
	for a := range h.n {
		j, k := h.attempts[a].write, h.kindOf(a)
		isConcurrent := (!w.after.has(j) || h.writes[j].isRetried()) && !h.writes[j].after.has(i)
		isInTime := timeOfAttempt(a).Before(end) && (!w.after.has(j) || !k.hasMajority())
		// A lone renewal can bring back a value that it has missed: see kv/DESIGN.md.
		missesValue := k == 'r' && w.kind.is("T") && h.attempts[a].base.from&w.attempts == 0
		setsExpiry := k.is("EFR") || (s.renewsKey && k.is("IS"))
		if j != i && ((setsExpiry && isInTime) || missesValue || (k.hasMajority() && isConcurrent)) {
			return true
		}
	}
	return false
}

// checkLaterChanges checks that visible values do not depend on a sibling's absence or on remembered IDs.
func (s *search) checkLaterChanges(h *history, r replica, v view) {
	if r.later == nil {
		unrelated := kv.ValueOf([]byte("0"))
		unrelated.Stamp = kv.Instant(endOfHistory.UnixMilli())
		own, _ := kv.Record{}.Put(unrelated, nil, 1, func() vclock.Actor { return 2 * maxSearchAttempts }, time.Time{})
		withSibling, withoutIDs := s.mergeContents(r.contents, &contents{own: own}), s.forgetIDs(r.contents, baseTime.Add(time.Hour))
		r.later = []replica{{contents: withSibling}, {contents: withoutIDs}}
	}
	s.require(s.lastWriteWins || v.shown&^s.view(r.later[0], endOfHistory).shown == 0, "an unrelated sibling displaces a value", h, r)
	s.require(s.view(r.later[1], endOfHistory).shown == v.shown, "forgetting the IDs changes the values", h, r)
}
