package replica

import (
	"context"
	"errors"

	"github.com/starling-kv/starling/internal/rebalance/cleanup"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
)

// errViewChanged rejects the removal of records that were selected under an earlier cluster layout, because
// this node may own them again.
var errViewChanged = errors.New("the cluster layout has changed since the records were selected")

// GiveUp removes records that this node has ceased to own, and returns the number removed. It skips a record
// that has changed since the caller selected it for removal. The argument view is the digest of the ring
// layouts at the time of that selection. If the layouts change, GiveUp stops, because the node may own the
// records again.
func (r *Replica) GiveUp(ctx context.Context, view uint64, records []cleanup.Record) (removed int, err error) {
	results := make(chan giveUpResult, len(records))
	sent := 0
	for _, rec := range records {
		if err = r.submitRemoval(view, rec, results); err != nil {
			break
		}
		sent++
	}
	for range sent {
		select {
		case got := <-results:
			err = errors.Join(err, got.err)
			if got.removed {
				removed++
			}
		case <-ctx.Done():
			return removed, context.Cause(ctx)
		}
	}
	return removed, err
}

type giveUpResult struct {
	removed bool
	err     error
}

func (r *Replica) submitRemoval(view uint64, rec cleanup.Record, results chan<- giveUpResult) error {
	var removed bool // used only by the store's commit goroutine
	return r.store.Submit(storage.Update{
		Slot: kv.Slot{Partition: rec.Partition, Key: rec.Key}, FreesSpace: true,
		Apply: func(old kv.Record, _ uint64) (storage.Change, error) {
			if r.pendingView().Digest() != view {
				return storage.Change{}, errViewChanged
			}
			removed = !old.Absent() && kv.Digest(rec.Key, kv.AppendRecord(nil, old)) == rec.Digest
			return storage.Change{Unchanged: !removed, Quiet: true}, nil
		},
		Done: func(err error) { results <- giveUpResult{removed && err == nil, err} },
	})
}
