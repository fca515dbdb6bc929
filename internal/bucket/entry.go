package bucket

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/starling-kv/starling/kv"
)

// Stamp names a change: its hybrid time, and the node that gave it.
type Stamp struct {
	At kv.HLC
	By kv.NodeID
}

// Compare orders stamps in one way on all nodes.
func (s Stamp) Compare(o Stamp) int {
	return cmp.Or(cmp.Compare(s.At, o.At), cmp.Compare(s.By, o.By))
}

// Entry is what a table says of one bucket. Entries merge field by field: see the
// rules of the package.
type Entry struct {
	Properties // none if it is deleted

	// Life is how often the bucket was created, deletes in between.
	Life uint64

	First    Stamp  // of the creation that began this life
	Created  Policy // of that creation
	Switched bool   // it was made LWW later

	Last    Stamp // of the last change
	Deleted bool  // by the last change

	// Homed says that one owner decides about each key, its home. The property stays for good, whatever becomes of the
	// bucket: records name their homes.
	Homed bool

	// Uses are the n that writes have gone by which choose none, and the last change that
	// began or ended it, by rising n; without those up to Level, by which all nodes have
	// brought all values to the n of the last change. Widths are the same as a set.
	Uses   []Use
	Level  kv.HLC
	Widths Widths
	// Migrated are the nodes that have done so since the last change, by rising id.
	Migrated []kv.NodeID
}

// Use says until when, at least, a change made writes go by n.
type Use struct {
	N    uint8
	Last kv.HLC
}

// Policy is the one in force. A bucket that is deleted has that of the cluster.
func (e Entry) Policy() Policy {
	switch {
	case e.Deleted:
		return Siblings
	case e.Switched:
		return LWW
	}
	return e.Created
}

// next is a stamp later than all that the entry has seen.
func (e Entry) next(by kv.NodeID, now time.Time) Stamp {
	return Stamp{At: max(e.First.At, e.Last.At).Next(now), By: by}
}

func (e Entry) merge(o Entry) Entry {
	out := e
	switch {
	case o.Life > e.Life:
		out = o
	case o.Life == e.Life:
		out = e.mergeLife(o)
	}
	out.Homed = e.Homed || o.Homed
	out.Level, out.Uses, out.Migrated = max(e.Level, o.Level), slices.Concat(e.Uses, o.Uses), nil
	out = out.tidied()
	for _, from := range []Entry{e, o} {
		if from.sameUses(out) {
			out.Migrated = append(slices.Clip(out.Migrated), from.Migrated...)
		}
	}
	slices.Sort(out.Migrated)
	out.Migrated = slices.Compact(out.Migrated)
	return out
}

// sameUses reports whether nodes that have migrated for e have done so for o.
func (e Entry) sameUses(o Entry) bool {
	return e.Life == o.Life && e.compareChange(o) == 0 && e.Level == o.Level && slices.Equal(e.Uses, o.Uses)
}

// tidied keeps the last use of each n, and none that is over.
func (e Entry) tidied() Entry {
	last := make(map[uint8]kv.HLC)
	for _, u := range e.Uses {
		if u.Last > e.Level {
			last[u.N] = max(last[u.N], u.Last)
		}
	}
	e.Uses, e.Widths = make([]Use, 0, len(last)), 0
	for _, n := range slices.Sorted(maps.Keys(last)) {
		e.Uses = append(e.Uses, Use{n, last[n]})
		e.Widths |= Width(int(n))
	}
	return e
}

// uses notes that a change at a time has writes go by one n, after another one.
func (e Entry) uses(at kv.HLC, before, now int) Entry {
	e.Uses, e.Migrated = append(slices.Clip(e.Uses), Use{uint8(before), at}, Use{uint8(now), at}), nil
	return e.tidied()
}

func (e Entry) mergeLife(o Entry) Entry {
	out := e
	if e.compareChange(o) < 0 {
		out.Last, out.Deleted, out.Properties = o.Last, o.Deleted, o.Properties
	}
	if cmp.Or(o.First.Compare(e.First), cmp.Compare(o.Created, e.Created)) < 0 {
		out.First, out.Created = o.First, o.Created
	}
	out.Switched = e.Switched || o.Switched
	return out
}

// compareChange orders the last changes. One stamp names one change, unless the disk of
// a node was set back: then what was changed decides.
func (e Entry) compareChange(o Entry) int {
	if c := e.Last.Compare(o.Last); c != 0 {
		return c
	}
	return cmp.Compare(string(e.appendChange(nil)), string(o.appendChange(nil)))
}
