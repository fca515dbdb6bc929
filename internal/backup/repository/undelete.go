package repository

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"slices"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/kv"
)

// undeleter restores the records of one partition range key by key, because undoing a delete needs all
// records of a key together. Incremental backups spread a key over several pack files, so it keeps the
// records of a key in memory until it has read the last one.
type undeleter struct {
	target Target
	// mergeOnly leaves deleted data deleted.
	mergeOnly bool
	only      Selection
	into      string // see [RestoreOptions.TargetBucket]
	hadTTL    bool   // the selected bucket had a default TTL
	now       kv.HLC

	unread  map[kv.Key]int             // by key, the number of records that are still to be read
	partial map[kv.Key][]backup.Record // buffers each key's records until all of them have been read
	logs    map[kv.Key]backup.Record   // for each key, the replicated log record that holds its unapplied writes, if any

	queue          []backup.KeyBatch
	records, bytes int // number and size of the records in the queue

	out RestoreResult
}

func newUndeleter(m RestoreOptions) *undeleter {
	return &undeleter{
		target: m.Target, mergeOnly: !m.Deleted, only: m.Only, into: m.TargetBucket, now: kv.Instant(m.Now.UnixMilli()),
		hadTTL: m.TargetBucket != "" && hasDefaultTTL(m.Buckets, m.Only.Bucket),
		unread: make(map[kv.Key]int), partial: make(map[kv.Key][]backup.Record), logs: make(map[kv.Key]backup.Record),
	}
}

func hasDefaultTTL(buckets []json.RawMessage, name string) bool {
	return slices.ContainsFunc(buckets, func(document json.RawMessage) bool {
		var b struct {
			Bucket string `json:"bucket"`
			TTL    any    `json:"ttl"`
		}
		return json.Unmarshal(document, &b) == nil && b.Bucket == name && b.TTL != nil
	})
}

// undeletePacks restores the selected records of each pack file key by key. If m.Deleted is set, it includes
// those that were deleted after the backup.
func (v *Repository) undeletePacks(
	ctx context.Context, m RestoreOptions, x backup.Index, wanted []map[kv.Key]backup.Entry,
) (RestoreResult, error) {
	u := newUndeleter(m)
	for _, entries := range wanted {
		for key := range entries {
			u.unread[key.Own()]++
		}
	}
	if err := v.findPendingWrites(ctx, u, x, wanted); err != nil {
		return u.out, err
	}
	for i, p := range x.Packs {
		lost, err := v.readWanted(ctx, p, wanted[i], func(r backup.Record) error { return u.addRecord(ctx, r) })
		if u.out.Failed = append(u.out.Failed, lost...); err != nil {
			return u.out, err
		}
	}
	err := u.restoreRemaining(ctx)
	if err == nil {
		err = v.restoreUnappliedWrites(ctx, u, x)
	}
	return u.out, err
}

// findPendingWrites finds the writes that were committed but not yet applied when the backup was taken. Such
// a write exists only in a replicated log record, so the log records must be read before the keys that they
// change.
func (v *Repository) findPendingWrites(
	ctx context.Context, u *undeleter, x backup.Index, wanted []map[kv.Key]backup.Entry,
) (err error) {
	logs := x.ByPack(u.only.needsLog)
	if !u.only.splitsBucket() { // a log record that the cluster already has needs no restoring
		for i := range logs {
			maps.DeleteFunc(logs[i], func(key kv.Key, _ backup.Entry) bool { _, ok := wanted[i][key]; return !ok })
		}
	}
	if u.logs, u.out.Failed, err = v.readGroupLogs(ctx, x, logs, u.only); err != nil {
		return err
	}
	// The caller reads the selected records again to restore them, and reports their loss then.
	u.out.Failed = slices.DeleteFunc(u.out.Failed, func(f Failure) bool { return u.only.contains(f.Key) })
	return nil
}

// restoreUnappliedWrites restores the pending writes of the keys that are left in u.logs. These keys have no
// records in the backup, or their records were not sent or were sent unchanged.
//
// Restoring the log record is not enough: the cluster ignores it if a client has used its key group since.
func (v *Repository) restoreUnappliedWrites(ctx context.Context, u *undeleter, x backup.Index) error {
	if len(u.logs) == 0 {
		return nil
	}
	targets := findPendingTargets(u.logs)
	saved, damaged := make(map[kv.Key][]backup.Record), make(map[kv.Key]bool)
	for i, wanted := range x.ByPack(func(k kv.Key) bool { return targets[k] }) {
		lost, err := v.readWanted(ctx, x.Packs[i], wanted, func(r backup.Record) error {
			saved[r.Key.Own()] = append(saved[r.Key.Own()], r)
			return nil
		})
		if err != nil {
			return err
		}
		for _, f := range lost {
			damaged[f.Key.Own()] = true
		}
	}
	for _, key := range slices.SortedFunc(maps.Keys(u.logs), kv.Key.Compare) {
		applied, err := backup.ApplyPending(u.logs[key], key, saved[key])
		if damaged[key] {
			err = errPendingOnLost
		}
		if err != nil {
			u.out.Failed = append(u.out.Failed, Failure{key, err})
		} else if err := u.restoreKey(ctx, findChanged(saved[key], applied)); err != nil {
			return err
		}
	}
	return u.flush(ctx)
}

