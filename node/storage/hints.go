package storage

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/hints"
	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage/keys"
)

// Missed is a hint for hinted handoff: it records that another replica missed a write to a key.
type Missed = hints.Missed

var (
	_ hints.Store         = (*Store)(nil)
	_ hints.FallbackStore = (*Store)(nil)
)

// SubmitMissed queues an update of the stored hints, which note writes that other replicas have missed. The
// update first stores every element of add, then deletes every element of remove. It does not sync the disk.
//
// A new hint overwrites any old hint for the same key and replica without reading it, and gets a random
// version tag (Edition). A deletion is skipped if the stored tag differs, so it never removes a newer hint.
//
// In the call of done, removed[i] reports whether remove[i] was deleted. If done receives an error, the
// update may or may not be stored. In all other respects, SubmitMissed behaves like [Store.Submit].
func (s *Store) SubmitMissed(add, remove []Missed, done func(removed []bool, err error)) error {
	for _, m := range slices.Concat(add, remove) {
		if err := keys.CheckKey(m.Key); err != nil {
			return err
		}
		if m.Target == 0 || m.Target == kv.Quarantine {
			return fmt.Errorf("%w: %v is not a valid target for a missed write", ErrBadKey, m.Target)
		}
	}
	if err := s.space.Admit(purposeOf(len(add) == 0)); err != nil {
		return err
	}
	var removed []bool // set by run, and passed to done
	return s.queue.put(task{
		size: missedBytes * (len(add) + len(remove)), done: func(err error) { done(removed, err) },
		run: func(r *round) (wrote bool, err error) {
			wrote, removed, err = r.applyMissed(add, remove)
			return wrote, err
		},
	})
}

// missedBytes estimates how many bytes of the write queue one hint ([Missed]) takes.
const missedBytes = 128

// applyMissed does the work of [Store.SubmitMissed] in the current batch: it stores some hints and deletes
// others. removed[i] reports whether remove[i] was deleted.
func (r *round) applyMissed(add, remove []Missed) (wrote bool, removed []bool, err error) {
	for _, m := range add {
		m.Edition = r.s.opts.Random()
		if err := r.putEntry(missedAddress(m).Bytes(), encodeMissed(m), keys.Reference{}); err != nil {
			return wrote, nil, err
		}
		wrote = true
	}
	removed = make([]bool, len(remove))
	for i, m := range remove {
		if removed[i], err = r.removeMissed(m); err != nil {
			return wrote, removed, err
		}
		wrote = wrote || removed[i]
	}
	return wrote, removed, nil
}

// removeMissed deletes the hint m, unless the stored hint has a different Edition, which means that it was
// rewritten after m was read. It also deletes a damaged hint, which cannot be replayed.
func (r *round) removeMissed(m Missed) (removed bool, err error) {
	at := missedAddress(m)
	key := at.Bytes()
	switch now, err := r.loadMissed(at, key); {
	case errors.Is(err, ErrCorrupt):
	case err != nil || now.Edition != m.Edition:
		return false, err
	}
	return true, r.putEntry(key, nil, keys.Reference{})
}

// loadMissed returns the hint about a missed write that is stored at an address, or the zero value if there
// is none.
func (r *round) loadMissed(at keys.Address, key []byte) (Missed, error) {
	found, err := r.loadEntry(at, key)
	if err != nil || found.payload == nil {
		return Missed{}, err
	}
	return decodeMissed(found.payload)
}

func encodeMissed(m Missed) []byte {
	b := make([]byte, 0, 8+binary.MaxVarintLen64)
	b = binary.BigEndian.AppendUint64(b, uint64(m.Since.UnixMilli()))
	return binary.AppendUvarint(b, m.Edition)
}

func decodeMissed(payload []byte) (Missed, error) {
	r := wire.NewReader(payload)
	m := Missed{Since: time.UnixMilli(int64(r.Uint64())), Edition: r.Uvarint()}
	if err := r.Close(); err != nil {
		return Missed{}, fmt.Errorf("%w: %w", ErrCorrupt, err)
	}
	return m, nil
}

// ScanMissed calls fn with the hint for every write that the node target has missed, ordered by partition,
// Merkle leaf and key. It gives the same guarantees as [Store.ScanPartition].
func (s *Store) ScanMissed(target kv.NodeID, fn func(Missed) error) error {
	from, to := keys.TargetRange(keys.SpaceMissed, target)
	return scanEntries(s, from, to, decodeMissed, func(at keys.Address, m Missed) error {
		m.Target, m.Partition, m.Key = at.Slot.Target, at.Slot.Partition, at.Slot.Key
		return fn(m)
	})
}

