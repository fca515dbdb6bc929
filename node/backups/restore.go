package backups

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/admin"
	"github.com/starling-kv/starling/node/replica"
)

// Restore restores records from a backup in the given mode, and reports what happened to each.
func (b *Service) Restore(ctx context.Context, records []admin.BackupRecord, mode admin.RestoreMode) (fates []admin.RestoreOutcome) {
	for i := range records {
		var present kv.Record
		if mode.Into == "" && len(records[i].Record.ListHidden()) > 0 {
			present, _ = b.readLocal(records[i].Key) // decideFate reads the record again, and reports a failure
		}
		records[i].Record = records[i].Record.WithoutOverwrites(present)
	}
	if mode.Into == "" && !mode.DryRun {
		fates = b.mergeBackup(ctx, records)
	} else {
		for i := range records {
			fates = append(fates, b.decideWithoutMerging(&records[i], mode.Into))
		}
	}
	if mode.Deleted || mode.Into != "" {
		b.undeleteRecords(ctx, records, fates, mode)
	}
	return fates
}

// decideWithoutMerging compares a backup record with the local one, and writes nothing. If into is set, it
// first moves the record to that bucket. Such a record must never be merged, because its versions, epochs and
// pending writes describe another key's history. It counts as deleted instead, so that it is written again.
func (b *Service) decideWithoutMerging(l *admin.BackupRecord, into string) admin.RestoreOutcome {
	if into == "" {
		return b.decideFate(*l, l.Reap)
	}
	l.Key.Bucket, l.Moved = into, true
	l.Record.NMax = 0 // the target bucket's replication factor applies
	status, err := b.classifyRecord(l)
	return admin.RestoreOutcome{Status: status, Err: err}
}

func (b *Service) mergeBackup(ctx context.Context, records []admin.BackupRecord) []admin.RestoreOutcome {
	fates := make([]admin.RestoreOutcome, len(records))
	if err := b.raiseEpochs(ctx, records); err != nil {
		for i := range fates {
			fates[i] = admin.RestoreOutcome{Status: admin.RestoreFailed, Err: err}
		}
		return fates
	}
	var merged []int
	for i := range records {
		fates[i] = b.decideFate(records[i], records[i].Reap)
		if fates[i].Status == admin.RestoreMerged {
			if err := b.dropOutdatedWrites(&records[i]); err != nil {
				fates[i] = admin.RestoreOutcome{Status: admin.RestoreFailed, Err: err}
			}
		}
		if fates[i].Status == admin.RestoreMerged {
			merged = append(merged, i)
		}
	}
	if !slices.ContainsFunc(merged, func(i int) bool { return !records[i].Record.Plain() || records[i].Key.Kind != 0 }) {
		b.mergeRecords(ctx, records, fates, merged)
		return fates
	}
	if err := b.cfg.CheckClock(); err != nil {
		for _, i := range merged {
			fates[i] = admin.RestoreOutcome{Status: admin.RestoreFailed, Err: err}
		}
		return fates
	}
	b.mergeRecords(ctx, records, fates, merged)
	return fates
}

