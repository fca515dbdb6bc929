package usage

import (
	"cmp"
	"errors"
	"slices"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
)

// One queue may hold most of a bucket's data. A sample of the keys would either miss it, or count it many times. The keys with
// the largest collections are therefore measured apart from the sample.
const (
	maxLargest    = 256 // how many such keys a node measures
	minLargeItems = 32
)

type largeKey struct {
	slot  kv.Slot
	items uint64
}

// findLargestKeys sets s.largest. Any collections beyond the limit of its scan are left to the samples.
func (s *survey) findLargestKeys() (err error) {
	found, left := []largeKey{}, s.limits.names.most
	for p := 0; p < len(s.assigned) && err == nil; p++ {
		if !s.assigned[p] {
			continue
		}
		err = s.store.ScanItemCounts(uint16(p), func(own kv.Key, items kv.Items) error {
			if items.Shown >= minLargeItems && !s.isSkipped(own.Bucket) {
				found = append(found, largeKey{kv.Slot{Partition: uint16(p), Key: own}, items.Shown})
			}
			if len(found) == 2*maxLargest {
				found = keepLargest(found)
			}
			if left--; left <= 0 {
				return errEnough
			}
			return s.checkStopped()
		})
	}
	if s.largest = keepLargest(found); errors.Is(err, errEnough) {
		return nil
	}
	return err
}

func keepLargest(all []largeKey) []largeKey {
	slices.SortFunc(all, func(a, b largeKey) int { return cmp.Compare(b.items, a.items) })
	return all[:min(len(all), maxLargest)]
}

// measureLargestKeys returns the bytes in each of a bucket's keys that are among the node's largest.
func (s *survey) measureLargestKeys(bucket string, maxItems int) (map[kv.Slot]uint64, error) {
	if s.largest == nil {
		if err := s.findLargestKeys(); err != nil {
			return nil, err
		}
	}
	sizes := make(map[kv.Slot]uint64)
	for _, k := range s.largest {
		if k.slot.Key.Bucket == bucket {
			sizes[k.slot] = 0
		}
	}
	for slot := range sizes { // in random order, so that the keys take turns at the budget for extra items
		u, err := s.measureKey(slot, s.isLWW(bucket), maxItems)
		if err != nil && !errors.Is(err, storage.ErrCorrupt) {
			return nil, err
		}
		sizes[slot] = u.Bytes
	}
	return sizes, nil
}
