package storage

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"strings"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/internal/base/wire"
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

// itemsOf returns the contribution of one element, such as a set member, to its collection's size and hash.
func itemsOf(r entryState) kv.Items { return kv.ItemsOf(r.record, r.digest) }

// ItemsOf returns the counts and digest of the items that this node stores for one collection, such as a set.
// The argument own locates the collection's key, and kind is its type. While the key index is being built,
// the error is an [IndexError].
func (s *Store) ItemsOf(own kv.Slot, kind kv.ItemKind) (kv.Items, error) {
	return s.loadItemCounts(own, kind, s.loadPayload)
}

// ItemsOfNow is like [Store.ItemsOf], but returns [ErrWouldBlock] instead of waiting for the disk.
func (s *Store) ItemsOfNow(own kv.Slot, kind kv.ItemKind) (kv.Items, error) {
	return s.loadItemCounts(own, kind, s.loadPayloadNow)
}

func (s *Store) loadItemCounts(own kv.Slot, kind kv.ItemKind, load payloadLoader) (kv.Items, error) {
	if err := s.index.readyError(); err != nil {
		return kv.Items{}, err
	}
	at := keys.ItemsAddress(kv.Slot{Partition: own.Partition, Key: own.Key.Of(kind, "")})
	payload, _, err := s.loadCached(nil, at, at.Bytes(), load)
	if err != nil {
		return kv.Items{}, err
	}
	return decodeItems(payload)
}

// KindsOf reports which types of collection (set, hash and so on) may exist under the key own.Key. It checks
// only the types listed in kinds, and for most keys it finds none. It does not read the disk. While the key
// index is being built, it returns an [IndexError].
func (s *Store) KindsOf(own kv.Slot, kinds []kv.ItemKind) (found []kv.ItemKind, err error) {
	if err := s.index.readyError(); err != nil {
		return nil, err
	}
	rows := s.HasSchema(kv.SchemaLists)
	key := keys.ItemsAddress(kv.Slot{Partition: own.Partition, Key: own.Key.Of(kv.ItemSet, "")}).Bytes()
	s.trees.mu.RLock()
	defer s.trees.mu.RUnlock()
	for _, kind := range kinds {
		if kv.IsChunked(kind) && !rows {
			continue
		}
		if keys.SetKind(key, kind); !s.trees.isAbsentLocked(own.Partition, keys.LeafOf(key), xxhash.Sum64(key)) {
			found = append(found, kind)
		}
	}
	return found, nil
}

// itemsChange is a change to the stored item counts and digest of one collection.
type itemsChange struct {
	slot  kv.Slot // partition and key of the collection, without an item name
	delta kv.Items
	// cut, if not 0, takes the place of delta. It says that the key in slot now hides its older items, of any kind.
	cut kv.HLC
}

// appendItems records in dst how a collection's item counts change when one item is written. old and next are
// what the item contributes to the counts before and after the write.
func appendItems(dst []itemsChange, slot kv.Slot, old, next kv.Items) []itemsChange {
	slot = keys.ItemsAddress(slot).Slot
	by := kv.Replaced(old, next)
	if last := len(dst) - 1; last >= 0 && dst[last].slot == slot { // consecutive items nearly always belong to the same collection
		dst[last].delta = dst[last].delta.Plus(by)
		return dst
	}
	return append(dst, itemsChange{slot: slot, delta: by})
}

// itemCount holds the item counts and digest of one collection, including the changes in the batch that is
// being committed.
type itemCount struct {
	kv.Items

	slot    kv.Slot // partition and key of the collection, without an item name
	stored  bool    // the engine already has a stored count for the collection
	changed bool    // the count has changed and must be written to the engine
}

func (x *itemCount) writeOp() engine.Op {
	key := keys.ItemsAddress(x.slot).Bytes()
	return engine.Op{Key: key, Value: keys.Seal(key, kv.AppendItems(keys.NewEnvelope(kv.MaxItemsBytes), x.Items))}
}

// itemCountBytes is an upper bound of the bytes that an item count and its index entry add to a batch,
// excluding their keys.
const itemCountBytes = 2*(engine.OpOverhead+keys.EnvelopeBytes+16) + kv.MaxItemsBytes

// itemsSize returns the maximum number of bytes needed to write the item counts of the changed collections.
func itemsSize(changes []itemsChange) (n int) {
	for _, c := range changes {
		// Reserve the key's size three times: once for the stored item count, and twice for the entry in the
		// key index, whose escaping can double the key.
		n += itemCountBytes + 3*c.slot.Key.Size()
	}
	return n
}

