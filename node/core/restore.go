package core

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/admin"
	"github.com/starling-kv/starling/node/replica"
)

// Restore implements [api.Backups].
func (b backupService) Restore(ctx context.Context, records []admin.Late, deleted bool) []admin.Fate {
	fates := b.mergeBackup(ctx, records)
	if deleted {
		b.undeleteRecords(ctx, records, fates)
	}
	return fates
}

func (b backupService) mergeBackup(ctx context.Context, records []admin.Late) []admin.Fate {
	fates := make([]admin.Fate, len(records))
	if err := b.raiseEpochs(ctx, records); err != nil {
		for i := range fates {
			fates[i] = admin.Fate{What: admin.LateFailed, Err: err}
		}
		return fates
	}
	var merged []int
	for i := range records {
		fates[i] = b.decideFate(records[i], records[i].Reap)
		if fates[i].What == admin.LateRestored {
			if err := b.dropOutdatedWrites(&records[i]); err != nil {
				fates[i] = admin.Fate{What: admin.LateFailed, Err: err}
			}
		}
		if fates[i].What == admin.LateRestored {
			merged = append(merged, i)
		}
	}
	if !slices.ContainsFunc(merged, func(i int) bool { return !records[i].Record.Plain() || records[i].Key.Kind != 0 }) {
		b.mergeRecords(ctx, records, fates, merged)
		return fates
	}
	err := b.allowItems(ctx)
	if err == nil && slices.ContainsFunc(merged, func(i int) bool { return records[i].Record.Schema(records[i].Key) == kv.SchemaLarge }) {
		err = b.allowLarge(ctx)
	}
	if err != nil {
		for _, i := range merged {
			fates[i] = admin.Fate{What: admin.LateFailed, Err: err}
		}
		return fates
	}
	b.mergeRecords(ctx, records, fates, merged)
	return fates
}

// decideFate says what is to become of a record, beside what this owner has of its key.
func (b backupService) decideFate(l admin.Late, reapNumber uint64) admin.Fate {
	partition := uint16(b.PartitionOf(l.Key))
	current := b.replica.Number(partition)
	if e, _ := b.bucketTable.Current().Get(l.Key.Bucket); countDeletions(e) > l.Deletes {
		reapNumber = current + 1 // its bucket was deleted since, and so was what it held
	}
	present, err := b.readLocal(l.Key)
	if err != nil {
		return admin.Fate{What: admin.LateFailed, Err: err}
	}
	// A merge cannot bring back a value that this replica has seen deleted, even if it would add
	// other details of the record.
	deleted := l.Record.Shows(0) && !present.Shows(0) && present.Clock.Dominates(l.Record.Clock)
	if !deleted && !mustKeep(present, l.Record) && reap.Judge(l.Key, l.Record, present, reapNumber, current) == reap.Restore {
		return admin.Fate{What: admin.LateRestored}
	}
	fate, err := b.classifyRecord(&l)
	if err != nil {
		return admin.Fate{What: admin.LateFailed, Err: err}
	}
	return admin.Fate{What: fate}
}

// mergeRecords merges the records at some places as any that come late, and has the other owners
// fetch them.
func (b backupService) mergeRecords(ctx context.Context, records []admin.Late, fates []admin.Fate, positions []int) {
	encoded := make([]kv.Parcel, len(positions))
	for n, i := range positions {
		l := &records[i]
		encoded[n] = kv.Parcel{Key: l.Key, Reap: l.Reap, Record: kv.AppendRecord(nil, l.Record)}
	}
	errs := b.replica.MergeParcels(ctx, b.views.Current().Digest(), encoded, externalValues(records))
	synced := b.replica.Sync(ctx)
	var done []int
	for n, i := range positions {
		err := errs[n]
		if err == nil {
			err = synced
		}
		stale, reaped := errors.AsType[*message.StaleReapError](err)
		switch {
		case reaped:
			fates[i] = b.decideFate(records[i], stale.Number+1) // any other number than the present one
		case errors.Is(err, message.ErrNotOwner):
			fates[i] = admin.Fate{What: admin.LateFailed, Err: fmt.Errorf("an owner that keeps it for n=%d is away: restore again once all are up",
				records[i].Record.NMax)}
		case err != nil:
			fates[i] = admin.Fate{What: admin.LateFailed, Err: err}
		default:
			done = append(done, i)
		}
	}
	b.replicateRestored(ctx, records, fates, done)
}

