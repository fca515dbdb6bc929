package reap

import (
	"slices"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// examiner decides, within one store transaction, whether this member can confirm the items of a garbage
// collection round.
type examiner struct {
	Tx

	partition    uint16
	activeActors []vclock.Actor // actors of the items' counter totals that this node still uses

	own ownRecord // cached result for the last key, because the items of a key are adjacent

	// The following fields cache the log record that was read last.
	logKey kv.Key
	log    kv.Record
	logErr error
}

// ownRecord is the result of comparing a key's own record (as opposed to its collection items) with a wanted
// digest.
type ownRecord struct {
	key     kv.Key
	want    uint64
	present bool // the node holds the wanted record
	ok      bool // the node holds no other version of the record
}

// canConfirm reports whether this node stores either exactly the item's record or nothing for its key, and
// the item's other conditions hold. A quarantined record prevents confirmation, because its history is
// unknown.
func (e *examiner) canConfirm(it Item) bool {
	held, ok := e.getIfMatches(it.Key, it.Digest)
	if !ok || e.hasPending(it.Key) || it.OwnDigest != 0 && !e.ownRecordMatches(it, !held.Absent()) {
		return false
	}
	if it.removesKeyState() && e.hasItems(it.Key) || it.IsCounter && e.hasItemsOfKind(it.Key, kv.ItemReceipt, it.Key.Receipts()) {
		return false
	}
	if of, _, ok := it.Key.Received(); ok && !e.isReceiptApplied(of, held) {
		return false
	}
	return e.checkTotals(it, held)
}

// hasPending reports whether the key's log record, which its home (the replica that orders its writes)
// maintains, lists a pending write of the key. Such a write may be a committed PERSIST, and a log record with
// pending writes must not change.
func (e *examiner) hasPending(key kv.Key) bool {
	if log := key.Log(); e.logKey != log {
		e.logKey = log
		e.log, e.logErr = e.Get(kv.Slot{Partition: e.partition, Key: log})
	}
	return e.logErr != nil || e.log.HasPendingFor(key) || key == e.logKey && len(e.log.Pending()) > 0
}

// getIfMatches returns the record stored for a key. ok is false if any copy on this node is unreadable, is
// quarantined or has a digest other than want.
func (e *examiner) getIfMatches(key kv.Key, want uint64) (held kv.Record, ok bool) {
	for _, slot := range slotsOf(e.Tx, e.partition, key) {
		r, err := e.Get(slot)
		if err != nil || !r.Absent() && (slot.Target == kv.Quarantine || digestOf(key, r) != want) {
			return kv.Record{}, false
		}
		if held.Absent() {
			held = r // the regular slot comes first, so it takes precedence over fallback copies
		}
	}
	return held, true
}

// ownRecordMatches reports whether this node has the same version of the key's own record from which the
// reaper concluded that the item has expired. A node that holds the item without that record could still
// update the item, so it must not confirm.
func (e *examiner) ownRecordMatches(it Item, holdsItem bool) bool {
	if key := it.Key.Own(); e.own.key != key || e.own.want != it.OwnDigest {
		held, ok := e.getIfMatches(key, it.OwnDigest)
		e.own = ownRecord{key: key, want: it.OwnDigest, present: !held.Absent() || it.OwnDigest == digestOf(key, kv.Record{}), ok: ok}
	}
	return e.own.ok && (e.own.present || !holdsItem)
}

func (e *examiner) hasItems(key kv.Key) bool {
	for kind := kv.ItemSet; kind <= kv.ItemReceipt; kind++ {
		if e.hasItemsOfKind(key, kind, "") {
			return true
		}
	}
	return false
}

func (e *examiner) hasItemsOfKind(key kv.Key, kind kv.ItemKind, prefix string) bool {
	found, err := e.HasItems(e.partition, key.Own(), kind, prefix)
	return found || err != nil
}

// isReceiptApplied reports whether every local copy of the counter with the key of already reflects a receipt
// (the record of an increment's attempts). If the node has the counter but not the receipt, it cannot tell,
// and the result is false.
func (e *examiner) isReceiptApplied(of kv.Key, receipt kv.Record) bool {
	if !receipt.Absent() && len(receipt.Increments()) < 2 {
		return true
	}
	for _, slot := range slotsOf(e.Tx, e.partition, of) {
		r, err := e.Get(slot)
		if err != nil || !r.Absent() && (receipt.Absent() || slot.Target == kv.Quarantine || !r.Covers(r.Honour(receipt))) {
			return false
		}
	}
	return true
}

// checkTotals records whether this node still increments one of the item's counter totals, and reports
// whether the item has any work left without that total.
func (e *examiner) checkTotals(it Item, held kv.Record) bool {
	if held.Mine.Session == e.Session() && slices.Contains(it.Totals, held.Mine.Actor) {
		e.activeActors = append(e.activeActors, held.Mine.Actor)
	}
	_, ok := it.withoutTotals(e.activeActors)
	return ok
}

// slotsOf returns every slot in which the node may store the key: regular, quarantine, and one fallback slot
// per hint target.
func slotsOf(tx Tx, partition uint16, key kv.Key) []kv.Slot {
	targets := tx.HintTargets()
	list := make([]kv.Slot, 0, 2+len(targets))
	list = append(list, kv.Slot{Partition: partition, Key: key}, kv.Slot{Target: kv.Quarantine, Partition: partition, Key: key})
	for _, id := range targets {
		list = append(list, kv.Slot{Target: id, Partition: partition, Key: key})
	}
	return list
}

func digestOf(key kv.Key, r kv.Record) uint64 { return kv.Digest(key, kv.AppendRecord(nil, r)) }
