package quarantine

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/base/notify"
	"github.com/starling-kv/starling/internal/diagnostics/background"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/kv"
)

// Wake makes Run look for records to review. Call it after the node has merged partitions from other
// replicas, or has quarantined records.
func (q *Quarantine) Wake() { notify.Set(q.wake) }

// markForRecount notes that a record was removed from a partition's quarantine, and wakes Run to count the
// rest.
func (q *Quarantine) markForRecount(partition uint16) {
	q.mu.Lock()
	q.needsRecount[partition] = struct{}{}
	q.mu.Unlock()
	q.Wake()
}

// progress tracks the review of one partition's quarantined records.
type progress struct {
	records uint64
	// moves tells whether the record count is out of date. It is a copy of [Quarantine.moves], taken at the
	// time of counting. That counter grows whenever records may have entered quarantine.
	moves         uint64
	reviewedEpoch uint64 // sequence number of the node's latest data loss at the last review; 0 before the first review
	// owners lists the partition's replicas when its quarantined records were last reviewed. If the list
	// changes, the review must be repeated, because this node may now be a replica for keys that it had to
	// leave in quarantine.
	owners        []kv.NodeID
	checkedOwners []kv.NodeID // the partition's replicas at the last successful comparison with their vector clocks
}

// Run reviews the quarantined records until ctx is canceled, starting with any that an earlier process left.
// A review decides for each record whether to drop it, merge it back into the store, or keep it in
// quarantine. Run reviews a partition once the node has fetched that partition from all other replicas.
//
// Records that stay in quarantine are reviewed again when the partition's replicas change, and after a
// restart. Run also compares them with the replicas periodically.
func (q *Quarantine) Run(ctx context.Context) {
	q.moves.Add(1)
	q.Wake()
	known := make(map[uint16]progress)
	var again <-chan time.Time
	for delay := minRecheckDelay; ; {
		select {
		case <-q.wake:
		case <-again:
			resetOwnerChecks(known)
		case <-ctx.Done():
			return
		}
		wasRegistered := q.Tracker.Registered()
		if err := q.releaseAll(ctx, known); background.Quarantine.Report(q.Log, err) != nil && ctx.Err() == nil {
			q.Log.Warn("failed to read the quarantine", zap.Error(err))
		}
		asked, err := q.checkWithOwners(ctx, known)
		switch {
		case !wasRegistered && q.Len() > 0:
			again = time.After(registrationPollInterval)
		case err != nil && ctx.Err() == nil:
			q.Log.Info("quarantined records cannot be checked until their replicas are available", zap.Error(err))
			again, delay = time.After(minRecheckDelay), minRecheckDelay
		case asked && q.Len() > 0:
			again, delay = time.After(delay), min(2*delay, maxRecheckDelay)
		}
	}
}

// releaseAll decides for each quarantined record whether to drop it, merge it back or keep it. It skips the
// partitions that this node is still fetching from other replicas. The map argument holds each partition's
// progress between calls.
func (q *Quarantine) releaseAll(ctx context.Context, known map[uint16]progress) error {
	noted, err := listPartitions(q.Metadata)
	if err != nil {
		return err
	}
	q.resetCounts(known)
	maps.DeleteFunc(known, func(p uint16, _ progress) bool { return !slices.Contains(noted, p) })
	var held uint64
	for _, p := range noted {
		if known[p], err = q.countRecords(ctx, p, known[p]); err != nil {
			return err
		}
		held += known[p].records
	}
	q.held.Store(held)
	for _, p := range noted {
		known[p], err = q.releaseDue(ctx, p, known[p])
		if err != nil && ctx.Err() == nil {
			q.Log.Warn("failed to review quarantined records", zap.Uint16("partition", p), zap.Error(err))
		}
	}
	return nil
}

// resetCounts invalidates the record counts of the partitions from which an operator removed records.
func (q *Quarantine) resetCounts(known map[uint16]progress) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for p := range q.needsRecount {
		state := known[p]
		state.records, state.moves = 0, 0
		known[p] = state
	}
	clear(q.needsRecount)
}

