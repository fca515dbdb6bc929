package kv

import (
	"cmp"
	"encoding/binary"
	"slices"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/internal/base/invariant"
	"github.com/starling-kv/starling/vclock"
)

// Kind is the type of a [Sibling].
type Kind uint8

// The kinds of siblings.
const (
	KindValue     Kind = 1
	KindTombstone Kind = 2 // a delete, kept until all replicas know of it
	KindTotal     Kind = 3 // the sum of one actor's increments: see [Record.Add]
	KindEnd       Kind = 4 // the expiry of the whole key, held in Sibling.Expires: see [Record.Expire]
	KindReceipt   Kind = 5 // KindReceipt holds the dot and amount of an applied increment, to detect duplicates. See [Record.Receive].
	KindNameTail  Kind = 6 // the part of a long item name that [StoredName] cut off
)

// HasClientData reports whether siblings of this kind hold bytes that a client has sent.
func (k Kind) HasClientData() bool { return k == KindValue || k == KindNameTail }

// InlineLimit is the size in bytes of the largest value that is stored inside its record. A larger value is
// external: it is stored separately under its dot, so that merging never copies it.
const InlineLimit = 4 << 10

// Meta is one field of user-defined metadata.
type Meta struct{ Name, Value string }

// Sibling is one version of a key: a value, a tombstone, or another [Kind]. It is immutable once written.
type Sibling struct {
	Kind        Kind
	N           uint8   // replication factor that the write requested
	Stamp       HLC     // timestamp of the write, assigned by the coordinating replica
	Expires     int64   // expiry in Unix milliseconds, fixed when the sibling is written; 0 means never
	WriteID     WriteID // zero if the client sent no write id
	ContentType string
	Meta        []Meta // sorted by name, without duplicate names
	Length      uint64 // length of the value in bytes
	Checksum    uint64 // xxhash64 of the value
	External    bool   // whether the value is stored separately under its dot, and not in Inline
	Inline      []byte // the value, unless External
}

// Expired reports whether the sibling's own expiry has passed at now.
func (s *Sibling) Expired(now time.Time) bool { return s.Expires != 0 && s.Expires <= now.UnixMilli() }

// Checksum returns the checksum of a value, which is its xxhash64.
func Checksum(value []byte) uint64 { return xxhash.Sum64(value) }

// ValueOf returns a sibling for value. A small value is referenced by Inline, without a copy. A value above
// [InlineLimit] is marked as external, and the caller must store it as a [Blob].
func ValueOf(value []byte) Sibling {
	s := Sibling{Kind: KindValue, Length: uint64(len(value)), Checksum: Checksum(value), External: len(value) > InlineLimit}
	if !s.External {
		s.Inline = value
	}
	return s
}

// Blob is an external value, identified by the dot of its sibling.
type Blob struct {
	Dot  vclock.Dot
	Data []byte
}

// BlobBytes returns the total size of the blobs' data.
func BlobBytes(blobs []Blob) (size int) {
	for _, b := range blobs {
		size += len(b.Data)
	}
	return size
}

// Version is a sibling together with its dot.
type Version = vclock.Versioned[Sibling]

// IssuedID maps a write id to the dots of that write. A write has several dots if its retries were applied at
// different replicas.
type IssuedID struct {
	ID   WriteID
	Dots []vclock.Dot // sorted, and never empty
}

// MaxIDs is the maximum number of write ids that a record remembers. The oldest are dropped first.
const MaxIDs = 128

// The Mine type holds the part of a record that is private to one replica, and is never sent to other nodes.
// Actor is the id under which this replica's writes appear in the record's version vector.
//
// The replica uses Actor only as long as Session matches the store's current session, and otherwise picks a
// new actor. The session changes when the store opens, and when a write gets a dot but is not stored. So a
// replica that has lost writes never reuses their dots.
type Mine struct {
	Actor   vclock.Actor
	Session uint64
	// At is the sequence number of this replica's last change to the record. It lets clients that watch for
	// changes find the records that have changed. It is zero if the change predates sequence numbers.
	At Moment
}

