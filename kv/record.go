package kv

import (
	"cmp"
	"encoding/binary"
	"slices"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/vclock"
)

// Kind says what a sibling is.
type Kind uint8

// The kinds of sibling.
const (
	KindValue     Kind = 1
	KindTombstone Kind = 2 // a delete, kept until all replicas know of it
	KindTotal     Kind = 3 // what an actor has added: see [Record.Add]
	KindEnd       Kind = 4 // Expires is the end of the key: see [Record.Expire]
	KindReceipt   Kind = 5 // an attempt at an increment: see [Record.Receive]
	KindNameTail  Kind = 6 // the tail of the item's long name: see [StoredName]
)

// HasClientData reports whether siblings of this kind hold bytes that a client has sent.
func (k Kind) HasClientData() bool { return k == KindValue || k == KindNameTail }

// InlineLimit is the largest value, in bytes, that lives in the record itself.
// A larger one is stored by its dot, so that merging never copies it.
const InlineLimit = 4 << 10

// Meta is one field of a client's own metadata.
type Meta struct{ Name, Value string }

// Sibling is one value, or delete, of a key. It never changes once written.
type Sibling struct {
	Kind        Kind
	N           uint8   // the number of replicas that its write asked for
	Stamp       HLC     // hybrid time of the write, at its coordinating replica
	Expires     int64   // Unix milliseconds, stamped with the dot; 0: never
	WriteID     WriteID // zero when the client gave none
	ContentType string
	Meta        []Meta // sorted by name, no name twice
	Length      uint64 // of the value, in bytes
	Checksum    uint64 // xxhash64 of the value
	External    bool   // the value is stored by its dot, not in Inline
	Inline      []byte // the value, unless External
}

// Expired reports whether the sibling is not shown any more at now.
func (s *Sibling) Expired(now time.Time) bool { return s.Expires != 0 && s.Expires <= now.UnixMilli() }

// Checksum is the checksum of a value: xxhash64.
func Checksum(value []byte) uint64 { return xxhash.Sum64(value) }

// ValueOf returns a value as a sibling, which refers to it if it is small. A large one is to be
// stored by its dot.
func ValueOf(value []byte) Sibling {
	s := Sibling{Kind: KindValue, Length: uint64(len(value)), Checksum: Checksum(value), External: len(value) > InlineLimit}
	if !s.External {
		s.Inline = value
	}
	return s
}

// Blob is an external value under the dot of its sibling.
type Blob struct {
	Dot  vclock.Dot
	Data []byte
}

// Version is a sibling under its dot.
type Version = vclock.Versioned[Sibling]

// IssuedID lists the dots that attempts of one write have been given.
type IssuedID struct {
	ID   WriteID
	Dots []vclock.Dot // sorted, at least one
}

// MaxIDs bounds the write ids that a record remembers; the oldest leave first.
const MaxIDs = 128

// Mine is the actor under which this replica gives dots to writes of this record.
// It may do so only in the session in which the actor was minted. A session begins
// when the store opens, and anew when a dot was given and its write not stored: a
// disk that forgot dots then never gives the same ones again. Mine is never sent.
type Mine struct {
	Actor   vclock.Actor
	Session uint64
	// At is when this replica last took in something new of the record, for who watches. Zero:
	// before it began to note that.
	At Moment
}

// Record is what a replica keeps of a key. The zero Record is that of a key
// never heard of. Records are values: operations return new ones.
type Record struct {
	vclock.Set[Sibling]

	// NMax is the largest n that the key was ever written with. Placement and
	// repair go by it; it never falls while the record lives.
	NMax uint8
	// IDs are the writes that the key remembers, sorted, all after IDFloor.
	IDs     []IssuedID
	IDFloor WriteID
	// Mine is local to this replica: merging keeps the receiver's.
	Mine Mine
	// Notes are nil unless counters or ends need them.
	Notes *Notes
	// Home is nil unless a home decides about the key.
	Home *Home
}

// Absent reports whether nothing was ever heard of the key.
func (r Record) Absent() bool { return len(r.Clock) == 0 && r.Notes == nil && r.Home == nil }