// countItems applies changes to the in-memory item counts of collections. Each count is written to the engine
// only once per transaction, however often it changes.
func (r *round) countItems(changes []itemsChange) {
	r.itemsSize += itemsSize(changes)
	for _, c := range changes {
		if c.cut != 0 {
			r.s.seedLiveIndexes(c.slot, c.cut)
			continue
		}
		x := r.itemCountFor(c.slot)
		if x.Items, x.changed = x.Plus(c.delta), true; int64(x.Records) < 0 || int64(x.Shown) < 0 {
			r.s.index.invalidate() // a negative count means that the stored count was wrong
			x.Items = kv.Items{}
		}
		if x.Shown == 0 {
			x.First, x.Last = 0, 0
		}
	}
}

// itemCountFor returns a collection's item count including the uncommitted changes. It loads the stored count
// on the first use in a batch.
func (r *round) itemCountFor(slot kv.Slot) *itemCount {
	if i, ok := r.itemCountIndex[slot]; ok {
		return r.itemCounts[i]
	}
	x := &itemCount{slot: slot}
	at := keys.ItemsAddress(slot)
	payload, _, err := r.s.loadCached(nil, at, at.Bytes(), r.s.loadPayload)
	if err == nil {
		x.Items, err = decodeItems(payload)
	}
	if err != nil { // if the item count is unreadable, let the write proceed and mark the key index as stale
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

// writeItemCounts adds to the batch the item counts that have changed since the last transaction.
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
		if x.Records == 0 {
			r.batch.Delete(keys.ItemsAddress(x.slot).Bytes())
			r.batch.Delete(keys.IndexAddress(x.slot).Bytes())
			x.stored = false
			continue
		}
		r.batch.Add(x.writeOp())
		if !x.stored {
			r.batch.Add(indexOp(x.slot))
			x.stored = true
		}
	}
}

// ScanItems calls fn with the items of a collection in name order, starting with the smallest name that is >=
// first. The slot "own" holds the collection's key. It gives the same guarantees as [Store.ScanPartition].
func (s *Store) ScanItems(own kv.Slot, kind kv.ItemKind, first string, fn func(item string, r kv.Record) error) error {
	from, to := keys.ItemsRange(own.Partition, own.Key, kind, first)
	return scanEntries(s, from, to, decodeRecord, func(at keys.Address, r kv.Record) error { return fn(at.Slot.Key.Item, r) })
}

// ScanItemCounts calls fn with the key and the item counts of each collection in a partition. It skips damaged entries.
func (s *Store) ScanItemCounts(partition uint16, fn func(own kv.Key, items kv.Items) error) error {
	from, _ := keys.LeafRange(partition, 0)
	_, to := keys.LeafRange(partition, math.MaxUint8)
	from[0], to[0] = byte(keys.SpaceItems), byte(keys.SpaceItems) // the counts have the same keys as the records, in another space
	_, err := scanReadable(s, from, to, decodeItems, func(at keys.Address, i kv.Items) error { return fn(at.Slot.Key.Own(), i) })
	return err
}

// AnyItem uses the given random number to pick an item of a collection, and returns its name, or "" if the
// collection is empty. It may pick a removed item whose tombstone still exists.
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
	// manyRemoved is the number of removed items (tombstones) in a collection above which it is worth
	// building an in-memory index of the remaining items.
	manyRemoved = 128
	// longWalk is the number of collection items above which finding the n-th item is cheaper with an
	// in-memory index than with a scan on disk.
	longWalk = 1024
)

// readLiveIndex calls fn with the live (in-memory) index of a collection, and builds the index first if
// necessary. It returns false if there is no memory for it, or if another read is building it. The commit
// goroutine must not call it.
func (s *Store) readLiveIndex(own kv.Slot, kind kv.ItemKind, since kv.HLC, fn func(*liveindex.Index)) bool {
	if s.live.Read(own, kind, since, fn) {
		return true
	}
	scan := func(fn func(string, kv.Record) error) error { return s.ScanItems(own, kind, "", fn) }
	return s.live.Build(own, kind, since, s.runBetweenCommits, scan) && s.live.Read(own, kind, since, fn)
}

// runBetweenCommits calls fn in the commit goroutine, and waits for it.
func (s *Store) runBetweenCommits(fn func()) error {
	return s.runTask(task{run: func(*round) (bool, error) {
		fn()
		return false, nil
	}})
}