// MissedTargets returns the sorted ids of the nodes that have missed a write. It needs one seek per node,
// regardless of the number of entries.
func (s *Store) MissedTargets() ([]kv.NodeID, error) { return s.seekTargets(keys.SpaceMissed) }

// HintTargets returns the sorted ids of the nodes for which the store holds records for hinted handoff. It
// omits the pseudo-node [kv.Quarantine]. It needs one seek per node, regardless of the number of records.
func (s *Store) HintTargets() ([]kv.NodeID, error) { return s.seekTargets(keys.SpaceHint) }

// DropHint queues an unsynced update that deletes the hint record in slot, but only if it still has the given
// digest. done and the returned error behave as in [Store.Submit].
func (s *Store) DropHint(slot kv.Slot, digest uint64, done func(error)) error {
	return s.Submit(Update{Slot: slot, Done: done, Apply: func(old kv.Record, _ uint64) (Change, error) {
		differs := kv.Digest(slot.Key, kv.AppendRecord(nil, old)) != digest
		return Change{Unchanged: differs || old.Absent()}, nil
	}})
}

// FallbackTargets returns the sorted ids of the nodes for which the store may hold records for hinted
// handoff. It omits the pseudo-node [kv.Quarantine], and can include nodes whose records have all been
// deleted. It does not read the disk. The caller must not modify the slice.
func (s *Store) FallbackTargets() []kv.NodeID { return *s.targets.Load() }

// loadTargets initializes the list of nodes for which the store holds hint records.
func (s *Store) loadTargets() error {
	targets, err := s.seekTargets(keys.SpaceHint)
	s.targets.Store(&targets)
	return err
}

// noteTarget adds a node to the list of nodes for which the store holds hint records. The commit goroutine
// calls it before it commits a hint record for that node.
func (s *Store) noteTarget(id kv.NodeID) {
	old := *s.targets.Load()
	at, known := slices.BinarySearch(old, id)
	if known || id == kv.Quarantine {
		return
	}
	next := slices.Insert(slices.Clone(old), at, id)
	s.targets.Store(&next)
}

var errFoundTarget = errors.New("found a target")

func (s *Store) seekTargets(space keys.Space) ([]kv.NodeID, error) {
	var targets []kv.NodeID
	for next := kv.NodeID(1); next != kv.Quarantine; {
		from, _ := keys.TargetRange(space, next)
		to, _ := keys.TargetRange(space, kv.Quarantine)
		var found kv.NodeID
		err := s.engine.Scan(from, to, func(key, _ []byte) error {
			if found = keys.TargetOf(key); found < next {
				return fmt.Errorf("%w: storage key %q", ErrCorrupt, key)
			}
			return errFoundTarget
		})
		switch {
		case err == nil:
			return targets, nil
		case !errors.Is(err, errFoundTarget):
			return nil, err
		}
		targets = append(targets, found)
		next = found + 1
	}
	return targets, nil
}

func missedAddress(m Missed) keys.Address {
	return keys.Address{Space: keys.SpaceMissed, Slot: kv.Slot{Target: m.Target, Partition: m.Partition, Key: m.Key}}
}

// ScanHints calls fn with every hint record that the store holds for target. It gives the same guarantees as
// [Store.ScanPartition].
func (s *Store) ScanHints(target kv.NodeID, fn func(kv.Slot, kv.Record) error) error {
	from, to := keys.TargetRange(keys.SpaceHint, target)
	return scanEntries(s, from, to, decodeRecord, func(at keys.Address, r kv.Record) error { return fn(at.Slot, r) })
}

// ScanFallback is like [Store.ScanHints] for one partition, and also passes each record's digest. It returns
// only the keys that follow the key "after", or all keys if that is the zero Key.
func (s *Store) ScanFallback(target kv.NodeID, partition uint16, after kv.Key, fn digestVisitor) error {
	first, _ := keys.TargetRange(keys.SpaceHint, target)
	from, to := keys.PrefixRange(binary.BigEndian.AppendUint16(first, partition))
	if after != (kv.Key{}) {
		from = keys.Successor(keys.SlotAddress(kv.Slot{Target: target, Partition: partition, Key: after}).Bytes())
	}
	return s.scanDigested(from, to, func(at keys.Address, r digestedRecord) error { return fn(at.Slot.Key, r.record, r.digest(at.Slot.Key)) })
}
