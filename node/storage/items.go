package storage

import (
	"fmt"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/keys"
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
func itemsOf(r entryState) kv.Items { return kv.ItemsOf(r.record, r.digest) }

// ItemsOf returns what the node holds of the items of one kind under the key in a slot.
// While the index is not complete, the error is an [IndexError].
func (s *Store) ItemsOf(own kv.Slot, kind kv.ItemKind) (kv.Items, error) {
	if err := s.index.readyError(); err != nil {
		return kv.Items{}, err
	}
	at := keys.ItemsAddress(kv.Slot{Partition: own.Partition, Key: own.Key.Of(kind, "")})
	payload, _, err := s.loadCached(at, at.Bytes())
	if err != nil {
		return kv.Items{}, err
	}
	return decodeItems(payload)
}

// KindsOf returns those of the kinds of which the node may have items under the key in a slot: of most keys none.
// KindsOf reads no disk. While the index is not complete, the error is an [IndexError].
func (s *Store) KindsOf(own kv.Slot, kinds []kv.ItemKind) (found []kv.ItemKind, err error) {
	if err := s.index.readyError(); err != nil {
		return nil, err
	}
	rows := s.Takes(kv.SchemaLists)
	key := keys.ItemsAddress(kv.Slot{Partition: own.Partition, Key: own.Key.Of(kv.ItemSet, "")}).Bytes()
	s.trees.mu.RLock()
	defer s.trees.mu.RUnlock()
	for _, kind := range kinds {
		if kind > kv.ItemReceipt && !rows {
			continue
		}
		if keys.SetKind(key, kind); !s.trees.isAbsentLocked(own.Partition, keys.LeafOf(key), xxhash.Sum64(key)) {
			found = append(found, kind)
		}
	}
	return found, nil
}

// itemsChange is how the items of one kind under a key change.
type itemsChange struct {
	slot  kv.Slot // its key has no item's name
	delta kv.Items
}

// appendItems appends that an item of a slot was replaced.
func appendItems(dst []itemsChange, slot kv.Slot, old, next kv.Items) []itemsChange {
	slot = keys.ItemsAddress(slot).Slot
	by := kv.Replaced(old, next)
	if last := len(dst) - 1; last >= 0 && dst[last].slot == slot { // nearly always, if there are several
		dst[last].delta = dst[last].delta.Plus(by)
		return dst
	}
	return append(dst, itemsChange{slot, by})
}

// itemCount is what the round has made of the number of items of one kind under a key.
type itemCount struct {
	kv.Items

	slot    kv.Slot // its key has no item's name
	stored  bool    // the engine has an entry
	changed bool    // and it is to be another
}

// itemCountBytes is what an entry counts towards a batch beside its keys, at most.
const itemCountBytes = 2*(engine.OpOverhead+keys.EnvelopeBytes+16) + kv.MaxItemsBytes

// itemsSize returns what the entries for some changes count towards a batch, at most.
func itemsSize(changes []itemsChange) (n int) {
	for _, c := range changes {
		n += itemCountBytes + 3*c.slot.Key.Size() // each 0 of a name is written as two bytes in the index
	}
	return n
}

// countItems adds changes of items, which are written once for each key and transaction.
func (r *round) countItems(changes []itemsChange) {
	r.itemsSize += itemsSize(changes)
	for _, c := range changes {
		x := r.itemCountFor(c.slot)
		if x.Items, x.changed = x.Plus(c.delta), true; int64(x.Records) < 0 || int64(x.Shown) < 0 {
			r.s.index.invalidate() // it was wrong before
			x.Items = kv.Items{}
		}
		if x.Shown == 0 {
			x.First, x.Last = 0, 0
		}
	}
}

// itemCountFor returns what the round has made of an entry so far.
func (r *round) itemCountFor(slot kv.Slot) *itemCount {
	if i, ok := r.itemCountIndex[slot]; ok {
		return r.itemCounts[i]
	}
	x := &itemCount{slot: slot}
	at := keys.ItemsAddress(slot)
	payload, _, err := r.s.loadCached(at, at.Bytes())
	if err == nil {
		x.Items, err = decodeItems(payload)
	}
	if err != nil { // no write fails for it
		r.s.index.invalidate()
	}
	x.stored = payload != nil || err != nil
	return r.addItemCount(x)
}

func (r *round) addItemCount(x *itemCount) *itemCount {
	if r.itemCountIndex == nil {
		r.itemCountIndex = make(map[kv.Slot]int)
	}
	r.itemCountIndex[x.slot] = len(r.itemCounts)
	r.itemCounts = append(r.itemCounts, x)
	return x
}

// writeItemCounts adds to the batch what was counted since the last transaction.
func (r *round) writeItemCounts() {
	if r.itemsSize == 0 {
		return
	}
	r.itemsSize = 0
	for _, x := range r.itemCounts {
		if !x.changed {
			continue
		}
		x.changed = false
		key := keys.ItemsAddress(x.slot).Bytes()
		if x.Records == 0 {
			r.batch.Delete(key)
			r.batch.Delete(keys.IndexAddress(x.slot).Bytes())
			x.stored = false
			continue
		}
		r.batch.Set(key, keys.Seal(key, kv.AppendItems(keys.NewEnvelope(kv.MaxItemsBytes), x.Items)))
		if !x.stored {
			r.batch.Add(indexOp(x.slot))
			x.stored = true
		}
	}
}
