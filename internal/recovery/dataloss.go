package recovery

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// Cause is the reason for a data loss.
type Cause uint8

// String returns the name of the cause. The admin API reports these names, and programs match them.
func (c Cause) String() string {
	switch c {
	case 0:
		return "none"
	case CauseRollback:
		return "set back"
	case CauseUnsynced:
		return "unsynced"
	}
	return fmt.Sprintf("Cause(%d)", uint8(c))
}

// These values are part of the disk format.
const (
	CauseRollback Cause = 1 // the disk was wiped or rolled back to an earlier state
	CauseUnsynced Cause = 2 // acknowledged writes were lost in a power failure or in a damaged log
)

// dataLoss describes a node's latest data loss. The zero value means that the node has never lost data.
type dataLoss struct {
	epoch uint64 // number of data losses so far
	cause Cause
	since time.Time
	// pending is set until all records of a rolled-back disk have been moved to quarantine.
	pending bool
}

// ErrStaleMerge is wrapped by the error of [Tracker.RecordMerge] if the merge began before the latest data
// loss. The merged records may have been moved to quarantine since.
var ErrStaleMerge = errors.New("the node lost data after the merge began: merge again")

// RecordDataLoss durably records that the disk may have lost acknowledged writes. The node is then out of
// sync in every partition until it has merged that partition again. Merges that are already in progress do
// not count.
func (tr *Tracker) RecordDataLoss(cause Cause) error {
	return tr.recordDataLoss(dataLoss{cause: cause}, cause == CauseRollback)
}

// RecordDamage records the loss of a log's end or of a file. It has [CauseUnsynced], because the remaining records are valid.
// Unlike a power failure, it can include synced writes.
func (tr *Tracker) RecordDamage() error {
	return tr.recordDataLoss(dataLoss{cause: CauseUnsynced}, true)
}

func (tr *Tracker) recordDataLoss(next dataLoss, isDiskFault bool) error {
	tr.mu.Lock()
	next.epoch, next.since, next.pending = tr.lastLoss.epoch+1, tr.config.Now(), next.pending || tr.lastLoss.pending
	tr.lastLoss, tr.catchup = next, make(map[uint16]catchup)
	tr.lossTime = time.Now()
	if isDiskFault {
		tr.diskFault = next
	}
	fault := tr.diskFault
	tr.mu.Unlock()
	tr.hasLostData.Store(true)
	if next.cause != CauseRollback && fault.epoch > 0 {
		if err := tr.storeDataLoss(keyDiskFault, fault); err != nil {
			return err
		}
	}
	return tr.storeDataLoss(keyDataLoss, next)
}

func (tr *Tracker) storeDataLoss(name string, next dataLoss) error {
	err := tr.config.Metadata.Update(name, func(old []byte) ([]byte, error) {
		stored, err := decodeValue(name, old, decodeDataLoss)
		if stored.epoch > next.epoch {
			return old, err // the disk already records a more recent data loss than next, so keep that entry
		}
		return encodeDataLoss(next), err
	})
	if err != nil {
		return fmt.Errorf("record the node's data loss: %w", err)
	}
	return nil
}

// InSync reports whether this node's copy of a partition may count toward a read quorum. After a data loss,
// it returns false until the node has fetched the partition from every other node in owners. Permanently
// removed nodes are ignored.
//
// The caller passes the n replicas that the read uses, from all active ring layouts. It must also check
// [Tracker.Registered].
func (tr *Tracker) InSync(partition uint16, owners []kv.NodeID) bool {
	if !tr.hasLostData.Load() {
		return true
	}
	tr.mu.RLock()
	defer tr.mu.RUnlock()
	return tr.inSyncLocked(partition, owners)
}

// inSyncLocked reports whether the partition has been merged from all replicas in owners since the node's
// latest data loss. The caller must hold mu.
func (tr *Tracker) inSyncLocked(partition uint16, owners []kv.NodeID) bool {
	return len(tr.pendingSourcesLocked(partition, owners)) == 0
}

// pendingSourcesLocked returns the replicas from which this node must still fetch the partition. It ignores
// permanently removed nodes. The caller must hold mu.
func (tr *Tracker) pendingSourcesLocked(partition uint16, owners []kv.NodeID) []kv.NodeID {
	view := tr.config.View()
	return slices.DeleteFunc(tr.catchup[partition].pendingSources(tr.config.Self, owners, tr.startsOfLocked), func(id kv.NodeID) bool {
		_, present := view.Member(id)
		return !present
	})
}

// PendingSources returns the replicas from which this node must still fetch a partition to recover from a
// data loss. The result is a subset of owners, in the same order. epoch identifies the latest data loss. Pass
// it to [Tracker.RecordMerge] after each fetch.
func (tr *Tracker) PendingSources(partition uint16, owners []kv.NodeID) (missing []kv.NodeID, epoch uint64) {
	if !tr.hasLostData.Load() {
		return nil, 0
	}
	tr.mu.RLock()
	defer tr.mu.RUnlock()
	return tr.pendingSourcesLocked(partition, owners), tr.lastLoss.epoch
}

