package check

import (
	"cmp"
	"slices"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
)

// checkEffects checks a read of a mixed plan: every request that the read must reflect has had its effect. An increment
// counts as a value of its own, which the read shows if the counter includes it.
func (h *History) checkEffects(r *Operation) (out []Violation) {
	h.ForEachWrite(r.Key, func(v *Operation) {
		switch {
		case r.Result.Has(v.ID):
			out = slices.Concat(out, h.checkNotReplaced(r, v), h.checkNotExpired(r, v), h.checkMonotonic(r, v))
		case v.Kind == plan.Write || v.Kind == plan.AddToCounter:
			out = append(out, h.checkAbsence(r, v)...)
		}
	})
	return append(out, h.checkNotEmpty(r)...)
}

// checkNotEmpty checks that the read r finds a value, unless a delete or a TTL explains why it does not. Checking each value is not
// enough, because two overwrites that have replaced each other would excuse each other's absence.
func (h *History) checkNotEmpty(r *Operation) []Violation {
	if len(r.Result) > 0 {
		return nil
	}
	v := h.findOp(r.Key, func(v *Operation) bool {
		return v.Kind == plan.Write && mustReflect(r, v) && !h.hasOp(r.Key, func(o *Operation) bool {
			return h.ttlOf(o) > 0 || (o.Kind == plan.Delete && h.mayDisplace(o, v))
		})
	})
	if v == nil {
		return nil
	}
	return []Violation{NewViolation("empty key", "read #%d finds k%d empty, although nobody has deleted it since #%d", r.ID, r.Key, v.ID)}
}

// HasMajority reports whether a write was acknowledged with a strict majority as its w.
func (r *Operation) HasMajority() bool { return r.Outcome == OK && !r.Sloppy && 2*r.W > r.N }

// precedes reports whether r had succeeded before next began.
func (r *Operation) precedes(next *Operation) bool { return r.Outcome == OK && r.End < next.Begin }

// mustSpare reports whether no attempt at r may replace the write next. Below a majority, a delayed attempt that is cut off from
// the acknowledged one cannot be told from a new request with a slow clock, which must take effect. In a bucket with
// siblings, a put still spares the writes whose times and IDs are newer than its ID.
func (h *History) mustSpare(r, next *Operation) bool {
	isNewerThanPut := r.Kind == plan.Write && !h.plan.Mix.IsLastWriteWins() && min(next.BeginTime, next.issuedAt()) > r.issuedAt()+clockError
	return r.precedes(next) && (r.HasMajority() || isNewerThanPut || r.StrayUntil < next.Begin)
}

// precedesInSession reports whether r is an earlier successful request of the session that next belongs to.
func (r *Operation) precedesInSession(next *Operation) bool {
	return r.InSession && next.InSession && r.Client == next.Client && r.precedes(next)
}

// findOp returns the first operation on a key that has begun, has not failed, and satisfies ok, or else nil.
func (h *History) findOp(key int, ok func(*Operation) bool) *Operation {
	for _, o := range h.Ops {
		if o != nil && o.Key == key && o.Begin > 0 && o.Outcome != Failed && ok(o) {
			return o
		}
	}
	return nil
}

func (h *History) hasOp(key int, ok func(*Operation) bool) bool { return h.findOp(key, ok) != nil }

// hasSessionSeen reports whether the session of the request o had written or read v before o.
func (h *History) hasSessionSeen(o, v *Operation) bool {
	return h.hasOp(v.Key, func(s *Operation) bool { return s.precedesInSession(o) && (s == v || s.Result.Has(v.ID)) })
}

// mustReflect reports whether the read r must reflect the write w, because of their quorums or their session.
func mustReflect(r, w *Operation) bool {
	return w.precedesInSession(r) || (w.precedes(r) && (w.hasConverged || (r.isStrict() && w.isStrict() && r.R+w.W > w.N)))
}

// mustOverwrite reports whether o is an acknowledged overwrite or delete that must have replaced the value, increment or expiry v.
func (h *History) mustOverwrite(o, v *Operation) bool {
	if o.Condition != plan.Overwrite || o.Outcome != OK {
		return false
	}
	return h.mustFind(o, v) || h.hasSessionSeen(o, v)
}

