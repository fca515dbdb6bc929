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
func (b backups) Restore(ctx context.Context, records []admin.Late, deleted bool) []admin.Fate {
	fates := b.restore(ctx, records)
	if deleted {
		b.undelete(ctx, records, fates)
	}
	return fates
}

func (b backups) restore(ctx context.Context, records []admin.Late) []admin.Fate {
	fates := make([]admin.Fate, len(records))
	if err := b.raiseEpochs(ctx, records); err != nil {
		for i := range fates {
			fates[i] = admin.Fate{What: admin.LateFailed, Err: err}
		}
		return fates
	}
	var merged []int
	for i := range records {
		fates[i] = b.judge(records[i], records[i].Reap)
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
		b.merge(ctx, records, fates, merged)
		return fates
	}
	err := b.typed(ctx)
	if err == nil && slices.ContainsFunc(merged, func(i int) bool { return records[i].Record.Schema(records[i].Key) == kv.SchemaLarge }) {
		err = b.allowLarge(ctx)
	}
	if err != nil {
		for _, i := range merged {
			fates[i] = admin.Fate{What: admin.LateFailed, Err: err}
		}
		return fates
	}
	b.merge(ctx, records, fates, merged)
	return fates
}

// judge says what is to become of a record, beside what this owner has of its key.
func (b backups) judge(l admin.Late, then uint64) admin.Fate {
	partition := uint16(b.PartitionOf(l.Key))
	now := b.replica.Number(partition)
	if e, _ := b.properties.Current().Get(l.Key.Bucket); deletes(e) > l.Deletes {
		then = now + 1 // its bucket was deleted since, and so was what it held
	}
	present, err := b.readLocal(l.Key)
	if err != nil {
		return admin.Fate{What: admin.LateFailed, Err: err}
	}
	// A merge cannot bring back a value that this replica has seen deleted, even if it would add
	// other details of the record.
	deleted := l.Record.Shows(0) && !present.Shows(0) && present.Clock.Dominates(l.Record.Clock)
	if !deleted && !mustKeep(present, l.Record) && reap.Judge(l.Key, l.Record, present, then, now) == reap.Restore {
		return admin.Fate{What: admin.LateRestored}
	}
	fate, err := b.classify(&l)
	if err != nil {
		return admin.Fate{What: admin.LateFailed, Err: err}
	}
	return admin.Fate{What: fate}
}

// merge merges the records at some places as any that come late, and has the other owners
// fetch them.
func (b backups) merge(ctx context.Context, records []admin.Late, fates []admin.Fate, places []int) {
	parcels := make([]kv.Parcel, len(places))
	for n, i := range places {
		l := &records[i]
		parcels[n] = kv.Parcel{Key: l.Key, Reap: l.Reap, Record: kv.AppendRecord(nil, l.Record)}
	}
	errs := b.replica.MergeParcels(ctx, b.views.Current().Digest(), parcels, valuesIn(records))
	synced := b.replica.Sync(ctx)
	var done []int
	for n, i := range places {
		err := errs[n]
		if err == nil {
			err = synced
		}
		stale, reaped := errors.AsType[*message.StaleReapError](err)
		switch {
		case reaped:
			fates[i] = b.judge(records[i], stale.Number+1) // any other number than the present one
		case errors.Is(err, message.ErrNotOwner):
			fates[i] = admin.Fate{What: admin.LateFailed, Err: fmt.Errorf("an owner that keeps it for n=%d is away: restore again once all are up",
				records[i].Record.NMax)}
		case err != nil:
			fates[i] = admin.Fate{What: admin.LateFailed, Err: err}
		default:
			done = append(done, i)
		}
	}
	b.spread(ctx, records, fates, done)
}

