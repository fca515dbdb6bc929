package reap

import (
	"slices"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// life is a record with what says when its siblings end.
type life struct {
	Rules
	kv.Record

	// since is the last time of which the clock of some member may say that what was
	// stamped before it has ended: that tells the key's own record.
	since kv.HLC
	// ends is the end of the key, in Unix milliseconds, which what is stamped before
	// will not outlive; 0: there is none.
	ends int64
	// keeps is set for a key's own record: what tells of an end goes last.
	keeps bool
	// told is when it was first said when the key ends: the later ends of values do not
	// count then; 0: it was not.
	told kv.HLC
}

func (u Rules) life(s subject, now time.Time) life {
	l, own := life{Rules: u, Record: s.record}, s.own
	if s.key.Kind == 0 {
		own, l.told, l.keeps = s.record, s.record.Told(), true
	}
	if s.key.Kind != 0 || l.told != 0 || s.latest {
		l.since, l.ends = own.Over(instant(now.Add(u.Skew))), own.End()
		return l
	}
	if own.Notes != nil { // each value of those that are shown side by side has its own end
		l.since = own.Notes.Cut
	}
	return l
}

func instant(t time.Time) kv.HLC { return kv.Instant(t.UnixMilli()) }

// end is when a sibling may go by the clock of every member, whatever stands beside
// it; zero if time alone does not end it.
func (l life) end(s *kv.Sibling) time.Time {
	if s.Stamp < l.since {
		return earlier(l.ownEnd(s), l.since.Time().Add(l.Skew))
	}
	return l.ownEnd(s)
}

// ownEnd is when a value may go whatever becomes of the key; zero if nothing says so.
func (l life) ownEnd(s *kv.Sibling) time.Time {
	if s.Kind != kv.KindValue || s.Expires == 0 || l.told != 0 && l.told < kv.Instant(s.Expires) {
		return time.Time{}
	}
	return time.UnixMilli(s.Expires).Add(l.Skew)
}

// aged is when a sibling that shows nothing may go with all others; zero for one that
// shows something.
func (l life) aged(s *kv.Sibling) time.Time {
	if s.Kind != kv.KindTombstone && s.Kind != kv.KindEnd && s.Kind != kv.KindNameTail {
		return time.Time{}
	}
	at := s.Stamp.Time().Add(l.After)
	if s.Expires != 0 {
		at = later(at, time.UnixMilli(s.Expires).Add(l.Skew))
	}
	return at
}

// whole says from when on nothing need be left of the record: each sibling has aged
// or ended, and no attempt at any of its writes is taken any more. ends is false if
// time alone will not make it so.
func (l life) whole() (p kv.Reaping, at, due time.Time, ends bool) {
	for i := range l.Live {
		s := &l.Live[i].Value
		end, aged := l.end(s), l.aged(s)
		first := earlier(end, aged)
		if first.IsZero() {
			return kv.Reaping{}, at, due, false
		}
		if at = later(at, first); first.Equal(end) {
			due = later(due, end)
		}
		if l.keeps && s.Kind != kv.KindTombstone && !first.Equal(l.ownEnd(s)) {
			p.Cut = max(l.since, l.LatestStamp()+1)
		}
		p.Drop = append(p.Drop, l.Live[i].Dot)
	}
	newest := l.IDFloor
	if len(l.IDs) > 0 {
		newest = l.IDs[len(l.IDs)-1].ID
	}
	if last := later(newest.Issued(), l.LastAnswered()); !newest.IsZero() || !l.LastAnswered().IsZero() {
		refused := last.Add(l.IDMemory)
		p.Forget = last.Add(time.Millisecond)
		at, due = later(at, refused), later(due, refused)
	}
	return p, at, due, true
}

// over lists the siblings that have ended, if another is left. The attempts at one
// write go together: of those left, the record would say that the write was replaced.
func (l life) over(now time.Time) (drop []vclock.Dot, due time.Time) {
	lives := func(v kv.Version) bool {
		end := l.end(&v.Value)
		return end.IsZero() || end.After(now)
	}
	for _, v := range l.Live {
		if !slices.ContainsFunc(l.Live, func(w kv.Version) bool { return lives(w) && oneWrite(v, w) }) {
			drop, due = append(drop, v.Dot), later(due, l.end(&v.Value))
		}
	}
	if len(drop) == len(l.Live) {
		return nil, time.Time{} // write ids are still needed, and would be all that is left
	}
	return drop, due
}

// fold adds to p that the clock is folded, and totals into one, if that is worth it.
func (l life) fold(p kv.Reaping, now time.Time) (kv.Reaping, time.Time) {
	if l.LatestStamp().Time().Add(l.FoldQuiet).After(now) {
		return p, time.Time{}
	}
	p.Totals = l.totals()
	if len(l.Clock) < l.FoldEntries {
		return p, time.Time{}
	}
	whole := p
	var refused time.Time
	for _, id := range l.IDs {
		if at := id.ID.Issued().Add(l.IDMemory); !at.After(now) {
			refused = at
			whole.Forget = id.ID.Issued().Add(time.Millisecond)
		}
	}
	whole.Fold = true
	if len(l.Clock)-len(l.Reaped(whole).Clock) < l.FoldEntries {
		return p, time.Time{}
	}
	return whole, refused
}

// totals lists the actors of the totals, if they are so many that some must be of
// actors that no owner continues. One that may have ended must not become part of one
// that has not.
func (l life) totals() []vclock.Actor {
	var actors []vclock.Actor
	for _, v := range l.Live {
		if v.Value.Kind == kv.KindTotal && v.Value.Stamp >= l.since {
			actors = append(actors, v.Dot.Actor)
		}
	}
	if len(actors) < int(l.NMax)+l.FoldTotals || l.Crowded() {
		return nil
	}
	return actors
}

// restsOnOwn reports whether what p takes out of an item depends on what the key's own
// record says of its end.
func (l life) restsOnOwn(p kv.Reaping) bool {
	return len(p.Totals) > 0 || slices.ContainsFunc(l.Live, func(v kv.Version) bool {
		return v.Value.Stamp < l.since && slices.Contains(p.Drop, v.Dot)
	})
}
