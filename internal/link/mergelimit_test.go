package link

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/starling-kv/starling/kv"
)

// stalledReplica counts the records that wait for its disk.
type stalledReplica struct {
	Replica

	waiting atomic.Int64
}

func (r *stalledReplica) MergeParcels(
	ctx context.Context, _ uint64, parcels []kv.Parcel, _ func(context.Context, kv.Key, kv.Version) ([]byte, error),
) []error {
	r.waiting.Add(int64(len(parcels)))
	<-ctx.Done()
	return make([]error, len(parcels))
}

func TestBatchesLeaveRoomInStoreQueue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var acknowledged atomic.Uint64
		r := new(stalledReplica)
		s := NewService(Config{Replica: r})
		ctx, cancel := context.WithCancel(t.Context())
		for range 3 * maxScanBatches {
			go func() {
				acknowledged.Add(countHeld(s.storeRecords(ctx, &MemberRequest{parcels: make([]kv.Parcel, MaxRecords)}).results))
			}()
		}
		synctest.Wait()
		cancel()
		synctest.Wait()
		if r.waiting.Load() != maxMergingRecords || acknowledged.Load() != maxMergingRecords {
			t.Errorf("%d records were queued and %d acknowledged, want %d", r.waiting.Load(), acknowledged.Load(), maxMergingRecords)
		}
	})
}
