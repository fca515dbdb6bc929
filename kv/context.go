package kv

import (
	"slices"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/vclock"
)

// A client can read a retried write before its stranded attempt returns, and send that context afterwards. The context then
// covers only one attempt, but must replace both. [Record.dropRetries] does that for values. This file does it for increments
// and expiries.

// nameTwinMarker returns the actor of the marker which says that the increment d has another attempt by the actor twin. The marker
// holds that attempt's counter. Unlike the receipt, it is part of the counter's record.
func nameTwinMarker(d vclock.Dot, twin vclock.Actor) vclock.Actor {
	var buf [36]byte
	return vclock.Actor(xxhash.Sum64(vclock.AppendDot(vclock.AppendDot(buf[:0], d), vclock.Dot{Actor: twin})) | 1)
}

// withTwins notes that the given increments are attempts at the same write.
func (r Record) withTwins(attempts []Increment) Record {
	for _, i := range attempts {
		for _, twin := range attempts {
			if twin.Dot != i.Dot {
				r.Clock = r.Clock.WithMarker(nameTwinMarker(i.Dot, twin.Dot.Actor), time.UnixMilli(int64(twin.Dot.Counter)))
			}
		}
	}
	return r
}

// ExtendOverTwins returns a client's context, extended over the increments that follow it and only repeat those that it covers.
func (r Record) ExtendOverTwins(seen vclock.Clock) vclock.Clock {
	hasSeenTwin := func(d vclock.Dot) bool {
		return slices.ContainsFunc(seen, func(last vclock.Dot) bool {
			twin := uint64(r.Clock.MarkerTime(nameTwinMarker(d, last.Actor)).UnixMilli())
			return twin != 0 && twin <= last.Counter
		})
	}
	for i := range r.Live {
		if sum := &r.Live[i]; sum.Value.Kind == KindTotal {
			for d := (vclock.Dot{Actor: sum.Dot.Actor, Counter: seen.Counter(sum.Dot.Actor) + 1}); hasSeenTwin(d); d.Counter++ {
				seen = seen.With(d)
			}
		}
	}
	return seen
}

// WithoutOverridden returns r, the result of a put or delete on old, without the expiries that had no effect beside one that the write
// has replaced. That is another attempt at the same renewal, or an expiry that passes no later. Such an expiry would otherwise
// remove the new value.
func (r Record) WithoutOverridden(old Record) Record {
	isOverridden := func(v Version) bool {
		return v.Value.Kind == KindEnd && !v.Value.WriteID.IsZero() && old.Holds(v.Dot) && slices.ContainsFunc(old.Live, func(w Version) bool {
			return isMajorityExpiry(&w.Value) && !r.Holds(w.Dot) && (sameWrite(v, w) || outlasts(&w.Value, &v.Value))
		})
	}
	if len(r.Live) > 1 && slices.ContainsFunc(r.Live, isOverridden) {
		r.Set = r.Without(isOverridden)
	}
	return r
}
