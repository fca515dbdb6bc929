package keys

import (
	"bytes"
	"encoding/binary"
	"slices"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage/engine"
)

// Range returns the range of all keys in the space.
func (s Space) Range() (from, to []byte) { return PrefixRange([]byte{byte(s)}) }

// PartitionRange returns the key range of the local records in a partition.
func PartitionRange(partition uint16) (from, to []byte) {
	return PrefixRange(binary.BigEndian.AppendUint16([]byte{byte(SpaceRecord)}, partition))
}

// LeafRange returns the key range of the local records in one Merkle leaf of a partition.
func LeafRange(partition uint16, leaf uint8) (from, to []byte) {
	return PrefixRange(append(binary.BigEndian.AppendUint16([]byte{byte(SpaceRecord)}, partition), leaf))
}

// BucketLeafRange is like [LeafRange] for the records of one bucket, without collection items.
func BucketLeafRange(partition uint16, leaf uint8, bucket string) (from, to []byte) {
	from, _ = LeafRange(partition, leaf)
	return PrefixRange(append(from, appendKey(nil, kv.Key{Bucket: bucket})[1:]...))
}

// ItemsRange returns the storage key range of those items of one collection whose names are >= first.
func ItemsRange(partition uint16, key kv.Key, kind kv.ItemKind, first string) (from, to []byte) {
	at := SlotAddress(kv.Slot{Partition: partition, Key: key.Of(kind, "")}).Bytes()
	_, to = PrefixRange(at)
	return append(at, first...), to
}

// TargetRange returns the storage key range of the entries that are held for one other node. The keys of
// space s must begin with that node's id.
func TargetRange(s Space, target kv.NodeID) (from, to []byte) {
	return PrefixRange(binary.BigEndian.AppendUint64([]byte{byte(s)}, uint64(target)))
}

// MetaRange returns the key range of the metadata entries whose names begin with prefix.
func MetaRange(prefix string) (from, to []byte) {
	return PrefixRange(append([]byte{byte(SpaceMeta)}, prefix...))
}

// IndexRange returns the range of the key index that lists a bucket's keys. The range includes a key name if
// strings.HasPrefix(name, prefix) and name > after.
func IndexRange(bucket, prefix, after string) (from, to []byte) {
	from, to = PrefixRange(appendIndexName([]byte{byte(SpaceIndex)}, bucket, prefix))
	if after != "" && after >= prefix {
		// Start just past the entries for after. A name is terminated by the bytes 0 0, so the suffix 0 1
		// sorts behind those entries but before any longer name.
		from = append(appendIndexName([]byte{byte(SpaceIndex)}, bucket, after), 0, 1)
	}
	return from, to
}

// IndexStart returns the position in the key index that separates a bucket's names below name from the others.
func IndexStart(bucket, name string) []byte {
	return appendIndexName([]byte{byte(SpaceIndex)}, bucket, name)
}

// ScoresRange returns the storage key range of the score index entries that q selects. The argument own
// locates the sorted set's key.
func ScoresRange(own kv.Slot, q *kv.Scores) (from, to []byte) {
	at := func(p kv.Place) []byte {
		return ScoreAddress(kv.Slot{Partition: own.Partition, Key: own.Key.Of(kv.ItemZSet, p.Name)}, p.Score).Bytes()
	}
	from = at(kv.Place{Score: q.From})
	_, to = PrefixRange(at(kv.Place{Score: q.To}))
	switch {
	case q.After == nil:
	case q.Reverse:
		to = slices.MinFunc([][]byte{to, at(*q.After)}, slices.Compare)
	default:
		from = slices.MaxFunc([][]byte{from, Successor(at(*q.After))}, slices.Compare)
	}
	return from, to
}

// PrefixRange returns the range of all keys that begin with prefix. The prefix must begin with a [Space],
// which is never 0xff, so the range always has an upper bound.
func PrefixRange(prefix []byte) (from, to []byte) {
	to = append([]byte(nil), prefix...)
	for to[len(to)-1] == 0xff {
		to = to[:len(to)-1]
	}
	to[len(to)-1]++
	return prefix, to
}

// Successor returns the smallest key that is greater than key.
func Successor(key []byte) []byte { return append(bytes.Clone(key), 0) }

// IsIrreplaceable reports whether a key range may contain metadata, of which no other node has a copy. An
// engine must not discard damaged data in such a range.
func IsIrreplaceable(r engine.Range) bool {
	for _, s := range []Space{SpaceMeta, SpaceStore} {
		if from, to := s.Range(); r.Overlaps(engine.Range{From: from, To: to}) {
			return true
		}
	}
	return false
}
