package storage

import (
	"encoding/binary"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage/internal/readcache"
	"github.com/starling-kv/starling/node/storage/keys"
)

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
