package kv

import (
	"encoding/binary"

	"github.com/starling-kv/starling/internal/wire"
)

// Items summarizes the items of one collection as stored on one node. The summary is stored next to the
// items, so that they can be counted without being read.
type Items struct {
	Records uint64 // number of item records, including those of removed items
	Sum     uint64 // XOR of the records' digests; replicas with equal sums hold the same items
	Shown   uint64 // number of items that have not been removed
	// First and Last are bounds, not necessarily tight, on the timestamps of the visible items. They tell
	// whether an expiry of the key removes all items or none. See [Record.Over].
	First, Last HLC
}

// ItemsOf returns the summary of a single item, given its record and the record's digest.
func ItemsOf(r Record, digest uint64) Items {
	if r.Absent() {
		return Items{}
	}
	i := Items{Records: 1, Sum: digest}
	if last, ok := r.LastShown(); ok {
		i.Shown, i.First, i.Last = 1, last, last
	}
	return i
}

// Count returns the number of visible items that were written at or after since. The result known is false if
// the summary cannot tell, and the items must be read.
func (i Items) Count(since HLC) (n uint64, known bool) {
	switch {
	case i.Shown == 0 || since > i.Last:
		return 0, true
	case since <= i.First:
		return i.Shown, true
	}
	return 0, false
}

// Alike reports whether the summaries i and o describe the same items.
func (i Items) Alike(o Items) bool { return i.Records == o.Records && i.Sum == o.Sum }

// Plus returns i with the change by applied. See [Replaced]. The counts are unsigned, and may wrap around
// temporarily while changes are summed.
func (i Items) Plus(by Items) Items {
	switch {
	case i.Last == 0:
		i.First, i.Last = by.First, by.Last
	case by.Last != 0:
		i.First, i.Last = min(i.First, by.First), max(i.Last, by.Last)
	}
	i.Records, i.Sum, i.Shown = i.Records+by.Records, i.Sum^by.Sum, i.Shown+by.Shown
	return i
}

// Replaced returns the change to a collection's summary when an item's summary goes from old to next. Apply
// it with [Items.Plus].
func Replaced(old, next Items) Items {
	next.Records, next.Sum, next.Shown = next.Records-old.Records, next.Sum^old.Sum, next.Shown-old.Shown
	return next
}

// MaxItemsBytes is the maximum encoded size of an [Items].
const MaxItemsBytes = 8 + 4*binary.MaxVarintLen64

// AppendItems appends the encoding of i.
func AppendItems(dst []byte, i Items) []byte {
	dst = binary.BigEndian.AppendUint64(binary.AppendUvarint(dst, i.Records), i.Sum)
	for _, n := range []uint64{i.Shown, uint64(i.First), uint64(i.Last)} {
		dst = binary.AppendUvarint(dst, n)
	}
	return dst
}

// ReadItems decodes the output of [AppendItems].
func ReadItems(r *wire.Reader) Items {
	return Items{Records: r.Uvarint(), Sum: r.Uint64(), Shown: r.Uvarint(), First: HLC(r.Uvarint()), Last: HLC(r.Uvarint())}
}
