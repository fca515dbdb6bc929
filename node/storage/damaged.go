package storage

import (
	"maps"

	"github.com/starling-kv/starling/node/storage/keys"
)

// damagedPrefix begins the names of the store's own facts that a leaf of the
// trees was made anew: partition u16, leaf u8 follow. Such a fact goes with the
// commit that hides the damage: from then on nothing else on the disk tells of
// it, and what takes the place of a lost record need not be all that it held.
const damagedPrefix = "damaged/"

func damagedAddress(partition uint16, leaf uint8) keys.Address {
	return keys.Address{Space: keys.SpaceStore, Name: damagedPrefix + string([]byte{byte(partition >> 8), byte(partition), leaf})}
}

// Damaged calls fn with each leaf that was made anew from what could be read, in
// this start or an earlier one, unless [Store.Trust] was called for it since.
func (s *Store) Damaged(fn func(partition uint16, leaf uint8)) error {
	from, to := keys.PrefixRange(append([]byte{byte(keys.SpaceStore)}, damagedPrefix...))
	identity := func(payload []byte) ([]byte, error) { return payload, nil }
	return scanEntries(s, from, to, identity, func(at keys.Address, _ []byte) error {
		if name := at.Name[len(damagedPrefix):]; len(name) == 3 {
			fn(uint16(name[0])<<8|uint16(name[1]), name[2])
		}
		return nil
	})
}

// Trust forgets that a leaf was made anew, in its turn among the updates, and
// removes what is damaged in it still: no other owner had anything to put in its
// place. If that fails the next start knows of the leaf again, which does no harm.
func (s *Store) Trust(partition uint16, leaf uint8) error {
	return s.queue.put(task{
		run:  func(r *round) (bool, error) { return r.trustLeaf(partition, leaf) },
		done: func(error) {},
	})
}

func (r *round) trustLeaf(partition uint16, leaf uint8) (wrote bool, err error) {
	r.flush(false) // so that trees and engine are of one moment
	found, d, err := r.s.readLeaf(partition, leaf, ignoreAddress)
	if err != nil {
		return false, err
	}
	if maps.Equal(found, r.s.trees.getLeaf(partition, leaf)) {
		for _, key := range d.keys {
			r.batch.Delete(key)
		}
	}
	forget := func([]byte) ([]byte, error) { return nil, nil }
	wrote, err = r.applyEntry(damagedAddress(partition, leaf), forget)
	return wrote || len(d.keys) > 0, err
}

// isMarkedDamaged reports whether it is noted already.
func (r *round) isMarkedDamaged(partition uint16, leaf uint8) (bool, error) {
	at := damagedAddress(partition, leaf)
	noted, err := r.loadEntry(at, at.Bytes())
	return noted.payload != nil, err
}

// markDamaged adds to the round that a leaf is made anew.
func (r *round) markDamaged(partition uint16, leaf uint8) {
	key := damagedAddress(partition, leaf).Bytes()
	r.plan.reset()
	next := r.plan.addMeta(key, []byte{}, keys.Reference{}, r.s.opts.Random)
	r.batch.Add(r.plan.entry...)
	r.written.put(key, next)
}
