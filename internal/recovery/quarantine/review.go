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
	"github.com/starling-kv/starling/internal/notify"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/kv"
)

// Wake says that more was merged from other owners, or put away.
func (q *Quarantine) Wake() { notify.Set(q.wake) }

// markForRecount says that a record of a partition was taken out of quarantine.
func (q *Quarantine) markForRecount(partition uint16) {
	q.mu.Lock()
	q.needsRecount[partition] = struct{}{}
	q.mu.Unlock()
	q.Wake()
}

// progress is how far the records in quarantine of a partition were looked at.
type progress struct {
	records       uint64
	moves         uint64      // as of when they were counted
	reviewedEpoch uint64      // the fall after which they were judged; 0: not since the start
	owners        []kv.NodeID // of the partition, when they were judged: the node may own more keys since
	checkedOwners []kv.NodeID // the owners of the partition when the owners of its keys were asked
}

// Run judges records until ctx ends: each partition once the node has merged what
// the other owners hold of it, what is left of an earlier start first. What is
// kept is judged again when the partition has other owners, or after the next start,
// and its owners are asked from time to time.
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
		if err := q.releaseAll(ctx, known); err != nil && ctx.Err() == nil {
			q.Log.Warn("quarantine could not be read", zap.Error(err))
		}
		asked, err := q.checkWithOwners(ctx, known)
		switch {
		case err != nil && ctx.Err() == nil:
			q.Log.Info("records in quarantine wait for the owners of their keys", zap.Error(err))
			again, delay = time.After(minRecheckDelay), minRecheckDelay
		case asked && q.Len() > 0:
			again, delay = time.After(delay), min(2*delay, maxRecheckDelay)
		}
	}
}

// releaseAll judges whatever can be judged, and notes in known how far it came.
func (q *Quarantine) releaseAll(ctx context.Context, known map[uint16]progress) error {
	noted, err := listPartitions(q.Facts)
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
			q.Log.Warn("quarantine could not be judged", zap.Uint16("partition", p), zap.Error(err))
		}
	}
	return nil
}

// resetCounts has partitions counted again from which records were taken.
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

// countRecords counts what is in quarantine of a partition, where more may have come.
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
		state.reviewedEpoch = 0 // so that the note of the partition is removed
	}
	return state, nil
}

