package kv

import (
	"encoding/binary"
	"slices"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/vclock"
)

// The receipt of an increment is a record of its own, stored in the same step. It
// lists what the attempts under one write id were given, each in a sibling; so two
// receipts merge as any records do.

// maxReceiptBytes is the length of the longest name of a receipt.
const maxReceiptBytes = receiptHead + LongNameBytes + len(WriteID{})

// receiptHead is what comes first in the name of a receipt: the kind of the record
// that it is for, and the length of its item.
const receiptHead = 1 + 2

// Receipt returns the key of the receipt for an increment of k under a write id.
func (k Key) Receipt(id WriteID) Key { return k.Of(ItemReceipt, k.Receipts()+string(id[:])) }

// Receipts is what the names of all receipts for k begin with, and of no others.
func (k Key) Receipts() string {
	name := append(make([]byte, 0, receiptHead+len(k.Item)), byte(k.Kind))
	return string(append(binary.BigEndian.AppendUint16(name, uint16(len(k.Item))), k.Item...))
}

// Received returns the key of the record whose increment k, a receipt, is for. ok is
// false if k is no receipt.
func (k Key) Received() (of Key, id WriteID, ok bool) {
	end := len(k.Item) - len(id)
	if k.Kind != ItemReceipt || end < receiptHead {
		return Key{}, id, false
	}
	copy(id[:], k.Item[end:])
	of = k.Of(ItemKind(k.Item[0]), k.Item[receiptHead:end])
	return of, id, of.Receipts() == k.Item[:end]
}

// Receive returns r, the receipt of a write id, after an attempt that was given
// i. A replica that knows of an attempt makes no other.
func (r Record) Receive(i Increment, by Author) Record {
	b := AppendNumber(vclock.AppendDot(make([]byte, 0, 24), i.Dot), i.Amount)
	r.Mine = Mine{}
	out, _ := by.put(r, inline(KindReceipt, b))
	out.Mine = Mine{} // nothing more is written here
	return out
}

// Increments returns what the receipt r lists, sorted by dot.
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

// Honour returns r, the record that was added to, after it has heard of a receipt:
// of the attempts that r has seen, the first by its dot counts. Who merges a receipt
// honours it in the same step, also where the increments have not arrived yet.
func (r Record) Honour(receipt Record) Record {
	all := receipt.Increments()
	if len(all) < 2 {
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
	return r.note(&n)
}