// RecordMerge durably records one step of catching up after a data loss: this node has fetched another
// replica's whole copy of a partition.
//
// The caller must obtain starts and epoch before the fetch begins. starts is the other replica's restart
// counter. If that replica restarts before this node has caught up, the fetch must be repeated. epoch
// identifies the data loss, and comes from [Tracker.PendingSources]. If this node has lost data again since
// then, the error wraps [ErrStaleMerge].
//
// Keys with replication factor n are permanently caught up once the node has fetched from the partition's
// first n replicas.
func (tr *Tracker) RecordMerge(partition uint16, from kv.NodeID, starts, epoch uint64) error {
	if epoch == 0 {
		return nil // nothing to record: there was no data loss to repair
	}
	name := partitionKey(prefixMerged, partition)
	owners := tr.ownersByLayout(partition)
	var next catchup
	err := tr.config.Metadata.Update(name, func(old []byte) ([]byte, error) {
		c, err := decodeValue(name, old, decodeCatchup)
		if err != nil {
			return nil, err
		}
		tr.mu.RLock()
		defer tr.mu.RUnlock()
		if tr.lastLoss.epoch != epoch {
			return nil, ErrStaleMerge
		}
		if c.epoch != epoch {
			c = catchup{epoch: epoch}
		}
		next = c.withSource(from, starts).markFinal(tr.config.Self, owners, tr.startsOfLocked)
		return encodeCatchup(next), nil
	})
	if err != nil {
		return fmt.Errorf("record that partition %d was merged from node %v: %w", partition, from, err)
	}
	tr.mu.Lock()
	defer tr.mu.Unlock()
	if tr.lastLoss.epoch != epoch {
		return fmt.Errorf("partition %d from node %v: %w", partition, from, ErrStaleMerge)
	}
	tr.catchup[partition] = tr.catchup[partition].mergeWith(next)
	return nil
}

// ownersByLayout returns the partition's list of replicas in each active ring layout.
func (tr *Tracker) ownersByLayout(partition uint16) [][]kv.NodeID {
	v := tr.config.View()
	if int(partition) >= v.Partitions() {
		return nil
	}
	return v.OwnersByLayout(ring.Partition(partition), kv.MaxN)
}

// recordRollback records that the disk was rolled back, and takes the node out of service. The caller must
// then move all records to quarantine, and call resumeAfterRollback.
func (tr *Tracker) recordRollback() error {
	tr.registered.Store(false)
	return tr.recordDataLoss(dataLoss{cause: CauseRollback, pending: true}, true)
}

// isQuarantinePending reports whether the disk was rolled back and its records are not all in quarantine yet.
func (tr *Tracker) isQuarantinePending() bool {
	tr.mu.RLock()
	defer tr.mu.RUnlock()
	return tr.lastLoss.pending
}

// resumeAfterRollback lets a node whose disk was rolled back continue as if it had restarted with an empty
// disk. All of its records must already be in quarantine.
//
// lost holds the counters that members remember from before the rollback. They are added to the node's
// [History], so that the members stop reporting the rollback. starts is the node's new restart counter. It
// must be higher than in any earlier run, including runs that the rollback erased.
func (tr *Tracker) resumeAfterRollback(lost Position, starts uint64) error {
	start := Start{Number: starts, Nonce: tr.config.Start.Nonce}
	err := tr.updateHistory(func(h History) (History, error) {
		if starts <= h.Tip().Start.Number || starts <= lost.Start.Number {
			return h, fmt.Errorf("after a rollback the start number must be above %d, but it is %d",
				max(h.Tip().Start.Number, lost.Start.Number), starts)
		}
		return h.withRollback(lost, start), nil
	})
	if err != nil {
		return err
	}
	tr.mu.RLock()
	next := tr.lastLoss
	tr.mu.RUnlock()
	next.pending = false
	if err := tr.storeDataLoss(keyDataLoss, next); err != nil {
		return err
	}
	tr.mu.Lock()
	defer tr.mu.Unlock()
	if tr.lastLoss.epoch == next.epoch {
		tr.lastLoss = next
	}
	return nil
}

// MarkSuspect notes that the keys in one Merkle tree leaf may have lost data on this node. Reads of those
// keys do not count toward a quorum until [Tracker.ClearSuspect] is called.
//
// The mark is kept only in memory, because a restarted node finds the damaged record again. Code that
// overwrites or deletes the damaged record must therefore first note the damage on disk.
func (tr *Tracker) MarkSuspect(partition uint16, number uint8) {
	tr.mu.Lock()
	defer tr.mu.Unlock()
	if _, known := tr.suspects[leaf{partition, number}]; !known {
		tr.damages++
	}
	tr.lossTime = time.Now() // a suspect leaf still accepts writes, and can lose them too
	tr.suspects[leaf{partition, number}] = struct{}{}
	tr.suspectCount.Store(int64(len(tr.suspects)))
}