// countRecords counts the quarantined records of a partition, unless the count in state is still valid.
func (q *Quarantine) countRecords(ctx context.Context, partition uint16, state progress) (progress, error) {
	moves := q.moves.Load()
	if state.moves >= moves {
		return state, nil
	}
	state.records = 0
	err := q.Records.Scan(partition, func(kv.Key, kv.Record) error {
		state.records++
		return ctx.Err()
	})
	if err != nil {
		return state, err
	}
	if state.moves = moves; state.records == 0 {
		state.reviewedEpoch = 0 // force another review, which deletes the metadata of the now empty quarantine
	}
	return state, nil
}

// releaseDue drops, merges back or keeps each quarantined record of a partition. It does nothing until this
// node has fetched the partition from all other replicas. It repeats the work only after another data loss,
// or when the partition's replicas change.
func (q *Quarantine) releaseDue(ctx context.Context, partition uint16, state progress) (progress, error) {
	missing, epoch := q.pendingSources(partition)
	owners := q.Owners(partition, kv.MaxN)
	judged := state.reviewedEpoch >= epoch && (state.reviewedEpoch == 0 || slices.Equal(state.owners, owners))
	if len(missing) > 0 || !q.ownsPartition(partition) || judged || !q.Tracker.Registered() || ctx.Err() != nil {
		return state, ctx.Err()
	}
	done, err := q.releasePartition(ctx, partition)
	state.records -= min(state.records, uint64(done.dropped+done.restored))
	if err != nil {
		return state, err
	}
	state.reviewedEpoch, state.owners, state.records, state.checkedOwners = epoch, slices.Clone(owners), uint64(done.kept), nil
	return state, nil
}

// ownsPartition reports whether this node is a replica of a partition. Only a replica can compare quarantined
// records with current ones locally. Any other node must read the current records from the replicas.
func (q *Quarantine) ownsPartition(partition uint16) bool {
	return slices.Contains(q.Owners(partition, kv.MaxN), q.Self)
}

// pendingSources returns the replicas from which this node must still fetch a partition. Until it has done
// so, the node cannot tell which quarantined records are obsolete. epoch identifies the node's latest data
// loss.
func (q *Quarantine) pendingSources(partition uint16) (from []kv.NodeID, epoch uint64) {
	if !q.ownsPartition(partition) {
		return nil, 0
	}
	return q.Tracker.PendingSources(partition, q.Owners(partition, kv.MaxN))
}

// releaseCount counts the verdicts on the quarantined records of a partition.
type releaseCount struct{ dropped, restored, kept int }

// releasePartition drops, merges back or keeps each quarantined record of a partition, by comparing it with
// the key's current record. The current records must be complete, so the node must first fetch the partition
// from every other replica.
func (q *Quarantine) releasePartition(ctx context.Context, partition uint16) (releaseCount, error) {
	var out releaseCount
	info, ok, err := loadPartitionInfo(q.Metadata, partition)
	if err != nil || !ok {
		return out, err
	}
	err = q.forEachBatch(ctx, partition, func(keys []kv.Key, _ []kv.Record) error {
		return q.decideBatch(ctx, partition, keys, info.reapNumber, &out)
	})
	if err == nil && out.kept == 0 {
		err = q.Metadata.Update(metadataKey(partition), func([]byte) ([]byte, error) { return nil, nil })
	}
	if err != nil {
		return out, fmt.Errorf("release partition %d from quarantine: %w", partition, err)
	}
	return out, nil
}

// forEachBatch calls fn with the quarantined records of a partition, in batches. Decisions about the records
// must be synced to disk, and one sync for a batch costs no more than for a single record.
func (q *Quarantine) forEachBatch(ctx context.Context, partition uint16, fn func([]kv.Key, []kv.Record) error) error {
	var keys []kv.Key
	var records []kv.Record
	err := q.Records.Scan(partition, func(key kv.Key, r kv.Record) error {
		if err := ctx.Err(); err != nil {
			return err
		}
		keys, records = append(keys, key), append(records, r)
		if len(keys) < batchLen {
			return nil
		}
		err := fn(keys, records)
		keys, records = keys[:0], records[:0]
		return err
	})
	if err != nil || len(keys) == 0 {
		return err
	}
	return fn(keys, records)
}

