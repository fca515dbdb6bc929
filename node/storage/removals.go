package storage

import (
	"encoding/binary"
	"fmt"
	"iter"
	"math"
	"strings"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/keys"
)

// A watcher must start over if a record was removed whose last change it has not received. To detect that, the store saves
// the highest sequence number of any removed record by partition, by bucket and by prefix. Each is an upper bound, so the
// lowest one applies, and garbage collection in one bucket or prefix does not reset the watchers of another.

// removalMarks maps a partition or a slot to the highest sequence number of any record removed from it.
type removalMarks map[uint16]kv.Moment

// The names of the saved marks begin with one of these prefixes, and end with the partition or the slot.
const (
	partitionMarks = "forgot/"
	bucketMarks    = "forgot-bucket/"
)

// maxMarkDepth is the number of a key's prefixes that have marks.
const maxMarkDepth = 3

// hashedMarks holds the marks of all buckets, or of all prefixes with the same number of separators. Each depth has its own slots,
// so that one user's many long prefixes cannot fill the slots of other users' short ones.
type hashedMarks struct {
	prefix string // of the saved marks' names
	bySlot removalMarks
	// Records with a sequence number up to unattributed may have been removed from any slot. It is saved with the count of starts.
	// Release 0.4 keeps no marks by bucket, and 0.5 none by prefix, so a gap in that count shows that marks may be missing.
	unattributed kv.Moment
}

// hashPrefixes yields the depth and the slot of a bucket, and of each prefix of name that ends in a slash or a colon. The result for
// a watched prefix is the beginning of the result for each of its keys, so a watcher consults only marks that those keys raise.
func hashPrefixes(bucket, name string) iter.Seq2[int, uint16] {
	return func(yield func(int, uint16) bool) {
		inBucket := hashBucket(bucket)
		for depth, slot, end := 0, inBucket, 0; yield(depth, slot) && depth < maxMarkDepth; depth++ {
			i := strings.IndexAny(name[end:], "/:")
			if i < 0 {
				return
			}
			end += i + 1
			slot = inBucket + uint16(xxhash.Sum64String(name[:end]))
		}
	}
}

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

// load reads the marks during Open, and returns the operation that records that this start keeps them. If marks may be
// missing, all earlier removals count for every slot.
func (m *hashedMarks) load(s *Store, prefix, unattributedName string) engine.Op {
	at := keys.Address{Space: keys.SpaceStore, Name: unattributedName}
	payload, _, _ := s.loadPayload(at, at.Bytes()) // unreadable counts as missing
	rd := wire.NewReader(payload)
	saved, starts := kv.Moment(rd.Uint64()), rd.Uvarint()
	marks, err := s.loadRemovalMarks(prefix)
	*m = hashedMarks{prefix: prefix, bySlot: marks, unattributed: kv.FirstMoment(s.Starts())}
	if err == nil && rd.Close() == nil && starts+1 == s.Starts() {
		m.unattributed = saved
	}
	return sealEntry(at, binary.AppendUvarint(encodeSeq(m.unattributed), s.Starts()))
}

// loadHashedMarks calls [hashedMarks.load] for every depth.
func (s *Store) loadHashedMarks() []engine.Op {
	all := &s.changes.removedByDepth
	ops := []engine.Op{all[0].load(s, bucketMarks, "forgot-unattributed")}
	for depth := 1; depth <= maxMarkDepth; depth++ {
		ops = append(ops, all[depth].load(s, fmt.Sprintf("forgot-prefix%d/", depth), fmt.Sprintf("forgot-unattributed%d", depth)))
	}
	return ops
}

// recordRemoval notes that a record was deleted, so that watchers can tell whether they may have missed its
// last change. "was" is that change's sequence number.
func (r *round) recordRemoval(partition uint16, key kv.Key, was kv.Moment) {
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
	for depth, slot := range hashPrefixes(key.Bucket, key.Name) {
		raise(t.removedByDepth[depth].bySlot, t.removedByDepth[depth].prefix, slot)
	}
	raise(t.removed, partitionMarks, partition)
}

// RemovalHistory returns the sequence number since which removals are tracked and, for each partition, an
// upper bound on the sequence numbers of the removed records with the bucket and prefix.
func (s *Store) RemovalHistory(bucket, prefix string) (floor kv.Moment, removed map[uint16]kv.Moment) {
	t := &s.changes
	t.mu.RLock()
	defer t.mu.RUnlock()
	removed = make(map[uint16]kv.Moment)
	inPrefix := kv.Moment(math.MaxUint64)
	for depth, slot := range hashPrefixes(bucket, prefix) {
		marks := &t.removedByDepth[depth]
		inPrefix = min(inPrefix, max(marks.unattributed, marks.bySlot[slot]))
	}
	if inPrefix > t.floor {
		for p, inPartition := range t.removed {
			removed[p] = min(inPartition, inPrefix)
		}
	}
	return t.floor, removed
}