// externalValues returns the external values of records.
func externalValues(records []admin.Late) replica.Values {
	return func(_ context.Context, key kv.Key, v kv.Version) ([]byte, error) {
		for i := range records {
			if records[i].Key != key {
				continue
			}
			for _, b := range records[i].Blobs {
				if b.Dot == v.Dot {
					return b.Data, nil
				}
			}
		}
		return nil, errors.New("the backup has no such value")
	}
}

// replicateRestored has the other owners of records that were merged fetch them, and notes of which
// too few hold them.
func (b backupService) replicateRestored(ctx context.Context, records []admin.Late, fates []admin.Fate, merged []int) {
	held := make([]int, len(records))
	owners := make([][]kv.NodeID, len(records))
	pending := make(map[kv.NodeID][]int)
	for _, i := range merged {
		key, held := records[i].Key, &held[i]
		*held = 1
		// The present record may have more owners than the one of the backup.
		r, err := b.store.Get(kv.Slot{Partition: uint16(b.PartitionOf(key)), Key: key})
		if err != nil {
			fates[i] = admin.Fate{What: admin.LateFailed, Err: err}
			continue
		}
		owners[i] = b.views.Current().Owners(b.PartitionOf(key), int(r.NMax))
		for _, owner := range owners[i] {
			if owner != b.id {
				pending[owner] = append(pending[owner], i)
			}
		}
	}
	var mu sync.Mutex
	var running sync.WaitGroup
	for owner, positions := range pending {
		running.Go(func() {
			left := b.pushToReplica(ctx, owner, records, positions)
			mu.Lock()
			defer mu.Unlock()
			for _, i := range positions {
				if !slices.Contains(left, i) {
					held[i]++
				}
			}
		})
	}
	running.Wait()
	for _, i := range merged {
		if 2*held[i] <= len(owners[i]) {
			fates[i] = admin.Fate{What: admin.LateFailed, Err: fmt.Errorf(
				"%d of %d owners have it yet, and reads may miss it: see starling status, and restore again", held[i], len(owners[i]))}
		}
	}
}

// pushToReplica has another owner fetch records from this one, and returns the places of those that
// it does not hold by the end of ctx. It is reminded of them.
func (b backupService) pushToReplica(ctx context.Context, owner kv.NodeID, records []admin.Late, positions []int) (remaining []int) {
	remaining = slices.Clone(positions)
	for len(remaining) > 0 && b.client.Connected(owner) && ctx.Err() == nil {
		batch := remaining[:min(len(remaining), pushBatchSize)]
		keys := make([]kv.Key, len(batch))
		for n, i := range batch {
			keys[n] = records[i].Key
		}
		held, _, wait, err := b.client.Nudge(ctx, owner, 0, keys, false)
		if refusal, ok := errors.AsType[*kv.Error](err); ok && refusal.Code == kv.CodeOverloaded {
			wait = refusal.RetryAfter
		} else if err != nil {
			break
		}
		next := slices.Clone(remaining[len(batch):])
		for n, i := range batch {
			if n >= len(held) || !held[n] {
				next = append(next, i)
			}
		}
		if len(next) == len(remaining) {
			wait = max(wait, pushRetryDelay)
		}
		remaining = next
		_ = deadline.Sleep(ctx, wait)
	}
	for _, i := range remaining {
		b.repairs.Missed(owner, uint16(b.PartitionOf(records[i].Key)), records[i].Key)
	}
	return remaining
}

const (
	pushBatchSize  = 1 << 10
	pushRetryDelay = 50 * time.Millisecond
)

// When homes wrote both records, a merge keeps the one with the higher epoch and discards the other. The epochs in
// a backup may come from another cluster, where they say nothing about which write was later. This file keeps a
// restore from replacing newer data for that reason.

