package sim

import (
	"encoding/binary"
	"slices"

	"github.com/starling-kv/starling/chaos/sim/check"
	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/kv"
)

// injectBitRot flips one bit on a machine's disk. The bit is in one of these places:
//
//   - a page or the journal of the Merkle trees
//   - a record
//   - a large value that is stored outside its record
//
// A record or value is corrupted only if another node has an identical copy to repair it from. The node's own
// metadata has no copy, and is never corrupted.
func (w *world) injectBitRot(f plan.Fault, m *machine) {
	prefix, bit := []string{"t", "d", "r", "r", "v", "v"}[f.Seed%6], int(f.Seed>>16%(1<<16))
	switch {
	case f.Key != 0:
		w.corruptRecord(f, m, bit)
	case prefix == "v" && w.corruptValue(m, int(f.Seed>>8%8), bit):
	case prefix == "v", prefix == "r":
		w.corruptRecord(f, m, bit)
	default:
		m.disk.Flip(prefix, int(f.Seed>>8%8), bit)
	}
}

// corruptRecord flips a bit in one of m's records, or in that record's storage key. It picks only a record
// for which another node has an identical copy. If f.Key is set, it considers only that key's record.
func (w *world) corruptRecord(f plan.Fault, m *machine, bit int) {
	own, flip := w.recordDigests(m), m.disk.Flip
	if f.Seed>>32%3 == 0 {
		flip = m.disk.Misplace
	}
	for i := range own {
		n := (i + int(f.Seed>>8%8)) % len(own)
		for _, o := range w.machines {
			matches := f.Key == 0 || own[n].key == plan.DefaultKey(f.Key-1)
			if matches && o != m && slices.Contains(w.recordDigests(o), own[n]) && flip("r", n, bit) {
				w.history.RecordLoss(m.name, check.DiskLoss{Hinted: w.hintedWrites(m)})
				return
			}
		}
	}
}

// corruptValue flips a bit in one of the large values that m stores outside their records. It tries the
// values in order, beginning at index n, until it finds one of which another node has an intact copy. It
// reports whether it found one.
func (w *world) corruptValue(m *machine, n, bit int) bool {
	own := w.externalValues(m)
	for i := range own {
		v := own[(i+n)%len(own)]
		held := slices.ContainsFunc(w.machines, func(o *machine) bool {
			return o != m && slices.ContainsFunc(w.externalValues(o), func(other externalValue) bool { return other.isSame(v) && o.canRead(other) })
		})
		if held && m.disk.Flip(v.storagePrefix(), 0, bit) {
			w.valuesCorrupted = true
			return true
		}
	}
	return false
}

// externalValue is a large value that a node stores outside its record.
type externalValue struct {
	kv.Version

	slot kv.Slot
}

func (v externalValue) isSame(o externalValue) bool { return v.slot == o.slot && v.Dot == o.Dot }

// storagePrefix returns the prefix of the storage keys of the value's chunks. It must match the key format of
// package storage.
func (v externalValue) storagePrefix() string {
	b := binary.BigEndian.AppendUint16([]byte{'v'}, v.slot.Partition)
	b = binary.BigEndian.AppendUint64(b, uint64(v.Dot.Actor))
	return string(binary.BigEndian.AppendUint64(b, v.Dot.Counter))
}

// canRead reports whether the value is intact on the machine's disk.
func (m *machine) canRead(v externalValue) bool {
	_, err := m.process.Store().Value(v.slot, v.Dot, v.Value.Length, v.Value.Checksum)
	return err == nil
}

// externalValues returns the externally stored values that a node's readable records refer to. It ignores
// hints.
func (w *world) externalValues(m *machine) []externalValue {
	if m.process == nil {
		return nil
	}
	var out []externalValue
	for p := range uint16(plan.Partitions) {
		// ignore the error: the scan skips corrupt records, and lists the values of all others
		_ = m.process.Store().ScanPartition(p, func(k kv.Key, r kv.Record) error {
			for _, v := range r.Live {
				if v.Value.External {
					out = append(out, externalValue{v, kv.Slot{Partition: p, Key: k}})
				}
			}
			return nil
		})
	}
	return out
}

// keyDigest is a key with the digest of its record.
type keyDigest struct {
	key    kv.Key
	digest uint64
}

// recordDigests returns the digests of a node's records in storage order, without hints. It stops before the
// first partition that contains a corrupt record.
func (w *world) recordDigests(m *machine) []keyDigest {
	if m.process == nil {
		return nil
	}
	var out []keyDigest
	for p := range uint16(plan.Partitions) {
		before := len(out)
		err := m.process.Store().ScanPartition(p, func(k kv.Key, r kv.Record) error {
			out = append(out, keyDigest{k, kv.Digest(k, kv.AppendRecord(nil, r))})
			return nil
		})
		if err != nil {
			return out[:before]
		}
	}
	return out
}
