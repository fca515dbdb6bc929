package reap

import (
	"encoding/binary"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// MaxItems is the maximum number of keys in one round of garbage collection.
const MaxItems = 256

// MaxRounds is the maximum number of rounds whose requests share one message.
const MaxRounds = 32

// These are the versions of the message encoding. Messages use plainVersion where possible, because older
// releases can read only that version. itemsVersion adds fields for collections (such as sets) and counters.
const (
	plainVersion = 2
	itemsVersion = 3
	trimsVersion = 4 // adds Item.Trims
	// forgetsVersion adds Item.OnlyForgets. Release 0.8 refuses it.
	forgetsVersion = 5
)

const (
	maxDrop    = 1 << 16 // limit on the versions that one Item may drop, far above any real count
	minItemLen = 15      // encoded size of the smallest item
)

// Item is one record that the members are asked to garbage-collect, with the conditions that each must check
// first.
type Item struct {
	kv.Reaping

	Key    kv.Key
	Digest uint64 // the record's [kv.Digest]
	// Due is the time, in whole milliseconds, that a member's clock must have reached before the member
	// agrees to collect the record. By then the values being removed have expired, and their writes can no
	// longer be retried. Zero means no constraint.
	Due time.Time
	// OwnDigest is set when an element of a collection, such as a hash field, is removed because the whole
	// key has expired. The expiry is stored in a separate record, the key's main record, and OwnDigest is
	// that record's digest. A member that holds the element agrees only if its main record has the same
	// digest. Zero means no constraint.
	OwnDigest uint64
	// IsCounter is set if the record has been incremented. A member refuses to garbage-collect a counter
	// while the member still holds receipts, the records that deduplicate the counter's retried increments.
	IsCounter bool
	// Trims is set for a busy record, and then takes the place of Reaping and Digest.
	Trims []Trim

	// sparesItems says that Drop lists only siblings on which no collection item depends. It is not sent: see keepRecord.
	sparesItems bool
}

// keepRecord is a [kv.Reaping.Cut] that hides nothing, but keeps the record and its clock for a later round. It is for
// values that end alone (see [kv.Record.EndsAlone]), which may thus be removed while the key has items.
const keepRecord kv.HLC = 1

// isPlain reports whether the Item fits the older message encoding, which has no fields for collections or
// counters.
func (it Item) isPlain() bool {
	return it.Key.Kind == 0 && it.OwnDigest == 0 && !it.IsCounter && len(it.Totals) == 0 && it.Cut == 0
}

// removesKeyState reports whether this Item would remove a key's tombstone or expiry. Such a removal must
// wait until the elements of the key's collections are gone. Otherwise deleted or expired elements would
// become visible again.
func (it Item) removesKeyState() bool {
	if it.Cut == keepRecord {
		return false
	}
	return it.Key.Kind == 0 && len(it.Trims) == 0 && !it.OnlyForgets && (len(it.Drop) > 0 || !it.Fold && len(it.Totals) == 0)
}

// withoutTotals returns a copy of the Item with the given actors removed from Totals. A counter keeps one
// subtotal per actor (writer), and Totals lists the subtotals to combine. An active actor still adds to its
// subtotal, which must therefore stay separate. ok is false if the copy has nothing left to garbage-collect.
func (it Item) withoutTotals(active []vclock.Actor) (left Item, ok bool) {
	if len(it.Trims) > 0 {
		return it.withoutTrims(active)
	}
	if len(it.Totals) == 0 {
		return it, true
	}
	it.Totals = slices.DeleteFunc(slices.Clone(it.Totals), func(a vclock.Actor) bool { return slices.Contains(active, a) })
	if len(it.Totals) < 2 {
		it.Totals = nil
	}
	return it, len(it.Totals) > 0 || len(it.Drop) > 0 || it.Fold
}

// Request is sent by a [Reaper] to each member in both phases of a garbage collection round. In the first
// phase, the member confirms the items and stores Number as the partition's latest round. In the second, it
// removes the items that all members confirmed.
type Request struct {
	View      uint64 // digest of the ring layouts that the sender knows, and of the links that its scan assumed
	Starts    uint64 // digest of the participants' restart counts when the round began; see [roster.digestRound]
	Partition uint16
	Number    uint64 // number of this garbage collection round
	Items     []Item // the records to garbage-collect; between 1 and [MaxItems]
}

// Refusal says why a member declined to take part in a round of garbage collection. A member that refuses
// changes no records.
type Refusal uint8

// The reasons for a refusal. Zero means that the member did not refuse.
const (
	// RefusedView means that the member and the sender know different ring layouts or links.
	RefusedView Refusal = 1 + iota
	// RefusedOutOfSync means that the member may be missing data, so it cannot vouch that no old copy of a
	// record will reappear. Either the member is still catching up after its disk was lost or rolled back, or
	// it has restarted and too few nodes have registered the restart.
	RefusedOutOfSync
	// RefusedNumber means that the request arrived out of order, judging by its garbage collection round
	// number. [Member.Confirm] refuses if the member already knows of that round or a later one.
	// [Member.Apply] refuses if the member knows only of earlier rounds.
	RefusedNumber
	// RefusedStarts means that some node may have restarted during the garbage collection round: the member
	// and the sender have different restart counts for that node. The member may have stored the round's
	// number before it noticed. In a round that leaves out members, the two may also know different pledges.
	RefusedStarts
)

// String describes the refusal for log messages.
func (f Refusal) String() string {
	switch f {
	case 0:
		return "none"
	case RefusedView:
		return "the member knows different layouts or links"
	case RefusedOutOfSync:
		return "the member has not caught up"
	case RefusedNumber:
		return "the member's reap number conflicts with the round's"
	case RefusedStarts:
		return "the member knows different start counts or pledges"
	}
	return fmt.Sprintf("refusal %d", uint8(f))
}

// Reply is a member's response to a [Request].
type Reply struct {
	Refusal Refusal
	// Number is the partition's latest garbage collection round that the member knows of, after handling the
	// request.
	Number uint64
	// Done has one flag per record in the request. In reply to [Member.Confirm], true means that the member
	// agrees to remove the record. In reply to the removal request that follows, true means that the member
	// had the record and has removed it. Done is empty after a refusal.
	Done []bool
	// ActiveActors lists the actors (writer IDs) under which the member still increments a counter. The
	// sender must remove them from Item.Totals, so that their subtotals are not combined. It also lists the actors
	// in Item.Trims to which the member objects.
	ActiveActors []vclock.Actor
}

// Append appends the encoding of r.
func (r Request) Append(dst []byte) []byte {
	version := r.version()
	dst = append(dst, version)
	dst = binary.BigEndian.AppendUint64(dst, r.View)
	dst = binary.BigEndian.AppendUint64(dst, r.Starts)
	dst = binary.BigEndian.AppendUint16(dst, r.Partition)
	dst = binary.AppendUvarint(dst, r.Number)
	dst = binary.AppendUvarint(dst, uint64(len(r.Items)))
	for _, it := range r.Items {
		if dst = it.append(dst); version >= itemsVersion {
			dst = it.appendExtension(dst)
		}
		if version >= trimsVersion {
			dst = wire.AppendList(dst, it.Trims, appendTrim)
		}
		if version >= forgetsVersion {
			dst = wire.AppendBool(dst, it.OnlyForgets)
		}
	}
	return dst
}

func (r Request) version() byte {
	if slices.ContainsFunc(r.Items, func(it Item) bool { return it.OnlyForgets }) {
		return forgetsVersion
	}
	if slices.ContainsFunc(r.Items, func(it Item) bool { return len(it.Trims) > 0 }) {
		return trimsVersion
	}
	if slices.ContainsFunc(r.Items, func(it Item) bool { return !it.isPlain() }) {
		return itemsVersion
	}
	return plainVersion
}

// DecodeRequest decodes the output of [Request.Append], and rejects any other input.
func DecodeRequest(b []byte) (Request, error) {
	rd := wire.NewReader(b)
	version := readVersion(rd)
	r := Request{View: rd.Uint64(), Starts: rd.Uint64(), Partition: rd.Uint16(), Number: rd.Uvarint()}
	r.Items = wire.ReadList(rd, minItemLen, MaxItems, func() Item { return readItem(rd, version) })
	rd.RejectIf(len(r.Items) == 0 || r.Number == 0 || r.version() != version)
	return r, rd.Finish("reap request")
}

// Append appends the encoding of r.
func (r Reply) Append(dst []byte) []byte {
	dst = append(dst, r.version(), byte(r.Refusal))
	dst = binary.AppendUvarint(dst, r.Number)
	dst = wire.AppendList(dst, r.Done, wire.AppendBool)
	if len(r.ActiveActors) > 0 {
		dst = appendActors(dst, r.ActiveActors)
	}
	return dst
}

// version returns the encoding version for the reply. Only a reply with ActiveActors needs the newer version.
// Only a request in the newer version can cause such a reply, so an older release never receives one.
func (r Reply) version() byte {
	if len(r.ActiveActors) > 0 {
		return itemsVersion
	}
	return plainVersion
}

// DecodeReply decodes the output of [Reply.Append], and rejects any other input.
func DecodeReply(b []byte) (Reply, error) {
	rd := wire.NewReader(b)
	version := readVersion(rd)
	r := Reply{Refusal: Refusal(rd.Byte()), Number: rd.Uvarint()}
	r.Done = wire.ReadList(rd, 1, MaxItems, rd.Bool)
	rd.RejectIf(r.Refusal > RefusedStarts || (r.Refusal == 0) != (len(r.Done) > 0))
	if version == itemsVersion {
		r.ActiveActors = readActors(rd)
	}
	rd.RejectIf(r.version() != version)
	return r, rd.Finish("reap reply")
}

// Requests holds the requests of up to [MaxRounds] rounds in different partitions.
type Requests []Request

// Replies holds one reply for each element of a [Requests].
type Replies []Reply

// Append appends the encoding of r.
func (r Requests) Append(dst []byte) []byte { return appendBatch(dst, r, Request.Append) }

// Append appends the encoding of r.
func (r Replies) Append(dst []byte) []byte { return appendBatch(dst, r, Reply.Append) }

// DecodeRequests decodes the output of [Requests.Append].
func DecodeRequests(b []byte) (Requests, error) { return decodeBatch(b, DecodeRequest) }

// DecodeReplies decodes the output of [Replies.Append].
func DecodeReplies(b []byte) (Replies, error) { return decodeBatch(b, DecodeReply) }

func appendBatch[T any](dst []byte, batch []T, encode func(T, []byte) []byte) []byte {
	return wire.AppendList(dst, batch, func(dst []byte, m T) []byte { return wire.AppendBytes(dst, encode(m, nil)) })
}

func decodeBatch[T any](b []byte, decode func([]byte) (T, error)) ([]T, error) {
	rd := wire.NewReader(b)
	batch := wire.ReadList(rd, 1, MaxRounds, func() T {
		m, err := decode(rd.Bytes(len(b)))
		if err != nil {
			rd.Fail(err)
		}
		return m
	})
	return batch, rd.Finish("batch of reap messages")
}

func (it Item) append(dst []byte) []byte {
	dst = binary.BigEndian.AppendUint64(kv.AppendKey(dst, it.Key), it.Digest)
	dst = appendTime(appendTime(dst, it.Due), it.Forget)
	dst = wire.AppendBool(dst, it.Fold)
	return wire.AppendList(dst, it.Drop, vclock.AppendDot)
}

func readItem(rd *wire.Reader, version byte) Item {
	it := Item{Key: kv.ReadKey(rd), Digest: rd.Uint64()}
	it.Due, it.Forget, it.Fold = readTime(rd), readTime(rd), rd.Bool()
	it.Drop = wire.ReadList(rd, 9, maxDrop, func() vclock.Dot { return vclock.ReadDot(rd) })
	if version >= itemsVersion {
		it.OwnDigest, it.IsCounter, it.Cut, it.Totals = rd.Uint64(), rd.Bool(), kv.HLC(rd.Uvarint()), readActors(rd)
	}
	if version >= trimsVersion {
		it.Trims = readTrims(rd)
	}
	if version >= forgetsVersion {
		it.OnlyForgets = rd.Bool()
	}
	return it
}

// appendExtension appends the fields for collections and counters, which the older message encoding lacks.
func (it Item) appendExtension(dst []byte) []byte {
	dst = wire.AppendBool(binary.BigEndian.AppendUint64(dst, it.OwnDigest), it.IsCounter)
	return appendActors(binary.AppendUvarint(dst, uint64(it.Cut)), it.Totals)
}

func appendActors(dst []byte, actors []vclock.Actor) []byte {
	return wire.AppendUint64s(dst, actors)
}

func readActors(rd *wire.Reader) []vclock.Actor { return wire.ReadUint64s[vclock.Actor](rd, maxDrop) }

// appendTime appends t in Unix milliseconds, or 0 for the zero time.
func appendTime(dst []byte, t time.Time) []byte {
	if t.IsZero() {
		return append(dst, 0)
	}
	return binary.AppendUvarint(dst, uint64(max(1, t.UnixMilli())))
}

func readTime(rd *wire.Reader) time.Time {
	ms := rd.Uvarint()
	switch {
	case ms == 0:
		return time.Time{}
	case ms > maxMillis:
		rd.Fail(wire.ErrBadValue)
	}
	return time.UnixMilli(int64(ms))
}

// maxMillis is the largest timestamp accepted in a message. It lies after the year 10000, and keeps sums of
// times from overflowing.
const maxMillis = 1 << 48

func readVersion(rd *wire.Reader) byte {
	v := rd.Byte()
	if rd.Err() == nil && (v < plainVersion || v > forgetsVersion) {
		rd.Fail(fmt.Errorf("unknown message version %d", v))
	}
	return v
}
