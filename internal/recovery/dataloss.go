package recovery

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// Cause says why a node fell.
type Cause uint8

// String returns the cause as a word.
func (c Cause) String() string {
	switch c {
	case 0:
		return "none"
	case CauseSetBack:
		return "set back"
	case CauseUnsynced:
		return "unsynced"
	}
	return fmt.Sprintf("Cause(%d)", uint8(c))
}

// The causes of a fall.
const (
	CauseSetBack  Cause = 1 // the disk was emptied, or holds an earlier state
	CauseUnsynced Cause = 2 // acknowledged writes are gone: not synced before a power cut, or in a damaged log
)

// dataLoss is the last fall of a node; the zero fall is that of one that never fell.
type dataLoss struct {
	epoch uint64 // counts the falls
	cause Cause
	since time.Time
	// pending is set while what the disk holds is not all in quarantine.
	pending bool
}

// ErrStaleMerge is matched by the error of [Ledger.Merged] for a merge that began
// before the last fall: what it brought may be in quarantine now.
var ErrStaleMerge = errors.New("the node fell since the merge began: merge again")

// Fall records durably that the disk may have forgotten what the node had
// acknowledged: from now on it counts in no partition until it has merged it
// anew. Merges that are under way will not count.
func (l *Ledger) Fall(cause Cause) error { return l.recordDataLoss(cause, false) }

func (l *Ledger) recordDataLoss(cause Cause, pending bool) error {
	l.mu.Lock()
	next := dataLoss{epoch: l.lastLoss.epoch + 1, cause: cause, since: l.config.Now(), pending: pending || l.lastLoss.pending}
	l.lastLoss, l.catchup = next, make(map[uint16]catchup)
	l.mu.Unlock()
	l.hasLostData.Store(true)
	return l.storeDataLoss(next)
}

func (l *Ledger) storeDataLoss(next dataLoss) error {
	err := l.config.Facts.Update(keyDataLoss, func(old []byte) ([]byte, error) {
		stored, err := decodeValue(keyDataLoss, old, decodeDataLoss)
		if stored.epoch > next.epoch {
			return old, err // a later fall was faster
		}
		return encodeDataLoss(next), err
	})
	if err != nil {
		return fmt.Errorf("store the fall of the node: %w", err)
	}
	return nil
}

// Standing reports whether what this node holds of a partition counts for reads
// that ask these owners: the first n of each active layout. For who is gone nobody
// waits. It has nothing to do with [Ledger.Registered], which a read asks beside it.
func (l *Ledger) Standing(partition uint16, owners []kv.NodeID) bool {
	if !l.hasLostData.Load() {
		return true
	}
	l.mu.RLock()
	defer l.mu.RUnlock()
	return l.inSyncLocked(partition, owners)
}

// inSyncLocked is Standing for a node that fell. The caller holds mu.
func (l *Ledger) inSyncLocked(partition uint16, owners []kv.NodeID) bool {
	return len(l.pendingSourcesLocked(partition, owners)) == 0
}

// pendingSourcesLocked returns which of owners are still to be merged. The caller holds mu.
func (l *Ledger) pendingSourcesLocked(partition uint16, owners []kv.NodeID) []kv.NodeID {
	view := l.config.View()
	return slices.DeleteFunc(l.catchup[partition].pendingSources(l.config.Self, owners, l.startsOfLocked), func(id kv.NodeID) bool {
		_, present := view.Member(id)
		return !present
	})
}

// Sources returns which of owners are still to be merged before the partition
// counts for reads that ask them, in their order, and the number of the fall
// that this makes up for, which [Ledger.Merged] wants to know.
func (l *Ledger) Sources(partition uint16, owners []kv.NodeID) (missing []kv.NodeID, epoch uint64) {
	if !l.hasLostData.Load() {
		return nil, 0
	}
	l.mu.RLock()
	defer l.mu.RUnlock()
	return l.pendingSourcesLocked(partition, owners), l.lastLoss.epoch
}

