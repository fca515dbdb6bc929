package storage

import (
	"context"
	"encoding/binary"
	"errors"
	"slices"
	"sort"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/storage/keys"
)

// changeTracker numbers the changes to this node's records, so that clients that watch a bucket can ask what
// has changed since a given sequence number. No numbers are assigned until the first call of
// [Store.EnableWatch].
//
// A change gets its number before it is committed. Readers see a number only after all changes up to it are
// committed, so they never miss an earlier change.
type changeTracker struct {
	assigned  kv.Moment     // last sequence number assigned; only the commit goroutine uses it
	committed atomic.Uint64 // last sequence number visible to readers

	mu      sync.RWMutex
	newest  [][]kv.Moment         // by partition and Merkle leaf, the sequence number of the last change; 0 if unknown
	floor   kv.Moment             // record removals are tracked only from this sequence number on
	removed removalMarks          // by partition, the sequence number of the newest record that was deleted
	logs    map[string]*changeLog // recent changes of each watched bucket
	hasLogs atomic.Bool           // whether any bucket has been watched since Open

	removedByDepth [maxMarkDepth + 1]hashedMarks // see [hashPrefixes]

	gaps [256]slotGaps // by [findGapSlot]
}

// floorAddress is where the store saves [Store.Floor], the sequence number at which it began to track
// deletions.
var floorAddress = keys.Address{Space: keys.SpaceStore, Name: "times"}

// loadChangeTracker loads the history of record removals from disk: the sequence number since which removals
// are tracked and, for each partition, the highest sequence number of any removed record.
func (s *Store) loadChangeTracker() error { //nolint:unparam // has the same signature as the other load methods
	t := &s.changes
	t.assigned = kv.FirstMoment(s.Starts())
	t.committed.Store(uint64(t.assigned))
	t.removed, t.logs = make(removalMarks), make(map[string]*changeLog)
	if !s.HasSchema(kv.SchemaTimes) {
		return nil
	}
	t.floor = t.assigned // the saved floor is unreadable, so track removals only from the current sequence number on
	payload, _, err := s.loadPayload(floorAddress, floorAddress.Bytes())
	if err != nil || payload == nil {
		return nil //nolint:nilerr // without a readable floor, all history before this start is unknown
	}
	floor, err := decodeSeq(payload)
	if err != nil {
		return nil //nolint:nilerr // a damaged floor is treated like a missing one
	}
	if t.removed, err = s.loadRemovalMarks(partitionMarks); err == nil && s.loadGaps() == nil {
		t.floor = floor
	}
	return nil
}

func encodeSeq(m kv.Moment) []byte { return binary.BigEndian.AppendUint64(nil, uint64(m)) }

func decodeSeq(payload []byte) (kv.Moment, error) {
	r := wire.NewReader(payload)
	m := kv.Moment(r.Uint64())
	return m, r.Close()
}

// Sequence returns the sequence number up to which all changes to this node's records are committed and
// readable.
func (s *Store) Sequence() kv.Moment { return kv.Moment(s.changes.committed.Load()) }

// EnableWatch makes the store assign sequence numbers to record changes from now on, which clients need to
// watch a bucket. Only the first call blocks, until the setting is committed.
func (s *Store) EnableWatch() error { return s.RaiseSchema(kv.SchemaTimes) }

// raiseFloor makes the store number its future changes from above "to", and saves that number. For earlier
// sequence numbers, the store cannot tell watchers which records were deleted; see [Store.Floor].
func (r *round) raiseFloor(to kv.Moment) error {
	_, err := r.applyEntry(floorAddress, func([]byte) ([]byte, error) { return encodeSeq(to), nil })
	if err != nil {
		return err
	}
	t := &r.s.changes
	t.assigned, r.lastSeq = to, to
	t.mu.Lock()
	defer t.mu.Unlock()
	t.floor = to
	return nil
}

