package vclock

import (
	"slices"
	"time"

	"github.com/cespare/xxhash/v2"
)

// Retirement is the state of a clock entry that garbage collection has found obsolete: no copy of the key holds a
// value of that actor, and none ever will. Tokens omit such an entry immediately. The clock keeps it for older tokens,
// until it is released.
//
// A Retirement is stored in the same clock, as a second entry called a marker. Markers therefore merge like any entry,
// and cover no write. A release that does not know them carries them along.
type Retirement struct {
	// At is when the entry was retired. If Released is set, it is the time from which a write drops the entry.
	At       time.Time
	Released bool
}

// A marker's counter consists of a 16-bit tag, a bit for Released, and At in Unix milliseconds. No real counter gets that high.
const (
	markerTag   = 0xd07e
	tagShift    = 48
	releasedBit = 1 << 47
)

// IsMarker reports whether d stores a time, such as that of a [Retirement], instead of identifying a write.
func (d Dot) IsMarker() bool { return d.Counter>>tagShift == markerTag }

func encodeMarker(at time.Time) uint64 {
	return markerTag<<tagShift | uint64(min(max(0, at.UnixMilli()), releasedBit-1))
}

// WithMarker returns c with a time stored under an actor that writes nothing. A later time takes precedence.
func (c Clock) WithMarker(a Actor, at time.Time) Clock {
	return c.With(Dot{Actor: a, Counter: encodeMarker(at)})
}

// MarkerTime returns the time in the actor's marker, or the Unix epoch if there is none.
func (c Clock) MarkerTime(a Actor) time.Time {
	return time.UnixMilli(int64(c.Counter(a) & (releasedBit - 1)))
}

// markerOf returns the actor of an entry's marker. It depends on the counter, so a marker never applies to a later write.
func markerOf(entry Dot) Actor {
	var buf [18]byte
	return Actor(xxhash.Sum64(AppendDot(buf[:0], entry)) | 1)
}

// Retire returns c with a marker for one of its entries. A release, and then a later time, take precedence.
func (c Clock) Retire(entry Dot, r Retirement) Clock {
	counter := encodeMarker(r.At)
	if r.Released {
		counter |= releasedBit
	}
	return c.With(Dot{Actor: markerOf(entry), Counter: counter})
}

// RetirementOf returns the state of an entry, or false if the entry is not retired.
func (c Clock) RetirementOf(entry Dot) (Retirement, bool) {
	marker := Dot{Counter: c.Counter(markerOf(entry))}
	at := time.UnixMilli(int64(marker.Counter & (releasedBit - 1)))
	return Retirement{At: at, Released: marker.Counter&releasedBit != 0}, marker.IsMarker()
}

// WithoutRetired returns c without its retired entries and without markers. If drop is not nil, it selects the entries, and only their
// markers are removed.
func (c Clock) WithoutRetired(drop func(Dot, Retirement) bool) Clock {
	if !slices.ContainsFunc(c, Dot.IsMarker) {
		return c
	}
	var gone []Actor
	for _, entry := range c {
		if r, ok := c.RetirementOf(entry); ok && (drop == nil || drop(entry, r)) {
			gone = append(gone, entry.Actor, markerOf(entry))
		} else if drop == nil && entry.IsMarker() {
			gone = append(gone, entry.Actor)
		}
	}
	if len(gone) == 0 {
		return c
	}
	slices.Sort(gone)
	return slices.DeleteFunc(slices.Clone(c), func(d Dot) bool {
		_, found := slices.BinarySearch(gone, d.Actor)
		return found
	})
}
