package reap

import (
	"encoding/binary"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// MaxItems is the largest number of keys in one round.
const MaxItems = 256

// The versions of messages. The first is for plain records, and all that releases
// know which have no items; the second is used only where something needs it.
const (
	plainVersion = 2
	itemsVersion = 3
)

const (
	maxDrop   = 1 << 16 // dots of one item, far above what is written
	leastItem = 15      // bytes of the smallest item
)

// Item is one record that a round would reap.
type Item struct {
	kv.Reaping

	Key    kv.Key
	Digest uint64 // of the record, by [kv.Digest]
	// Due is the time, in whole milliseconds, that every member's own clock must
	// have reached: by then all that is dropped has expired, and every write id
	// that is forgotten is refused. Zero: any time will do.
	Due time.Time
	// Own is the digest of the key's own record, if that says that the life of an item
	// is over: a member must hold exactly that too. Zero: it does not matter.
	Own uint64
	// Counted is set if increments were made to the record: a member must hold no
	// receipt for it.
	Counted bool
}

// plain reports whether members that know no items understand it.
func (it Item) plain() bool {
	return it.Key.Kind == 0 && it.Own == 0 && !it.Counted && len(it.Totals) == 0 && it.Cut == 0
}

// endsKey reports whether the reaping takes out of a key's own record what may say
// that items of the key are over. Then a member must hold no item of it.
func (it Item) endsKey() bool {
	return it.Key.Kind == 0 && (len(it.Drop) > 0 || !it.Fold && len(it.Totals) == 0)
}

// without returns the item less the totals of actors that a member continues. ok is
// false if nothing is left to do.
func (it Item) without(continued []vclock.Actor) (left Item, ok bool) {
	if len(it.Totals) == 0 {
		return it, true
	}
	it.Totals = slices.DeleteFunc(slices.Clone(it.Totals), func(a vclock.Actor) bool { return slices.Contains(continued, a) })
	if len(it.Totals) < 2 {
		it.Totals = nil
	}
	return it, len(it.Totals) > 0 || len(it.Drop) > 0 || it.Fold
}

// Request is what a reaper asks of a member of partition: first, to confirm
// every item that the member holds in exactly this form, or not at all, and to
// raise its reap number to Number; then, to reap the items that all confirmed.
type Request struct {
	View      uint64 // the digest of the reaper's view
	Starts    uint64 // of the members, as the reaper knew them when the round began: see [Node]
	Partition uint16
	Number    uint64 // of the round
	Items     []Item // 1 to [MaxItems]
}

// Refusal says why a member takes no part in a round. It has then done nothing.
type Refusal uint8

// The refusals. Zero is none.
const (
	// RefusedView: the member knows another set of layouts.
	RefusedView Refusal = 1 + iota
	// RefusedStanding: the member is not registered, or has not caught up since
	// its disk was lost or set back. What it held may be back.
	RefusedStanding
	// RefusedNumber: to confirm, the member's number would have to be lower; to
	// reap, the member would have to have confirmed.
	RefusedNumber
	// RefusedStarts: to confirm, the member would have to know of the same starts of
	// all members. It may have raised its number all the same.
	RefusedStarts
)

// String says why, for logs.
func (f Refusal) String() string {
	switch f {
	case 0:
		return "none"
	case RefusedView:
		return "it knows other layouts"
	case RefusedStanding:
		return "it has not caught up"
	case RefusedNumber:
		return "its reap number does not fit"
	case RefusedStarts:
		return "it knows of other starts of members"
	}
	return fmt.Sprintf("refusal %d", uint8(f))
}

// Reply is a member's answer to a [Request].
type Reply struct {
	Refusal Refusal
	// Number is the member's reap number of the partition, after the request.
	Number uint64
	// Done has a bit for each item of the request, in order: it was confirmed, or
	// it was there and has been reaped. It is empty with a refusal.
	Done []bool
	// Continued are the actors of totals in the request that the member continues.
	Continued []vclock.Actor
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
		if dst = it.append(dst); version == itemsVersion {
			dst = it.appendMore(dst)
		}
	}
	return dst
}

func (r Request) version() byte {
	if slices.ContainsFunc(r.Items, func(it Item) bool { return !it.plain() }) {
		return itemsVersion
	}
	return plainVersion
}

