package replica

import (
	"context"
	"fmt"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/ring"
)

// PrepareBulkPage applies the checks of [Replica.MergeParcels] to a page of one partition, and returns the records for a
// [storage.BulkWriter]. It leaves out those that want rejects, that this node does not own, or whose large values the sender no
// longer has. An error with [kv.CodeOverloaded] means that the page must be fetched again.
func (r *Replica) PrepareBulkPage(
	ctx context.Context, fence uint64, partition uint16, parcels []kv.Parcel, values ValueFetcher, want func(kv.Key, *kv.Record) bool,
) ([]storage.BulkRecord, error) {
	if _, err := r.admitWrite(fence); err != nil {
		return nil, err
	}
	v, page, epoch := r.pendingView(), make([]storage.BulkRecord, 0, len(parcels)), uint64(0)
	for i, p := range parcels {
		if i == 0 || p.Reap != parcels[i-1].Reap || p.Key.Bucket != parcels[i-1].Key.Bucket {
			if err := r.checkBulkParcel(partition, p); err != nil {
				return nil, err
			}
		}
		page = append(page, storage.BulkRecord{Key: p.Key, Change: storage.Change{Encoded: p.Record}})
		c := &page[len(page)-1].Change
		var err error
		if c.Record, err = kv.DecodeRecord(p.Record); err != nil {
			return nil, fmt.Errorf("record of %v: %w", p.Key, err)
		}
		isOwned := v.Partition(p.Key.Hash()) == ring.Partition(partition) && v.Owns(r.self, ring.Partition(partition), int(c.Record.NMax))
		if !isOwned || c.Record.Absent() || !want(p.Key, &c.Record) {
			page = page[:len(page)-1]
			continue
		}
		r.markOrigin(p.Key, &kv.Record{}, c, fromRepair)
		epoch = max(epoch, c.Record.HomeNumber())
	}
	if err := r.RaiseHomeEpoch(ctx, partition, epoch); err != nil { // see submitAfterEpoch
		return nil, err
	}
	return addValues(ctx, page, values), ctx.Err()
}

// checkBulkParcel fails for a record that garbage collection does not allow yet. Both causes pass by themselves: the next request
// tells the sender this node's reap number, and the refusal makes this node withdraw its pledge.
func (r *Replica) checkBulkParcel(partition uint16, p kv.Parcel) error {
	err := r.reapNumbers.checkReap(partition, p.Reap)
	if err == nil {
		err = r.checkPledge(kv.Slot{Partition: partition, Key: p.Key})
	}
	if err != nil {
		return &kv.Error{Code: kv.CodeOverloaded, Outcome: kv.NotApplied, RetryAfter: 50 * time.Millisecond, Message: err.Error()}
	}
	return nil
}

// addValues fetches the large values of a page. It drops the records for which that fails.
func addValues(ctx context.Context, page []storage.BulkRecord, values ValueFetcher) []storage.BulkRecord {
	var group errgroup.Group
	group.SetLimit(maxValueFetches)
	for i := range page {
		if p := &page[i]; weighValues(p.Change.Record) > 0 {
			group.Go(func() (err error) {
				large := slices.DeleteFunc(slices.Clone(p.Change.Record.Live), func(v kv.Version) bool { return !v.Value.External })
				if p.Change.Blobs, err = fetchValues(ctx, p.Key, large, values); err != nil {
					p.Key = kv.Key{}
				}
				return err
			})
		}
	}
	if group.Wait() == nil {
		return page
	}
	return slices.DeleteFunc(page, func(p storage.BulkRecord) bool { return p.Key == kv.Key{} })
}
