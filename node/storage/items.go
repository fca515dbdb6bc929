package storage

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"strings"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/internal/liveindex"
	"github.com/starling-kv/starling/node/storage/internal/readcache"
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

// ScanItems calls fn with the items of one kind under a key, in the order of their
// names, from first on, with the same promises as [Store.ScanPartition]. own is the
// slot of the key's own record.
func (s *Store) ScanItems(own kv.Slot, kind kv.ItemKind, first string, fn func(item string, r kv.Record) error) error {
	from, to := keys.ItemsRange(own.Partition, own.Key, kind, first)
	return scanEntries(s, from, to, decodeRecord, func(at keys.Address, r kv.Record) error { return fn(at.Slot.Key.Item, r) })
}

// AnyItem returns the name of an item of one kind under a key, which a random number chooses
// among all that have a record, removed ones too; empty if there is none.
func (s *Store) AnyItem(own kv.Slot, kind kv.ItemKind, random uint32) (name string, err error) {
	items, err := s.ItemsOf(own, kind)
	if err != nil || items.Records == 0 {
		return "", err
	}
	skip := uint64(random) % items.Records
	from, to := keys.ItemsRange(own.Partition, own.Key, kind, "")
	err = s.engine.Scan(from, to, func(key, _ []byte) error {
		if skip > 0 {
			skip--
			return nil
		}
		at, err := keys.ParseAddress(key)
		if err == nil {
			name, err = at.Slot.Key.Item, errStopScan
		}
		return err
	})
	if errors.Is(err, errStopScan) {
		err = nil
	}
	return name, err
}

const (
	// manyRemoved is the number of removed items from which on it pays to skip them.
	manyRemoved = 128
	// longWalk is the number of items from which on it pays to find a position in memory.
	longWalk = 1024
)

// readLiveIndex calls fn with the live index of a collection, which it builds if need be. It returns false if there is no room
// for one, or another read is building it. It must not be called by the committing goroutine.
func (s *Store) readLiveIndex(own kv.Slot, kind kv.ItemKind, since kv.HLC, fn func(*liveindex.Index)) bool {
	if s.live.Read(own, kind, since, fn) {
		return true
	}
	betweenCommits := func(fn func()) error {
		return s.runTask(task{run: func(*round) (bool, error) {
			fn()
			return false, nil
		}})
	}
	scan := func(fn func(string, kv.Record) error) error { return s.ScanItems(own, kind, "", fn) }
	return s.live.Build(own, kind, since, betweenCommits, scan) && s.live.Read(own, kind, since, fn)
}

// HasManyRemoved reports whether enough items of a collection are removed or expired to pay for a scan of all.
func (s *Store) HasManyRemoved(own kv.Slot, kind kv.ItemKind, since kv.HLC) bool {
	items, err := s.ItemsOf(own, kind)
	shown, _ := items.Count(since) // 0 if some have expired
	return err == nil && items.Records-shown >= max(manyRemoved, shown/16)
}

// LiveItems returns the names of up to limit items from first on, in order, without those that show nothing of since or
// later. If ok is false, [Store.ScanItems] must tell: few items are removed, or there is no room for an index.
func (s *Store) LiveItems(own kv.Slot, kind kv.ItemKind, first string, limit int, since kv.HLC) (names []string, ok bool) {
	ok = s.HasManyRemoved(own, kind, since) && s.readLiveIndex(own, kind, since, func(x *liveindex.Index) { names = x.Names(first, limit) })
	return names, ok
}

// AnyLiveItem is [Store.AnyItem], but in a large collection it chooses only among the items that show something of since
// or later.
func (s *Store) AnyLiveItem(own kv.Slot, kind kv.ItemKind, random uint32, since kv.HLC) (name string, err error) {
	choose := func(x *liveindex.Index) { name = x.PickName(random) }
	if items, err := s.ItemsOf(own, kind); err == nil && items.Records > longWalk && s.readLiveIndex(own, kind, since, choose) {
		return name, nil
	}
	return s.AnyItem(own, kind, random)
}

// A scan costs far more than a look at a record in memory. So the items of a small
// collection are also kept together in the cache, under the sum of their digests: what is
// kept under another sum than the present one is not theirs any more.

// MaxKept is how many records a collection has at most that is kept together.
const MaxKept = 64

// Item is an item with its record.
type Item struct {
	Name   string
	Record kv.Record
}

// Collection returns the items of one kind under a key, in the order of their names, if
// they are few and surely all that were ever stored. own is the slot of the key's own
// record. Without scan it returns only what is kept in memory. The records have no Mine.
func (s *Store) Collection(own kv.Slot, kind kv.ItemKind, scan bool) (items []Item, ok bool) {
	summary, err := s.ItemsOf(own, kind)
	if err != nil || summary.Records > MaxKept {
		return nil, false
	}
	if summary.Records == 0 {
		return nil, true
	}
	key := collectionKey(own, kind)
	if s.cache.Backend != nil {
		if b, cached := s.cache.Backend.HasGet(nil, key); cached {
			if items, ok = decodeCollection(b, summary); ok {
				return items, true
			}
		}
	}
	if !scan {
		return nil, false
	}
	return s.scanCollection(own, kind, summary, key)
}

// scanCollection scans a small collection and keeps it.
func (s *Store) scanCollection(own kv.Slot, kind kv.ItemKind, summary kv.Items, key []byte) (items []Item, ok bool) {
	var found kv.Items
	encoded := binary.AppendUvarint(binary.BigEndian.AppendUint64(nil, summary.Sum), summary.Records)
	from, to := keys.ItemsRange(own.Partition, own.Key, kind, "")
	err := s.scanDigested(from, to, func(at keys.Address, r digestedRecord) error {
		found.Records, found.Sum = found.Records+1, found.Sum^r.digest(at.Slot.Key)
		if r.record.Mine = (kv.Mine{}); len(encoded) <= readcache.MaxRecordBytes {
			encoded = wire.AppendBytes(wire.AppendString(encoded, at.Slot.Key.Item), r.canonical)
		}
		items = append(items, Item{at.Slot.Key.Item, r.record})
		return nil
	})
	if err != nil || found.Sum != summary.Sum || found.Records != summary.Records {
		return nil, false // it changed meanwhile, or the disk hides some
	}
	if len(encoded) <= readcache.MaxRecordBytes && s.cache.Backend != nil {
		s.cache.Backend.Set(key, encoded)
	}
	return items, true
}

func (s *Store) scanDigested(from, to []byte, fn func(keys.Address, digestedRecord) error) error {
	return scanEntries(s, from, to, decodeDigested, fn)
}

// collectionKey is a key of the cache that the engine has not.
func collectionKey(own kv.Slot, kind kv.ItemKind) []byte {
	key := keys.ItemsAddress(kv.Slot{Partition: own.Partition, Key: own.Key.Of(kind, "")}).Bytes()
	key[0] = 0
	return key
}

// decodeCollection returns what is kept, if it is what is there now.
func decodeCollection(b []byte, summary kv.Items) (items []Item, ok bool) {
	rd := wire.NewReader(b)
	if rd.Uint64() != summary.Sum || rd.Uvarint() != summary.Records {
		return nil, false
	}
	items = make([]Item, 0, summary.Records)
	for range summary.Records {
		name := rd.String(kv.LongNameBytes)
		r, err := kv.DecodeRecord(rd.Bytes(readcache.MaxRecordBytes))
		if err != nil {
			return nil, false
		}
		items = append(items, Item{name, r})
	}
	return items, rd.Close() == nil
}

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
