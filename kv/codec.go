package kv

import (
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/vclock"
)

// recordVersion is the first byte of an encoded record in the basic format, which holds only values and
// tombstones. Other records use [recordVersionNotes] or [recordVersionHome]. Decoders reject unknown
// versions.
const recordVersion = 1

// Limits on decoded records, and the flags of an encoded sibling. The limits are far above anything that a
// node writes, so only corrupt data reaches them.
const (
	maxSiblings     = 1 << 16
	maxMetaFields   = 1 << 10
	maxFieldBytes   = 64 << 10
	maxAttempts     = 1 << 10
	siblingExpires  = 1 << 0
	siblingHasID    = 1 << 1
	siblingExternal = 1 << 2
	siblingHasType  = 1 << 3
)

// AppendRecord appends the canonical encoding of r to dst. It omits r.Mine, which is local to a replica.
// Equal records have equal encodings.
func AppendRecord(dst []byte, r Record) []byte {
	version := versionOf(&r)
	dst = append(slices.Grow(dst, SizeHint(r)), version, r.NMax)
	dst = vclock.AppendClock(dst, r.Clock)
	dst = binary.AppendUvarint(dst, uint64(len(r.Live)))
	for _, v := range r.Live {
		dst = vclock.AppendDot(dst, v.Dot)
		dst = appendSibling(dst, v.Value)
	}
	dst = binary.AppendUvarint(dst, uint64(len(r.IDs)))
	for _, id := range r.IDs {
		dst = append(dst, id.ID[:]...)
		dst = wire.AppendList(dst, id.Dots, vclock.AppendDot)
	}
	dst = wire.AppendBool(dst, !r.IDFloor.IsZero())
	if !r.IDFloor.IsZero() {
		dst = append(dst, r.IDFloor[:]...)
	}
	if version != recordVersion {
		dst = appendNotes(dst, r.Notes)
	}
	if version == recordVersionHome {
		dst = appendHome(dst, r.Home)
	}
	return dst
}

// SizeHint estimates how many bytes [AppendRecord] appends for r. The estimate is rarely too low, so one
// allocation is usually enough.
func SizeHint(r Record) int {
	n := 24 + 11*len(r.Clock) + 30*len(r.IDs) + r.Notes.sizeHint() + r.Home.sizeHint()
	for _, v := range r.Live {
		n += 56 + len(v.Value.Inline) + len(v.Value.ContentType)
		for _, m := range v.Value.Meta {
			n += 4 + len(m.Name) + len(m.Value)
		}
	}
	return n
}

// DecodeRecord decodes the output of [AppendRecord] and rejects any other input. The record shares storage
// with b.
func DecodeRecord(b []byte) (Record, error) {
	rd := wire.NewReader(b)
	r := readRecord(rd)
	if err := rd.Close(); err != nil {
		return Record{}, fmt.Errorf("decode record: %w", err)
	}
	return r, nil
}

// AppendLocal appends the encoding in which a replica stores r on disk: the replica-local state r.Mine,
// followed by the output of [AppendRecord].
func AppendLocal(dst []byte, r Record) []byte { return AppendRecord(AppendMine(dst, r.Mine), r) }

// AppendMine appends the encoding of m, a record's replica-local state. [AppendLocal] writes it in front of
// the replicated part of the record.
func AppendMine(dst []byte, m Mine) []byte {
	start := len(dst)
	dst = append(dst, 0)
	if m.Actor != 0 {
		dst[start] |= mineHasActor
		dst = binary.BigEndian.AppendUint64(dst, uint64(m.Actor))
		dst = binary.BigEndian.AppendUint64(dst, m.Session)
	}
	if m.At != 0 {
		dst[start] |= mineHasAt
		dst = binary.BigEndian.AppendUint64(dst, uint64(m.At))
	}
	return dst
}

// A record on disk begins with a byte of flags. Each flag says that one field of the replica's private state
// ([Mine]) follows. Older releases, from before [SchemaTimes], know only the first flag.
const (
	mineHasActor = 1 << 0
	mineHasAt    = 1 << 1
)

// mineSizes holds the size of the header that precedes a record on disk, for each value of the header's flags
// byte. The header holds the replica's private state ([Mine]).
var mineSizes = [...]int{1, 1 + 16, 1 + 8, 1 + 16 + 8}

// Canonical strips the replica-local prefix from a record that [AppendLocal] encoded, and returns the
// canonical encoding that follows it. The result shares storage with the input.
func Canonical(local []byte) []byte {
	if len(local) == 0 || int(local[0]) >= len(mineSizes) || len(local) < mineSizes[local[0]] {
		return nil
	}
	return local[mineSizes[local[0]]:]
}