// findPendingTargets returns the keys of the records that the pending writes in the given log records replace.
func findPendingTargets(logs map[kv.Key]backup.Record) map[kv.Key]bool {
	targets, seen := make(map[kv.Key]bool), make(map[kv.Key]bool)
	for key := range logs {
		if log := logs[key]; !seen[log.Key] { // many keys may share one log record
			seen[log.Key] = true
			for _, write := range log.Record.Pending() {
				targets[write.Of(log.Key)] = true
			}
		}
	}
	return targets
}

var errPendingOnLost = fmt.Errorf("%w: records of this key are lost, so its last write cannot be restored", backup.ErrDamaged)

// findChanged returns the records that [backup.ApplyPending] has replaced in before, or has appended to it.
func findChanged(before, after []backup.Record) (changed []backup.Record) {
	for i := range after {
		if i >= len(before) || after[i].Digest != before[i].Digest {
			changed = append(changed, after[i])
		}
	}
	return changed
}

// restoreWithPending applies the pending writes from a key's log record to its records, and restores the
// result.
func (u *undeleter) restoreWithPending(ctx context.Context, key kv.Key, records []backup.Record) error {
	if log, pending := u.logs[key]; pending {
		delete(u.logs, key)
		applied, err := backup.ApplyPending(log, key, records)
		if err != nil {
			u.out.Failed = append(u.out.Failed, Failure{key, err})
			return nil //nolint:nilerr // damage to one key does not end the restore
		}
		records = applied
	}
	return u.restoreKey(ctx, records)
}

// addRecord buffers a record, and restores its key if this was the key's last record.
func (u *undeleter) addRecord(ctx context.Context, r backup.Record) error {
	key := r.Key.Own()
	// In this bucket, keys do not share a replicated log record. Any unapplied writes are in r itself.
	if !kv.Grouped(key.Bucket) {
		u.only.noteLog(u.logs, r)
	}
	u.partial[key] = append(u.partial[key], r)
	if u.unread[key]--; u.unread[key] > 0 {
		return nil
	}
	records := u.partial[key]
	delete(u.unread, key)
	delete(u.partial, key)
	return u.restoreWithPending(ctx, key, records)
}

var errIncompleteList = fmt.Errorf("%w: other records of this key are lost, so its list or stream cannot be restored", backup.ErrDamaged)

// restoreRemaining finishes a restore. Keys are still incomplete at this point only if a file was damaged. It
// restores their surviving records, except those of lists and streams, and then sends all queued batches.
func (u *undeleter) restoreRemaining(ctx context.Context) error {
	for _, key := range slices.SortedFunc(maps.Keys(u.partial), kv.Key.Compare) {
		delete(u.logs, key)
		var usable []backup.Record
		for _, r := range u.partial[key] {
			if backup.IsListOrStream(r.Key) {
				u.out.Failed = append(u.out.Failed, Failure{r.Key, errIncompleteList})
			} else {
				usable = append(usable, r)
			}
		}
		if err := u.restoreKey(ctx, usable); err != nil {
			return err
		}
	}
	return u.flush(ctx)
}

// restoreKey queues the batches of a key. It sends each batch only after the previous one has succeeded,
// because the last batch of a Redis list marks the list as complete.
func (u *undeleter) restoreKey(ctx context.Context, records []backup.Record) error {
	if err := u.detachRecords(records); err != nil {
		return err
	}
	batches, expired := backup.SplitKey(records, u.now)
	u.out.Expired += uint64(expired)
	for i, b := range batches {
		if u.into != "" { // data that its own bucket's default TTL has spared is exempt from the target's too
			b.NeverExpires = u.hadTTL
		}
		if u.records+b.Count > backup.BatchRecords || u.bytes+b.Bytes() > backup.BatchBytes {
			if err := u.flush(ctx); err != nil {
				return err
			}
		}
		u.queue, u.records, u.bytes = append(u.queue, b), u.records+b.Count, u.bytes+b.Bytes()
		if i == len(batches)-1 {
			break
		}
		before := len(u.out.Failed)
		if err := u.flush(ctx); err != nil {
			return err
		}
		failed := u.out.Failed[before:]
		if at := slices.IndexFunc(failed, func(f Failure) bool { return f.Key.Own() == b.Records[0].Key.Own() }); at >= 0 {
			u.failBatches(batches[i+1:], failed[at].Err)
			break
		}
	}
	return nil
}

// detachRecords prepares a key's records for a restore into another bucket, or without the rest of its group.
func (u *undeleter) detachRecords(records []backup.Record) (err error) {
	for i := 0; i < len(records) && err == nil; i++ {
		if u.into != "" {
			records[i].Key.Bucket = u.into
		} else if u.only.splitsBucket() {
			records[i], err = removePending(records[i])
		}
	}
	return err
}

// failBatches reports the records of unsent batches as failed.
func (u *undeleter) failBatches(batches []backup.KeyBatch, cause error) {
	for _, b := range batches {
		for i := range b.Records {
			u.out.Failed = append(u.out.Failed, Failure{b.Records[i].Key, cause})
		}
	}
}

func (u *undeleter) sendQueue(ctx context.Context) (RestoreResult, error) {
	if !u.mergeOnly {
		return u.target.Undelete(ctx, u.queue)
	}
	var records []backup.Record
	for _, b := range u.queue {
		records = append(records, b.Records...)
	}
	return u.target.Restore(ctx, records)
}

func (u *undeleter) flush(ctx context.Context) error {
	if len(u.queue) == 0 {
		return nil
	}
	got, err := u.sendQueue(ctx)
	u.out.add(got)
	u.queue, u.records, u.bytes = nil, 0, 0
	return err
}