// valuesIn returns the external values of records.
func valuesIn(records []admin.Late) replica.Values {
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

// spread has the other owners of records that were merged fetch them, and notes of which
// too few hold them.
func (b backups) spread(ctx context.Context, records []admin.Late, fates []admin.Fate, merged []int) {
	held := make([]int, len(records))
	owners := make([][]kv.NodeID, len(records))
	lacking := make(map[kv.NodeID][]int)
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
				lacking[owner] = append(lacking[owner], i)
			}
		}
	}
	var mu sync.Mutex
	var running sync.WaitGroup
	for owner, places := range lacking {
		running.Go(func() {
			left := b.give(ctx, owner, records, places)
			mu.Lock()
			defer mu.Unlock()
			for _, i := range places {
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

// give has another owner fetch records from this one, and returns the places of those that
// it does not hold by the end of ctx. It is reminded of them.
func (b backups) give(ctx context.Context, owner kv.NodeID, records []admin.Late, places []int) (left []int) {
	left = slices.Clone(places)
	for len(left) > 0 && b.client.Connected(owner) && ctx.Err() == nil {
		some := left[:min(len(left), givenAtOnce)]
		keys := make([]kv.Key, len(some))
		for n, i := range some {
			keys[n] = records[i].Key
		}
		held, _, wait, err := b.client.Nudge(ctx, owner, 0, keys, false)
		if told, ok := errors.AsType[*kv.Error](err); ok && told.Code == kv.CodeOverloaded {
			wait = told.RetryAfter
		} else if err != nil {
			break
		}
		still := slices.Clone(left[len(some):])
		for n, i := range some {
			if n >= len(held) || !held[n] {
				still = append(still, i)
			}
		}
		if len(still) == len(left) {
			wait = max(wait, giveAgain)
		}
		left = still
		_ = deadline.Sleep(ctx, wait)
	}
	for _, i := range left {
		b.repairs.Missed(owner, uint16(b.PartitionOf(records[i].Key)), records[i].Key)
	}
	return left
}

const (
	givenAtOnce = 1 << 10
	giveAgain   = 50 * time.Millisecond
)

// When homes wrote both records, a merge keeps the one with the higher epoch and discards the other. The epochs in
// a backup may come from another cluster, where they say nothing about which write was later. This file keeps a
// restore from replacing newer data for that reason.

// raiseEpochs raises this node's epochs to those of the records, and waits for the writes that its store has
// accepted. A client's write is then either visible to [mustKeep], or has a higher epoch than the backup.
func (b backups) raiseEpochs(ctx context.Context, records []admin.Late) error {
	epochs := make(map[uint16]uint64)
	for i := range records {
		if epoch := records[i].Record.HomeNumber(); epoch != 0 {
			partition := b.slot(records[i].Key).Partition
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
func (b backups) dropOutdatedWrites(l *admin.Late) error {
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
type restoreState struct{ heard atomic.Int64 }

const (
	// restoreLasts is how long a restore counts as under way after the last word of it. One that
	// was interrupted may go on within that time.
	restoreLasts = 24 * time.Hour
	restoreNoted = time.Minute // is how often at most that word is stored
)

// underWay reports whether a backup is being restored. The clock may have been set since.
func (r *restoreState) underWay(now time.Time) bool {
	heard := r.heard.Load()
	return heard != 0 && now.Sub(time.UnixMilli(heard)).Abs() < restoreLasts
}

func (c *Core) openRestore() error {
	fact, err := c.store.GetMeta(factRestore)
	if err != nil {
		return fmt.Errorf("load when a backup was restored: %w", err)
	}
	heard, _ := binary.Uvarint(fact) // 0 if there is none
	c.recovery.heard.Store(int64(heard))
	return nil
}

// Restoring implements [api.Backups].
func (b backups) Restoring(over bool) error {
	now, was := b.world.Now(), b.recovery.underWay(b.world.Now())
	heard := now.UnixMilli()
	if over {
		heard = 0
	}
	if over && !was || !over && was && now.Sub(time.UnixMilli(b.recovery.heard.Load())).Abs() < restoreNoted {
		return nil
	}
	b.recovery.heard.Store(heard)
	switch {
	case over:
		b.world.Log.Info("the restore of a backup is over: deletes and expired values are removed for good again")
	case !was:
		b.world.Log.Info("a backup is being restored: until that is over no deletes and expired values are removed for good",
			zap.Duration("at_most", restoreLasts))
	}
	return b.facts().change(factRestore, func([]byte) ([]byte, error) { return binary.AppendUvarint(nil, uint64(heard)), nil })
}