// MineOf decodes only the replica-local prefix ([Mine]) of a record that [AppendLocal] encoded. If the prefix
// is corrupt, it returns the fields that it could read.
func MineOf(local []byte) Mine {
	return readMine(wire.NewReader(local))
}

func readMine(rd *wire.Reader) (m Mine) {
	has := rd.Byte()
	rd.RejectIf(int(has) >= len(mineSizes))
	if has&mineHasActor != 0 {
		m.Actor, m.Session = vclock.Actor(rd.Uint64()), rd.Uint64()
	}
	if has&mineHasAt != 0 {
		m.At = Moment(rd.Uint64())
	}
	rd.RejectIf((m.Actor == 0) != (has&mineHasActor == 0) || (m.At == 0) != (has&mineHasAt == 0))
	return m
}

// DecodeLocal decodes the output of [AppendLocal]. The record shares storage with b.
func DecodeLocal(b []byte) (Record, error) {
	rd := wire.NewReader(b)
	mine := readMine(rd)
	r := readRecord(rd)
	r.Mine = mine
	if err := rd.Close(); err != nil {
		return Record{}, fmt.Errorf("decode record: %w", err)
	}
	return r, nil
}

// DecodeOutline decodes only the replication factor (NMax) and the version vector from the output of
// [AppendRecord]. That is enough to compare replicas, and costs a third of a full decode.
func DecodeOutline(canonical []byte) (Record, error) {
	rd := wire.NewReader(canonical)
	_, r := readOutline(rd)
	if err := rd.Err(); err != nil {
		return Record{}, fmt.Errorf("decode record: %w", err)
	}
	return r, nil
}

func readOutline(rd *wire.Reader) (version byte, r Record) {
	version = rd.Byte()
	if rd.Err() == nil && (version < recordVersion || version > recordVersionHome) {
		rd.Fail(fmt.Errorf("record format %d is not known to this version", version))
	}
	r.NMax = rd.Byte()
	r.Clock = vclock.ReadClock(rd)
	return version, r
}

func readRecord(rd *wire.Reader) Record {
	version, r := readOutline(rd)
	r.Live = readLive(rd, r.Clock)
	r.IDs = readIDs(rd, r.Clock)
	if rd.Bool() {
		r.IDFloor = readWriteID(rd)
	}
	rd.RejectIf(len(r.IDs) > 0 && r.IDs[0].ID.Compare(r.IDFloor) <= 0)
	if version != recordVersion {
		r.Notes = readNotes(rd, r)
	}
	if version == recordVersionHome {
		r.Home = readHome(rd)
	}
	rd.RejectIf(versionOf(&r) != version)
	return r
}

func readLive(rd *wire.Reader, clock vclock.Clock) []Version {
	n := rd.Count(30, maxSiblings)
	if n == 0 {
		return nil
	}
	live := make([]Version, 0, min(n, 64))
	for i := 0; i < n && rd.Err() == nil; i++ {
		v := Version{Dot: vclock.ReadDot(rd)}
		v.Value = readSibling(rd)
		rd.RejectIf(!clock.Covers(v.Dot) || i > 0 && live[i-1].Dot.Compare(v.Dot) >= 0)
		live = append(live, v)
	}
	return live
}

func readIDs(rd *wire.Reader, clock vclock.Clock) []IssuedID {
	n := rd.Count(26, MaxIDs)
	if n == 0 {
		return nil
	}
	ids := make([]IssuedID, 0, n)
	dots := make([]vclock.Dot, 0, n) // one backing array for the dots of all write ids, most of which have only one
	for i := 0; i < n && rd.Err() == nil; i++ {
		id, first := readWriteID(rd), len(dots)
		for range rd.Count(9, maxAttempts) {
			d := vclock.ReadDot(rd)
			rd.RejectIf(!clock.Covers(d) || len(dots) > first && dots[len(dots)-1].Compare(d) >= 0)
			dots = append(dots, d)
		}
		rd.RejectIf(len(dots) == first || i > 0 && ids[i-1].ID.Compare(id) >= 0)
		ids = append(ids, IssuedID{ID: id, Dots: slices.Clip(dots[first:])})
	}
	return ids
}

func readWriteID(rd *wire.Reader) WriteID {
	id := WriteID(rd.Array16())
	rd.RejectIf(id.IsZero())
	return id
}

