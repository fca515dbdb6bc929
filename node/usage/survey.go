package usage

import (
	"errors"
	"maps"
	"math"
	"slices"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/keys"
)

// budget is an amount of work that is shared equally, with a lower and an upper bound for each share.
type budget struct{ total, least, most int }

func (b budget) divide(among int) int { return min(max(b.total/max(among, 1), b.least), b.most) }

// limits bound the work of one measurement.
type limits struct {
	names       budget // index entries to scan, for each bucket
	keys        budget // keys to read, for each bucket
	items       budget // items to read, for each collection
	extraItems  int    // further items to read, for all collections that exceed items
	leafRecords int    // records to scan in the Merkle leaves, for all buckets that exceed names
}

var defaultLimits = limits{
	names:       budget{total: 1_000_000, least: 1000, most: 250_000},
	keys:        budget{total: 50_000, least: 100, most: 5000},
	items:       budget{total: 200_000, least: 16, most: 1000},
	extraItems:  200_000,
	leafRecords: 50_000,
}

var (
	errEnough  = errors.New("the scan has read enough")
	errStopped = errors.New("the node is stopping")
)

// sample is a uniform random sample of a bucket's keys, including deleted ones.
type sample struct {
	slots    map[kv.Slot]uint64 // the sampled keys, with their hashes
	limit    int
	mask     uint64  // a key is sampled if these bits of its hash are zero
	names    float64 // estimated number of keys from which the sample was drawn
	complete bool    // every key of the bucket was offered to the sample
}

func newSample(limit int) *sample { return &sample{slots: make(map[kv.Slot]uint64), limit: limit} }

// add offers a key that represents weight keys. A full sample drops half of its keys, chosen by their hashes
// so that patterns in the names cannot bias it.
func (s *sample) add(slot kv.Slot, weight float64) {
	s.names += weight
	hash := slot.Key.Hash() >> 8 // skip the bits that select the Merkle leaf, because a scan of leaves fixes them
	if hash&s.mask != 0 {
		return
	}
	s.slots[slot] = hash
	for len(s.slots) > s.limit && s.mask != math.MaxUint64 { // names can be chosen so that their hashes are all zero
		s.mask = s.mask<<1 | 1
		maps.DeleteFunc(s.slots, func(_ kv.Slot, hash uint64) bool { return hash&s.mask != 0 })
	}
}

// survey is one measurement of a store.
type survey struct {
	*Meter

	assigned []bool     // the partitions to measure
	skipped  []string   // the sorted names of the buckets to leave out
	largest  []largeKey // nil until findLargestKeys has run
	now      kv.HLC
	stop     <-chan struct{}

	extraRead int                    // the used part of limits.extraItems
	visited   map[collectionID]tally // replaces Meter.tallies after the measurement
}

func (s *survey) checkStopped() error {
	select {
	case <-s.stop:
		return errStopped
	default:
		return nil
	}
}

func (s *survey) isSkipped(bucket string) bool {
	_, found := slices.BinarySearch(s.skipped, bucket)
	return found
}

// measureBuckets returns the usage of every bucket that may have keys in the assigned partitions.
func (s *survey) measureBuckets() (map[string]schema.Usage, error) {
	buckets, sharing, err := s.listBuckets()
	if err != nil {
		return nil, err
	}
	buckets = slices.DeleteFunc(buckets, s.isSkipped)
	result := make(map[string]schema.Usage)
	for len(buckets) > 0 && err == nil {
		buckets, err = s.measureBatch(buckets, sharing, result)
	}
	return result, err
}

// measureBatch adds the usage of the first buckets to result, and returns the remaining ones. A batch ends when
// its samples have used up the budget of keys, so that the memory for samples does not grow with the number of
// buckets.
func (s *survey) measureBatch(buckets []string, sharing int, result map[string]schema.Usage) (rest []string, err error) {
	samples, large, sampled := make(map[string]*sample), make(map[string]*sample), 0
	for rest = buckets; len(rest) > 0 && sampled <= s.limits.keys.total; rest = rest[1:] {
		found, err := s.sampleIndex(rest[0], s.limits.names.divide(sharing), s.limits.keys.divide(sharing))
		if err != nil {
			return nil, err
		}
		if samples[rest[0]] = found; !found.complete {
			large[rest[0]] = newSample(found.limit)
		}
		sampled += len(found.slots)
	}
	if err := s.sampleLeaves(large); err != nil {
		return nil, err
	}
	for name, found := range samples {
		// The scanned leaves may have missed most of a bucket. The index then gives a better lower bound.
		if other := large[name]; other != nil && other.names > found.names {
			found = other
		}
		u, err := s.measureSample(name, found, s.limits.items.divide(sampled))
		if err != nil {
			return nil, err
		}
		// Keep an estimate of zero, because the sample may have missed a few keys among many deleted ones.
		if u.Keys > 0 || !u.Exact && found.names > 0 {
			result[name] = u
		}
	}
	return rest, nil
}

// listBuckets returns the buckets in the key index, and how many of them exceed the smallest sample. Only
// those share the budgets, so that thousands of tiny buckets do not make the estimate of a large one worse.
func (s *survey) listBuckets() (names []string, sharing int, err error) {
	from, end := keys.SpaceIndex.Range()
	for {
		entries := 0
		err := s.store.ScanAddresses(from, end, func(at keys.Address) error {
			if bucket := at.Slot.Key.Bucket; entries == 0 || bucket != names[len(names)-1] {
				names, entries = append(names, bucket), 0
			}
			if entries++; entries <= s.limits.keys.least {
				return s.checkStopped()
			}
			_, from = keys.IndexRange(at.Slot.Key.Bucket, "", "") // skip the rest of the bucket
			if !s.isSkipped(at.Slot.Key.Bucket) {
				sharing++
			}
			return errEnough
		})
		if !errors.Is(err, errEnough) {
			return names, sharing, err
		}
	}
}

