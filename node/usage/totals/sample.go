package totals

import (
	"cmp"
	"errors"
	"maps"
	"math/bits"
	"slices"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/storage"
)

// The first count of a large bucket takes a long time, in which its quota must hold. Until that count ends, the bucket's totals
// start from a lower bound that a random sample of its keys gives.
const (
	// untrustedKeys is the number of the largest sampled keys that the bound leaves out, because they may have been drawn by luck.
	// To exceed the true size by a ninth, and so fill a bucket that is at 90% of its quota, the rest of the sample would have to be
	// off by more than six standard deviations, whatever the mix of sizes.
	untrustedKeys = 100
	// A key's hash selects its Merkle leaf, so a sample from the first sampledLeaves leaves is uniform.
	sampledLeaves = 16
	maxSampleMask = 1<<24 - 1
)

// A sample holds those keys of the scanned leaves whose hashes have zeros in the bits of mask.
type sample struct {
	keys map[kv.Slot]kindSet
	mask uint64
}

func (s *sample) excludes(own kv.Slot) bool { return own.Key.Hash()>>8&s.mask != 0 } // the lowest 8 bits select the leaf

// addEntry offers a key, and halves the sample while it has more than limit keys.
func (s *sample) addEntry(entry kv.Slot, limit int) {
	if own := (kv.Slot{Partition: entry.Partition, Key: entry.Key.Own()}); !s.excludes(own) {
		s.keys[own] |= selectKind(entry.Key.Kind)
	}
	for len(s.keys) > limit && s.mask < maxSampleMask {
		s.mask = s.mask<<1 | 1
		maps.DeleteFunc(s.keys, func(own kv.Slot, _ kindSet) bool { return s.excludes(own) })
	}
}

// drawSample returns a uniform sample of a bucket's keys, and the number of keys that each represents at least.
func (t *Tracker) drawSample(snapshot *storage.Snapshot, b *account) (keys map[kv.Slot]kindSet, weight int64, err error) {
	s, end := sample{keys: make(map[kv.Slot]kindSet)}, time.Now().Add(t.limits.sampleTime)
	partitions, leaf := t.listPartitions(), 0
	for ; ; leaf++ {
		for i := 0; i < len(partitions) && err == nil && time.Now().Before(end); i++ {
			err = snapshot.ScanLeafKeys(b.name, partitions[i], uint8(leaf), func(entry kv.Slot) { s.addEntry(entry, t.limits.sampleKeys) })
		}
		// The weight is exact if the number of leaves is a power of two, and otherwise too low.
		isEnough := leaf&(leaf+1) == 0 && (s.mask != 0 || leaf+1 == sampledLeaves)
		if isEnough || err != nil || !time.Now().Before(end) {
			return s.keys, merkle.Leaves >> bits.Len(uint(leaf)) * int64(s.mask+1), err
		}
	}
}

// estimateTotals returns an inexact ledger that is a lower bound of a bucket's size in a snapshot.
func (t *Tracker) estimateTotals(snapshot *storage.Snapshot, b *account) (*ledger, error) {
	keys, weight, err := t.drawSample(snapshot, b)
	if err != nil {
		return nil, err
	}
	type measuredKey struct {
		keyState

		partition uint16
	}
	measured, end := make([]measuredKey, 0, len(keys)), time.Now().Add(t.limits.sampleTime)
	for own, kinds := range keys { // in random order, so that the keys that fit into the time are a uniform sample too
		state, err := t.readKey(snapshot, b, own, kinds)
		if errors.Is(err, storage.ErrCorrupt) {
			state = keyState{phases: []phase{{}}}
		} else if err != nil {
			return nil, err
		}
		if measured = append(measured, measuredKey{state, own.Partition}); time.Now().After(end) {
			weight = weight * int64(len(keys)) / int64(len(measured))
			break
		}
	}
	slices.SortFunc(measured, func(a, b measuredKey) int { return cmp.Compare(b.measurePhase(0).bytes, a.measurePhase(0).bytes) })
	l := newLedger(t.now)
	l.isInexact = true
	for _, k := range measured[min(untrustedKeys, len(measured)):] {
		l.addKey(k.partition, k.keyState, weight)
	}
	return l, nil
}
