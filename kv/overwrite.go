package kv

import (
	"bytes"
	"cmp"
	"slices"
	"time"

	"github.com/starling-kv/starling/vclock"
)

// An overwrite with a majority replaces all values that a majority holds. If the values of two such overwrites coexist,
// the writes were therefore concurrent, and readers may treat either as the later one. They choose by write ID, which
// all attempts at a write share, whereas a late duplicate has a new timestamp.
//
// The other value is only hidden. Removing it would lose both if the winner turned out to be the duplicate of a write
// that the loser has replaced.
//
// These values need a flag, but release 0.7 would refuse a record whose siblings had a new field. The flags are
// therefore stored in the version vector, as one marker for each actor, which that release carries along. The marker
// describes the actor's latest run of flagged dots. A value that drops out of this run is an ordinary sibling.

const (
	// flagMask turns an actor into the actor of its marker, and back.
	flagMask vclock.Actor = 0x666c_6167_6765_6421
	// A marker holds the last counter of the run, followed by runBits for its length. A later run is thus the greater.
	runBits = 10
	maxRun  = 1<<runBits - 1
)

func (r Record) isFlagged(d vclock.Dot) bool {
	run := uint64(r.Clock.MarkerTime(d.Actor ^ flagMask).UnixMilli())
	last, length := run>>runBits, run&maxRun
	return d.Counter <= last && d.Counter+length > last
}

// WithOverwrite flags the value d, which this replica has just written in a majority overwrite. The run reaches back to
// the actor's last live value without a flag. Flagging the replaced dots in between is harmless, because the marker
// spreads only together with their replacement.
func (r Record) WithOverwrite(d vclock.Dot) Record {
	length := min(d.Counter, maxRun)
	for i := range r.Live {
		v := &r.Live[i]
		if v.Dot.Actor == d.Actor && v.Dot != d && v.Value.Kind == KindValue && !r.isFlagged(v.Dot) {
			length = min(length, d.Counter-v.Dot.Counter)
		}
	}
	r.Clock = r.Clock.WithMarker(d.Actor^flagMask, time.UnixMilli(int64(d.Counter<<runBits|length)))
	return r
}

// withoutFlagsOf removes the markers of the entries of old for which drop returns true.
func (r Record) withoutFlagsOf(old vclock.Clock, drop func(vclock.Actor) bool) Record {
	r.Clock = filterOut(r.Clock, func(d vclock.Dot) bool { return isFlagMarker(old, d) && drop(d.Actor^flagMask) })
	return r
}

func isFlagMarker(c vclock.Clock, d vclock.Dot) bool {
	return d.IsMarker() && c.Counter(d.Actor^flagMask) != 0
}

// ClockSize returns the number of entries in the version vector, without the markers that hold flags or pins, or mark TTLs.
func (r Record) ClockSize() int {
	n := len(r.Clock)
	for _, d := range r.Clock {
		if d.Actor == valueTTLs || isPinMarker(d) || isFlagMarker(r.Clock, d) {
			n--
		}
	}
	return n
}

// isHidden reports whether v is the value of an overwrite that has lost against a concurrent one. since is when the
// key last expired.
func (r Record) isHidden(v *Version, since HLC) bool {
	if len(r.Live) < 2 || v.Value.Kind != KindValue || !r.isFlagged(v.Dot) {
		return false
	}
	for i := len(r.Live) - 1; i >= 0; i-- { // an actor's last value usually wins
		w := &r.Live[i]
		isRival := w.Value.Kind == KindValue && w.Value.Stamp >= since
		// A write whose ID is forgotten may be the returning duplicate of one that v has replaced.
		isRemembered := w.Value.WriteID.IsZero() || w.Value.WriteID.Compare(r.IDFloor) > 0
		if isRival && isRemembered && compareOverwrites(w, v) > 0 && r.isFlagged(w.Dot) && !r.expiresBefore(w, v.Value.Stamp) {
			return true
		}
	}
	return false
}

// expiresBefore reports whether an attempt at the write of w has expired by the given time. A winner goes on hiding
// values after it has expired, but not those that were written afterwards.
func (r Record) expiresBefore(w *Version, at HLC) bool {
	return w.Value.Expires != 0 && slices.ContainsFunc(r.Live, func(v Version) bool {
		return (v.Dot == w.Dot || sameWrite(v, *w)) && v.Value.Expired(at.Time())
	})
}

// compareOverwrites orders values by their write IDs. A value without an ID takes its place by its timestamp.
func compareOverwrites(v, w *Version) int {
	if sameWrite(*v, *w) {
		return 0
	}
	issued := func(s *Sibling) time.Time {
		if s.WriteID.IsZero() {
			return s.Stamp.Time()
		}
		return s.WriteID.Issued()
	}
	return cmp.Or(issued(&v.Value).Compare(issued(&w.Value)), bytes.Compare(v.Value.WriteID[:], w.Value.WriteID[:]),
		cmp.Compare(v.Value.Stamp, w.Value.Stamp), v.Dot.Compare(w.Dot))
}

// ListHidden returns the dots of the values that concurrent overwrites hide. They must be removed no later than the
// value that hides them, or its write ID.
func (r Record) ListHidden() (dots []vclock.Dot) {
	for i := range r.Live { // a value that has expired with the key hides none that was written afterwards
		if v := &r.Live[i]; r.isHidden(v, r.Notes.getCut()) && (r.Told() == 0 || r.isHidden(v, r.ExplicitOver(v.Value.Stamp))) {
			dots = append(dots, v.Dot)
		}
	}
	return dots
}

// WithoutOverwrites prepares r, a record from a backup, for a merge with the record present. It removes the flags, because
// an overwrite may have missed these values without being concurrent. The hidden values would then appear, so it removes
// them too. It keeps those that present holds, which clients may see by now.
func (r Record) WithoutOverwrites(present Record) Record {
	out := r.withoutFlagsOf(r.Clock, func(vclock.Actor) bool { return true })
	if hidden := r.ListHidden(); hidden != nil {
		out.Set = out.Without(func(v Version) bool { return slices.Contains(hidden, v.Dot) && !present.Holds(v.Dot) })
	}
	return out
}