// HasManyRemoved reports whether a collection has so many removed or expired items that building an in-memory
// index of the rest pays off.
func (s *Store) HasManyRemoved(own kv.Slot, kind kv.ItemKind, since kv.HLC) bool {
	items, err := s.ItemsOf(own, kind)
	// Count returns 0 if it cannot tell how many items have expired, so all are then taken as removed.
	shown, _ := items.Count(since)
	return err == nil && items.Records-shown >= max(manyRemoved, shown/16)
}

// LiveItems returns up to limit item names of a collection in sorted order, starting at first. It omits
// removed items, and items last written before since. It uses an in-memory index, which avoids scanning past
// many tombstones. ok is false if the collection has too few tombstones to need that index, or if there is no
// memory for it. The caller must then use [Store.ScanItems].
func (s *Store) LiveItems(own kv.Slot, kind kv.ItemKind, first string, limit int, since kv.HLC) (names []string, ok bool) {
	ok = s.HasManyRemoved(own, kind, since) && s.readLiveIndex(own, kind, since, func(x *liveindex.Index) { names = x.Names(first, limit) })
	return names, ok
}

// AnyLiveItem picks a random item of a collection. For a large collection it uses an in-memory index, which
// omits removed items and those last written before since. Otherwise it falls back to [Store.AnyItem].
func (s *Store) AnyLiveItem(own kv.Slot, kind kv.ItemKind, random uint32, since kv.HLC) (name string, err error) {
	choose := func(x *liveindex.Index) { name = x.PickName(random) }
	if items, err := s.ItemsOf(own, kind); err == nil && items.Records > manyRemoved && s.readLiveIndex(own, kind, since, choose) {
		return name, nil
	}
	return s.AnyItem(own, kind, random)
}

// An engine scan costs far more than a cache lookup, so the items of a small collection are also cached
// together as one entry. The entry includes the XOR of the items' digests, and is stale once that differs
// from the collection's current XOR.

// MaxSmallCollection is the largest number of item records in a collection that is cached as a whole.
const MaxSmallCollection = 64

// Item is one element of a collection, with its record.
type Item struct {
	Name   string
	Record kv.Record
}

// SmallCollection returns all items of the collection whose key is in the slot "own", in name order. ok is
// false if the collection is too large, or if the result might be incomplete. On a cache miss, it scans the
// engine only if scan is set. The returned records omit the fields that are private to this replica
// ([kv.Mine]).
func (s *Store) SmallCollection(own kv.Slot, kind kv.ItemKind, scan bool) (items []Item, ok bool) {
	summary, err := s.ItemsOf(own, kind)
	if err != nil || summary.Records > MaxSmallCollection {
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

// scanCollection reads a small collection from the engine, checks its items against the stored count and
// digest in summary, and caches them under key.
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
		return nil, false // the collection changed during the scan, or damage hides some items
	}
	if len(encoded) <= readcache.MaxRecordBytes && s.cache.Backend != nil {
		s.cache.Backend.Set(key, encoded)
	}
	return items, true
}

func (s *Store) scanDigested(from, to []byte, fn func(keys.Address, digestedRecord) error) error {
	return scanEntries(s, from, to, decodeDigested, fn)
}

// collectionKey returns the cache key of a whole collection. Its first byte is 0, so it differs from every
// storage key.
func collectionKey(own kv.Slot, kind kv.ItemKind) []byte {
	key := keys.ItemsAddress(kv.Slot{Partition: own.Partition, Key: own.Key.Of(kind, "")}).Bytes()
	key[0] = 0
	return key
}

// decodeCollection decodes a cached collection. ok is false if the cached copy is stale, that is, if it does
// not match the collection's current digest in summary.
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

// HasItems reports whether key has a collection item, such as a set member, of the given kind and with the
// given name prefix. It searches this node's own records, those held for other nodes, and quarantined ones.
// It includes damaged items and the transaction's own changes.
func (tx *Tx) HasItems(partition uint16, key kv.Key, kind kv.ItemKind, prefix string) (bool, error) {
	return tx.FindItem(partition, key.Of(kind, prefix), "", nil)
}

