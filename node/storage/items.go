package storage

import (
	"fmt"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
)

func decodeItems(payload []byte) (kv.Items, error) {
	if payload == nil {
		return kv.Items{}, nil
	}
	r := wire.NewReader(payload)
	i := kv.ReadItems(r)
	if err := r.Close(); err != nil {
		return kv.Items{}, fmt.Errorf("%w: %w", ErrCorrupt, err)
	}
	return i, nil
}

// itemsOf is what one item counts.
func itemsOf(r result) kv.Items { return kv.ItemsOf(r.record, r.digest) }

// ItemsOf returns what the node holds of the items of one kind under the key in a slot.
// While the index is not complete, the error is an [IndexError].
func (s *Store) ItemsOf(own kv.Slot, kind kv.ItemKind) (kv.Items, error) {
	if err := s.index.err(); err != nil {
		return kv.Items{}, err
	}
	at := itemsAddress(kv.Slot{Partition: own.Partition, Key: own.Key.Of(kind, "")})
	payload, _, err := s.cached(at, at.bytes())
	if err != nil {
		return kv.Items{}, err
	}
	return decodeItems(payload)
}

// KindsOf returns those of the kinds of which the node may have items under the key in a slot: of most keys none.
// KindsOf reads no disk. While the index is not complete, the error is an [IndexError].
func (s *Store) KindsOf(own kv.Slot, kinds []kv.ItemKind) (some []kv.ItemKind, err error) {
	if err := s.index.err(); err != nil {
		return nil, err
	}
	rows := s.Takes(kv.SchemaLists)
	key := itemsAddress(kv.Slot{Partition: own.Partition, Key: own.Key.Of(kv.ItemSet, "")}).bytes()
	s.trees.mu.RLock()
	defer s.trees.mu.RUnlock()
	for _, kind := range kinds {
		if kind > kv.ItemReceipt && !rows {
			continue
		}
		if setKind(key, kind); !s.trees.neverHeld(own.Partition, leafOf(key), xxhash.Sum64(key)) {
			some = append(some, kind)
		}
	}
	return some, nil
}

func itemsAddress(slot kv.Slot) address {
	return address{space: spaceItems, slot: kv.Slot{Partition: slot.Partition, Key: slot.Key.Of(slot.Key.Kind, "")}}
}

// itemsChange is how the items of one kind under a key change.
type itemsChange struct {
	slot kv.Slot // its key has no item's name
	by   kv.Items
}

// appendItems appends that an item of a slot was replaced.
func appendItems(dst []itemsChange, slot kv.Slot, old, next kv.Items) []itemsChange {
	slot = itemsAddress(slot).slot
	by := kv.Replaced(old, next)
	if last := len(dst) - 1; last >= 0 && dst[last].slot == slot { // nearly always, if there are several
		dst[last].by = dst[last].by.Plus(by)
		return dst
	}
	return append(dst, itemsChange{slot, by})
}

// counted is what the round has made of the number of items of one kind under a key.
type counted struct {
	kv.Items

	slot    kv.Slot // its key has no item's name
	stored  bool    // the engine has an entry
	changed bool    // and it is to be another
}

// countedBytes is what an entry counts towards a batch beside its keys, at most.
const countedBytes = 2*(opOverhead+envelopeBytes+16) + kv.MaxItemsBytes

// itemsSize returns what the entries for some changes count towards a batch, at most.
func itemsSize(changes []itemsChange) (n int) {
	for _, c := range changes {
		n += countedBytes + 3*c.slot.Key.Size() // each 0 of a name is written as two bytes in the index
	}
	return n
}

// count adds changes of items, which are written once for each key and transaction.
func (r *round) count(changes []itemsChange) {
	r.itemsSize += itemsSize(changes)
	for _, c := range changes {
		x := r.counted(c.slot)
		if x.Items, x.changed = x.Plus(c.by), true; int64(x.Records) < 0 || int64(x.Shown) < 0 {
			r.s.index.spoil() // it was wrong before
			x.Items = kv.Items{}
		}
		if x.Shown == 0 {
			x.First, x.Last = 0, 0
		}
	}
}

// counted returns what the round has made of an entry so far.
func (r *round) counted(slot kv.Slot) *counted {
	if i, ok := r.countedAt[slot]; ok {
		return r.counts[i]
	}
	x := &counted{slot: slot}
	at := itemsAddress(slot)
	payload, _, err := r.s.cached(at, at.bytes())
	if err == nil {
		x.Items, err = decodeItems(payload)
	}
	if err != nil { // no write fails for it
		r.s.index.spoil()
	}
	x.stored = payload != nil || err != nil
	return r.keepCounted(x)
}

func (r *round) keepCounted(x *counted) *counted {
	if r.countedAt == nil {
		r.countedAt = make(map[kv.Slot]int)
	}
	r.countedAt[x.slot] = len(r.counts)
	r.counts = append(r.counts, x)
	return x
}

// addCounts adds to the batch what was counted since the last transaction.
func (r *round) addCounts() {
	if r.itemsSize == 0 {
		return
	}
	r.itemsSize = 0
	for _, x := range r.counts {
		if !x.changed {
			continue
		}
		x.changed = false
		key := itemsAddress(x.slot).bytes()
		if x.Records == 0 {
			r.batch.Delete(key)
			r.batch.Delete(indexAddress(x.slot).bytes())
			x.stored = false
			continue
		}
		r.batch.Set(key, Seal(key, kv.AppendItems(newEnvelope(kv.MaxItemsBytes), x.Items)))
		if !x.stored {
			r.batch.add(indexOp(x.slot))
			x.stored = true
		}
	}
}