func (q *Quarantine) decideBatch(ctx context.Context, partition uint16, keys []kv.Key, oldReapNumber uint64, out *releaseCount) error {
	verdicts, err := q.Records.Decide(ctx, partition, keys, func(i int, quarantined, present kv.Record, now uint64) Verdict {
		return q.decideLocally(partition, keys[i], quarantined, present, oldReapNumber, now)
	})
	if err != nil {
		return err
	}
	kept := out.kept
	for _, v := range verdicts {
		switch v {
		case Drop:
			out.dropped++
		case Restore:
			out.restored++
		case Keep:
			out.kept++
		}
	}
	q.subtractHeld(len(keys) - (out.kept - kept))
	return nil
}

// subtractHeld reduces the count of quarantined records by the given amount.
func (q *Quarantine) subtractHeld(records int) { q.held.Add(-uint64(records)) }

// Verdict is the decision about a quarantined record: keep it, drop it, or merge it back.
type Verdict = reap.Verdict

// [reap.ClassifyOld] explains when each verdict applies.
const (
	Keep    = reap.Keep
	Drop    = reap.Drop
	Restore = reap.Restore
)

// decideLocally decides whether to keep, drop or merge back a quarantined record. It follows
// [reap.ClassifyOld], but never merges back a record that this node does not own, such as a hint for another
// replica, because no read would find it here.
func (q *Quarantine) decideLocally(partition uint16, key kv.Key, quarantined, present kv.Record, oldReapNumber, reapNumber uint64) Verdict {
	verdict := reap.ClassifyOld(key, quarantined, present, oldReapNumber, reapNumber)
	if verdict == Restore && !slices.Contains(q.Owners(partition, int(max(quarantined.NMax, present.NMax))), q.Self) {
		return Keep
	}
	// The peer of a link collects tombstones by itself, so equal reap numbers in this cluster do not rule out a delete.
	if verdict == Restore && q.IsLinked(key.Bucket) && !isPlainTombstone(quarantined) { // rule keep-quarantined
		return Keep
	}
	return verdict
}

func isPlainTombstone(r kv.Record) bool {
	return r.Notes == nil && !slices.ContainsFunc(r.Live, func(v kv.Version) bool { return v.Value.Kind != kv.KindTombstone })
}

// writeIDMaxAge is the age at which every coordinator rejects a write ID, even allowing for clock skew.
const writeIDMaxAge = 2 * coordinator.WriteIDWindow

// decideByOwners decides whether to keep or drop a quarantined record. present.Clock is the key's vector
// clock, as read from its replicas. The record is dropped if the replicas have seen all of its writes.
//
// A record that only deduplicates a retried increment is also dropped once retries are no longer possible.
// Until then it is kept, because this node may yet become a replica and need it.
func decideByOwners(key kv.Key, quarantined, present kv.Record, now time.Time) Verdict {
	_, id, receipt := key.Received()
	spent := receipt && now.Sub(id.Issued()) > writeIDMaxAge
	// Never merge the record back here. ClassifyOld allows that only if no garbage collection has run since
	// the record was quarantined, so pretend that one has (round 0 then, round 1 now).
	if spent || reap.ClassifyOld(key.Own(), quarantined, present, 0, 1) == Drop {
		return Drop
	}
	return Keep
}

// The code below handles quarantined records for which this node has no current record to compare with. That
// happens if the node is not a replica of the key, or has only just become one. The node then reads the key
// from the replicas instead. This is safe, because a key's tombstones are not garbage-collected while any
// member has the key in quarantine.