// nextSeq assigns the sequence number for the next change to a record.
func (r *round) nextSeq() kv.Moment {
	t := &r.s.changes
	t.assigned = max(t.assigned, kv.FirstMoment(r.s.Starts())) + 1
	return t.assigned
}

// assignSeq stamps a changed record with the next sequence number, so that clients watching the bucket can
// find the change. A change that clients cannot observe keeps the record's old number. For a deletion, no
// record is left to stamp, so the deletion is noted for the whole partition.
func (r *round) assignSeq(x *stagedSlot) {
	if x.slot.Target != 0 || !r.s.HasSchema(kv.SchemaTimes) {
		return
	}
	was, now := x.old.record.Mine.At, &x.change.Record.Mine.At
	x.seq = r.nextSeq()
	switch {
	case !x.change.Record.Absent() && x.change.Quiet:
		*now = was
	case !x.change.Record.Absent():
		*now = x.seq
	case !x.old.record.Absent():
		r.recordRemoval(x.slot.Partition, x.slot.Key, was)
	}
	if (x.change.Quiet || x.change.Record.Absent()) && r.erasesUnreportedExpiry(x) {
		r.recordRemoval(x.slot.Partition, x.slot.Key, x.seq)
	}
}

// erasesUnreportedExpiry reports whether a change removes the evidence of an expiry in a bucket that nobody watches. Only in a watched
// bucket does an expiry get a sequence number, so all disconnected watchers have missed this one.
func (r *round) erasesUnreportedExpiry(x *stagedSlot) bool {
	t, now := &r.s.changes, r.s.opts.Now()
	if at := kv.Instant(now.UnixMilli()); !x.old.record.HasUnrecordedExpiry(at) || x.change.Record.HasUnrecordedExpiry(at) {
		return false
	}
	t.mu.RLock()
	defer t.mu.RUnlock()
	log := t.logs[x.slot.Key.Bucket]
	return log == nil || now.Sub(log.lastRead) > changeLogIdle
}

// queueChange remembers a change that has been added to the batch, so that publishChanges can report it after
// the commit.
func (r *round) queueChange(x *stagedSlot) {
	if x.seq == 0 {
		return
	}
	r.lastSeq = x.seq
	if x.change.Quiet {
		return
	}
	r.changedLeaves = append(r.changedLeaves, leafID{x.slot.Partition, x.slot.Key.Leaf()})
	if !r.s.changes.hasLogs.Load() {
		return
	}
	// A watcher's scan skips a damaged record, and then takes every report with the record's digest for a duplicate.
	// The repair must therefore look like a new version.
	digest := x.next.digest
	if x.damaged || x.change.AfterDamage {
		digest += uint64(x.seq)
	}
	r.changes = append(r.changes, kv.News{
		Key: x.slot.Key, At: x.seq, Digest: digest, NMax: max(x.next.record.NMax, x.old.record.NMax), Clock: x.next.record.Clock,
	})
}

// publishChanges makes the sequence numbers and changes of a finished commit visible to watchers.
func (r *round) publishChanges() {
	if r.lastSeq == 0 {
		return
	}
	t := &r.s.changes
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, id := range r.changedLeaves {
		*t.newestSlot(id.partition, id.leaf) = r.lastSeq
	}
	t.committed.Store(uint64(r.lastSeq))
	for _, n := range r.changes {
		if log := t.logs[n.Key.Bucket]; log != nil {
			log.add(n)
		}
	}
	t.publishGaps(r.gaps)
	clear(r.changes)
	r.changes, r.changedLeaves, r.gaps, r.lastSeq = r.changes[:0], r.changedLeaves[:0], nil, 0
}

func (t *changeTracker) newestSlot(partition uint16, leaf uint8) *kv.Moment {
	if missing := int(partition) + 1 - len(t.newest); missing > 0 {
		t.newest = append(t.newest, make([][]kv.Moment, missing)...)
	}
	if t.newest[partition] == nil {
		t.newest[partition] = make([]kv.Moment, merkle.Leaves)
	}
	return &t.newest[partition][leaf]
}