// Merge returns what a replica knows that has heard of both r and o, with r's
// Mine. It is commutative (Mine apart), associative and idempotent.
func (r Record) Merge(o Record) Record {
	switch { // most merges are of replicas that differ little or not at all
	case r.Covers(o):
		return r
	case o.Covers(r):
		o.Mine = r.Mine
		return o
	}
	switch r.Home.compare(o.Home) {
	case 1:
		return r.outranks(o)
	case -1:
		o.Mine = r.Mine
		return o.outranks(r)
	}
	out := Record{Set: r.Set.Merge(o.Set), NMax: max(r.NMax, o.NMax), Mine: r.Mine}
	if !plain(&r) || !plain(&o) {
		out = r.mergeSums(o, out)
	}
	out.IDs, out.IDFloor = mergeIDs(r, o)
	return out.dropRetries(r.Live, o.Live)
}

// Covers reports whether merging o into r would change nothing.
func (r Record) Covers(o Record) bool {
	if !r.Clock.Dominates(o.Clock) || r.NMax < o.NMax {
		return false
	}
	if later := r.Home.compare(o.Home); later != 0 {
		return later > 0
	}
	if r.IDFloor.Compare(o.IDFloor) < 0 {
		return false
	}
	// What o holds and r does not, r has seen and dropped; so only what o has
	// dropped and r still holds could change r, or what o shows to be an attempt at
	// a write that r has dropped.
	if slices.ContainsFunc(r.Live, func(v Version) bool { return o.Replaced(v.Dot) }) {
		return false
	}
	if _, apart := r.replacedInPart(o.Live); apart {
		return false
	}
	return r.remembers(o.IDs) && (plain(&o) || r.coversSums(o))
}

// Reused reports that o, which came from elsewhere, has seen events of the
// actor that only this replica may continue and that it never made: the actor
// was used twice, by a copy of this node's disk or by damage. Records of homes are
// exempt, because the next home may apply a write that this replica has only committed.
func (r Record) Reused(o Record, session uint64) bool {
	return o.Home == nil && r.Mine.Actor != 0 && r.Mine.Session == session &&
		o.Clock.Counter(r.Mine.Actor) > r.Clock.Counter(r.Mine.Actor)
}

// Put returns r after a write of s whose author had seen the clock seen. The
// actor is r.Mine's if it is of this session; otherwise a new one is minted, never
// zero, and becomes r.Mine. Ids issued before forget are dropped from memory.
//
// All attempts at one write carry the clock that the first had seen. One that
// had seen an earlier attempt would replace it, which hides both: where
// [Record.Attempts] knows of one, there is nothing to put.
func (r Record) Put(s Sibling, seen vclock.Clock, session uint64, mint func() vclock.Actor, forget time.Time) (Record, vclock.Dot) {
	out := r
	if out.Mine.Actor == 0 || out.Mine.Session != session {
		out.Mine = Mine{Actor: mint(), Session: session}
	}
	var dot vclock.Dot
	out.Set, dot = r.Set.Write(seen, out.Mine.Actor, s)
	out.NMax = max(r.NMax, s.N)
	if !s.WriteID.IsZero() {
		out.IDs, out.IDFloor = mergeIDs(r, Record{IDs: []IssuedID{{ID: s.WriteID, Dots: []vclock.Dot{dot}}}})
	}
	if !plain(&r) {
		out = out.noteRemoved(r.Live)
	}
	return out.dropRetries(r.Live).forget(forget), dot
}

// Last returns the last dot that this replica has given to the record.
func (r Record) Last() vclock.Dot {
	return vclock.Dot{Actor: r.Mine.Actor, Counter: r.Clock.Counter(r.Mine.Actor)}
}

// Replace returns r less the siblings for which gone holds and all other attempts
// at their writes.
func (r Record) Replace(gone func(Version) bool) Record {
	out := r
	out.Set = r.Without(gone)
	if !plain(&r) {
		out = out.noteRemoved(r.Live)
	}
	return out.dropRetries(r.Live)
}