// DecodeRequest reads what [Request.Append] writes and refuses anything else.
func DecodeRequest(b []byte) (Request, error) {
	rd := wire.NewReader(b)
	version := readVersion(rd)
	r := Request{View: rd.Uint64(), Starts: rd.Uint64(), Partition: rd.Uint16(), Number: rd.Uvarint()}
	n := rd.Count(leastItem, MaxItems)
	r.Items = make([]Item, 0, n)
	for i := 0; i < n && rd.Err() == nil; i++ {
		r.Items = append(r.Items, readItem(rd, version))
	}
	if n == 0 || r.Number == 0 || r.version() != version {
		rd.Fail(wire.ErrBadValue)
	}
	return r, closeMessage(rd, "reap request")
}

// Append appends the encoding of r.
func (r Reply) Append(dst []byte) []byte {
	dst = append(dst, r.version(), byte(r.Refusal))
	dst = binary.AppendUvarint(dst, r.Number)
	dst = binary.AppendUvarint(dst, uint64(len(r.Done)))
	for _, done := range r.Done {
		dst = wire.AppendBool(dst, done)
	}
	if len(r.Continued) > 0 {
		dst = appendActors(dst, r.Continued)
	}
	return dst
}

// version returns the version in which the reply is encoded. Continued is set only if the
// request asked about totals, and a node that asks about totals reads itemsVersion.
func (r Reply) version() byte {
	if len(r.Continued) > 0 {
		return itemsVersion
	}
	return plainVersion
}

// DecodeReply reads what [Reply.Append] writes and refuses anything else.
func DecodeReply(b []byte) (Reply, error) {
	rd := wire.NewReader(b)
	version := readVersion(rd)
	r := Reply{Refusal: Refusal(rd.Byte()), Number: rd.Uvarint()}
	n := rd.Count(1, MaxItems)
	if r.Refusal > RefusedStarts || (r.Refusal == 0) != (n > 0) {
		rd.Fail(wire.ErrBadValue)
	}
	for range n {
		r.Done = append(r.Done, rd.Bool())
	}
	if version == itemsVersion {
		r.Continued = readActors(rd)
	}
	if r.version() != version {
		rd.Fail(wire.ErrBadValue)
	}
	return r, closeMessage(rd, "reap reply")
}

func (it Item) append(dst []byte) []byte {
	dst = binary.BigEndian.AppendUint64(kv.AppendKey(dst, it.Key), it.Digest)
	dst = appendTime(appendTime(dst, it.Due), it.Forget)
	dst = wire.AppendBool(dst, it.Fold)
	dst = binary.AppendUvarint(dst, uint64(len(it.Drop)))
	for _, d := range it.Drop {
		dst = vclock.AppendDot(dst, d)
	}
	return dst
}

func readItem(rd *wire.Reader, version byte) Item {
	it := Item{Key: kv.ReadKey(rd), Digest: rd.Uint64()}
	it.Due, it.Forget, it.Fold = readTime(rd), readTime(rd), rd.Bool()
	for range rd.Count(9, maxDrop) {
		it.Drop = append(it.Drop, vclock.ReadDot(rd))
	}
	if version == itemsVersion {
		it.Own, it.Counted, it.Cut, it.Totals = rd.Uint64(), rd.Bool(), kv.HLC(rd.Uvarint()), readActors(rd)
	}
	return it
}

// appendMore appends what only [itemsVersion] has.
func (it Item) appendMore(dst []byte) []byte {
	dst = wire.AppendBool(binary.BigEndian.AppendUint64(dst, it.Own), it.Counted)
	return appendActors(binary.AppendUvarint(dst, uint64(it.Cut)), it.Totals)
}

func appendActors(dst []byte, actors []vclock.Actor) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(actors)))
	for _, a := range actors {
		dst = binary.BigEndian.AppendUint64(dst, uint64(a))
	}
	return dst
}

func readActors(rd *wire.Reader) (actors []vclock.Actor) {
	for range rd.Count(8, maxDrop) {
		actors = append(actors, vclock.Actor(rd.Uint64()))
	}
	return actors
}

// appendTime appends Unix milliseconds; 0 stands for the zero time.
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

// maxMillis is beyond the year 10000, so that sums of times cannot overflow.
const maxMillis = 1 << 48

func readVersion(rd *wire.Reader) byte {
	v := rd.Byte()
	if rd.Err() == nil && v != plainVersion && v != itemsVersion {
		rd.Fail(fmt.Errorf("message version %d is not known", v))
	}
	return v
}

func closeMessage(rd *wire.Reader, what string) error {
	if err := rd.Close(); err != nil {
		return fmt.Errorf("decode %s: %w", what, err)
	}
	return nil
}