// mustFind reports whether the acknowledged overwrite or removal o must have found and replaced v, whatever its client's clock says.
// Without a majority of its own, o must find only what all replicas had. If it was also cut off from replicas, a fallback node may
// have coordinated it, and a put spares the values that are newer than its ID.
func (h *History) mustFind(o, v *Operation) bool {
	switch {
	case !v.precedes(o) || !v.HasMajority():
		return false
	case o.HasMajority():
		return true
	case v.W < v.N || h.layoutChanges:
		return false
	}
	isRemoval := o.Kind == plan.Delete || o.Kind == plan.RemoveField
	return o.CutOffAttempts == 0 || (!o.Sloppy && (isRemoval || v.EndTime+clockError < o.issuedAt()))
}

// checkNotReplaced checks that no write that the read r must reflect has replaced v, which r shows.
func (h *History) checkNotReplaced(r, v *Operation) (out []Violation) {
	h.ForEachWrite(r.Key, func(o *Operation) {
		switch {
		case o == v || !mustReflect(r, o):
		case h.mustOverwrite(o, v):
			checker := "overwrite"
			if o.precedesInSession(r) && h.hasSessionSeen(o, v) {
				checker = "session overwrite"
			}
			out = append(out, NewViolation(checker, "read #%d shows #%d, which the acknowledged %s #%d must replace", r.ID, v.ID, o.Kind, o.ID))
		case o.Must.Has(v.ID):
			found := NewViolation("resurrection", "read #%d shows #%d, which the context of #%d covers", r.ID, v.ID, o.ID)
			found.Reappeared = v
			out = append(out, found)
		}
	})
	return out
}

// checkAbsence checks that the read r may omit the value v.
func (h *History) checkAbsence(r, v *Operation) []Violation {
	isRequired := mustReflect(r, v) || h.hasSessionSeen(r, v)
	if !isRequired || h.hasOp(v.Key, func(o *Operation) bool { return h.mayDisplace(o, v) }) || h.mayHaveExpired(r, v) {
		return nil
	}
	checker := "freshness"
	if !mustReflect(r, v) {
		checker = "monotonic"
	}
	return []Violation{NewViolation(checker, "read #%d shows %v, without #%d, which was not replaced and has not expired",
		r.ID, r.Result.List(), v.ID)}
}

// mayDisplace reports whether the operation o may have replaced or hidden v.
func (h *History) mayDisplace(o, v *Operation) bool {
	if o == v || (o.Kind != plan.Write && o.Kind != plan.Delete) || (h.mustSpare(o, v) && o.EndTime+plan.Tick < v.BeginTime) {
		return false
	}
	return o.Condition == plan.Overwrite || o.Context != plan.NoContext || h.plan.Mix.IsLastWriteWins()
}

// ttlOf returns the TTL that an operation sets, or 0 for none.
func (h *History) ttlOf(o *Operation) time.Duration {
	if o.Kind == plan.Write || o.Kind == plan.AddToCounter {
		return cmp.Or(o.TTL, h.plan.Mix.Bucket.TTL)
	}
	return o.TTL
}

// clockError is how far a node's hybrid clock may differ from the true time.
const clockError = 10 * plan.Tick

// maySetExpiry reports whether the operation e may determine when the value v expires, as the read r sees it.
func (h *History) maySetExpiry(e, v, r *Operation) bool {
	if e != v && e.Kind != plan.Expire && e.Kind != plan.AddToCounter {
		return false
	}
	return !h.hasOp(e.Key, func(o *Operation) bool {
		return h.mustOverwrite(o, e) && mustReflect(r, o) && (o == v || o.precedes(v)) && !h.mayKeepExpiry(o, e)
	})
}

// mayKeepExpiry reports whether o is a delete that may leave a concurrent increment, and with it the expiry that e has set on the key.
func (h *History) mayKeepExpiry(o, e *Operation) bool {
	isLeft := func(i *Operation) bool { return i.Kind == plan.AddToCounter && !i.precedes(o) && !o.precedes(i) }
	return o.Kind == plan.Delete && e.Kind == plan.Expire && !h.plan.Mix.Bucket.Home && h.hasOp(o.Key, isLeft)
}