// Attempts returns the dots that earlier attempts of a write were given, as far
// as r knows: for good while one of them is live, else while it remembers the id.
func (r Record) Attempts(id WriteID) []vclock.Dot {
	if i, ok := r.findID(id); ok {
		return r.IDs[i].Dots
	}
	var dots []vclock.Dot
	for _, v := range r.Live {
		if !id.IsZero() && v.Value.WriteID == id {
			dots = append(dots, v.Dot)
		}
	}
	return dots
}

// Visible returns the values to show, in the order of their dots: no
// tombstones, nothing expired by now, and of the attempts of one write only
// the first. deleted reports whether a tombstone is among the siblings. The
// values may be r's own, and are not to be changed.
func (r Record) Visible(now time.Time) (values []Version, deleted bool) {
	if len(r.Live) == 1 && r.Live[0].Value.Kind == KindValue && !r.Live[0].Value.Expired(now) { // nearly always
		return slices.Clip(r.Live), false
	}
	since, told := r.overAt(now)
	for _, v := range r.Live {
		switch {
		case isDelete(&v.Value):
			deleted = true
		case v.Value.Kind != KindValue:
		case r.over(&v.Value, since) || !told && v.Value.Expired(now):
		case slices.ContainsFunc(values, func(w Version) bool { return sameWrite(v, w) }):
		default:
			values = append(values, v)
		}
	}
	return values, deleted
}

func sameWrite(v, w Version) bool {
	return !v.Value.WriteID.IsZero() && v.Value.WriteID == w.Value.WriteID
}

// ETag identifies a set of visible values, independent of which attempt of
// their writes is shown.
func ETag(values []Version) uint64 {
	if len(values) == 1 { // nearly always
		var room [maxWriteName]byte
		return xxhash.Sum64(appendWriteName(room[:0], values[0]))
	}
	names := make([][]byte, len(values))
	for i, v := range values {
		names[i] = appendWriteName(nil, v)
	}
	slices.SortFunc(names, slices.Compare)
	return xxhash.Sum64(slices.Concat(names...))
}

// maxWriteName is the length of the longest name of a write.
const maxWriteName = 8 + binary.MaxVarintLen64

// appendWriteName appends the id of the write that v comes from, or its dot.
func appendWriteName(dst []byte, v Version) []byte {
	if v.Value.WriteID.IsZero() {
		return vclock.AppendDot(dst, v.Dot)
	}
	return append(dst, v.Value.WriteID[:]...)
}

// Outside reports whether r has values that are stored by their dots.
func (r Record) Outside() bool {
	return slices.ContainsFunc(r.Live, func(v Version) bool { return v.Value.External })
}

// LatestStamp returns the largest hybrid time among the live siblings.
func (r Record) LatestStamp() HLC {
	var last HLC
	for _, v := range r.Live {
		last = max(last, v.Value.Stamp)
	}
	return last
}

// Bytes returns the total length of the live values.
func (r Record) Bytes() uint64 {
	var n uint64
	for _, v := range r.Live {
		n += v.Value.Length
	}
	return n
}

// dropRetries drops the live siblings of every write that was replaced under
// another of its dots: a retry must not bring back what its first attempt lost
// to a later write, whose author may have seen no other attempt.
//
// The ids that r remembers say which dots are attempts at one write. Once an id is
// forgotten, only siblings still do: were are those that were live before. Dots
// leave for good, so the order of merges does not matter once all have met.
func (r Record) dropRetries(were ...[]Version) Record {
	for _, id := range r.IDs {
		if len(id.Dots) > 1 && slices.ContainsFunc(id.Dots, r.Replaced) && slices.ContainsFunc(id.Dots, r.Holds) {
			r.Set = r.Without(func(v Version) bool { return slices.Contains(id.Dots, v.Dot) })
		}
	}
	for _, live := range were {
		for id, apart := r.replacedInPart(live); apart; id, apart = r.replacedInPart(live) {
			r.Set = r.Without(func(v Version) bool { return v.Value.WriteID == id })
		}
	}
	return r.remember(MaxIDs)
}