// FindItem is like [Tx.HasItems] for the kind and name in prefix, but finds only names that sort before end, and slots for
// which match returns true. An empty end or a nil match sets no condition. Otherwise end must begin with the prefix. match
// may see a slot more than once, and must not use the transaction.
func (tx *Tx) FindItem(partition uint16, prefix kv.Key, end string, match func(kv.Slot) bool) (bool, error) {
	matches := func(s kv.Slot) bool {
		return s.Partition == partition && isItemInRange(s.Key, prefix, end) && (match == nil || match(s))
	}
	for i := range tx.slots {
		if x := &tx.slots[i]; x.slot.Key.Kind == prefix.Kind && !x.currentRecord().Absent() && matches(x.slot) {
			return true, nil
		}
	}
	if !tx.round.s.HasSchema(kv.SchemaItems) {
		return false, nil // the store has never held an item
	}
	for _, target := range append([]kv.NodeID{0, kv.Quarantine}, tx.HintTargets()...) {
		mayHave, err := tx.mayHaveCollection(kv.Slot{Target: target, Partition: partition, Key: prefix})
		if err != nil {
			return false, err
		}
		if !mayHave {
			continue
		}
		first := keys.SlotAddress(kv.Slot{Target: target, Partition: partition, Key: prefix}).Bytes()
		from, to := keys.PrefixRange(first)
		if end != "" {
			to = keys.SlotAddress(kv.Slot{Target: target, Partition: partition, Key: prefix.Of(prefix.Kind, end)}).Bytes()
		}
		if found, err := tx.hasRecord(from, to, match); found || err != nil {
			return found, err
		}
	}
	return false, nil
}

func isItemInRange(k, prefix kv.Key, end string) bool {
	return k.Own() == prefix.Own() && k.Kind == prefix.Kind && strings.HasPrefix(k.Item, prefix.Item) && (end == "" || k.Item < end)
}

// mayHaveCollection reports whether an item's collection is worth a scan.
func (tx *Tx) mayHaveCollection(item kv.Slot) (bool, error) {
	if item.Target == 0 {
		return tx.round.mayHaveItems(item), nil
	}
	return tx.mayHaveHints(item.Target, item.Partition)
}

// mayHaveHints reports whether the store may hold hinted handoff records for the node "target" in a
// partition. Usually it holds none, so checking once per partition saves a lookup for each key.
func (tx *Tx) mayHaveHints(target kv.NodeID, partition uint16) (bool, error) {
	hints := kv.Slot{Target: target, Partition: partition}
	if found, known := tx.hasHints[hints]; known {
		return found, nil
	}
	prefix, _ := keys.TargetRange(keys.SpaceHint, target)
	from, to := keys.PrefixRange(binary.BigEndian.AppendUint16(prefix, partition))
	found, err := tx.hasRecord(from, to, nil)
	if err == nil {
		if tx.hasHints == nil {
			tx.hasHints = make(map[kv.Slot]bool)
		}
		tx.hasHints[hints] = found
	}
	return found, err
}

var errFound = errors.New("found")

// hasRecord reports whether a record exists whose storage key is in [from, to). It includes the uncommitted
// changes of this transaction and of earlier ones in the same batch.
func (tx *Tx) hasRecord(from, to []byte, match func(kv.Slot) bool) (bool, error) {
	for _, written := range tx.round.written.list {
		if bytes.Compare(written.key, from) >= 0 && bytes.Compare(written.key, to) < 0 && tx.recordExists(written.key, false) &&
			matchesSlot(written.key, match) {
			return true, nil
		}
	}
	err := tx.round.s.engine.Scan(from, to, func(key, _ []byte) error {
		if tx.recordExists(key, true) && matchesSlot(key, match) {
			return errFound
		}
		return nil
	})
	if errors.Is(err, errFound) {
		return true, nil
	}
	return false, err
}

// matchesSlot applies an optional condition to a record's storage key. A damaged key meets every condition.
func matchesSlot(key []byte, match func(kv.Slot) bool) bool {
	if match == nil {
		return true
	}
	a, err := keys.ParseAddress(key)
	return err != nil || match(a.Slot)
}

// recordExists reports whether the record under key will exist once the pending writes are committed. If no
// pending write has touched the record, it returns the argument ifUntouched.
func (tx *Tx) recordExists(key []byte, ifUntouched bool) bool {
	if i := tx.findKey(key); i >= 0 && tx.slots[i].isKnown() {
		return !tx.slots[i].currentRecord().Absent()
	}
	if written, ok := tx.round.written.get(key); ok {
		return !written.record.Absent()
	}
	return ifUntouched
}
