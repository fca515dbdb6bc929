package backups

import (
	"context"
	"errors"
	"runtime"
	"slices"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/kv"
)

// changePageBytes is the size from which a page of changes takes no further record.
const changePageBytes = 4 << 20

var errPageFull = errors.New("the page is full")

// ReadChanges returns the first page of the records in which snapshots differ from earlier states. It does not pause for clients:
// its work is proportional to their writes, and a backup that falls behind them must read whole leaves instead.
func (b *Service) ReadChanges(ctx context.Context, wants []backup.ChangeWant) (backup.ChangePage, error) {
	var page backup.ChangePage
	for i, want := range wants {
		last, err := b.appendChanges(ctx, &page, want)
		if errors.Is(err, errPageFull) {
			done := slices.Index(want.Leaves, last.Leaf())
			want.Leaves, want.Diffs, want.After = want.Leaves[done:], want.Diffs[done:], last
			page.Rest = append([]backup.ChangeWant{want}, wants[i+1:]...)
			break
		}
		if err != nil {
			return backup.ChangePage{}, err
		}
		runtime.Gosched()
	}
	return page, nil
}

// appendChanges adds one partition's changes to a page, and returns the key of the last one.
func (b *Service) appendChanges(ctx context.Context, page *backup.ChangePage, want backup.ChangeWant) (last kv.Key, err error) {
	snapshot, err := b.useSnapshot(want.Snapshot)
	if err != nil {
		return last, err
	}
	var record []byte
	partition := uint16(want.Partition)
	visit := b.withValues(ctx, snapshot, partition, func(key kv.Key, r kv.Record, digest uint64, values [][]byte) (err error) {
		if record = record[:0]; !r.Absent() {
			if record, err = backup.AppendRecord(record, key, want.Partition, r, values); err != nil {
				return err
			}
		}
		if cap(page.Records)-len(page.Records) < 2*len(record) { // append grows a large slice by only a quarter, and so copies it often
			page.Records = slices.Grow(page.Records, len(page.Records))
		}
		if page.Records, last = backup.AppendSent(page.Records, key, digest, record), key; len(page.Records) >= changePageBytes {
			return errPageFull
		}
		return ctx.Err()
	})
	unknown, err := snapshot.ScanChanges(partition, want.Leaves, want.Diffs, want.After, visit)
	if len(unknown) > 0 {
		page.Whole = append(page.Whole, backup.Want{Partition: want.Partition, Snapshot: want.Snapshot, Leaves: unknown})
	}
	return last, err
}
