package replica

import (
	"context"
	"errors"
	"runtime"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
)

var errMayLackKeys = errors.New("this node may have lost keys of the bucket")

// CountKeys counts up to req.Limit visible keys of a bucket that follow req.After, in a snapshot of the store. It calls
// onSnapshot as soon as writes can no longer change the result. next is the last counted name if more keys follow.
func (r *Replica) CountKeys(ctx context.Context, req message.ListRequest, onSnapshot func() error) (n int, next string, err error) {
	v, err := r.checkFence(req.Fence.Digest)
	if err != nil {
		return 0, "", err
	}
	if len(r.stalePartitions(v, &req)) > 0 {
		return 0, "", errMayLackKeys
	}
	snapshot, _, err := r.store.Snapshot(nil)
	if err != nil {
		return 0, "", err
	}
	defer snapshot.Release()
	// A node drops the records that a new layout moves away.
	if _, err := r.checkFence(req.Fence.Digest); err != nil {
		return 0, "", err
	}
	if err := onSnapshot(); err != nil {
		return 0, "", err
	}
	if n, next, err = r.countVisibleKeys(ctx, snapshot, &req); len(r.stalePartitions(v, &req)) > 0 {
		return 0, "", errMayLackKeys
	}
	return n, next, err
}

func (r *Replica) countVisibleKeys(ctx context.Context, s *storage.Snapshot, req *message.ListRequest) (n int, next string, err error) {
	visited := 0
	err = s.ScanKeys(req.Bucket, req.After, func(entry kv.Slot, own *kv.Record) error {
		if visited++; visited%listBatch == 0 {
			if runtime.Gosched(); ctx.Err() != nil {
				return ctx.Err()
			}
		}
		if entry.Key.Name == next { // the key holds several types
			return nil
		}
		if isVisible, err := r.showsEntry(s, entry, own, req); err != nil || !isVisible {
			return err
		}
		if n == req.Limit {
			return errPageEnd
		}
		n, next = n+1, entry.Key.Name
		return nil
	})
	if errors.Is(err, errPageEnd) {
		return n, next, nil
	}
	return n, "", err
}

// showsEntry reports whether clients see the value or collection that an entry of the key index names.
func (r *Replica) showsEntry(s *storage.Snapshot, entry kv.Slot, own *kv.Record, req *message.ListRequest) (bool, error) {
	switch {
	case entry.Key.Kind == kv.ItemReceipt:
		return false, nil
	case entry.Key.Kind != 0:
		return s.ShowsItems(entry, own.Over(req.At))
	case own.Absent() && !r.verifyLeaf(entry):
		return false, errMayLackKeys
	}
	return own.View(req.LastWriteWins, req.At.Time()).Count() > 0, nil
}
