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
	Drop            // discard the old record, which holds nothing that the replicas have not seen
	Restore         // nothing was garbage-collected since, so the record can be merged
)

// ClassifyOld decides what to do with the record old, which was read when the partition's reap number was
// then. present is the key's current record, merged from all other replicas, and now is the current reap
// number.
//
// If the numbers are equal, nothing has been garbage-collected, so merging the old record cannot resurrect
// anything. Otherwise a version that present has not seen may be a lost write, or a write that was deleted
// and garbage-collected. The two cases look the same, so the record is neither served nor discarded. An old
// tombstone is dropped if the key does not exist.
//
// A receipt is never left to an operator. It holds no user data, and only tells which increments are attempts
// of the same write. After a round it must not be merged, because its counter may have been folded. Nor is it
// needed: an increment that no other node has seen is not merged either, so a later attempt of that increment
// correctly counts.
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