// ListActors returns the actors under which the replica writes in m.Session: m.Actor, and a second one for the increments
// that have read no majority. See [Record.Add].
func (m Mine) ListActors() [2]vclock.Actor {
	return [...]vclock.Actor{m.Actor, m.Actor ^ 0x6d69_6e6f_7269_7479}
}

// Record is the state that a replica stores for one key. The zero Record represents a key that was never
// written. Records are immutable: operations return new ones.
type Record struct {
	vclock.Set[Sibling]

	// NMax is the largest replication factor that the key was ever written with. Placement and repair use it.
	// It never decreases while the record exists.
	NMax uint8
	// IDs are the write ids that the record remembers in order to detect retries. They are sorted, and all
	// are greater than IDFloor.
	IDs     []IssuedID
	IDFloor WriteID
	// Mine holds the state that is local to this replica. r.Merge(o) keeps r.Mine and ignores o.Mine.
	Mine Mine
	// Notes holds extra state for counters and key expiry. It is nil if the record needs none.
	Notes *Notes
	// Home is nil unless the key is in a linearizable bucket, where a home replica orders its writes.
	Home *Home
}

// Absent reports whether r is empty, as for a key that was never written.
func (r Record) Absent() bool { return len(r.Clock) == 0 && r.Notes == nil && r.Home == nil }

// Merge returns the union of the histories of r and o, and keeps r.Mine. Apart from Mine, it is commutative and
// idempotent. It is not associative, but replicas that keep merging converge: see DESIGN.md.
func (r Record) Merge(o Record) Record {
	switch { // fast path: in most merges, one record already covers the other
	case r.Covers(o):
		return r
	case o.Covers(r):
		o.Mine = r.Mine
		return o
	}
	switch r.Home.compare(o.Home) {
	case 1:
		return r.mergeOlder(o)
	case -1:
		o.Mine = r.Mine
		return o.mergeOlder(r)
	}
	out := Record{Set: r.Set.Merge(o.Set), NMax: max(r.NMax, o.NMax), Mine: r.Mine, Home: r.Home}
	if !isPlain(&r) || !isPlain(&o) {
		out = r.mergeCounters(o, out)
	}
	out.IDs, out.IDFloor = mergeIDs(r, o)
	out = out.dropMergedRetries(r, o).restoreExpiry(r, o)
	if invariant.Enabled {
		assertMerged(out, r, o)
	}
	return out
}

// Covers reports whether merging o into r would change nothing. It is false if o has dropped a value or an expiry that a
// merge has restored in r.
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
	// r has seen every sibling of o, so a merge can only remove siblings from r. That happens in two cases:
	//
	//   - o has overwritten a sibling of r.
	//   - r holds a retry of a write whose original it has overwritten, and o shows that the two share a
	//     write id.
	if slices.ContainsFunc(r.Live, func(v Version) bool { return o.Replaced(v.Dot) }) {
		return false
	}
	if _, partial := r.findPartlyReplaced(o.Live); partial || r.holdsVoided(o) {
		return false
	}
	return r.coversIDs(o.IDs) && (isPlain(&o) || r.coversCounters(o))
}

// Reused reports whether another node has written under this replica's actor id, which indicates a cloned
// disk or corruption. The evidence is that o, another node's copy of the record, has seen more writes under
// that id than r has. The id is checked only if it belongs to the store's current session.
//
// Reused always returns false in a linearizable bucket, where o can be ahead for a valid reason. This replica
// may have committed a write to a transaction log without applying it to r. After a failover, another replica
// applies that write, still under this replica's id.
func (r Record) Reused(o Record, session uint64) bool {
	isAhead := func(a vclock.Actor) bool { return o.Clock.Counter(a) > r.Clock.Counter(a) }
	actors := r.Mine.ListActors()
	return o.Home == nil && r.Mine.Actor != 0 && r.Mine.Session == session && slices.ContainsFunc(actors[:], isAhead)
}