// ClearSuspect removes the suspect mark of a leaf, after the leaf has been compared with all other replicas.
func (tr *Tracker) ClearSuspect(partition uint16, number uint8) {
	tr.mu.Lock()
	defer tr.mu.Unlock()
	delete(tr.suspects, leaf{partition, number})
	tr.suspectCount.Store(int64(len(tr.suspects)))
}

// CountLosses returns a number that grows whenever this process detects lost or damaged data.
func (tr *Tracker) CountLosses() uint64 {
	tr.mu.RLock()
	defer tr.mu.RUnlock()
	return tr.lastLoss.epoch + tr.damages
}

// LastLossTime returns when this process last detected lost or damaged data, by the monotonic clock. Until then it returns the
// time of [Open], because an earlier process may have detected a loss just before.
func (tr *Tracker) LastLossTime() time.Time {
	tr.mu.RLock()
	defer tr.mu.RUnlock()
	return tr.lossTime
}

// HasSuspect reports whether any leaf of a partition is marked as suspect.
func (tr *Tracker) HasSuspect(partition uint16) bool {
	tr.mu.RLock()
	defer tr.mu.RUnlock()
	for l := range tr.suspects {
		if l.partition == partition {
			return true
		}
	}
	return false
}

// ListSuspectPartitions returns the partitions that have a suspect leaf, in ascending order.
func (tr *Tracker) ListSuspectPartitions() []uint16 {
	tr.mu.RLock()
	defer tr.mu.RUnlock()
	all := make([]uint16, 0, len(tr.suspects))
	for l := range tr.suspects {
		all = append(all, l.partition)
	}
	slices.Sort(all)
	return slices.Compact(all)
}

// IsSuspect reports whether a Merkle leaf is marked as suspect of having lost records.
func (tr *Tracker) IsSuspect(partition uint16, number uint8) bool {
	if tr.suspectCount.Load() == 0 {
		return false
	}
	tr.mu.RLock()
	defer tr.mu.RUnlock()
	_, found := tr.suspects[leaf{partition, number}]
	return found
}

// SuspectCount returns the number of Merkle leaves that are marked as suspect.
func (tr *Tracker) SuspectCount() int { return int(tr.suspectCount.Load()) }

// Stats describes a node's registration and recovery state, for metrics.
type Stats struct {
	Registered        bool
	Start             Start
	DataLosses        uint64    // number of data losses in the lifetime of the node
	Cause             Cause     // cause of the latest data loss
	Since             time.Time // time of the latest data loss; zero if there was none
	QuarantinePending bool      // the records of a rolled-back disk are being moved to quarantine
	// Partitions is the number of partitions that the node owns in any active layout. OutOfSync is how many
	// of them must still be merged from at least one other owner.
	Partitions, OutOfSync int
	SuspectLeaves         int // number of Merkle leaves that may have lost records
}

// Stats returns the node's recovery state. It iterates over all partitions.
func (tr *Tracker) Stats() Stats {
	owned, outOfSync := tr.countPartitions()
	tr.mu.RLock()
	defer tr.mu.RUnlock()
	return Stats{
		Registered: tr.Registered(), Start: tr.history.Tip().Start,
		DataLosses: tr.lastLoss.epoch, Cause: tr.lastLoss.cause, Since: tr.lastLoss.since, QuarantinePending: tr.lastLoss.pending,
		Partitions: owned, OutOfSync: len(outOfSync), SuspectLeaves: len(tr.suspects),
	}
}

// LastDataLoss returns the number of data losses so far, and the cause of the latest. Unlike [Tracker.Stats],
// it takes constant time.
func (tr *Tracker) LastDataLoss() (count uint64, cause Cause) {
	tr.mu.RLock()
	defer tr.mu.RUnlock()
	return tr.lastLoss.epoch, tr.lastLoss.cause
}

// FindLastDiskFault returns the number of data losses so far, and that number as of the latest that can include synced writes.
func (tr *Tracker) FindLastDiskFault() (count, lastDiskFault uint64) {
	tr.mu.RLock()
	defer tr.mu.RUnlock()
	return tr.lastLoss.epoch, tr.diskFault.epoch
}

// OutOfSyncPartitions returns the partitions that this node must still fetch from other replicas after a data
// loss, in ascending order.
func (tr *Tracker) OutOfSyncPartitions() []int {
	if !tr.hasLostData.Load() {
		return nil
	}
	_, outOfSync := tr.countPartitions()
	return outOfSync
}

func (tr *Tracker) countPartitions() (owned int, outOfSync []int) {
	v := tr.config.View()
	tr.mu.RLock()
	defer tr.mu.RUnlock()
	for p := range v.Partitions() {
		owners := v.Owners(ring.Partition(p), kv.MaxN)
		if !slices.Contains(owners, tr.config.Self) {
			continue
		}
		if owned++; tr.hasLostData.Load() && !tr.inSyncLocked(uint16(p), owners) {
			outOfSync = append(outOfSync, p)
		}
	}
	return owned, outOfSync
}