// Floor returns the sequence number at which the store began to track deleted records.
func (s *Store) Floor() kv.Moment {
	s.changes.mu.RLock()
	defer s.changes.mu.RUnlock()
	return s.changes.floor
}

// ChangedLeaves returns the Merkle leaves of a partition whose records may have changed after the given
// sequence number. It skips the leaves whose index is less than "from". It does not read the disk.
func (s *Store) ChangedLeaves(partition uint16, from uint8, since kv.Moment) (leaves []uint8) {
	t := &s.changes
	t.mu.RLock()
	defer t.mu.RUnlock()
	s.trees.mu.RLock()
	defer s.trees.mu.RUnlock()
	if len(s.trees.ofPartition(partition)) == 0 {
		return nil
	}
	for leaf := int(from); leaf < merkle.Leaves; leaf++ {
		if t.isUnchanged(partition, uint8(leaf), since) {
			continue
		}
		if _, empty := s.trees.leafCountLocked(partition, uint8(leaf)); !empty {
			leaves = append(leaves, uint8(leaf))
		}
	}
	return leaves
}

// isUnchanged reports whether a leaf is known to have no change after since. The caller must hold t.mu.
func (t *changeTracker) isUnchanged(partition uint16, leaf uint8, since kv.Moment) bool {
	newest := t.newestOf(partition, leaf)
	return newest != 0 && newest <= since
}

func (t *changeTracker) newestOf(partition uint16, leaf uint8) kv.Moment {
	if int(partition) >= len(t.newest) || t.newest[partition] == nil {
		return 0
	}
	return t.newest[partition][leaf]
}

// ScanChanges scans a Merkle leaf and calls fn for each record whose sequence number is greater than since.
// It visits only the keys in bucket that begin with prefix. A record without a sequence number is treated as
// having the number that [Store.Floor] returns.
func (s *Store) ScanChanges(partition uint16, leaf uint8, bucket, prefix string, since kv.Moment, fn func(kv.News) error) error {
	t := &s.changes
	t.mu.RLock()
	floor, newest := t.floor, t.newestOf(partition, leaf)
	t.mu.RUnlock()
	last := kv.Moment(1)
	from, to := keys.LeafRange(partition, leaf)
	d, err := scanReadable(s, from, to, decodeChange, func(at keys.Address, n scannedChange) error {
		last = max(last, n.At, floor)
		if max(n.At, floor) <= since {
			return nil
		}
		if at.Slot.Key.Bucket != bucket || !strings.HasPrefix(at.Slot.Key.Name, prefix) {
			return nil
		}
		return fn(n.toNews(at.Slot.Key, floor))
	})
	if err == nil && len(d.keys) == 0 && newest == 0 {
		t.setNewestIfUnknown(partition, leaf, last)
	}
	return err
}

// setNewestIfUnknown caches the sequence number of the last change in a Merkle leaf, as found by a scan. It
// does nothing if a commit has set that number in the meantime.
func (t *changeTracker) setNewestIfUnknown(partition uint16, leaf uint8, last kv.Moment) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if at := t.newestSlot(partition, leaf); *at == 0 {
		*at = last
	}
}

type scannedChange struct {
	kv.News

	canonical []byte
}

func (c scannedChange) toNews(key kv.Key, floor kv.Moment) kv.News {
	return kv.News{Key: key, At: max(c.At, floor), Digest: kv.Digest(key, c.canonical), NMax: c.NMax, Clock: c.Clock}
}

func decodeChange(payload []byte) (scannedChange, error) {
	d, err := decodeOutlined(payload)
	return scannedChange{kv.News{At: kv.MineOf(payload).At, NMax: d.record.NMax, Clock: slices.Clip(d.record.Clock)}, d.canonical}, err
}

const (
	// The limits of the in-memory change logs: the number of changes per bucket, the number of buckets, and
	// the time after its last read at which a log may be evicted.
	maxChangeLogLen   = 8192
	maxWatchedBuckets = 256
	changeLogIdle     = time.Minute
)

