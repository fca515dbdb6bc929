package storage

import (
	"encoding/binary"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/keys"
)

// A watcher must start over if a record was removed whose last change it has not received. To detect that, the store saves
// the highest sequence number of any removed record, both by partition and by bucket. Each is an upper bound, so the lower
// one applies, and garbage collection in one bucket does not reset the watchers of another.

// removalMarks maps a partition or a bucket's slot to the highest sequence number of any record removed from it.
type removalMarks map[uint16]kv.Moment

// The names of the saved marks begin with one of these prefixes, and end with the partition or the slot.
const (
	partitionMarks = "forgot/"
	bucketMarks    = "forgot-bucket/"
)

// unattributedAddress is where the store saves changeTracker.unattributed, with the count of starts at which it did so.
// Release 0.4 keeps no marks by bucket and ignores this entry, so a gap in that count shows that marks may be missing.
var unattributedAddress = keys.Address{Space: keys.SpaceStore, Name: "forgot-unattributed"}

// hashBucket maps a bucket's name to one of a bounded number of slots. Buckets that share a slot only cause extra resets.
func hashBucket(name string) uint16 { return uint16(xxhash.Sum64String(name)) }

func sealEntry(at keys.Address, payload []byte) engine.Op {
	key := at.Bytes()
	return engine.Op{Key: key, Value: keys.Seal(key, append(keys.NewEnvelope(len(payload)), payload...))}
}

// loadRemovalMarks reads the marks with a prefix. After an error, it returns those that were readable.
func (s *Store) loadRemovalMarks(prefix string) (removalMarks, error) {
	marks := make(removalMarks)
	from, to := keys.PrefixRange(keys.Address{Space: keys.SpaceStore, Name: prefix}.Bytes())
	return marks, scanEntries(s, from, to, decodeSeq, func(at keys.Address, last kv.Moment) error {
		if name := at.Name[len(prefix):]; len(name) == 2 {
			marks[binary.BigEndian.Uint16([]byte(name))] = last
		}
		return nil
	})
}

// loadBucketMarks reads the marks by bucket during Open, and returns the operation that records that this start keeps them.
// If marks may be missing, all earlier removals count for every bucket.
func (s *Store) loadBucketMarks() engine.Op {
	t := &s.changes
	payload, _, _ := s.loadPayload(unattributedAddress, unattributedAddress.Bytes()) // unreadable counts as missing
	rd := wire.NewReader(payload)
	saved, starts := kv.Moment(rd.Uint64()), rd.Uvarint()
	marks, err := s.loadRemovalMarks(bucketMarks)
	t.removedByBucket, t.unattributed = marks, kv.FirstMoment(s.Starts())
	if err == nil && rd.Close() == nil && starts+1 == s.Starts() {
		t.unattributed = saved
	}
	return sealEntry(unattributedAddress, binary.AppendUvarint(encodeSeq(t.unattributed), s.Starts()))
}

// recordRemoval notes that a record was deleted, so that watchers can tell whether they may have missed its
// last change. "was" is that change's sequence number.
func (r *round) recordRemoval(partition uint16, bucket string, was kv.Moment) {
	t := &r.s.changes
	t.mu.Lock()
	defer t.mu.Unlock()
	raise := func(marks removalMarks, prefix string, at uint16) {
		if was > max(t.floor, marks[at]) {
			marks[at] = was
			name := prefix + string(binary.BigEndian.AppendUint16(nil, at))
			r.plan.entry = append(r.plan.entry, sealEntry(keys.Address{Space: keys.SpaceStore, Name: name}, encodeSeq(was)))
		}
	}
	raise(t.removedByBucket, bucketMarks, hashBucket(bucket))
	raise(t.removed, partitionMarks, partition)
}

// RemovalHistory returns the sequence number since which removals are tracked and, for each partition, an
// upper bound on the sequence numbers of the bucket's records that were removed.
func (s *Store) RemovalHistory(bucket string) (floor kv.Moment, removed map[uint16]kv.Moment) {
	t := &s.changes
	t.mu.RLock()
	defer t.mu.RUnlock()
	removed = make(map[uint16]kv.Moment)
	if inBucket := max(t.unattributed, t.removedByBucket[hashBucket(bucket)]); inBucket > t.floor {
		for p, inPartition := range t.removed {
			removed[p] = min(inPartition, inBucket)
		}
	}
	return t.floor, removed
}
