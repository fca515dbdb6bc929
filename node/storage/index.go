package storage

import (
	"encoding/binary"
	"errors"
	"fmt"
	"strings"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
)

// The index lists the keys of a bucket in the order of their names, whatever their
// partitions. Its entries are written by the transactions that create the first record
// under a key, or remove the last, and hold nothing: to overwrite a record leaves the
// index as it is. [indexer] makes it for data that have none.

// Listed is a key under which the node holds something of its own.
type Listed struct {
	Slot    kv.Slot
	Record  kv.Record // absent if there are items alone, or if the disk has lost it
	Digest  uint64    // of the record
	Damaged bool      // the record cannot be read
	Items   []Collection
}

// Collection is what a node holds of the items of one kind under a key.
type Collection struct {
	kv.Items

	Kind kv.ItemKind
}

// List returns the first keys of a bucket whose names begin with prefix and come after
// one, at most so many, in bytewise order, with what the node holds of each; more says
// that others follow. A key that comes or goes meanwhile may be missed. While the index
// is not complete, the error is an [IndexError].
func (s *Store) List(bucket, prefix, after string, most int) (keys []Listed, more bool, err error) {
	if err := checkKey(kv.Key{Bucket: bucket, Name: "-"}); err != nil {
		return nil, false, err
	}
	if err := s.index.err(); err != nil {
		return nil, false, err
	}
	found, more, err := s.indexed(bucket, prefix, after, most)
	for i := 0; i < len(found) && err == nil; i++ {
		err = s.look(&keys, found[i])
	}
	if errors.Is(err, ErrCorrupt) {
		s.index.renew()
		return nil, false, errors.Join(s.index.err(), err)
	}
	if err != nil {
		return nil, false, err
	}
	return keys, more, nil
}

// indexed returns the entries of the first names, those of one name side by side.
func (s *Store) indexed(bucket, prefix, after string, most int) (found []kv.Slot, more bool, err error) {
	from, to := IndexRange(bucket, prefix, after)
	names := 0
	err = scan(s, from, to, nothing, func(at address, _ struct{}) error {
		if len(found) == 0 || found[len(found)-1].Key.Name != at.slot.Key.Name {
			if names++; names > most {
				return errStep
			}
		}
		found = append(found, at.slot)
		return nil
	})
	if errors.Is(err, errStep) {
		return found, true, nil
	}
	return found, false, err
}

func nothing([]byte) (struct{}, error) { return struct{}{}, nil }

// look adds to keys what the node holds where the index has an entry.
func (s *Store) look(keys *[]Listed, entry kv.Slot) error {
	own := kv.Slot{Partition: entry.Partition, Key: entry.Key.Own()}
	if n := len(*keys); n == 0 || (*keys)[n-1].Slot != own {
		*keys = append(*keys, Listed{Slot: own})
	}
	l := &(*keys)[len(*keys)-1]
	if kind := entry.Key.Kind; kind != 0 {
		items, err := s.ItemsOf(own, kind)
		if items.Records > 0 {
			l.Items = append(l.Items, Collection{Kind: kind, Items: items})
		}
		return err
	}
	slot := slotAddress(own)
	record, payload, _, err := s.record(slot, slot.bytes())
	switch {
	case errors.Is(err, ErrCorrupt):
		l.Damaged = true
		return nil
	case err != nil:
		return err
	case payload == nil:
		s.unlist(own)
		return nil
	}
	l.Record, l.Digest = record, kv.Digest(own.Key, kv.Canonical(payload))
	return nil
}

// unlist removes the entry of a record that is not there: a crash took the record alone,
// or it was lost to damage and its leaf made anew. While the disk hides the record, the
// entry stays. If it cannot be removed now, the next listing tries again.
func (s *Store) unlist(own kv.Slot) {
	_ = s.queue.put(task{done: func(error) {}, run: func(r *round) (bool, error) {
		r.flush(false) // so that trees and engine are of one moment
		found, err := r.stored(own, slotAddress(own).bytes(), true)
		if err != nil || !found.record.Absent() || s.checkLeaf(own.Partition, own.Key.Leaf()) != nil {
			return false, nil //nolint:nilerr // who reads the record is told
		}
		r.batch.Delete(indexAddress(own).bytes())
		return true, nil
	}})
}