// mayHaveExpired reports whether the read r may find the value v expired. An expiry does not count if a majority has
// acknowledged another one before it was due.
func (h *History) mayHaveExpired(r, v *Operation) bool {
	return h.hasOp(v.Key, func(e *Operation) bool {
		due := e.BeginTime + h.ttlOf(e) - clockError
		if h.ttlOf(e) == 0 || due > r.EndTime || !h.maySetExpiry(e, v, r) {
			return false
		}
		return !h.hasOp(v.Key, func(x *Operation) bool {
			isInTime := x.Kind == plan.Expire && x.HasMajority() && e.HasMajority() && e.precedes(x) && x.EndTime < due
			return isInTime && (r.InSession || mustReflect(r, x))
		})
	})
}

// checkNotExpired checks that the value v, which the read r shows, is within its own TTL or may have received another expiry.
func (h *History) checkNotExpired(r, v *Operation) []Violation {
	// An attempt that is still in flight when the write is acknowledged starts the TTL later.
	due := v.EndTime + v.Timeout + h.ttlOf(v) + clockError
	if v.Kind != plan.Write || v.Outcome != OK || h.ttlOf(v) == 0 || r.BeginTime < due ||
		h.hasOp(v.Key, func(e *Operation) bool { return e != v && h.maySetExpiry(e, v, r) }) {
		return nil
	}
	return []Violation{NewViolation("expiry", "read #%d shows #%d after its TTL of %v", r.ID, v.ID, h.ttlOf(v))}
}

// checkMonotonic checks that the session of the read r, which shows v, has not seen v disappear before.
func (h *History) checkMonotonic(r, v *Operation) []Violation {
	gone := h.findOp(r.Key, func(g *Operation) bool {
		return g.Kind == plan.Read && g.precedesInSession(r) && !g.Result.Has(v.ID) && h.hasSessionSeen(g, v) && !h.mayReturn(v, g)
	})
	if gone == nil {
		return nil
	}
	return []Violation{NewViolation("monotonic", "read #%d shows #%d, which its session had seen disappear in #%d", r.ID, v.ID, gone.ID)}
}

// mayReturn reports whether the value v may be visible again after the read gone has omitted it. That is so if an extension of
// its TTL had not reached a majority yet, or if it was only hidden behind a concurrent value that may have been removed since.
func (h *History) mayReturn(v, gone *Operation) bool {
	return h.hasOp(v.Key, func(o *Operation) bool {
		if h.mayExtendExpiry(o, v, gone) {
			return o.Begin < gone.End && (!o.HasMajority() || !o.precedes(gone))
		}
		isUncovered := o.Kind == plan.Delete && h.plan.Mix.IsLastWriteWins() && h.mayBeHidden(v, gone)
		return !h.plan.Mix.Bucket.Home && (isUncovered || h.replacesOnlyRival(o, v, gone))
	})
}

// replacesOnlyRival reports whether the read gone shows an overwrite that was concurrent with the overwrite v, and the context of
// the write o covers that rival, but not v.
func (h *History) replacesOnlyRival(o, v, gone *Operation) bool {
	return v.Condition == plan.Overwrite && !o.ReplacesAll && !o.Must.Has(v.ID) && h.hasOp(v.Key, func(w *Operation) bool {
		isRival := w.Condition == plan.Overwrite && !w.precedes(v) && !v.precedes(w)
		return isRival && gone.Result.Has(w.ID) && o.Kind != plan.Read && o.Must.Has(w.ID)
	})
}

// mayExtendExpiry reports whether the operation o may postpone the expiry of the value v, which the read gone has omitted.
// Another value's TTL does so only if the whole key had an expiry that was due by then.
func (h *History) mayExtendExpiry(o, v, gone *Operation) bool {
	if o.Kind != plan.Write || o == v || h.ttlOf(o) == 0 {
		return o.Kind == plan.Expire
	}
	return h.hasOp(v.Key, func(e *Operation) bool {
		due := e.BeginTime + e.TTL
		return e.Kind == plan.Expire && e.TTL > 0 && due-clockError <= gone.EndTime && due < o.EndTime+o.Timeout+h.ttlOf(o)
	})
}

// mayBeHidden reports whether the read gone may have found a concurrent value that wins over v. The winner hides v even after it
// has expired itself.
func (h *History) mayBeHidden(v, gone *Operation) bool {
	return len(gone.Result) > 0 || h.hasOp(v.Key, func(w *Operation) bool {
		isRival := w != v && w.Kind == plan.Write && !w.precedes(v) && !h.mustOverwrite(w, v)
		return isRival && h.ttlOf(w) > 0 && w.BeginTime+h.ttlOf(w)-clockError <= gone.EndTime
	})
}