// Put adds the sibling s to r, and returns the new record and the dot of s. The other arguments are:
//
//   - seen: the writer's causal context. Put removes the siblings that it covers.
//   - session and mint: Put writes as the actor in r.Mine if that actor belongs to this session. Otherwise it
//     calls mint for a new, nonzero actor, and stores it in Mine.
//   - forget: a cutoff time. Put drops the write ids that were issued earlier.
//
// A retry must pass the same causal context as the original write. If its context covered the original, both
// would be removed. So do not call Put if [Record.Attempts] finds the write id.
func (r Record) Put(s Sibling, seen vclock.Clock, session uint64, mint func() vclock.Actor, forget time.Time) (Record, vclock.Dot) {
	out := r
	if out.Mine.Actor == 0 || out.Mine.Session != session {
		out.Mine = Mine{Actor: mint(), Session: session}
	}
	var dot vclock.Dot
	out.Set, dot = r.Set.Write(seen, out.Mine.Actor, s)
	out.NMax = max(r.NMax, s.N)
	if !s.WriteID.IsZero() && s.Kind != KindEnd { // only a pin remembers an expiry's ID, which keeps renewals cheap
		out.IDs, out.IDFloor = mergeIDs(r, Record{IDs: []IssuedID{{ID: s.WriteID, Dots: []vclock.Dot{dot}}}})
	}
	if slices.ContainsFunc(out.Clock, vclock.Dot.IsMarker) {
		out = out.dropReleased(s.Stamp)
	}
	if !isPlain(&r) {
		out = out.noteRemoved(r.Live)
	}
	return out.dropRetries(r.Live).forgetIDsBefore(forget), dot
}

// Replace returns r without the siblings that match the predicate gone. If retries have stored a removed
// write more than once, Replace removes its duplicates too.
func (r Record) Replace(gone func(Version) bool) Record {
	out := r
	out.Set = r.Without(gone)
	if !isPlain(&r) {
		out = out.noteRemoved(r.Live)
	}
	return out.dropRetries(r.Live)
}

// Attempts returns the dots under which the write with the given id has already been applied to r, including
// retries. It looks in r.IDs, and then among the live siblings.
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

// WithAttempt notes that the write with the given id was stored under dot, as a merge with the replica that stored it
// would. If r has replaced that dot, the write's other copies are removed too. It ignores a dot that r does not cover.
func (r Record) WithAttempt(id WriteID, dot vclock.Dot) Record {
	if id.IsZero() || !r.Clock.Covers(dot) {
		return r
	}
	r.IDs, r.IDFloor = mergeIDs(r, Record{IDs: []IssuedID{{ID: id, Dots: []vclock.Dot{dot}}}})
	return r.dropRetries()
}