// appendSibling appends the encoding of s: kind, flags, replication factor, timestamp, the optional fields
// named by the flags, metadata, checksum, length, and the value unless it is stored outside the record.
func appendSibling(dst []byte, s Sibling) []byte {
	dst = append(dst, byte(s.Kind), siblingFlags(s), s.N)
	dst = binary.BigEndian.AppendUint64(dst, uint64(s.Stamp))
	if s.Expires != 0 {
		dst = binary.BigEndian.AppendUint64(dst, uint64(s.Expires))
	}
	if !s.WriteID.IsZero() {
		dst = append(dst, s.WriteID[:]...)
	}
	if s.ContentType != "" {
		dst = wire.AppendString(dst, s.ContentType)
	}
	dst = binary.AppendUvarint(dst, uint64(len(s.Meta)))
	for _, m := range s.Meta {
		dst = wire.AppendString(wire.AppendString(dst, m.Name), m.Value)
	}
	dst = binary.BigEndian.AppendUint64(dst, s.Checksum)
	dst = binary.AppendUvarint(dst, s.Length)
	if !s.External {
		dst = append(dst, s.Inline...)
	}
	return dst
}

func siblingFlags(s Sibling) byte {
	var f byte
	set := func(bit byte, on bool) {
		if on {
			f |= bit
		}
	}
	set(siblingExpires, s.Expires != 0)
	set(siblingHasID, !s.WriteID.IsZero())
	set(siblingExternal, s.External)
	set(siblingHasType, s.ContentType != "")
	return f
}

func readSibling(rd *wire.Reader) Sibling {
	s := Sibling{Kind: Kind(rd.Byte())}
	flags := rd.Byte()
	s.N = rd.Byte()
	s.Stamp = HLC(rd.Uint64())
	if flags&siblingExpires != 0 {
		s.Expires = int64(rd.Uint64())
	}
	if flags&siblingHasID != 0 {
		s.WriteID = readWriteID(rd)
	}
	if flags&siblingHasType != 0 {
		s.ContentType = rd.String(maxFieldBytes)
	}
	s.Meta = readMeta(rd)
	s.Checksum = rd.Uint64()
	s.External = flags&siblingExternal != 0
	if s.External {
		s.Length = rd.Uvarint()
	} else {
		s.Inline = rd.Bytes(InlineLimit)
		s.Length = uint64(len(s.Inline))
	}
	rd.RejectIf(s.Kind < KindValue || s.Kind > KindNameTail || flags != siblingFlags(s))
	return s
}

func readMeta(rd *wire.Reader) []Meta {
	n := rd.Count(2, maxMetaFields)
	if n == 0 {
		return nil
	}
	meta := make([]Meta, 0, min(n, 16))
	for i := 0; i < n && rd.Err() == nil; i++ {
		m := Meta{Name: readFieldName(rd), Value: rd.String(maxFieldBytes)}
		rd.RejectIf(i > 0 && CompareMeta(meta[i-1], m) >= 0)
		meta = append(meta, m)
	}
	return meta
}

// readFieldName reads the name of a metadata field. It does not allocate for the fields that every sum has.
func readFieldName(rd *wire.Reader) string {
	switch name := rd.Bytes(maxFieldBytes); string(name) {
	case rootField:
		return rootField
	case listField:
		return listField
	default:
		return string(name)
	}
}

// recordVersionNotes is the format version, stored in the first byte, of a record that needs features such as
// counters or key expiry. It extends the format [recordVersion] in two ways: it allows siblings other than
// values and tombstones, and it appends the record's [Notes].
const recordVersionNotes = 2

// recordVersionHome is the first byte of an encoded record from a linearizable bucket. The format is that of
// [recordVersionNotes], followed by the record's [Home] metadata.
const recordVersionHome = 3

// maxVoid limits the number of duplicate counter increments ([Notes.Void]) in a decoded record. It is far
// above anything that a node writes.
const maxVoid = 1 << 16

func versionOf(r *Record) byte {
	switch {
	case r.Home != nil:
		return recordVersionHome
	case isPlain(r):
		return recordVersion
	}
	return recordVersionNotes
}

// appendNotes appends the encoding of n: the counter totals that were deleted or overwritten, the duplicate
// increments, and the time at which the key last expired.
func appendNotes(dst []byte, n *Notes) []byte {
	if n == nil {
		return append(dst, 0, 0, 0)
	}
	dst = binary.AppendUvarint(dst, uint64(len(n.Base)))
	for _, b := range n.Base {
		dst = binary.AppendUvarint(vclock.AppendDot(dst, b.Dot), b.Count)
		dst = AppendNumber(dst, b.Sum)
	}
	dst = binary.AppendUvarint(dst, uint64(len(n.Void)))
	for _, i := range n.Void {
		dst = AppendNumber(vclock.AppendDot(dst, i.Dot), i.Amount)
		dst = wire.AppendList(dst, i.Twins, vclock.AppendDot)
	}
	return binary.AppendUvarint(dst, uint64(n.Cut))
}

