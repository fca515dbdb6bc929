package kv

import (
	"encoding/binary"
	"slices"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/vclock"
)

// A receipt makes the retries of an increment count once. It is a separate record, stored atomically with the
// increment. It has one sibling for each attempt under the write id, holding the attempt's dot and amount, so
// receipts merge like any other records.

// maxReceiptBytes is the maximum length of the item name of a receipt, the record that deduplicates the
// retries of an increment.
const maxReceiptBytes = receiptPrefixBytes + LongNameBytes + len(WriteID{})

// receiptPrefixBytes is the size of the header in the name of a receipt (the record that deduplicates an
// increment). The header holds the kind of the incremented item and the length of that item's name.
const receiptPrefixBytes = 1 + 2

// Receipt returns the key of the record that deduplicates the retries of one increment of k, identified by
// its write id.
func (k Key) Receipt(id WriteID) Key { return k.Of(ItemReceipt, k.Receipts()+string(id[:])) }

// Receipts returns the name prefix of all receipts for k, the records that deduplicate its retried
// increments. No other receipt has this prefix.
func (k Key) Receipts() string {
	name := append(make([]byte, 0, receiptPrefixBytes+len(k.Item)), byte(k.Kind))
	return string(append(binary.BigEndian.AppendUint16(name, uint16(len(k.Item))), k.Item...))
}

// Received is the inverse of [Key.Receipt]. It returns the key that was incremented and the write id. The
// result ok is false if k is not the key of a receipt.
func (k Key) Received() (of Key, id WriteID, ok bool) {
	end := len(k.Item) - len(id)
	if k.Kind != ItemReceipt || end < receiptPrefixBytes {
		return Key{}, id, false
	}
	copy(id[:], k.Item[end:])
	of = k.Of(ItemKind(k.Item[0]), k.Item[receiptPrefixBytes:end])
	return of, id, of.Receipts() == k.Item[:end]
}

// Receive adds the attempt i to r, which is a receipt: a record that lists all attempts at one increment, so
// that only one of them counts. A replica that already knows of an attempt with the same write id must not
// make another.
func (r Record) Receive(i Increment, by Author) Record {
	b := AppendNumber(vclock.AppendDot(make([]byte, 0, 24), i.Dot), i.Amount)
	r.Mine = Mine{}
	out, _ := by.putSibling(r, inlineSibling(KindReceipt, b))
	out.Mine = Mine{} // a replica writes each receipt only once, so it need not remember the actor that it used
	return out
}

// Increments returns the attempts at one increment that are listed in r, sorted by dot. r must be a receipt:
// see [Record.Receive].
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

// Honour deduplicates a retried increment of r, given the receipt that lists its attempts. Among the listed
// attempts that r has seen, only the one with the smallest dot counts. A replica that merges a receipt must
// call Honour in the same atomic step, even if the increments have not arrived yet.
//
// Honour does not change a record that a home (the replica that orders writes in a linearizable bucket) has
// written. Clients may have been given its value, and a lower one would give the same number out twice.
func (r Record) Honour(receipt Record) Record {
	all := receipt.Increments()
	if len(all) < 2 || r.Home != nil {
		return r
	}
	var n Notes
	twins := make([]vclock.Dot, 0, len(all))
	for _, i := range all {
		if len(twins) > 0 {
			n.Void = append(n.Void, Repeated{Increment: i, Twins: slices.Clip(twins)})
		}
		twins = append(twins, i.Dot)
	}
	return r.addNotes(&n)
}
