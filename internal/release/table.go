package release

import (
	"cmp"
	"encoding/binary"
	"maps"
	"slices"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
)

// Entry holds the release that a node ran after one of its starts.
type Entry struct {
	Release Number
	// Generation numbers the node's data directories, and Start counts its starts with that directory.
	Generation, Start uint64
	// Direct is true if this process has learned the entry in a handshake with the node. It is not encoded.
	Direct bool
}

// Table holds the last known release of other nodes. Its methods never modify it.
type Table map[kv.NodeID]Entry

// FindOldest returns the oldest release among this build, the other members, and all further nodes in t, which may
// coordinate requests too. A member of unknown release counts as [Previous], because upgrades skip no release. Any other
// node counts as at least that, because it would be refused if it were older.
func (t Table) FindOldest(others []kv.NodeID) Number {
	oldest := Current
	for _, e := range t {
		oldest = min(oldest, max(e.Release, Previous))
	}
	for _, id := range others {
		oldest = min(oldest, cmp.Or(t[id].Release, Previous))
	}
	return oldest
}

// With returns t with the entry of one node replaced.
func (t Table) With(id kv.NodeID, e Entry) Table {
	next := make(Table, len(t)+1)
	maps.Copy(next, t)
	next[id] = e
	return next
}

// Merge returns t with the later entries that another node has reported for the given members. A report never replaces a
// direct entry, because a node that was rolled back together with its disk counts fewer starts than before.
func (t Table) Merge(reported Table, members []kv.NodeID) Table {
	for _, id := range members {
		ours, known := t[id]
		theirs, ok := reported[id]
		isLater := cmp.Or(cmp.Compare(theirs.Generation, ours.Generation), cmp.Compare(theirs.Start, ours.Start)) > 0
		if ok && !ours.Direct && (isLater || !known) {
			t = t.With(id, theirs)
		}
	}
	return t
}

const (
	tableFormat   = 1
	minEntryBytes = 12
)

// Append appends the encoding of t.
func (t Table) Append(dst []byte) []byte {
	return wire.AppendList(append(dst, tableFormat), slices.Sorted(maps.Keys(t)), func(dst []byte, id kv.NodeID) []byte {
		e := t[id]
		dst = binary.BigEndian.AppendUint16(binary.BigEndian.AppendUint64(dst, uint64(id)), uint16(e.Release))
		return binary.AppendUvarint(binary.AppendUvarint(dst, e.Generation), e.Start)
	})
}

// DecodeTable reads what [Table.Append] writes.
func DecodeTable(b []byte) (Table, error) {
	rd, t := wire.NewReader(b), make(Table)
	rd.RejectIf(rd.Byte() != tableFormat)
	for range rd.Count(minEntryBytes, len(b)) {
		id := kv.NodeID(rd.Uint64())
		t[id] = Entry{Release: Number(rd.Uint16()), Generation: rd.Uvarint(), Start: rd.Uvarint()}
	}
	if err := rd.Finish("table of releases"); err != nil {
		return nil, err
	}
	return t, nil
}
