package storage

import (
	"bytes"
	"encoding/binary"
	"errors"
	"strings"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage/keys"
)

// HasItems reports whether any slot holds, as the step has made it so far, an item of
// a kind under key whose name begins with prefix. One that cannot be read counts too.
func (tx *Tx) HasItems(partition uint16, key kv.Key, kind kv.ItemKind, prefix string) (bool, error) {
	for i := range tx.slots {
		x := &tx.slots[i]
		k := x.slot.Key
		if x.slot.Partition == partition && k.Own() == key.Own() && k.Kind == kind && strings.HasPrefix(k.Item, prefix) &&
			!x.currentRecord().Absent() {
			return true, nil
		}
	}
	if !tx.round.s.Takes(kv.SchemaItems) {
		return false, nil // no item was ever stored
	}
	for _, target := range append([]kv.NodeID{0, kv.Quarantine}, tx.HintTargets()...) {
		mayHave, err := tx.mayHaveHints(target, partition)
		if err != nil {
			return false, err
		}
		if !mayHave {
			continue
		}
		first := keys.SlotAddress(kv.Slot{Target: target, Partition: partition, Key: key.Of(kind, prefix)}).Bytes()
		if found, err := tx.hasRecord(first); found || err != nil {
			return found, err
		}
	}
	return false, nil
}

// mayHaveHints reports whether there may be hints for a node in a partition: mostly there are
// none, and one look saves many. Who keeps its own records is not asked.
func (tx *Tx) mayHaveHints(target kv.NodeID, partition uint16) (bool, error) {
	if target == 0 {
		return true, nil
	}
	hints := kv.Slot{Target: target, Partition: partition}
	if found, known := tx.hasHints[hints]; known {
		return found, nil
	}
	prefix, _ := keys.TargetRange(keys.SpaceHint, target)
	found, err := tx.hasRecord(binary.BigEndian.AppendUint16(prefix, partition))
	if err == nil {
		if tx.hasHints == nil {
			tx.hasHints = make(map[kv.Slot]bool)
		}
		tx.hasHints[hints] = found
	}
	return found, err
}

var errFound = errors.New("found")

// hasRecord reports whether a record is stored under a key that begins with prefix,
// and the step has not removed it.
func (tx *Tx) hasRecord(prefix []byte) (bool, error) {
	for _, written := range tx.round.written.list {
		if bytes.HasPrefix(written.key, prefix) && tx.recordExists(written.key, false) {
			return true, nil
		}
	}
	from, to := keys.PrefixRange(prefix)
	err := tx.round.s.engine.Scan(from, to, func(key, _ []byte) error {
		if tx.recordExists(key, true) {
			return errFound
		}
		return nil
	})
	if errors.Is(err, errFound) {
		return true, nil
	}
	return false, err
}

// recordExists reports whether a record is there after what the step and its round made of
// it; otherwise tells of one that neither has touched.
func (tx *Tx) recordExists(key []byte, ifUntouched bool) bool {
	if i := tx.findKey(key); i >= 0 && tx.slots[i].isKnown() {
		return !tx.slots[i].currentRecord().Absent()
	}
	if written, ok := tx.round.written.get(key); ok {
		return !written.record.Absent()
	}
	return ifUntouched
}
