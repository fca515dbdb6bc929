package replica

import (
	"context"
	"errors"

	"github.com/starling-kv/starling/internal/rebalance/cleanup"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
)

// errViewChanged ends what was decided under another view.
var errViewChanged = errors.New("the layouts have changed since")

// GiveUp removes those of the records that still have the digests given, and returns
// how many those were. It removes nothing from the moment on at which the node goes by
// another view ahead than the one with that digest: it may own the records again.
func (r *Replica) GiveUp(ctx context.Context, view uint64, records []cleanup.Record) (removed int, err error) {
	results := make(chan giveUpResult, len(records))
	sent := 0
	for _, rec := range records {
		if err = r.giveUp(view, rec, results); err != nil {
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

func (r *Replica) giveUp(view uint64, rec cleanup.Record, results chan<- giveUpResult) error {
	var removed bool // of the committing goroutine
	return r.store.Submit(storage.Update{
		Slot: kv.Slot{Partition: rec.Partition, Key: rec.Key}, Frees: true,
		Apply: func(old kv.Record, _ uint64) (storage.Change, error) {
			if r.ahead().Digest() != view {
				return storage.Change{}, errViewChanged
			}
			removed = !old.Absent() && kv.Digest(rec.Key, kv.AppendRecord(nil, old)) == rec.Digest
			return storage.Change{Same: !removed, Quiet: true}, nil
		},
		Done: func(err error) { results <- giveUpResult{removed && err == nil, err} },
	})
}
