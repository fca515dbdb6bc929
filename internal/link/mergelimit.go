package link

import (
	"context"
	"slices"

	"golang.org/x/sync/semaphore"

	"github.com/starling-kv/starling/kv"
)

// maxMergingRecords is a quarter of the store's queue.
const maxMergingRecords = 2 * MaxRecords

// limitedReplica limits the records that all links merge concurrently. After an outage, every node of a peer sends several full
// batches. Together they would fill the store's queue, which would then refuse heartbeats and the writes of clients.
type limitedReplica struct {
	Replica

	merging *semaphore.Weighted
}

func limitMerges(r Replica) Replica {
	return limitedReplica{r, semaphore.NewWeighted(maxMergingRecords)}
}

// MergeParcels implements [Replica].
func (r limitedReplica) MergeParcels(
	ctx context.Context, fence uint64, parcels []kv.Parcel, values func(context.Context, kv.Key, kv.Version) ([]byte, error),
) []error {
	if len(parcels) == 0 { // most reads repair nothing, and need not wait in line
		return nil
	}
	if err := r.merging.Acquire(ctx, int64(len(parcels))); err != nil {
		return slices.Repeat([]error{err}, len(parcels))
	}
	defer r.merging.Release(int64(len(parcels)))
	return r.Replica.MergeParcels(ctx, fence, parcels, values)
}