// decideFate compares a record from a backup with the local record of the same key, and decides whether to
// merge it. reapNumber is the number of the partition's latest tombstone garbage collection round at the time
// of the backup.
func (b *Service) decideFate(l admin.BackupRecord, reapNumber uint64) admin.RestoreOutcome {
	partition := uint16(b.partitionOf(l.Key))
	current := b.cfg.Replica.ReapNumber(partition)
	if e, _ := b.cfg.Buckets().Get(l.Key.Bucket); countDeletions(e) > l.Deletes {
		// The bucket was deleted after the backup, so the record must count as deleted too. ClassifyOld gives
		// that result if tombstones were garbage-collected since the backup. Simulate such a collection by
		// making the backup's count of collections differ from the current one.
		reapNumber = current + 1
	}
	if b.cfg.Buckets().CheckFeatures(l.Key.Bucket, bucket.MergingRestore) != nil {
		reapNumber = current + 1 // another cluster may have collected the record's tombstone
	}
	present, err := b.readLocal(l.Key)
	if err != nil {
		return admin.RestoreOutcome{Status: admin.RestoreFailed, Err: err}
	}
	// If this replica has seen the value's deletion, a merge cannot bring the value back, even if it would
	// change other parts of the record.
	deleted := l.Record.Shows(0) && !present.Shows(0) && present.Clock.Dominates(l.Record.Clock)
	if !deleted && !mustKeep(present, l.Record) && reap.ClassifyOld(l.Key, l.Record, present, reapNumber, current) == reap.Restore {
		if e, _ := b.cfg.Buckets().Get(l.Key.Bucket); e.HasUniqueIndex() { // a merge would bypass the home, which checks the index
			return b.decideUnmergeable(&l, present)
		}
		return admin.RestoreOutcome{Status: admin.RestoreMerged}
	}
	fate, err := b.classifyRecord(&l)
	if err != nil {
		return admin.RestoreOutcome{Status: admin.RestoreFailed, Err: err}
	}
	return admin.RestoreOutcome{Status: fate}
}

var errOlderValue = &kv.Error{
	Code: kv.CodeTaken, Message: "the key has an older value, which a restore cannot replace while the bucket has a unique index",
}

// decideUnmergeable decides about a record that only a unique index keeps from being merged into the local one (present). Missing data
// can be written again through the home. Such a write never replaces a value, so an outdated one is a failure.
func (b *Service) decideUnmergeable(l *admin.BackupRecord, present kv.Record) admin.RestoreOutcome {
	status, err := b.classifyRecord(l)
	if err == nil && present.Shows(0) && (status != admin.RestorePresent || !l.Record.Shows(0)) {
		status, err = admin.RestoreFailed, errOlderValue
	}
	return admin.RestoreOutcome{Status: status, Err: err, NeedsHome: status == admin.RestoreDeleted}
}

// mergeRecords merges the backup records with the given indexes into the local store, as if they were delayed
// replication messages. It then replicates them, and records any failures in fates, which holds each record's
// result.
func (b *Service) mergeRecords(ctx context.Context, records []admin.BackupRecord, fates []admin.RestoreOutcome, positions []int) {
	encoded := make([]kv.Parcel, len(positions))
	for n, i := range positions {
		l := &records[i]
		encoded[n] = kv.Parcel{Key: l.Key, Reap: l.Reap, Record: kv.AppendRecord(nil, l.Record)}
	}
	errs := b.cfg.Replica.MergeParcels(ctx, b.cfg.View().Digest(), encoded, externalValues(records))
	synced := b.cfg.Replica.Sync(ctx)
	var done []int
	for n, i := range positions {
		err := errs[n]
		if err == nil {
			err = synced
		}
		stale, reaped := errors.AsType[*message.StaleReapError](err)
		switch {
		case reaped:
			// Tombstones were garbage-collected after this record was checked, so check it again. decideFate
			// recognizes that case by a garbage collection round other than the partition's current one,
			// stale.Number.
			fates[i] = b.decideFate(records[i], stale.Number+1)
		case errors.Is(err, message.ErrNotOwner):
			fates[i] = admin.RestoreOutcome{
				Status: admin.RestoreFailed,
				Err: fmt.Errorf("a replica for n=%d is down: restore again when all nodes are up",
					records[i].Record.NMax),
			}
		case err != nil:
			fates[i] = admin.RestoreOutcome{Status: admin.RestoreFailed, Err: err}
		default:
			done = append(done, i)
		}
	}
	b.replicateRestored(ctx, records, fates, done)
}