// replacedInPart returns the id of a write, if there is one, of which r has
// replaced an attempt that is among were, and still holds another.
func (r Record) replacedInPart(were []Version) (id WriteID, ok bool) {
	for i := range were { // every merge comes here: siblings are large, and not copied
		v := &were[i]
		if !v.Value.WriteID.IsZero() && r.holdsOther(v) && r.Replaced(v.Dot) {
			return v.Value.WriteID, true
		}
	}
	return WriteID{}, false
}

// holdsOther reports whether another sibling than v has its write id.
func (r Record) holdsOther(v *Version) bool {
	for i := range r.Live {
		if w := &r.Live[i]; w.Value.WriteID == v.Value.WriteID && w.Dot != v.Dot {
			return true
		}
	}
	return false
}

// remember keeps the last most ids; the floor rises to the last that leaves.
func (r Record) remember(most int) Record {
	if extra := len(r.IDs) - most; extra > 0 {
		r.IDFloor = r.IDs[extra-1].ID
		r.IDs = r.IDs[extra:]
	}
	return r
}

// forget drops the ids issued before t, and what was answered under them.
func (r Record) forget(t time.Time) Record {
	if r.Home != nil {
		answers := without(r.Home.Answers, func(a Answer) bool { return a.ID.Issued().Before(t) })
		dropped := without(r.Home.Dropped, func(id WriteID) bool { return id.Issued().Before(t) })
		r.Home = &Home{Number: r.Home.Number, Step: r.Home.Step, Answers: answers, Dropped: dropped, Due: r.Home.Due}
	}
	keep := len(r.IDs)
	for keep > 0 && r.IDs[len(r.IDs)-keep].ID.Issued().Before(t) {
		keep--
	}
	return r.remember(keep)
}

// remembers reports whether r knows all that ids say, or has forgotten it.
func (r Record) remembers(ids []IssuedID) bool {
	known := r.IDs
	for _, i := range ids {
		if i.ID.Compare(r.IDFloor) <= 0 {
			continue
		}
		for len(known) > 0 && known[0].ID.Compare(i.ID) < 0 {
			known = known[1:]
		}
		if len(known) == 0 || known[0].ID != i.ID || !containsAll(known[0].Dots, i.Dots) {
			return false
		}
	}
	return true
}

func containsAll(all, some []vclock.Dot) bool {
	return !slices.ContainsFunc(some, func(d vclock.Dot) bool { return !slices.Contains(all, d) })
}

// mergeIDs unites what both records remember above the later floor.
func mergeIDs(r, o Record) ([]IssuedID, WriteID) {
	floor := r.IDFloor
	if o.IDFloor.Compare(floor) > 0 {
		floor = o.IDFloor
	}
	if len(r.IDs) == 0 && len(o.IDs) == 0 {
		return nil, floor
	}
	out := make([]IssuedID, 0, len(r.IDs)+len(o.IDs))
	a, b := r.IDs, o.IDs
	for len(a) > 0 || len(b) > 0 {
		var next IssuedID
		switch {
		case len(b) == 0 || len(a) > 0 && a[0].ID.Compare(b[0].ID) < 0:
			next, a = a[0], a[1:]
		case len(a) == 0 || a[0].ID.Compare(b[0].ID) > 0:
			next, b = b[0], b[1:]
		default:
			next, a, b = IssuedID{a[0].ID, uniteDots(a[0].Dots, b[0].Dots)}, a[1:], b[1:]
		}
		if next.ID.Compare(floor) > 0 {
			out = append(out, next)
		}
	}
	return out, floor
}

func uniteDots(a, b []vclock.Dot) []vclock.Dot {
	switch {
	case containsAll(a, b):
		return a
	case containsAll(b, a):
		return b
	}
	out := slices.Concat(a, b)
	slices.SortFunc(out, vclock.Dot.Compare)
	return slices.Compact(out)
}

func (r Record) findID(id WriteID) (int, bool) {
	return slices.BinarySearchFunc(r.IDs, id, func(i IssuedID, id WriteID) int { return i.ID.Compare(id) })
}

// CompareMeta orders fields by name.
func CompareMeta(a, b Meta) int { return cmp.Compare(a.Name, b.Name) }
