package whatif

import (
	"slices"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// Survey holds the answers of all owners of a key, which were asked at one moment.
type Survey struct {
	At time.Time // when they were asked, by the clock that stamps writes
	R  int       // answers that the read itself waited for
	W  int       // acknowledgements that the bucket's writes wait for by default
	// Answers are in the order in which a read asks the owners.
	Answers []Answer
}

// Answer is one owner's part in a survey.
type Answer struct {
	Place  int // among the owners in the layout, from 0
	Failed bool
	Took   time.Duration
	// Records are those that the read asks for. An index means the same key in all answers that
	// did not fail.
	Records []kv.Record
}

// Write says how the owners of a key stored one write.
type Write struct {
	W int // acknowledgements that the write waited for
	// Queued is how long the write waited at the coordinating owner before it was stamped.
	Queued time.Duration
	// Acks are in the layout's order of the owners.
	Acks []Ack
	// Refused says that the write was not sent: Acks have no times, and fail for unreachable owners.
	Refused bool
}

// Ack is one owner's part in a write.
type Ack struct {
	Failed bool
	After  time.Duration // from the stamp
}

// among returns the answers that count with n owners.
func (s *Survey) among(n int) []Answer {
	return slices.DeleteFunc(slices.Clone(s.Answers), func(a Answer) bool { return a.Failed || a.Place >= n })
}

// among returns after how long the first n owners had stored the write, the fastest first.
func (w *Write) among(n int) (after []time.Duration) {
	for _, a := range w.Acks[:n] {
		if !a.Failed {
			after = append(after, a.After)
		}
	}
	slices.Sort(after)
	return after
}

// lack is a write that a read would not have seen.
type lack struct {
	holders int // owners that have it
	age     time.Duration
}

// lacks lists the writes that the first r answers lack and a later answer has.
func lacks(answers []Answer, r int, at time.Time) (all []lack) {
	for i := range answers[0].Records {
		var read kv.Record
		for _, a := range answers[:r] {
			read = read.Merge(a.Records[i])
		}
		c := comparison{read: read, at: at}
		for _, a := range answers[r:] {
			if !read.Clock.Dominates(a.Records[i].Clock) {
				c.others = append(c.others, a.Records[i])
			}
		}
		for _, other := range c.others {
			all = append(all, c.lacks(other)...)
		}
	}
	return all
}

// comparison sets the record that a read would have merged beside those of the other owners.
type comparison struct {
	read   kv.Record
	others []kv.Record
	at     time.Time
}

// lacks lists the writes that other has seen and the read has not.
func (c *comparison) lacks(other kv.Record) (all []lack) {
	var oldest time.Duration
	for _, v := range other.Live {
		// Owners reap deletes and expired values one after the other. A read that finds nothing is right.
		ended := v.Value.Kind == kv.KindTombstone || v.Value.Expired(c.at)
		if c.read.Clock.Covers(v.Dot) || ended && len(c.read.Live) == 0 {
			continue
		}
		age := c.at.Sub(v.Value.Stamp.Time())
		all, oldest = append(all, lack{c.holders(v.Dot), age}), max(oldest, age)
	}
	if len(all) == 0 {
		return nil
	}
	return append(all, c.replaced(other, oldest)...)
}

// mostEarlier bounds how much older a replaced write is taken to be than the value that replaced it.
// The key may have rested for days before both.
const mostEarlier = 100 * time.Millisecond

// replaced lists each actor's first unseen write, if a value of the given age has replaced it. Its
// stamp is gone, so the actor's writes are taken to be evenly spaced since the read's latest.
// Without this, an owner that lags behind a busy key would seem to lack only a write still under way.
func (c *comparison) replaced(other kv.Record, age time.Duration) (all []lack) {
	span := max(0, c.at.Sub(c.read.LatestStamp().Time())-age)
	for _, last := range other.Clock {
		first := vclock.Dot{Actor: last.Actor, Counter: c.read.Clock.Counter(last.Actor) + 1}
		if first.Counter > last.Counter || slices.ContainsFunc(c.others, func(o kv.Record) bool { return o.Holds(first) }) {
			continue
		}
		writes := time.Duration(max(2, last.Counter-first.Counter+1))
		all = append(all, lack{c.holders(first), age + min(span-span/writes, mostEarlier)})
	}
	return all
}

func (c *comparison) holders(d vclock.Dot) (n int) {
	for _, o := range c.others {
		if o.Clock.Covers(d) {
			n++
		}
	}
	return n
}