// Visible returns the stored values that are in effect at now, ordered by dot. It omits tombstones and expired
// or hidden values, and returns only the first attempt of each write. The result deleted reports whether the siblings
// include a delete. The values may share storage with r and must not be modified.
//
// Visible ignores counters and the conflict policy. For what a client sees, use [Record.View].
func (r Record) Visible(now time.Time) (values []Version, deleted bool) {
	if len(r.Live) == 1 && r.Live[0].Value.Kind == KindValue && !r.Live[0].Value.Expired(now) { // fast path for a single live value
		return slices.Clip(r.Live), false
	}
	since, overridden := r.cutoffAt(now)
	for _, v := range r.Live {
		switch {
		case isDelete(&v.Value):
			deleted = true
		case v.Value.Kind != KindValue:
		case r.isGone(&v, since) || v.Value.Expired(now) && (!overridden || r.EndsAlone(&v.Value)):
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

// ETag returns a hash that identifies a set of visible values. It does not depend on which attempt of each
// write is visible.
func ETag(values []Version) uint64 {
	if len(values) == 1 { // fast path for a single value
		var buf [maxWriteName]byte
		return xxhash.Sum64(appendWriteName(buf[:0], values[0]))
	}
	names := make([][]byte, len(values))
	for i, v := range values {
		names[i] = appendWriteName(nil, v)
	}
	slices.SortFunc(names, slices.Compare)
	return xxhash.Sum64(slices.Concat(names...))
}

// maxWriteName is the maximum number of bytes that appendWriteName appends.
const maxWriteName = 8 + binary.MaxVarintLen64

// appendWriteName appends the write id of v, or its dot if it has no write id.
func appendWriteName(dst []byte, v Version) []byte {
	if v.Value.WriteID.IsZero() {
		return vclock.AppendDot(dst, v.Dot)
	}
	return append(dst, v.Value.WriteID[:]...)
}

// Outside reports whether r has large values, which are stored outside the record. See [InlineLimit].
func (r Record) Outside() bool {
	return slices.ContainsFunc(r.Live, func(v Version) bool { return v.Value.External })
}

// LatestStamp returns the latest timestamp among the live siblings.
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

// dropRetries removes the duplicates of overwritten writes. Retries can store one write under several dots,
// and a later writer may have replaced only one of these copies. The other copies must go too, or the
// overwritten value would come back.
//
// dropRetries finds the copies of a write in r.IDs. That list forgets old writes, so dropRetries also looks
// for siblings with equal write ids. The argument previous supplies the siblings from before the current
// change.
func (r Record) dropRetries(previous ...[]Version) Record {
	for _, id := range r.IDs {
		if len(id.Dots) > 1 && slices.ContainsFunc(id.Dots, r.Replaced) && slices.ContainsFunc(id.Dots, r.Holds) {
			r.Set = r.Without(func(v Version) bool { return slices.Contains(id.Dots, v.Dot) && !r.isKept(&v) })
		}
	}
	for _, live := range previous {
		for id, partial := r.findPartlyReplaced(live); partial; id, partial = r.findPartlyReplaced(live) {
			r.Set = r.Without(func(v Version) bool { return v.Value.WriteID == id && !r.isKept(&v) })
		}
	}
	return r.trimIDs(MaxIDs)
}

// findPartlyReplaced looks for an overwritten write that survives through its retry. A retry can store a
// second copy of a write, and a later writer may replace only one copy. The function returns the id of a
// write that has an overwritten copy in previous and a live copy in r. It leaves expiries to [Record.voids].
func (r Record) findPartlyReplaced(previous []Version) (id WriteID, ok bool) {
	for i := range previous { // this runs on every merge, so avoid copying the large siblings
		v := &previous[i]
		if !v.Value.WriteID.IsZero() && v.Value.Kind != KindEnd && r.holdsOtherAttempt(v) && r.Replaced(v.Dot) {
			return v.Value.WriteID, true
		}
	}
	return WriteID{}, false
}

// holdsOtherAttempt reports whether r holds a sibling other than v with the same write id.
func (r Record) holdsOtherAttempt(v *Version) bool {
	for i := range r.Live {
		if w := &r.Live[i]; w.Value.WriteID == v.Value.WriteID && w.Dot != v.Dot && !r.isKept(w) {
			return true
		}
	}
	return false
}

// trimIDs forgets the oldest write ids, so that at most limit remain. It stores the newest forgotten id in
// IDFloor. A forgotten write hides nothing, so hidden values are removed before they could appear.
func (r Record) trimIDs(limit int) Record {
	extra := len(r.IDs) - limit
	if extra <= 0 {
		return r
	}
	out := r
	out.IDs, out.IDFloor = r.IDs[extra:], r.IDs[extra-1].ID
	if hidden := r.ListHidden(); len(hidden) > len(out.ListHidden()) {
		out.Set = r.Without(func(v Version) bool { return slices.Contains(hidden, v.Dot) })
	}
	return out
}

// forgetIDsBefore drops the write ids issued before t, and the replies stored for them.
func (r Record) forgetIDsBefore(t time.Time) Record {
	if r.Home != nil {
		answers := filterOut(r.Home.Answers, func(a Answer) bool { return a.ID.Issued().Before(t) })
		dropped := filterOut(r.Home.Dropped, func(id WriteID) bool { return id.Issued().Before(t) })
		r.Home = &Home{Number: r.Home.Number, Step: r.Home.Step, Answers: answers, Dropped: dropped, Due: r.Home.Due}
	}
	keep := len(r.IDs)
	for keep > 0 && r.IDs[len(r.IDs)-keep].ID.Issued().Before(t) {
		keep--
	}
	return r.trimIDs(keep)
}

// coversIDs reports whether r already knows everything in ids, another record's list of recent writes and
// their attempts. It ignores writes so old that r would forget them anyway (those at or below r.IDFloor).
func (r Record) coversIDs(ids []IssuedID) bool {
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

// mergeIDs merges the lists of recent write ids by which two records detect retries. Each record has a cutoff
// (IDFloor), up to which it has forgotten ids. mergeIDs returns the ids above the higher cutoff, and that
// cutoff.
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
			next, a, b = IssuedID{a[0].ID, unionDots(a[0].Dots, b[0].Dots)}, a[1:], b[1:]
		}
		if next.ID.Compare(floor) > 0 {
			out = append(out, next)
		}
	}
	return out, floor
}

func unionDots(a, b []vclock.Dot) []vclock.Dot {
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

// CompareMeta orders metadata fields by name.
func CompareMeta(a, b Meta) int { return cmp.Compare(a.Name, b.Name) }

// The following methods read a record by last-write-wins rules: the visible data is the latest value plus all
// increments.

// Latest returns the value with the latest timestamp. It ignores values with a timestamp earlier than the
// argument since. The older values stay in the record until a write that has seen them replaces them.
func (r Record) Latest(since HLC) (last Version, ok bool) {
	if at := r.findLatest(since); at >= 0 {
		return r.Live[at], true
	}
	return last, false
}

// findLatest returns the index in r.Live of the result of [Record.Latest], or -1 if there is none.
func (r Record) findLatest(since HLC) int {
	at := -1
	for i := range r.Live {
		if v := &r.Live[i]; v.Value.Kind == KindValue && !r.isGone(v, since) {
			at = r.laterOf(at, i)
		}
	}
	return at
}

// Shows reports whether r has a value or an increment whose timestamp is not earlier than the argument since.
func (r Record) Shows(since HLC) bool {
	if _, ok := r.Latest(since); ok {
		return true
	}
	_, ok := r.Added(since)
	return ok
}

// Number returns r's numeric value: the latest written value, plus any increments (see [Record.Added]). ok is
// false if r has neither. If the written value is not a number, Number returns an error. Clients then see
// that value without the increments.
//
// A value in floating-point notation, such as 1e3, is returned in n.Fraction even if it is a whole number.
// Redis's integer commands can thus reject it. This holds as long as only integers were added to the value.
func (r Record) Number(since HLC) (n Number, ok bool, err error) {
	if r.hasRoot() {
		if n, _, ok = r.Counter(since); ok {
			return n, true, nil
		}
	}
	n, ok = r.Added(since)
	v, hasValue := r.Latest(since)
	if !hasValue {
		return n.foldFraction(), ok, nil
	}
	if v.Value.External {
		return Number{}, true, ErrNotNumber
	}
	base, err := ParseNumber(string(v.Value.Inline))
	if err != nil {
		return Number{}, true, err
	}
	return base.plusIncrements(n), true, nil
}

// plusIncrements returns the base value n plus the sum of its increments. A base that was written as a float
// stays a float if only integers were added.
func (n Number) plusIncrements(added Number) Number {
	sum := n.Plus(added)
	if n.Fraction != 0 && added.Fraction == 0 {
		return sum
	}
	return sum.foldFraction()
}

// LastShown returns the timestamp of the latest visible value or increment in r, the record of a collection
// item. ok is false if nothing is visible. Callers compare the timestamp with the key's expiry: an item that
// was last written before the key expired is gone.
func (r Record) LastShown() (last HLC, ok bool) {
	for i := range r.Live {
		v := &r.Live[i]
		shows := v.Value.Kind == KindValue || v.Value.Kind == KindTotal && r.netTotal(v).count > 0
		if shows && !r.isGone(v, 0) {
			last, ok = max(last, v.Value.Stamp), true
		}
	}
	return last, ok
}
