package whatif

import (
	"slices"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// SampleInterval sets the sampling rate: one of this many requests is sampled.
const SampleInterval = 100

// Sampler picks one of every [SampleInterval] requests. It is safe for concurrent use.
type Sampler struct {
	seen atomic.Uint64
	_    [56]byte // padding keeps the samplers for reads and writes in separate cache lines
}

// ShouldSample counts a request, and reports whether to sample it. The sampled position within each run of
// [SampleInterval] requests varies. With a fixed position, a client that alternates between two buckets would
// have only one of them sampled.
func (s *Sampler) ShouldSample() bool {
	n := s.seen.Add(1) - 1
	x := (n/SampleInterval + 1) * 0x9e3779b97f4a7c15
	x = (x ^ x>>31) * 0xbf58476d1ce4e5b9
	return n%SampleInterval == (x>>32)%SampleInterval
}

// Survey holds the replies of all replicas of a key to one read, which was sent to them concurrently.
type Survey struct {
	At time.Time // when the read was sent, according to the clock that timestamps writes
	R  int       // number of replies that the real read waited for
	W  int       // the bucket's default write quorum
	// Replies are in the order in which a read contacts the replicas.
	Replies []Reply
}

// Reply is one replica's response to a sampled read.
type Reply struct {
	Position int // the replica's position in the preference list, from 0
	Failed   bool
	Took     time.Duration
	// Records are the records that the read requested. The same index refers to the same key in all
	// successful replies.
	Records []kv.Record
}

// Write records how long each replica of a key took to store one write.
type Write struct {
	W int // number of acknowledgements that the real write waited for
	// Queued is how long the write waited on its coordinator before it got its timestamp.
	Queued time.Duration
	// Acks are in the order of the preference list.
	Acks []Ack
	// Refused is set if the write was rejected before it was sent to any replica. The entries of Acks then
	// have no times, and their Failed field marks the unreachable replicas.
	Refused bool
}

// Ack is one replica's response to a write.
type Ack struct {
	Failed bool
	After  time.Duration // After is how long this replica took to acknowledge the sampled write, measured from the write's timestamp.
}

// repliesAmong returns the successful replies of the first n replicas.
func (s *Survey) repliesAmong(n int) []Reply {
	return slices.DeleteFunc(slices.Clone(s.Replies), func(a Reply) bool { return a.Failed || a.Position >= n })
}

// ackTimesAmong returns the acknowledgement times of the first n replicas, fastest first.
func (w *Write) ackTimesAmong(n int) (after []time.Duration) {
	for _, a := range w.Acks[:n] {
		if !a.Failed {
			after = append(after, a.After)
		}
	}
	slices.Sort(after)
	return after
}

// missedWrite is a write that is absent from the first r replies to a sampled read. A read with the quorum r
// would have missed it.
type missedWrite struct {
	holders int // number of replicas that have the write
	age     time.Duration
}

// findMissedWrites returns the writes that a read with the quorum r would have missed: those that are in a
// later reply but not in the first r replies.
func findMissedWrites(replies []Reply, r int, at time.Time) (all []missedWrite) {
	for i := range replies[0].Records {
		var read kv.Record
		for _, a := range replies[:r] {
			read = read.Merge(a.Records[i])
		}
		c := comparison{read: read, at: at}
		for _, a := range replies[r:] {
			if !read.Clock.Dominates(a.Records[i].Clock) {
				c.others = append(c.others, a.Records[i])
			}
		}
		for _, other := range c.others {
			all = append(all, c.missedFrom(other)...)
		}
	}
	return all
}

// comparison compares the record that a read would have returned with the records of the remaining replicas.
type comparison struct {
	read   kv.Record
	others []kv.Record
	at     time.Time
}

// missedFrom returns the writes that are in another replica's record but not in the result of the read.
func (c *comparison) missedFrom(other kv.Record) (all []missedWrite) {
	var oldest time.Duration
	for _, v := range other.Live {
		// A read that found nothing is not stale just because another replica has a tombstone or an expired
		// value. Replicas garbage-collect those at different times.
		ended := v.Value.Kind == kv.KindTombstone || v.Value.Expired(c.at)
		if c.read.Clock.Covers(v.Dot) || ended && len(c.read.Live) == 0 {
			continue
		}
		age := c.at.Sub(v.Value.Stamp.Time())
		all, oldest = append(all, missedWrite{c.countHolders(v.Dot), age}), max(oldest, age)
	}
	if len(all) == 0 {
		return nil
	}
	return append(all, c.missedOverwritten(other, oldest)...)
}

// maxExtraAge caps how much older than its successor an overwritten write is assumed to be. missedOverwritten
// must guess that age, and assumes evenly spaced writes. Without the cap, the guess would be far too high for
// a key that had been idle for days.
const maxExtraAge = 100 * time.Millisecond

// missedOverwritten finds writes that the read missed, and that another replica has already overwritten.
// Without them, a replica that lags far behind on a busy key would seem to lack only the newest write. The
// result has at most one write per actor: the first that the read missed.
//
// The arguments are the other replica's record, and the age of the value that did the overwriting. An
// overwritten write leaves no timestamp, so missedOverwritten estimates how much older it is by assuming
// evenly spaced writes.
func (c *comparison) missedOverwritten(other kv.Record, age time.Duration) (all []missedWrite) {
	span := max(0, c.at.Sub(c.read.LatestStamp().Time())-age)
	for _, last := range other.Clock.WithoutRetired(nil) {
		first := vclock.Dot{Actor: last.Actor, Counter: c.read.Clock.Counter(last.Actor) + 1}
		if first.Counter > last.Counter || slices.ContainsFunc(c.others, func(o kv.Record) bool { return o.Holds(first) }) {
			continue
		}
		writes := time.Duration(max(2, last.Counter-first.Counter+1))
		all = append(all, missedWrite{c.countHolders(first), age + min(span-span/writes, maxExtraAge)})
	}
	return all
}

func (c *comparison) countHolders(d vclock.Dot) (n int) {
	for _, o := range c.others {
		if o.Clock.Covers(d) {
			n++
		}
	}
	return n
}