func (n *Notes) sizeHint() int {
	if n == nil {
		return 0
	}
	return 12 + 20*len(n.Base) + 24*len(n.Void)
}

// readNotes decodes the output of [appendNotes]. It also validates the siblings of r, the part of the record
// that is already decoded.
func readNotes(rd *wire.Reader, r Record) *Notes {
	for i := range r.Live {
		rd.RejectIf(!hasValidPayload(&r.Live[i]))
	}
	var n Notes
	for range rd.Count(12, vclock.MaxActors) {
		b := Removed{Dot: vclock.ReadDot(rd), Count: rd.Uvarint(), Sum: ReadNumber(rd)}
		if last := len(n.Base) - 1; !r.Clock.Covers(b.Dot) || last >= 0 && n.Base[last].Dot.Actor >= b.Dot.Actor {
			rd.Fail(wire.ErrBadValue)
		}
		n.Base = append(n.Base, b)
	}
	n.Void = readVoid(rd)
	n.Cut = HLC(rd.Uvarint())
	if rd.Err() != nil || len(n.Base) == 0 && len(n.Void) == 0 && n.Cut == 0 {
		return nil
	}
	rd.RejectIf(pruneNotes(&n, r.Set) != &n)
	return &n
}

func readVoid(rd *wire.Reader) (void []Repeated) {
	for range rd.Count(12, maxVoid) {
		i := Repeated{Increment: readIncrement(rd)}
		for range rd.Count(9, maxAttempts) {
			d := vclock.ReadDot(rd)
			if last := len(i.Twins) - 1; d.Compare(i.Dot) >= 0 || last >= 0 && i.Twins[last].Compare(d) >= 0 {
				rd.Fail(wire.ErrBadValue)
			}
			i.Twins = append(i.Twins, d)
		}
		if last := len(void) - 1; last >= 0 && void[last].Dot.Compare(i.Dot) >= 0 {
			rd.Fail(wire.ErrBadValue)
		}
		void = append(void, i)
	}
	return void
}

// hasValidPayload reports whether the inline bytes of v are well-formed for its kind.
func hasValidPayload(v *Version) bool {
	s := &v.Value
	rd := wire.NewReader(s.Inline)
	switch s.Kind {
	case KindTotal:
		if t := readTotal(rd); t.from > v.Dot.Counter {
			return false
		}
	case KindReceipt:
		readIncrement(rd)
	case KindEnd:
		if setAt := HLC(rd.Uvarint()); setAt == 0 || setAt > s.Stamp || s.Expires < 0 {
			return false
		}
	default:
		return true
	}
	return !s.External && rd.Close() == nil
}

// Parcel is an encoded record in transit between nodes. It does not include large values, which are stored
// outside the record.
type Parcel struct {
	Key Key
	// Reap protects against resurrecting deleted data. Each partition numbers its rounds of tombstone garbage
	// collection, and Reap is the latest round that the sender knew before it read the record. A receiver
	// that knows a later round must reject the record.
	Reap   uint64
	Record []byte // canonical encoding; empty if the sender has no record
}

// Schema is a version number that tells which record features a disk may contain. It is stored on disk, and a
// release refuses to open a disk with a newer schema than it knows.
type Schema uint64

// The schema versions. Each includes the features of the previous one.
const (
	SchemaPlain Schema = 2
	SchemaItems Schema = 3 // adds collection items, counters and expiry of whole keys
	SchemaHomes Schema = 4 // SchemaHomes adds linearizable buckets to the disk format.
	SchemaLists Schema = 5 // adds lists and streams
	// SchemaTimes adds a sequence number ([Mine.At]) to each stored record. The change feed uses it to find
	// the records that have changed.
	SchemaTimes Schema = 6
	// SchemaLarge adds these features to the disk format:
	//
	//   - Collection items may have long names.
	//   - A write-ahead log record (see [Key.Log]) may hold more than [MaxPendingWritesOld] writes.
	//   - A write may be acknowledged while it is stored only in such a log record.
	//   - Large values may be stored in blob files.
	SchemaLarge Schema = 7

	// SchemaLatest is the newest schema that this release supports.
	SchemaLatest = SchemaLarge
)

// Schema returns the oldest disk format version that can store r as the record of key.
func (r Record) Schema(key Key) Schema {
	switch {
	case key.HasLongName() || len(r.Pending()) > MaxPendingWritesOld:
		return SchemaLarge
	case IsChunked(key.Kind):
		return SchemaLists
	case r.Home != nil:
		return SchemaHomes
	case key.Kind != 0 || !isPlain(&r):
		return SchemaItems
	}
	return SchemaPlain
}
