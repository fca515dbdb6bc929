package storage

import (
	"encoding/binary"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage/keys"
)

// ScanSlots calls fn with every slot that holds a record or a hint, damaged or
// not, those in quarantine left out, as they were at one moment. An error of fn
// ends the scan and is returned as it is.
func (s *Store) ScanSlots(fn func(kv.Slot) error) error {
	for _, sp := range []keys.Space{keys.SpaceRecord, keys.SpaceHint} {
		from, to := sp.Range()
		err := s.engine.Scan(from, to, func(key, _ []byte) error {
			at, err := keys.ParseAddress(key)
			if err != nil {
				return s.wrapReadError(at, err)
			}
			if at.Slot.Target == kv.Quarantine {
				return nil
			}
			return fn(at.Slot)
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// ScanQuarantine calls fn with every record in quarantine of a partition, with
// the same promises as [Store.ScanPartition].
func (s *Store) ScanQuarantine(partition uint16, fn func(kv.Key, kv.Record) error) error {
	prefix, _ := keys.TargetRange(keys.SpaceHint, kv.Quarantine)
	from, to := keys.PrefixRange(binary.BigEndian.AppendUint16(prefix, partition))
	return scanEntries(s, from, to, decodeRecord, func(at keys.Address, r kv.Record) error { return fn(at.Slot.Key, r) })
}

// ScanQuarantineAfter calls fn with every record in quarantine of all
// partitions, ordered as in [Store.ScanPartition], that comes after the one of
// this partition and key, from the first if the key is zero. It makes the same
// promises.
func (s *Store) ScanQuarantineAfter(partition uint16, key kv.Key, fn func(kv.Slot, kv.Record) error) error {
	from, to := keys.TargetRange(keys.SpaceHint, kv.Quarantine)
	if key != (kv.Key{}) {
		if err := keys.CheckKey(key); err != nil {
			return err
		}
		after := keys.SlotAddress(kv.Slot{Target: kv.Quarantine, Partition: partition, Key: key})
		from = append(after.Bytes(), 0)
	}
	return scanEntries(s, from, to, decodeRecord, func(at keys.Address, r kv.Record) error { return fn(at.Slot, r) })
}
