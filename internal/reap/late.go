package reap

import (
	"slices"

	"github.com/starling-kv/starling/kv"
)

// Verdict says what becomes of a record that was read long ago, and comes back from a
// disk that was set back or from a backup.
type Verdict uint8

// The verdicts.
const (
	Keep    Verdict = iota // a person decides: it may hold what was never seen elsewhere, or what was reaped since
	Drop                   // everything that it holds has been seen
	Restore                // nothing was reaped since: it is merged into the present record
)

// Judge decides on a record that was read when the reap number of its partition was
// then, beside the present record of its key, with the number now. Present must hold
// what all other owners know.
//
// As long as the numbers are equal nothing was reaped, so that merging an old
// record brings nothing back. Otherwise a live dot that the present record has
// not seen may be a write that was lost since, or one that was deleted and
// reaped; nobody can tell, so it is neither served nor discarded. Deletes of a key of
// which nothing is left have nothing to delete.
//
// No receipt is left to a person. It holds nothing that anybody misses, and is of use only
// to who merges it: it tells which increments are attempts at one write. After a round it
// must not be merged, for its counter may have been folded since. Nor need it be: an
// increment that nobody else has seen is not merged then either, and a later attempt at it
// rightly counts.
func Judge(key kv.Key, old, present kv.Record, then, now uint64) Verdict {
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
