package backup

import (
	"encoding/binary"
	"math"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
)

// Outline holds the facts about a record that decide whether a client sees its key. An index stores one for each record,
// so that an incremental backup can count its keys without reading the packs that it reuses. An Outline is immutable.
type Outline struct {
	facts   facts
	pending []pendingOutline
}

// never is the expiry time of data that does not expire.
const never = math.MaxInt64

// facts is the part of an [Outline] that describes the record itself. Times are in Unix milliseconds.
type facts struct {
	// For a key's own record: when its last value expires under each conflict policy, or 0 if it has none.
	siblingsUntil, lwwUntil int64
	// For a key's own record: the times at which its older items expire, or 0. See [kv.Record.Over].
	explicitEnd, end int64
	// For a key's own record, stamp is the stored cutoff. For an item, it is the first cutoff that hides the item, or 0
	// if the item has no data.
	stamp kv.HLC
	// epoch and step are the record's version in a linearizable bucket.
	epoch, step uint64
	// n is the record's NMax, by which a standby skips the records of other nodes.
	n uint8
}

// pendingOutline describes a write that a log record lists. It has hashes in place of names, because long names that
// compress well would make the index exceed its size limit.
type pendingOutline struct {
	record, key keyID
	facts       facts
}

type keyID uint64

func identifyKey(key kv.Key) keyID { return keyID(kv.Digest(key, nil)) }

// NewOutline returns the outline of a record.
func NewOutline(key kv.Key, r kv.Record) *Outline {
	o := &Outline{facts: collectFacts(key, r)}
	for _, write := range r.Pending() {
		if pending, err := kv.DecodeRecord(write.Record); err == nil { // a restore reports a damaged write
			target := write.Of(key)
			o.pending = append(o.pending, pendingOutline{identifyKey(target), identifyKey(target.Own()), collectFacts(target, pending)})
		}
	}
	return o
}

func collectFacts(key kv.Key, r kv.Record) (f facts) {
	f.n = r.NMax
	if r.Home != nil {
		f.epoch, f.step = r.Home.Number, r.Home.Step
	}
	switch {
	case key.Kind == 0:
		f.siblingsUntil, f.lwwUntil = findValueEnd(&r, false), findValueEnd(&r, true)
		f.explicitEnd, f.end, f.stamp = r.ExplicitEnd(), r.End(), r.Over(0)
		// The format has room for only two of ExplicitEnd, End and SecondEnd. The first can go: if it differs from End, a value
		// that was written after it keeps the key visible.
		if second := r.SecondEnd(); second != 0 {
			f.explicitEnd, f.end = min(f.end, second), max(f.end, second)
		}
	case kv.HasNamedItems(key.Kind) || kv.IsChunked(key.Kind):
		for i := range r.Live {
			if stamp := r.Live[i].Value.Stamp; r.Shows(stamp) {
				f.stamp = max(f.stamp, stamp+1)
			}
		}
	}
	return f
}

// findValueEnd returns the first time at which a client sees no value in r. Only the expiry of a sibling can change that.
func findValueEnd(r *kv.Record, lww bool) int64 {
	hasValue := func(at int64) bool { return r.View(lww, kv.Instant(at).Time()).Count() > 0 }
	if !hasValue(0) {
		return 0
	}
	end := int64(never)
	for i := range r.Live {
		if at := r.Live[i].Value.Expires; at != 0 && at < end && !hasValue(at) {
			end = at
		}
	}
	return end
}

// IsEmpty reports whether the record is known to hold no data, as with a tombstone.
func (e Entry) IsEmpty() bool {
	if e.Outline == nil {
		return false
	}
	if e.Key.Kind != 0 {
		return e.Outline.facts.stamp == 0
	}
	return e.Outline.facts.siblingsUntil == 0 && e.Outline.facts.lwwUntil == 0
}

// Replication returns the record's number of replicas, or 0 if that is unknown, and the epoch of its home, or 0 if it has none.
func (e Entry) Replication() (n int, epoch uint64) {
	if e.Outline == nil {
		return 0, 0
	}
	return int(e.Outline.facts.n), e.Outline.facts.epoch
}

// The outlines of an index are encoded in the order of its entries. Each begins with a number: 0 if the outline is unknown,
// and otherwise 1 plus the count of its pending writes. Neighbors are mostly alike, so facts are stored as differences from
// the previous ones, after a bitmap of the columns that differ.

const outlineVersion = 1

// columns holds [facts] as numbers. The expiry times are usually equal, so two of them are relative to the first.
type columns [8]int64

// appendFacts encodes f relative to c, and then sets c to f.
func (c *columns) appendFacts(dst []byte, f facts) []byte {
	until := f.siblingsUntil
	next := columns{until, f.lwwUntil - until, f.end - until, f.explicitEnd, int64(f.stamp), int64(f.epoch), int64(f.step), int64(f.n)}
	bitmap := len(dst)
	dst = append(dst, 0)
	for i := range next {
		if next[i] != c[i] {
			dst[bitmap] |= 1 << i
			dst = binary.AppendVarint(dst, next[i]-c[i])
		}
	}
	*c = next
	return dst
}

func (c *columns) readFacts(rd *wire.Reader) facts {
	bitmap := rd.Byte()
	for i := range c {
		if bitmap&(1<<i) != 0 {
			c[i] += rd.Varint()
		}
	}
	return facts{
		siblingsUntil: c[0], lwwUntil: c[0] + c[1], end: c[0] + c[2], explicitEnd: c[3],
		stamp: kv.HLC(c[4]), epoch: uint64(c[5]), step: uint64(c[6]), n: uint8(c[7]),
	}
}

// outlineCodec encodes or decodes one sequence of outlines.
type outlineCodec struct {
	last   columns
	shared *Outline // the last decoded outline, which equal successors share
}

func (c *outlineCodec) appendOutline(dst []byte, o *Outline) []byte {
	if o == nil {
		return append(dst, 0)
	}
	dst = c.last.appendFacts(binary.AppendUvarint(dst, uint64(1+len(o.pending))), o.facts)
	for _, p := range o.pending {
		dst = binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(dst, uint64(p.record)), uint64(p.key))
		dst = c.last.appendFacts(dst, p.facts)
	}
	return dst
}

func (c *outlineCodec) readOutline(rd *wire.Reader) *Outline {
	count := rd.Uvarint()
	if count == 0 {
		return nil
	}
	if f := c.last.readFacts(rd); c.shared == nil || f != c.shared.facts || count > 1 || len(c.shared.pending) > 0 {
		c.shared = &Outline{facts: f}
	}
	for ; count > 1 && rd.Err() == nil; count-- {
		c.shared.pending = append(c.shared.pending, pendingOutline{keyID(rd.Uint64()), keyID(rd.Uint64()), c.last.readFacts(rd)})
	}
	return c.shared
}