const (
	readTimeout     = 10 * time.Second
	readConcurrency = 8
	// minRecheckDelay is how long the node waits before it compares quarantined records with the replicas
	// again. A later comparison may succeed where a read failed, or where a write had not yet reached the
	// replicas. While records remain, the delay doubles up to maxRecheckDelay.
	minRecheckDelay, maxRecheckDelay = time.Minute, 24 * time.Hour
	// registrationPollInterval is how often a node that has just started tries its first review. It can review nothing until the
	// other members have registered its start, and that event does not wake the quarantine.
	registrationPollInterval = 2 * time.Second
)

// checkWithOwners compares the quarantined records with the replicas, and drops each record whose writes the
// replicas have already seen. It reports whether it checked any partition. A failure in one partition does
// not stop the others.
//
// The map argument holds each partition's progress between calls. A partition is skipped if it was already
// checked against its current replicas.
func (q *Quarantine) checkWithOwners(ctx context.Context, known map[uint16]progress) (asked bool, err error) {
	if !q.Tracker.Registered() || !q.IsMember() {
		return false, nil
	}
	parts, err := listPartitions(q.Metadata)
	if err != nil {
		return false, err
	}
	var failed error
	for _, p := range parts {
		state, owners := known[p], q.Owners(p, kv.MaxN)
		if missing, _ := q.pendingSources(p); len(missing) > 0 || state.records == 0 || slices.Equal(state.checkedOwners, owners) {
			continue
		}
		asked = true
		dropped, err := q.dropKnownToOwners(ctx, p)
		state.records -= min(state.records, uint64(dropped))
		if err == nil {
			state.checkedOwners = slices.Clone(owners)
		}
		known[p] = state
		if ctx.Err() != nil {
			return asked, ctx.Err()
		}
		if err != nil && failed == nil {
			failed = fmt.Errorf("check the quarantined records of partition %d with their replicas: %w", p, err)
		}
	}
	if kept := q.Len(); asked && failed == nil && kept > 0 {
		q.Log.Warn("records of a rolled-back disk stay in quarantine: no replica has them, and they may have been deleted: "+
			"see starling quarantine", zap.Uint64("records", kept))
	}
	return asked, failed
}

// dropKnownToOwners goes through one partition's quarantined records. It drops a record if the replicas have
// already seen all of the record's versions, and returns the number of records dropped.
func (q *Quarantine) dropKnownToOwners(ctx context.Context, partition uint16) (dropped int, err error) {
	err = q.forEachBatch(ctx, partition, func(keys []kv.Key, records []kv.Record) error {
		present, err := q.readOwnerClocks(ctx, keys, records)
		if err != nil {
			return err
		}
		verdicts, err := q.Records.Decide(ctx, partition, keys, func(i int, quarantined, _ kv.Record, _ uint64) Verdict {
			return decideByOwners(keys[i], quarantined, present[i], q.Now())
		})
		if err != nil {
			return err
		}
		gone := len(slices.DeleteFunc(verdicts, func(v Verdict) bool { return v != Drop }))
		dropped += gone
		q.subtractHeld(gone)
		return nil
	})
	return dropped, err
}

// readOwnerClocks reads each key's vector clock from a quorum of replicas. The returned records have only the
// Clock field set. The reads are monotonic, which guarantees that later reads also see every write that the
// clock covers.
func (q *Quarantine) readOwnerClocks(ctx context.Context, keys []kv.Key, records []kv.Record) ([]kv.Record, error) {
	present := make([]kv.Record, len(keys))
	var group errgroup.Group
	group.SetLimit(readConcurrency)
	for i, key := range keys {
		group.Go(func() error {
			ctx, cancel := context.WithTimeout(ctx, readTimeout)
			defer cancel()
			got, err := q.Requests.Get(ctx, coordinator.Get{
				Options: coordinator.Options{N: int(records[i].NMax), R: coordinator.Quorum}, Key: key, Monotonic: true, NoValues: true,
			})
			present[i].Clock = got.Token.Seen
			return err
		})
	}
	return present, group.Wait()
}

// resetOwnerChecks makes the next call of checkWithOwners check all partitions again.
func resetOwnerChecks(known map[uint16]progress) {
	for p, state := range known {
		state.checkedOwners = nil
		known[p] = state
	}
}