// raiseEpochs raises this node's epochs to those of the records, and waits for the writes that its store has
// accepted. A client's write is then either visible to [mustKeep], or has a higher epoch than the backup.
func (b backupService) raiseEpochs(ctx context.Context, records []admin.Late) error {
	epochs := make(map[uint16]uint64)
	for i := range records {
		if epoch := records[i].Record.HomeNumber(); epoch != 0 {
			partition := b.slotOf(records[i].Key).Partition
			epochs[partition] = max(epochs[partition], epoch)
		}
	}
	if len(epochs) == 0 {
		return nil
	}
	return b.replica.HeedHomes(ctx, epochs)
}

// mustKeep reports whether merging a saved record could discard something that the backup has never seen: a write,
// the reply to a later request, or pending writes that may be committed.
func mustKeep(present, saved kv.Record) bool {
	if present.Home == nil && saved.Home == nil { // the merge keeps concurrent writes
		return false
	}
	return !saved.Clock.Dominates(present.Clock) || present.LastAnswered().After(saved.LastAnswered()) ||
		len(present.Pending()) > 0 && kv.CompareVersions(present, saved) != 0
}

// dropOutdatedWrites removes the pending writes from a saved log record that would replace newer data when a home
// applies them.
func (b backupService) dropOutdatedWrites(l *admin.Late) error {
	if len(l.Record.Pending()) == 0 {
		return nil
	}
	home := *l.Record.Home
	home.Due = nil
	for _, due := range l.Record.Pending() {
		saved, err := kv.DecodeRecord(due.Record)
		if err != nil {
			return err
		}
		present, err := b.readLocal(due.Of(l.Key))
		if err != nil {
			return err
		}
		// Release 0.3 also lists a write of the log record itself, which the caller has checked.
		if due.Of(l.Key) == l.Key || !mustKeep(present, saved) {
			home.Due = append(home.Due, due)
		}
	}
	l.Record.Home = &home
	return nil
}

// restoreState says when this node last heard of a backup that is being restored, in milliseconds
// since 1970; 0 if none is. The store keeps it: a node may start again meanwhile.
type restoreState struct{ lastActive atomic.Int64 }

const (
	// restoreTimeout is how long a restore counts as under way after the last word of it. One that
	// was interrupted may go on within that time.
	restoreTimeout      = 24 * time.Hour
	restoreSaveInterval = time.Minute // is how often at most that word is stored
)

// inProgress reports whether a backup is being restored. The clock may have been set since.
func (r *restoreState) inProgress(now time.Time) bool {
	lastActive := r.lastActive.Load()
	return lastActive != 0 && now.Sub(time.UnixMilli(lastActive)).Abs() < restoreTimeout
}

func (c *Core) openRestore() error {
	stored, err := c.store.GetMeta(metadataRestore)
	if err != nil {
		return fmt.Errorf("load when a backup was restored: %w", err)
	}
	lastActive, _ := binary.Uvarint(stored) // 0 if there is none
	c.restore.lastActive.Store(int64(lastActive))
	return nil
}

// Restoring implements [api.Backups].
func (b backupService) Restoring(over bool) error {
	now, wasRestoring := b.world.Now(), b.restore.inProgress(b.world.Now())
	lastActive := now.UnixMilli()
	if over {
		lastActive = 0
	}
	if over && !wasRestoring || !over && wasRestoring && now.Sub(time.UnixMilli(b.restore.lastActive.Load())).Abs() < restoreSaveInterval {
		return nil
	}
	b.restore.lastActive.Store(lastActive)
	switch {
	case over:
		b.world.Log.Info("the restore of a backup is over: deletes and expired values are removed for good again")
	case !wasRestoring:
		b.world.Log.Info("a backup is being restored: until that is over no deletes and expired values are removed for good",
			zap.Duration("at_most", restoreTimeout))
	}
	return b.metadata().updateEntry(metadataRestore, func([]byte) ([]byte, error) { return binary.AppendUvarint(nil, uint64(lastActive)), nil })
}