// Merged records durably that everything which a source held of a partition was
// merged, by a merge that began when Sources returned epoch and the source had
// started so often. Once the node has merged what suffices for some n, it counts
// for that n for good, whatever becomes of its sources. The error matches
// [ErrStaleMerge] if the merge does not count.
func (l *Ledger) Merged(partition uint16, from kv.NodeID, starts, epoch uint64) error {
	if epoch == 0 {
		return nil // it had not fallen
	}
	name := partitionKey(prefixMerged, partition)
	owners := l.ownersByLayout(partition)
	var next catchup
	err := l.config.Facts.Update(name, func(old []byte) ([]byte, error) {
		c, err := decodeValue(name, old, decodeCatchup)
		if err != nil {
			return nil, err
		}
		l.mu.RLock()
		defer l.mu.RUnlock()
		if l.lastLoss.epoch != epoch {
			return nil, ErrStaleMerge
		}
		if c.epoch != epoch {
			c = catchup{epoch: epoch}
		}
		next = c.withSource(from, starts).markFinal(l.config.Self, owners, l.startsOfLocked)
		return encodeCatchup(next), nil
	})
	if err != nil {
		return fmt.Errorf("record that partition %d was merged from node %v: %w", partition, from, err)
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.lastLoss.epoch != epoch {
		return fmt.Errorf("partition %d from node %v: %w", partition, from, ErrStaleMerge)
	}
	l.catchup[partition] = l.catchup[partition].mergeWith(next)
	return nil
}

// ownersByLayout returns the owners of a partition in each active layout.
func (l *Ledger) ownersByLayout(partition uint16) [][]kv.NodeID {
	v := l.config.View()
	if int(partition) >= v.Partitions() {
		return nil
	}
	return v.OwnersByLayout(ring.Partition(partition), kv.MaxN)
}

// recordRollback lets the node fall because its disk was set back. It is registered no
// longer, and will be pending until resume.
func (l *Ledger) recordRollback() error {
	l.registered.Store(false)
	return l.recordDataLoss(CauseSetBack, true)
}

// isQuarantinePending reports whether the disk was set back and not all that it holds is in
// quarantine yet.
func (l *Ledger) isQuarantinePending() bool {
	l.mu.RLock()
	defer l.mu.RUnlock()
	return l.lastLoss.pending
}

// resumeAfterRollback goes on with a disk that was set back once all that it held is in
// quarantine: as one that was emptied, and with a start of a higher number than the
// one that was lost.
func (l *Ledger) resumeAfterRollback(lost Position, starts uint64) error {
	start := Start{Number: starts, Nonce: l.config.Start.Nonce}
	err := l.updateHistory(func(h History) (History, error) {
		if starts <= h.Tip().Start.Number || starts <= lost.Start.Number {
			return h, fmt.Errorf("the starts of a disk that was set back must be raised beyond %d, they are %d",
				max(h.Tip().Start.Number, lost.Start.Number), starts)
		}
		return h.withRollback(lost, start), nil
	})
	if err != nil {
		return err
	}
	l.mu.RLock()
	next := l.lastLoss
	l.mu.RUnlock()
	next.pending = false
	if err := l.storeDataLoss(next); err != nil {
		return err
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.lastLoss.epoch == next.epoch {
		l.lastLoss = next
	}
	return nil
}

// Doubt says that a leaf of a partition may lack records that the node had, or parts
// of them: no read of it counts until [Ledger.Trust]. Doubts
// are kept in memory: until the damage is hidden it is found again after a
// restart, and whoever hides it keeps that durable.
func (l *Ledger) Doubt(partition uint16, number uint8) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.suspects[leaf{partition, number}] = struct{}{}
	l.suspectCount.Store(int64(len(l.suspects)))
}

// Trust ends a doubt, once the leaf was compared with all other owners.
func (l *Ledger) Trust(partition uint16, number uint8) {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.suspects, leaf{partition, number})
	l.suspectCount.Store(int64(len(l.suspects)))
}

// Doubted reports whether a leaf is in doubt.
func (l *Ledger) Doubted(partition uint16, number uint8) bool {
	if l.suspectCount.Load() == 0 {
		return false
	}
	l.mu.RLock()
	defer l.mu.RUnlock()
	_, found := l.suspects[leaf{partition, number}]
	return found
}

// Doubts returns how many leaves are in doubt.
func (l *Ledger) Doubts() int { return int(l.suspectCount.Load()) }

// Stats is the standing of a node, for metrics.
type Stats struct {
	Registered bool
	Start      Start
	Falls      uint64    // ever
	Cause      Cause     // of the last fall
	Since      time.Time // of the last fall; zero if there was none
	Pending    bool      // the disk was set back and is being put into quarantine
	// Partitions counts those that the node owns in some active layout, and
	// Fallen those of them that do not count for reads which ask all owners.
	Partitions, Fallen int
	Doubted            int // leaves
}

// Stats returns the standing of the node. It walks over all partitions.
func (l *Ledger) Stats() Stats {
	owned, outOfSync := l.countPartitions()
	l.mu.RLock()
	defer l.mu.RUnlock()
	return Stats{
		Registered: l.Registered(), Start: l.history.Tip().Start,
		Falls: l.lastLoss.epoch, Cause: l.lastLoss.cause, Since: l.lastLoss.since, Pending: l.lastLoss.pending,
		Partitions: owned, Fallen: len(outOfSync), Doubted: len(l.suspects),
	}
}

// LastFall returns how often the disk was found to lack data, and the cause of the last time.
// Unlike [Ledger.Stats] it takes constant time.
func (l *Ledger) LastFall() (count uint64, cause Cause) {
	l.mu.RLock()
	defer l.mu.RUnlock()
	return l.lastLoss.epoch, l.lastLoss.cause
}

// FallenIn returns the partitions that [Stats.Fallen] counts, in order.
func (l *Ledger) FallenIn() []int {
	if !l.hasLostData.Load() {
		return nil
	}
	_, outOfSync := l.countPartitions()
	return outOfSync
}

func (l *Ledger) countPartitions() (owned int, outOfSync []int) {
	v := l.config.View()
	l.mu.RLock()
	defer l.mu.RUnlock()
	for p := range v.Partitions() {
		owners := v.Owners(ring.Partition(p), kv.MaxN)
		if !slices.Contains(owners, l.config.Self) {
			continue
		}
		if owned++; l.hasLostData.Load() && !l.inSyncLocked(uint16(p), owners) {
			outOfSync = append(outOfSync, p)
		}
	}
	return owned, outOfSync
}
