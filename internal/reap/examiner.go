package reap

import (
	"slices"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// examiner says within one step whether a member agrees that items are reaped.
type examiner struct {
	Tx

	partition uint16
	continued []vclock.Actor // of totals in the items

	own ownRecord // the last that was looked at: items of one key come in a row

	// The last log record that was read:
	logKey kv.Key
	log    kv.Record
	logErr error
}

// ownRecord is what is stored of a key's own record.
type ownRecord struct {
	key   kv.Key
	want  uint64
	holds bool // that record
	ok    bool // and nothing else
}

// agrees reports whether nothing is stored of the item's key but, perhaps, the item's
// record, and all else is as the item says. What is in quarantine has a past that
// nobody knows.
func (e *examiner) agrees(it Item) bool {
	held, ok := e.exactly(it.Key, it.Digest)
	if !ok || e.hasPending(it.Key) || it.Own != 0 && !e.agreesOnOwn(it, !held.Absent()) {
		return false
	}
	if it.endsKey() && e.hasItems(it.Key) || it.Counted && e.has(it.Key, kv.ItemReceipt, it.Key.Receipts()) {
		return false
	}
	if of, _, ok := it.Key.Received(); ok && !e.honoured(of, held) {
		return false
	}
	return e.agreesOnTotals(it, held)
}

// hasPending reports whether the log record of a key lists a write that concerns the key. Such a write may be a committed
// PERSIST, and a log record with pending writes must stay as it is.
func (e *examiner) hasPending(key kv.Key) bool {
	if log := key.Log(); e.logKey != log {
		e.logKey = log
		e.log, e.logErr = e.Get(kv.Slot{Partition: e.partition, Key: log})
	}
	return e.logErr != nil || e.log.HasPendingFor(key) || key == e.logKey && len(e.log.Pending()) > 0
}

// exactly returns what is stored under a key. ok is false if any of it is not the
// record with that digest.
func (e *examiner) exactly(key kv.Key, want uint64) (held kv.Record, ok bool) {
	for _, slot := range slots(e.Tx, e.partition, key) {
		r, err := e.Get(slot)
		if err != nil || !r.Absent() && (slot.Target == kv.Quarantine || digest(key, r) != want) {
			return kv.Record{}, false
		}
		if held.Absent() {
			held = r // the node's own comes first
		}
	}
	return held, true
}

// agreesOnOwn reports whether the key's own record is as it was when it said that the
// item is over. Who holds the item and no such record could still add to it.
func (e *examiner) agreesOnOwn(it Item, holdsItem bool) bool {
	if key := it.Key.Own(); e.own.key != key || e.own.want != it.Own {
		held, ok := e.exactly(key, it.Own)
		e.own = ownRecord{key: key, want: it.Own, holds: !held.Absent() || it.Own == digest(key, kv.Record{}), ok: ok}
	}
	return e.own.ok && (e.own.holds || !holdsItem)
}

func (e *examiner) hasItems(key kv.Key) bool {
	for kind := kv.ItemSet; kind <= kv.ItemReceipt; kind++ {
		if e.has(key, kind, "") {
			return true
		}
	}
	return false
}

func (e *examiner) has(key kv.Key, kind kv.ItemKind, prefix string) bool {
	found, err := e.HasItems(e.partition, key.Own(), kind, prefix)
	return found || err != nil
}

// honoured reports whether all that is stored of a record knows what a receipt for it
// says. Who has not heard of the receipt cannot know whether there is anything to know.
func (e *examiner) honoured(of kv.Key, receipt kv.Record) bool {
	if !receipt.Absent() && len(receipt.Increments()) < 2 {
		return true
	}
	for _, slot := range slots(e.Tx, e.partition, of) {
		r, err := e.Get(slot)
		if err != nil || !r.Absent() && (receipt.Absent() || slot.Target == kv.Quarantine || !r.Covers(r.Honour(receipt))) {
			return false
		}
	}
	return true
}

// agreesOnTotals notes which totals of the item this node continues, and reports
// whether anything is left to do.
func (e *examiner) agreesOnTotals(it Item, held kv.Record) bool {
	if held.Mine.Session == e.Session() && slices.Contains(it.Totals, held.Mine.Actor) {
		e.continued = append(e.continued, held.Mine.Actor)
	}
	_, ok := it.without(e.continued)
	return ok
}

// slots are all places where the node may keep something of the key.
func slots(tx Tx, partition uint16, key kv.Key) []kv.Slot {
	targets := tx.HintTargets()
	list := make([]kv.Slot, 0, 2+len(targets))
	list = append(list, kv.Slot{Partition: partition, Key: key}, kv.Slot{Target: kv.Quarantine, Partition: partition, Key: key})
	for _, id := range targets {
		list = append(list, kv.Slot{Target: id, Partition: partition, Key: key})
	}
	return list
}

func digest(key kv.Key, r kv.Record) uint64 { return kv.Digest(key, kv.AppendRecord(nil, r)) }