// sampleIndex draws a sample of up to maxKeys keys from the first maxEntries index entries of a bucket.
func (s *survey) sampleIndex(bucket string, maxEntries, maxKeys int) (*sample, error) {
	found, previous := newSample(maxKeys), ""
	from, to := keys.IndexRange(bucket, "", "")
	err := s.store.ScanAddresses(from, to, func(at keys.Address) error {
		if maxEntries--; maxEntries < 0 {
			return errEnough
		}
		// A key has adjacent entries for its value and for each of its collections.
		if slot := ownSlot(at); slot.Key.Name != previous && s.assigned[slot.Partition] {
			found.add(slot, 1)
			previous = slot.Key.Name
		}
		return s.checkStopped()
	})
	if found.complete = err == nil; errors.Is(err, errEnough) {
		err = nil
	}
	return found, err
}

func ownSlot(at keys.Address) kv.Slot {
	return kv.Slot{Partition: at.Slot.Partition, Key: at.Slot.Key.Own()}
}

// sampleLeaves fills the samples of the given buckets from the first Merkle leaves of every assigned
// partition. A key's hash selects its leaf, so these leaves hold a known fraction of every bucket, even of one
// whose keys are all in one partition.
func (s *survey) sampleLeaves(samples map[string]*sample) error {
	if len(samples) == 0 {
		return nil
	}
	var partitions []uint16
	records := 1
	for p, assigned := range s.assigned {
		if _, count := s.store.Summary(uint16(p), 0); assigned && count > 0 {
			partitions, records = append(partitions, uint16(p)), records+int(count)
		}
	}
	leaves := min(max(merkle.Leaves*s.limits.leafRecords/records, 1), merkle.Leaves)
	for _, p := range partitions {
		seen := make(map[kv.Slot]bool) // a key may have both a value and collections
		err := s.scanLeaves(p, uint8(leaves-1), func(at keys.Address) error {
			if slot, into := ownSlot(at), samples[at.Slot.Key.Bucket]; into != nil && !seen[slot] {
				seen[slot] = true
				into.add(slot, merkle.Leaves/float64(leaves))
			}
			return s.checkStopped()
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// scanLeaves calls fn for each key's own record and for each collection in the leaves 0 to last of a
// partition. It skips the items, of which one collection may have millions.
func (s *survey) scanLeaves(partition uint16, last uint8, fn func(keys.Address) error) error {
	from, _ := keys.LeafRange(partition, 0)
	_, to := keys.LeafRange(partition, last)
	// The item counts have the same keys as the records, in another space.
	inCounts := func(key []byte) []byte { return append([]byte{byte(keys.SpaceItems)}, key[1:]...) }
	if err := s.store.ScanAddresses(inCounts(from), inCounts(to), fn); err != nil {
		return err
	}
	for {
		err := s.store.ScanAddresses(from, to, func(at keys.Address) error {
			if at.Slot.Key.Kind == 0 {
				return fn(at)
			}
			_, from = keys.LeafRange(partition, at.Slot.Key.Leaf()) // the rest of this leaf consists of items
			return errEnough
		})
		if !errors.Is(err, errEnough) {
			return err
		}
	}
}

// measureSample reads the keys of a sample, and extrapolates to the keys from which it was drawn.
func (s *survey) measureSample(bucket string, found *sample, maxItems int) (total schema.Usage, err error) {
	total.Exact = found.complete && found.mask == 0
	lww := s.isLWW(bucket)
	var largest map[kv.Slot]uint64
	if !total.Exact {
		if largest, err = s.measureLargestKeys(bucket, maxItems); err != nil {
			return total, err
		}
	}
	for slot := range found.slots {
		u, err := s.measureKey(slot, lww, maxItems)
		if errors.Is(err, storage.ErrCorrupt) { // one damaged key must not hide all buckets
			u, err = schema.Usage{Keys: 1}, nil
		}
		if err := errors.Join(err, s.checkStopped()); err != nil {
			return total, err
		}
		if _, isCounted := largest[slot]; isCounted {
			u.Bytes = 0
		}
		total = addUsage(total, u)
	}
	total = scaleUsage(total, found.names/float64(max(len(found.slots), 1)))
	for _, bytes := range largest {
		total.Bytes += bytes
	}
	return total, nil
}

// measureKey returns the usage of one key, which is zero if the key is deleted or has expired.
func (s *survey) measureKey(slot kv.Slot, lww bool, maxItems int) (schema.Usage, error) {
	u := schema.Usage{Exact: true}
	record, err := s.store.GetUncached(slot) // a measurement must not evict the records that clients use
	if err != nil {
		return u, err
	}
	view := record.View(lww, s.now.Time())
	if view.Count() > 0 {
		u.Keys = 1
		values, _ := record.Visible(s.now.Time())
		for _, v := range values {
			u.Bytes += v.Value.Length
		}
	}
	kinds, err := s.store.KindsOf(slot, message.ItemKinds)
	if err != nil {
		return u, err
	}
	for _, kind := range kinds {
		c, err := s.measureCollection(slot, kind, view.Cutoff, maxItems)
		if err != nil {
			return u, err
		}
		u = schema.Usage{Keys: max(u.Keys, c.Keys), Bytes: u.Bytes + c.Bytes, Exact: u.Exact && c.Exact}
	}
	if left := record.WithoutEnded(lww, s.now).ValueEnd() - s.now.Time().UnixMilli(); left > 0 && u.Keys > 0 {
		u.Expiring, u.TotalTTL = 1, uint64(left+500)/1000
	}
	u.Bytes += u.Keys * uint64(len(slot.Key.Name))
	return u, nil
}