// ErrTooManyWatches means that the limit on concurrently watched buckets has been reached.
var ErrTooManyWatches = errors.New("too many buckets are being watched: close a watch and retry")

// changeLog holds the most recent changes in a watched bucket, ordered by sequence number.
type changeLog struct {
	from     kv.Moment // the log contains every change after this sequence number
	changes  []kv.News
	lastRead time.Time
	wake     chan struct{} // closed at the next change; nil if no reader is waiting
}

func (r *changeLog) add(n kv.News) {
	if len(r.changes) >= maxChangeLogLen {
		half := len(r.changes) / 2
		r.from = r.changes[half-1].At
		r.changes = append(make([]kv.News, 0, maxChangeLogLen), r.changes[half:]...)
	}
	r.changes = append(r.changes, n)
	r.wakeReaders()
}

func (r *changeLog) wakeReaders() {
	if r.wake != nil {
		close(r.wake)
		r.wake = nil
	}
}

// Changes returns, in order, the changes in a bucket after the sequence number "since", up to the returned
// sequence number "until". If there are none yet, it waits for one, for a gap, or until ctx is done. If since is zero, it
// immediately returns the current sequence number and no changes.
//
// The result complete is false if the in-memory log no longer holds all changes after since. The caller must
// then use [Store.ScanChanges].
func (s *Store) Changes(
	ctx context.Context, bucket string, since kv.Moment,
) (changes []kv.News, until kv.Moment, complete bool, err error) {
	for {
		if err := s.startChangeLog(bucket); err != nil {
			return nil, 0, false, err
		}
		if since == 0 {
			return nil, s.Sequence(), true, nil
		}
		found, until, complete, wake := s.changes.changesAfter(bucket, &since, s.opts.Now())
		if !complete || len(found) > 0 || s.LatestGap(bucket) > since {
			return found, until, complete, nil
		}
		select {
		case <-wake:
		case <-ctx.Done():
			return nil, until, true, nil
		}
	}
}

// changesAfter returns the logged changes of a bucket after *since. If there are none, wake is closed at the
// next change.
func (t *changeTracker) changesAfter(
	bucket string, since *kv.Moment, now time.Time,
) (changes []kv.News, until kv.Moment, complete bool, wake chan struct{}) {
	t.mu.Lock()
	defer t.mu.Unlock()
	r, known := t.logs[bucket], kv.Moment(t.committed.Load())
	if r == nil {
		return nil, known, false, nil
	}
	r.lastRead = now
	// The caller is up to date, so it can safely skip ahead if the log starts at a later number.
	if *since >= known {
		*since = max(*since, r.from)
	}
	if *since < r.from {
		return nil, known, false, nil
	}
	first := sort.Search(len(r.changes), func(i int) bool { return r.changes[i].At > *since })
	if changes = r.changes[first:len(r.changes):len(r.changes)]; len(changes) == 0 && r.wake == nil {
		r.wake = make(chan struct{})
	}
	return changes, known, true, r.wake
}

// startChangeLog starts to log the changes of a bucket in memory, unless they are logged already.
func (s *Store) startChangeLog(bucket string) error {
	t := &s.changes
	t.mu.RLock()
	exists := t.logs[bucket] != nil
	t.mu.RUnlock()
	if exists {
		return nil
	}
	return s.runTask(task{run: func(*round) (bool, error) {
		t.mu.Lock()
		defer t.mu.Unlock()
		if t.logs[bucket] != nil {
			return false, nil
		}
		now := s.opts.Now()
		for name, r := range t.logs {
			if now.Sub(r.lastRead) > changeLogIdle && r.wake == nil {
				delete(t.logs, name)
			}
		}
		if len(t.logs) >= maxWatchedBuckets {
			return false, ErrTooManyWatches
		}
		t.logs[bucket] = &changeLog{from: t.assigned, lastRead: now}
		t.hasLogs.Store(true)
		return false, nil
	}})
}