// releaseDue judges what is in quarantine of a partition, where that is due.
func (q *Quarantine) releaseDue(ctx context.Context, partition uint16, state progress) (progress, error) {
	missing, epoch := q.pendingSources(partition)
	owners := q.Owners(partition, kv.MaxN)
	judged := state.reviewedEpoch >= epoch && (state.reviewedEpoch == 0 || slices.Equal(state.owners, owners))
	if len(missing) > 0 || !q.ownsPartition(partition) || judged || !q.Standing.Registered() || ctx.Err() != nil {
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

// ownsPartition reports whether the node is an owner of a partition. If not, it merges nothing
// of it, and only the owners can tell what of the quarantine is known.
func (q *Quarantine) ownsPartition(partition uint16) bool {
	return slices.Contains(q.Owners(partition, kv.MaxN), q.Self)
}

// pendingSources returns the owners from which the node has still to merge a partition before
// it judges what is in quarantine of it, and the number of the fall that this makes up
// for.
func (q *Quarantine) pendingSources(partition uint16) (from []kv.NodeID, epoch uint64) {
	if !q.ownsPartition(partition) {
		return nil, 0
	}
	return q.Standing.Sources(partition, q.Owners(partition, kv.MaxN))
}

// releaseCount counts what became of the records of a partition.
type releaseCount struct{ dropped, restored, kept int }

// releasePartition judges the records in quarantine of a partition. The node must have
// merged it from every other owner since they were put away.
func (q *Quarantine) releasePartition(ctx context.Context, partition uint16) (releaseCount, error) {
	var out releaseCount
	oldReapNumber, ok, err := loadPartitionInfo(q.Facts, partition)
	if err != nil || !ok {
		return out, err
	}
	err = q.forEachBatch(ctx, partition, func(keys []kv.Key, _ []kv.Record) error {
		return q.decideBatch(ctx, partition, keys, oldReapNumber.reapNumber, &out)
	})
	if err == nil && out.kept == 0 {
		err = q.Facts.Update(metadataKey(partition), func([]byte) ([]byte, error) { return nil, nil })
	}
	if err != nil {
		return out, fmt.Errorf("release partition %d from quarantine: %w", partition, err)
	}
	return out, nil
}

// forEachBatch calls fn with all records in quarantine of a partition, some at a time: each
// decision is synced, which costs as much for one as for many.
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

// subtractHeld says that some records have left the quarantine.
func (q *Quarantine) subtractHeld(records int) { q.held.Add(-uint64(records)) }

// Verdict says what becomes of a record in quarantine.
type Verdict = reap.Verdict

// The verdicts: see [reap.Judge].
const (
	Keep    = reap.Keep
	Drop    = reap.Drop
	Restore = reap.Restore
)

// decideLocally is [reap.Judge], but keeps what was held for another node: restored here, it
// would be served by nobody.
func (q *Quarantine) decideLocally(partition uint16, key kv.Key, quarantined, present kv.Record, oldReapNumber, now uint64) Verdict {
	verdict := reap.Judge(key, quarantined, present, oldReapNumber, now)
	if verdict == Restore && !slices.Contains(q.Owners(partition, int(max(quarantined.NMax, present.NMax))), q.Self) {
		return Keep
	}
	return verdict
}

// writeIDMaxAge is the age at which every coordinator refuses a write id, whatever the
// clocks of two of them differ by.
const writeIDMaxAge = 2 * coordinator.WriteIDWindow

// decideByOwners decides on a record that this node cannot merge, beside what the owners of
// its key have seen: it goes if they know it. A receipt also goes once it is old. Until then
// the node may become an owner, and merge the increment: it needs the receipt with it, as
// long as another attempt may come under the same write id.
func decideByOwners(key kv.Key, quarantined, present kv.Record, now time.Time) Verdict {
	_, id, receipt := key.Received()
	spent := receipt && now.Sub(id.Issued()) > writeIDMaxAge
	if spent || reap.Judge(key.Own(), quarantined, present, 0, 1) == Drop { // as if something was reaped: nothing is merged
		return Drop
	}
	return Keep
}

// A node merges nothing of keys that it does not own, and may not have merged yet what
// it owns since the layout changed. Then its own records cannot tell whether what it has
// in quarantine is known. The owners can. As long as a member has a record in quarantine,
// no delete of its key is reaped.

const (
	readTimeout     = 10 * time.Second
	readConcurrency = 8
	// minRecheckDelay is how long the node waits after an owner did not answer, and before it
	// first asks again for what was not known: that may have been on its way between
	// them. It waits twice as long each time, up to maxRecheckDelay.
	minRecheckDelay, maxRecheckDelay = time.Minute, 24 * time.Hour
)

// checkWithOwners drops what the owners of its key know, in all partitions of which they were
// not asked since they own them. It notes in known how far it came, and reports whether
// it asked anybody. Partitions whose owners do not answer do not hold up the others.
func (q *Quarantine) checkWithOwners(ctx context.Context, known map[uint16]progress) (asked bool, err error) {
	if !q.Standing.Registered() || !q.Member() {
		return false, nil
	}
	parts, err := listPartitions(q.Facts)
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
			failed = fmt.Errorf("ask the owners of what is in quarantine of partition %d: %w", p, err)
		}
	}
	if kept := q.Len(); asked && failed == nil && kept > 0 {
		q.Log.Warn("records of a disk that was set back stay in quarantine: no owner has them, and they may have been deleted: "+
			"see starling quarantine", zap.Uint64("records", kept))
	}
	return asked, failed
}

// dropKnownToOwners drops what the owners know of a partition, and returns how many records that
// were.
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

// readOwnerClocks asks the owners of some keys for what they have seen: a quorum of them, so
// that no later read misses it.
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

// resetOwnerChecks has the owners asked again.
func resetOwnerChecks(known map[uint16]progress) {
	for p, state := range known {
		state.checkedOwners = nil
		known[p] = state
	}
}
