package kv

import (
	"math"
	"slices"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/vclock"
)

// An attempt at a write can be stranded on a replica that is cut off, for longer than a record remembers write IDs:
//
//  1. The first attempt is stored on that replica, and a retry succeeds on the others.
//  2. Further writes replace the retry, until the record has forgotten its ID.
//  3. The replica returns. The first attempt looks like a concurrent write, and takes effect again.
//
// So a retry pins its ID. A record that has the pin but no attempt at that write proves that the write was replaced, and a merge
// drops the other attempts. The pin stays until all replicas have it: see [Record.SettlePins]. Garbage collection, which
// has compared all replicas too, settles and removes all pins.
//
// A pin is a marker whose actor is a hash of the ID. In place of a time, it holds pinTag and a number that is greater than those
// of the record's earlier pins. Release 0.8 carries pins along, but ignores them.

const (
	// MaxPins is how many unsettled pins a record may have. Further retries must be refused.
	MaxPins = 1024

	pinTag = 1 << 46 // no other marker has this bit
	// A number is at least the current time in these units. It thus bounds the time in its write ID, and still grows after garbage
	// collection has removed the whole record.
	pinsPerMillisecond = 16
)

func namePin(id WriteID) vclock.Actor { return vclock.Actor(xxhash.Sum64(id[:]) | 1) }

// numberPin returns the number of the pin d, or 0 if d is not a pin.
func numberPin(d vclock.Dot) int64 {
	if !d.IsMarker() || d.Counter&pinTag == 0 {
		return 0
	}
	return int64(d.Counter & (pinTag - 1))
}

// lastSettled returns the number up to which all replicas have had the pins.
func (r Record) lastSettled() int64 { return r.Clock.MarkerTime(settledPins).UnixMilli() }

func (r Record) lastPin() int64 {
	last := r.lastSettled()
	for _, d := range r.Clock {
		last = max(last, numberPin(d))
	}
	return last
}

// withSettled settles the pins up to the given number, which is 0 for none.
func (r Record) withSettled(last int64) Record {
	if last > 0 {
		r.Clock = r.Clock.WithMarker(settledPins, time.UnixMilli(last))
	}
	return r
}

// WithPin returns r with a pin for the write with the given ID. r must include an attempt at that write, which may have been
// replaced. It must also include all that the local replica has stored. now is the cluster's wall clock time.
func (r Record) WithPin(id WriteID, now time.Time) Record {
	r.Clock = r.Clock.WithMarker(namePin(id), time.UnixMilli(pinTag|max(r.lastPin()+1, now.UnixMilli()*pinsPerMillisecond)))
	return r
}

// mayHaveHadPin reports whether r has a pin for the ID, or may have dropped one. The ID must not have been early when it was pinned.
func (r Record) mayHaveHadPin(id WriteID) bool {
	settled := r.lastSettled()
	return r.HasPin(id) || (settled != 0 && id.Issued().Add(-EarlyTolerance).UnixMilli() <= settled/pinsPerMillisecond)
}

// HasPin reports whether a retry of the write with the given ID has pinned it.
func (r Record) HasPin(id WriteID) bool { return !id.IsZero() && r.Clock.Counter(namePin(id)) != 0 }

// CountPins returns the number of pins that are not settled.
func (r Record) CountPins() (n int) {
	settled := r.lastSettled()
	for _, d := range r.Clock {
		if numberPin(d) > settled {
			n++
		}
	}
	return n
}

// SettlePins lets later writes drop the pins that are no longer needed. replicas are the records of all replicas. Each may have
// been read at another time, since a replica's later pins have greater numbers.
//
// It settles nothing until r has seen all writes of those records. A hint or a delayed message may still hold an attempt that
// its replica has dropped, and without the pin only the version vector shows that.
func (r Record) SettlePins(replicas []Record) Record {
	if slices.ContainsFunc(replicas, func(o Record) bool { return !r.Clock.Dominates(o.Clock.WithoutRetired(nil)) }) {
		return r
	}
	common := []int64{0}
	firstMissing := int64(math.MaxInt64)
	for i := range replicas {
		for _, d := range replicas[i].Clock {
			switch n := numberPin(d); {
			case n == 0:
			case slices.ContainsFunc(replicas, func(o Record) bool { return !o.Clock.Covers(d) && n > o.lastSettled() }):
				firstMissing = min(firstMissing, n)
			default:
				common = append(common, n)
			}
		}
	}
	return r.withSettled(slices.Max(slices.DeleteFunc(common, func(n int64) bool { return n >= firstMissing })))
}

func (r Record) withoutSettledPins() Record {
	if settled := r.lastSettled(); settled != 0 {
		r.Clock = filterOut(r.Clock, func(d vclock.Dot) bool { return numberPin(d) != 0 && numberPin(d) <= settled })
	}
	return r
}

// WithoutPins prepares r for another cluster, whose replicas settle their own pins.
func (r Record) WithoutPins() Record {
	r.Clock = filterOut(r.Clock, isPinMarker)
	return r
}

func isPinMarker(d vclock.Dot) bool { return numberPin(d) != 0 || d.Actor == settledPins }

// voids reports whether r proves that another attempt at the write of v was replaced.
//
// An expiry is spared if r has one that lasts as long, and so overrides it anyway. Otherwise two renewals whose attempts have
// replaced each other would both be dropped, and the key would never expire.
func (r Record) voids(v *Version) bool {
	s, id := &v.Value, v.Value.WriteID
	if s.Kind == KindEnd {
		id = NameExpiry(id)
	}
	return r.HasPin(id) && !slices.ContainsFunc(r.Live, func(w Version) bool {
		return w.Value.WriteID == s.WriteID || (s.Kind == KindEnd && outlasts(&w.Value, s))
	})
}

// outlasts reports whether the sibling s is an expiry that passes no earlier than the expiry o.
func outlasts(s, o *Sibling) bool {
	return s.Kind == KindEnd && (s.Expires == 0 || (o.Expires != 0 && o.Expires <= s.Expires))
}

// dropVoided returns r, the merge of a and b, without the attempts that either of them voids.
func (r Record) dropVoided(a, b Record) Record {
	if r.holdsVoided(a) || r.holdsVoided(b) {
		r.Set = r.Without(func(v Version) bool { return (a.voids(&v) || b.voids(&v)) && !r.isKept(&v) })
	}
	return r
}

// holdsVoided reports whether a merge with o would drop an attempt from r.
func (r Record) holdsVoided(o Record) bool {
	for i := range r.Live { // this runs on every merge, so avoid copying the large siblings
		if v := &r.Live[i]; o.voids(v) && !r.isKept(v) {
			return true
		}
	}
	return false
}

// NameExpiry returns the write ID of the expiry that the write with the given ID sets, and the reverse. The two differ, because a
// write that replaces the value may keep the expiry.
func NameExpiry(id WriteID) WriteID {
	if !id.IsZero() {
		id[9] ^= 0xff
	}
	return id
}
