package replay

import (
	"time"

	"github.com/starling-kv/starling/chaos/linear"
)

// A replay runs later and faster than the history did, so keys must not expire in Redis by themselves. Each TTL of a
// history therefore has a unique number, and Redis gets that many ttlUnits instead. The TTL that Redis reports for a key
// then identifies the command that set it, and the search decides when the key expires.
const (
	ttlUnit = 10_000 * time.Second
	// TTLs from this number on are the same in the cluster as in Redis, so that the options GT and LT can compare them.
	firstLongTTL = 1000
	// clockTolerance is how far the cluster's time may be from the client's. Nodes estimate it from messages, which a
	// loaded machine delays.
	clockTolerance = 4 * linear.ExpiryTolerance
	maxShortTTL    = time.Second
	// ExpiryTime is how long after its reply a short TTL has certainly run out.
	ExpiryTime = maxShortTTL + clockTolerance
)

// ttl is an expiry in the arguments of a command. The zero value means none.
type ttl struct {
	number   int
	duration time.Duration
	at       time.Time // set if the command gives a point in time
}

func (t ttl) isShort() bool { return t.number > 0 && t.number < firstLongTTL }

// toTTLNumber returns the number of a TTL, given the time that is left of it in Redis.
func toTTLNumber(left time.Duration) int { return int(left.Round(ttlUnit) / ttlUnit) }

// interval holds the earliest and the latest time of an event.
type interval struct{ from, to time.Time }

// effectTime returns when the operation can have taken effect.
func (o *operation) effectTime() interval {
	if o.outcome == linear.Unknown {
		return interval{o.begin, o.begin.Add(firstLongTTL * ttlUnit / 2)} // after the test, and before any long TTL runs out
	}
	return interval{o.begin, o.end}
}

// expiryTimes returns when each TTL of the operations can run out, by its number.
func expiryTimes(operations []*operation) map[int]interval {
	times := map[int]interval{}
	for _, o := range operations {
		for _, c := range o.commands {
			from, to := c.ttl.at, c.ttl.at
			if from.IsZero() {
				from, to = o.begin.Add(c.ttl.duration), o.effectTime().to.Add(c.ttl.duration)
			}
			if c.ttl.number != 0 {
				times[c.ttl.number] = interval{from.Add(-clockTolerance), to.Add(clockTolerance)}
			}
		}
	}
	return times
}
