package kv

import (
	"encoding/binary"
	"slices"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/vclock"
)

// A client may retry an increment, and the increment must still count only once. A receipt ensures that. It
// is a separate record for the increment's write id, stored atomically with the increment. Each attempt adds
// one sibling to the receipt, with the attempt's dot and amount. Receipts merge like any other records, so a
// receipt with two siblings reveals a duplicate.

// maxReceiptBytes is the maximum length of the item name of a receipt, the record that deduplicates the
// retries of an increment.
const maxReceiptBytes = receiptPrefixBytes + LongNameBytes + len(WriteID{})

// receiptPrefixBytes is the size of the header in the name of a receipt, the record that deduplicates the
// retries of an increment. The header holds the counter's Key.Kind (one byte) and the length of its Key.Item
// (two bytes).
const receiptPrefixBytes = 1 + 2

// Receipt returns the key of the record that deduplicates the retries of one increment of k, identified by
// its write id.
func (k Key) Receipt(id WriteID) Key { return k.Of(ItemReceipt, k.Receipts()+string(id[:])) }

// Receipts returns the prefix under which the receipts of the counter k are named. A receipt is a record that
// keeps a retried increment from counting twice. No other counter's receipts have this prefix.
func (k Key) Receipts() string {
	name := append(make([]byte, 0, receiptPrefixBytes+len(k.Item)), byte(k.Kind))
	return string(append(binary.BigEndian.AppendUint16(name, uint16(len(k.Item))), k.Item...))
}

// Received is the inverse of [Key.Receipt]. Given the key of a record that deduplicates an increment, it
// returns the counter's key and the increment's write id. ok is false if k is any other key.
func (k Key) Received() (of Key, id WriteID, ok bool) {
	end := len(k.Item) - len(id)
	if k.Kind != ItemReceipt || end < receiptPrefixBytes {
		return Key{}, id, false
	}
	copy(id[:], k.Item[end:])
	of = k.Of(ItemKind(k.Item[0]), k.Item[receiptPrefixBytes:end])
	return of, id, of.Receipts() == k.Item[:end]
}

// Receive notes in r that the increment i was applied. r is a receipt: a record that collects an increment
// and its retries, so that duplicates can be detected (see [Key.Receipt]). If a replica already holds a
// receipt for a write id, it must not apply that increment again.
func (r Record) Receive(i Increment, by Author) Record {
	b := AppendNumber(vclock.AppendDot(make([]byte, 0, 24), i.Dot), i.Amount)
	r.Mine = Mine{}
	out, _ := by.putSibling(r, inlineSibling(KindReceipt, b))
	// A replica writes to this deduplication record only once, so it need not remember which actor id it
	// used.
	out.Mine = Mine{}
	return out
}

// Increments returns all known attempts at one increment, sorted by dot. r must be the increment's receipt,
// the record in which [Record.Receive] notes each attempt. More than one result means that a retry has
// applied the increment again.
func (r Record) Increments() []Increment {
	var all []Increment
	for i := range r.Live {
		if s := &r.Live[i].Value; s.Kind == KindReceipt {
			all = append(all, readIncrement(wire.NewReader(s.Inline)))
		}
	}
	slices.SortFunc(all, Increment.compare)
	return all
}

func readIncrement(rd *wire.Reader) Increment {
	return Increment{Dot: vclock.ReadDot(rd), Amount: ReadNumber(rd)}
}

// Honour makes a retried increment count only once in the counter r. The argument receipt is a record that
// lists all attempts at that increment (see [Record.Receive]). If r has seen several attempts, only the one
// with the smallest dot keeps counting. If a write has removed one attempt, none counts, because the increment
// would otherwise take effect a second time, after that write. A replica must merge a receipt and call Honour
// atomically, even if the attempts have not arrived yet.
//
// Honour does nothing to a counter that was written in a linearizable bucket. Canceling a duplicate there
// could lower a value that clients have already seen, and a later increment would return the same number
// again.
func (r Record) Honour(receipt Record) Record {
	all := receipt.Increments()
	if len(all) < 2 || r.Home != nil {
		return r
	}
	timely := receipt.Before(Instant(receipt.Clock.MarkerTime(expiredAttempts).UnixMilli())).Increments()
	isRemoved := slices.ContainsFunc(timely, func(i Increment) bool { return r.Clock.Covers(i.Dot) && !r.countsIncrement(i.Dot) })
	var n Notes
	twins := make([]vclock.Dot, 0, len(all))
	for _, i := range all {
		if isRemoved || !slices.Contains(timely, i) {
			n.Void = append(n.Void, Repeated{Increment: i})
			continue
		}
		if len(twins) > 0 {
			n.Void = append(n.Void, Repeated{Increment: i, Twins: slices.Clip(twins)})
		}
		twins = append(twins, i.Dot)
	}
	return r.withTwins(all).addNotes(&n)
}

// WithExpiredAttempts notes in the receipt r that a retry has found its counter expired at the given time. [Record.Honour] then
// cancels the earlier attempts. Otherwise one of them could take the retry's place, and the increment would be lost.
func (r Record) WithExpiredAttempts(expiry HLC) Record {
	if expiry != 0 {
		r.Clock = r.Clock.WithMarker(expiredAttempts, expiry.Time())
	}
	return r
}
