package reap

import (
	"slices"

	"github.com/starling-kv/starling/kv"
)

// Verdict says what to do with an old record from a backup or a rolled-back disk.
type Verdict uint8

// The results of [ClassifyOld].
const (
	// Keep leaves the decision to an operator, because the record may hold either a lost write or a value that was deleted
	// and garbage-collected.
	Keep    Verdict = iota
	Drop            // discard the record, because the replicas already know all of its versions
	Restore         // nothing was garbage-collected since, so the record can be merged
)

// ClassifyOld decides whether a record from a backup or a rolled-back disk can be merged without bringing
// deleted data back. The parameters are:
//
//   - old: the record in question.
//   - present: the key's current record, merged from all other replicas.
//   - then: the number of the partition's latest garbage collection round when the old record was read.
//   - now: the number of the partition's latest round at this time.
//
// If the replicas already know all versions in the old record, the result is Drop. Otherwise, if the two
// numbers are equal, the result is Restore, because nothing has been garbage-collected in between.
//
// If the numbers differ, an unknown version may be a lost write, or a write that was deleted and then
// garbage-collected. The result is Keep, which leaves the decision to an operator. For two kinds of record,
// the result is Drop instead:
//
//   - A tombstone for a key that does not exist.
//   - A [kv.ItemReceipt] record, which only keeps a retried increment from counting twice. Merging it is
//     unsafe, because garbage collection may have compacted the counter. Dropping it is safe: an increment
//     that only the old disk has seen is not merged either, so a retry of that increment should count.
func ClassifyOld(key kv.Key, old, present kv.Record, then, now uint64) Verdict {
	switch {
	case then == now && !present.Covers(old):
		return Restore
	case then == now || !slices.ContainsFunc(old.Live, func(v kv.Version) bool { return !present.Clock.Covers(v.Dot) }):
		return Drop
	case present.Absent() && !slices.ContainsFunc(old.Live, holdsValue), key.Kind == kv.ItemReceipt:
		return Drop
	}
	return Keep
}

func holdsValue(v kv.Version) bool { return v.Value.Kind != kv.KindTombstone }