// externalValues returns a function that finds a large value, which is stored outside its record, among the
// given backup records.
func externalValues(records []admin.BackupRecord) replica.ValueFetcher {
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

// replicateRestored makes the other replicas fetch the records that were merged locally. It marks a record as
// failed unless a majority of its replicas then holds it.
func (b *Service) replicateRestored(ctx context.Context, records []admin.BackupRecord, fates []admin.RestoreOutcome, merged []int) {
	held := make([]int, len(records))
	owners := make([][]kv.NodeID, len(records))
	pending := make(map[kv.NodeID][]int)
	for _, i := range merged {
		key, held := records[i].Key, &held[i]
		*held = 1
		// The stored record may have a higher replication factor than the record in the backup.
		r, err := b.cfg.Store.Get(kv.Slot{Partition: uint16(b.partitionOf(key)), Key: key})
		if err != nil {
			fates[i] = admin.RestoreOutcome{Status: admin.RestoreFailed, Err: err}
			continue
		}
		owners[i] = b.cfg.View().Owners(b.partitionOf(key), int(r.NMax))
		for _, owner := range owners[i] {
			if owner != b.cfg.Self {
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
			fates[i] = admin.RestoreOutcome{Status: admin.RestoreFailed, Err: fmt.Errorf(
				"only %d of %d replicas have the record, so reads may miss it: check starling status and restore again", held[i], len(owners[i]))}
		}
	}
}

// pushToReplica asks another replica to fetch records from this node, and retries until ctx is done or the
// replica fails. It returns the indexes of the records that the replica still lacks, and stores hints for
// them.
func (b *Service) pushToReplica(
	ctx context.Context, owner kv.NodeID, records []admin.BackupRecord, positions []int,
) (remaining []int) {
	remaining = slices.Clone(positions)
	for len(remaining) > 0 && b.cfg.Peers.Connected(owner) && ctx.Err() == nil {
		batch := remaining[:min(len(remaining), pushBatchSize)]
		keys := make([]kv.Key, len(batch))
		for n, i := range batch {
			keys[n] = records[i].Key
		}
		held, _, wait, err := b.cfg.Peers.RequestRepair(ctx, owner, 0, keys, false)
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
		b.cfg.Hints.Missed(owner, uint16(b.partitionOf(records[i].Key)), records[i].Key)
	}
	return remaining
}

const (
	pushBatchSize  = 1 << 10
	pushRetryDelay = 50 * time.Millisecond
)

// In a linearizable bucket, one replica leads each key, and labels every record with its term number (epoch).
// A merge keeps only the record with the higher epoch. But a backup may come from another cluster, so an old
// record in it can have a higher epoch than newer data here. The functions below keep such a record from
// replacing the newer data.

// raiseEpochs keeps a restore from overwriting client writes in linearizable buckets. In those buckets, the
// record with the higher leader term (epoch) wins a merge. So raiseEpochs raises this node's epochs to those
// in the backup, and later client writes win. It also waits until the writes in progress are stored, so that
// the restore can see them and leave them alone.
func (b *Service) raiseEpochs(ctx context.Context, records []admin.BackupRecord) error {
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
	return b.cfg.Replica.RaiseHomeEpochs(ctx, epochs)
}

// mustKeep reports whether the local record (present) must be protected from a merge with the backup's record
// (saved). Only in a linearizable bucket can a merge destroy data. That data may be a newer write, a newer
// reply that is kept for client retries, or an unfinished change to several keys.
func mustKeep(present, saved kv.Record) bool {
	if present.Home == nil && saved.Home == nil { // outside linearizable buckets, a merge keeps concurrent writes and loses nothing
		return false
	}
	known := present.WithoutOverwrites(present).Clock // a restore has removed the same flags from saved
	return !saved.Clock.Dominates(known) || present.LastAnswered().After(saved.LastAnswered()) ||
		len(present.Pending()) > 0 && kv.CompareVersions(present, saved) != 0
}

// dropOutdatedWrites keeps a restore from replaying old writes over newer data. A backup record may list the
// unfinished writes of an atomic change to several keys. dropOutdatedWrites removes from that list each write
// that would replace newer data.
func (b *Service) dropOutdatedWrites(l *admin.BackupRecord) error {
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
		// Keep a write unless it would replace newer data. In backups of release 0.3, a write may target the
		// very record that lists it. Always keep that write, because the caller has already checked that
		// record.
		if due.Of(l.Key) == l.Key || !mustKeep(present, saved) {
			home.Due = append(home.Due, due)
		}
	}
	l.Record.Home = &home
	return nil
}
