package replica

import (
	"errors"
	"runtime"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/storage"
)

// pageBytes limits the size of the keys and records in one reply. A page may exceed it by one record.
const pageBytes = 1 << 20

// yieldEvery is the number of records that a pull reads before it yields the processor. Without yielding,
// client requests would wait behind the pull at every goroutine handoff.
const yieldEvery = 32

// Parcels returns this node's encoded records for keys, in the order of the keys and about 1 MiB at a time.
// taken is the number of keys that the page covers; a covered key that is missing from parcels is unreadable.
// If fallback is set, each record is merged with the copies that this node keeps for other replicas. fence is
// the digest of the requester's view.
//
// Parcels also works while this node is unregistered or catching up.
func (r *Replica) Parcels(fence uint64, keys []kv.Key, fallback bool) (parcels []kv.Parcel, taken int, err error) {
	v, err := r.checkFence(fence)
	if err != nil {
		return nil, 0, err
	}
	parcels = make([]kv.Parcel, 0, len(keys))
	for size := 0; taken < len(keys) && size < pageBytes; taken++ {
		if taken%yieldEvery == 0 {
			runtime.Gosched()
		}
		key := keys[taken]
		p := kv.Parcel{Key: key, Reap: r.reapNumbers.getStored(slotOf(v, key, 0).Partition)}
		rec, err := r.readMerged(v, key, fallback)
		switch {
		case errors.Is(err, storage.ErrCorrupt):
			continue
		case err != nil:
			return nil, 0, clientError(err)
		case !rec.Absent():
			p.Record = kv.AppendRecord(nil, rec)
		}
		parcels = append(parcels, p)
		size += parcelSize(p)
	}
	return parcels, taken, nil
}

// parcelSize returns the approximate wire size of an encoded record.
func parcelSize(p kv.Parcel) int { return p.Key.Size() + len(p.Record) + 16 }

var errPageFull = errors.New("the page is full")

// LeafParcels returns the encoded records in some Merkle tree leaves of a partition, limited to the keys that
// node to owns. It follows the order of leaves and returns about 1 MiB at a time; more reports that records
// remain. If after is set, the first leaf is read from after that key. Unreadable records are skipped, which
// damaged reports.
func (r *Replica) LeafParcels(fence uint64, to kv.NodeID, partition uint16, leaves []uint8, after kv.Key) (
	parcels []kv.Parcel, more, damaged bool, err error,
) {
	if _, err := r.checkFence(fence); err != nil {
		return nil, false, false, err
	}
	v := r.pendingView()
	reap, size := r.reapNumbers.getStored(partition), 0
	var asked [merkle.Leaves]bool
	for _, leaf := range leaves {
		asked[leaf] = true
	}
	for len(leaves) > 0 {
		run := leaves[:r.countAdjacentLeaves(partition, leaves)]
		err := r.store.ScanLeaves(partition, run[0], run[len(run)-1], after, func(key kv.Key, rec kv.Record, _ uint64) error {
			switch {
			case !asked[key.Leaf()], !ownsKey(v, key, rec.NMax, to):
				return nil
			case size >= pageBytes:
				return errPageFull
			}
			if len(parcels)%yieldEvery == 0 {
				runtime.Gosched()
			}
			p := kv.Parcel{Key: key, Reap: reap, Record: kv.AppendRecord(nil, rec)}
			parcels = append(parcels, p)
			size += parcelSize(p)
			return nil
		})
		if errors.Is(err, storage.ErrCorrupt) {
			r.markDamagedLeaves(partition, run)
			damaged = true
		}
		switch {
		case errors.Is(err, errPageFull):
			return parcels, true, damaged, nil
		case err != nil && !errors.Is(err, storage.ErrCorrupt):
			return nil, false, false, clientError(err)
		}
		leaves, after = leaves[len(run):], kv.Key{}
	}
	return parcels, false, damaged, nil
}

// countAdjacentLeaves returns how many leaves at the start of the list one range scan can read without
// meeting records of other leaves.
func (r *Replica) countAdjacentLeaves(partition uint16, leaves []uint8) int {
	n := 1
	for ; n < len(leaves); n++ {
		for leaf := leaves[n-1] + 1; leaf < leaves[n]; leaf++ {
			if !r.store.LeafEmpty(partition, leaf) {
				return n
			}
		}
	}
	return n
}

// markDamagedLeaves scans the given leaves and marks each one that contains a damaged record as suspect.
func (r *Replica) markDamagedLeaves(partition uint16, leaves []uint8) {
	for _, leaf := range leaves {
		err := r.store.ScanLeaf(partition, leaf, func(kv.Key, kv.Record, uint64) error { return nil })
		if errors.Is(err, storage.ErrCorrupt) {
			r.tracker.Doubt(partition, leaf)
		}
	}
}