// index adds what a change of a record does to the index.
func (p *plan) index(slot kv.Slot, old, next result) {
	was, is := !old.record.Absent(), !next.record.Absent()
	switch {
	case slot.Key.Kind != 0:
		p.items = appendItems(p.items, slot, itemsOf(old), itemsOf(next))
		if slot.Key.Kind == kv.ItemZSet {
			p.score(slot, old.record, next.record)
		}
	case !is: // also if it was not there: a crash may have taken its creation, or an earlier removal
		p.entry = append(p.entry, Op{Key: indexAddress(slot).bytes(), Delete: true})
	case !was:
		p.entry = append(p.entry, indexOp(slot))
	}
}

func indexAddress(slot kv.Slot) address {
	return address{space: spaceIndex, slot: kv.Slot{Partition: slot.Partition, Key: slot.Key.Of(slot.Key.Kind, "")}}
}

func indexOp(slot kv.Slot) Op {
	key := indexAddress(slot).bytes()
	return Op{Key: key, Value: Seal(key, newEnvelope(0))}
}

// appendSorted appends a bucket and the beginning of a name so that names sort.
func appendSorted(b []byte, bucket, name string) []byte {
	b = append(append(b, byte(len(bucket))), bucket...)
	for {
		i := strings.IndexByte(name, 0)
		if i < 0 {
			return append(b, name...)
		}
		b = append(append(b, name[:i]...), 0, 0xff)
		name = name[i+1:]
	}
}

// readSorted reads the rest of a key of the index.
func readSorted(r *wire.Reader) kv.Slot {
	n := int(r.Byte())
	rest := string(r.Rest())
	if n > len(rest) {
		r.Fail(wire.ErrShort)
		return kv.Slot{}
	}
	k := kv.Key{Bucket: rest[:n]}
	rest = rest[n:]
	for {
		i := strings.IndexByte(rest, 0)
		if i < 0 || i+2 > len(rest) {
			r.Fail(wire.ErrShort)
			return kv.Slot{}
		}
		k.Name += rest[:i]
		mark := rest[i+1]
		if rest = rest[i+2:]; mark != 0xff {
			if mark != 0 || len(rest) != 3 {
				r.Fail(wire.ErrBadValue)
				return kv.Slot{}
			}
			break
		}
		k.Name += "\x00"
	}
	k.Kind = kv.ItemKind(rest[2])
	if err := checkOf(k.Kind != 0)(k); err != nil {
		r.Fail(err)
	}
	return kv.Slot{Partition: binary.BigEndian.Uint16([]byte(rest[:2])), Key: k}
}

// checkOf returns what refuses keys that an address cannot hold: of a record, or of a
// collection of items.
func checkOf(collection bool) func(kv.Key) error {
	if collection {
		return checkCollection
	}
	return checkKey
}

// checkCollection refuses keys that name no collection of items.
func checkCollection(k kv.Key) error {
	if k.Kind == 0 || k.Item != "" {
		return fmt.Errorf("%w: %v is no collection", ErrBadKey, k)
	}
	return checkKey(k.Of(k.Kind, "-"))
}

// IndexRange returns the range of the key index entries of a bucket whose names begin with prefix and sort after the name after.
func IndexRange(bucket, prefix, after string) (from, to []byte) {
	from, to = prefixRange(appendSorted([]byte{byte(spaceIndex)}, bucket, prefix))
	if after != "" && after >= prefix {
		from = append(appendSorted([]byte{byte(spaceIndex)}, bucket, after), 0, 1) // behind its own entries, before longer names
	}
	return from, to
}
