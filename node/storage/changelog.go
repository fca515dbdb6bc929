package storage

import (
	"context"
	"encoding/binary"
	"errors"
	"maps"
	"slices"
	"sort"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/keys"
)

// changeTracker say when records changed on this disk, for watchers. Nothing is noted before [Store.Watched] is called
// first.
//
// A moment is given as a change is planned, and known to readers once all changes up to it are committed: a reader
// that has come to a known moment has missed nothing before it.
type changeTracker struct {
	assigned  kv.Moment     // of the committing goroutine
	committed atomic.Uint64 // a [kv.Moment]

	mu      sync.RWMutex
	newest  [][]kv.Moment         // by partition and leaf: the last change, or 0, which is unknown
	floor   kv.Moment             // what was forgotten before, nobody knows
	removed map[uint16]kv.Moment  // by partition: the last change of what is forgotten
	logs    map[string]*changeLog // by bucket: its last changes, while somebody watches
	hasLogs atomic.Bool           // recent has some, or had
}

// floorAddress is where the floor is kept, and removedAddress what was forgotten of a partition.
var floorAddress = keys.Address{Space: keys.SpaceStore, Name: "times"}

const removedPrefix = "forgot/"

func removedAddress(partition uint16) keys.Address {
	return keys.Address{Space: keys.SpaceStore, Name: removedPrefix + string(binary.BigEndian.AppendUint16(nil, partition))}
}

// loadChangeTracker reads what earlier starts have left.
func (s *Store) loadChangeTracker() error { //nolint:unparam // as all that is loaded
	t := &s.changes
	t.assigned = kv.FirstMoment(s.Starts())
	t.committed.Store(uint64(t.assigned))
	t.removed, t.logs = make(map[uint16]kv.Moment), make(map[string]*changeLog)
	if !s.Takes(kv.SchemaTimes) {
		return nil
	}
	t.floor = t.assigned // unless the disk knows better
	payload, _, err := s.loadPayload(floorAddress, floorAddress.Bytes())
	if err != nil || payload == nil {
		return nil //nolint:nilerr // what is damaged is unknown: all before this start
	}
	floor, err := decodeSeq(payload)
	if err != nil {
		return nil //nolint:nilerr // likewise
	}
	from, to := keys.PrefixRange(keys.Address{Space: keys.SpaceStore, Name: removedPrefix}.Bytes())
	err = scanEntries(s, from, to, decodeSeq, func(at keys.Address, last kv.Moment) error {
		if name := at.Name[len(removedPrefix):]; len(name) == 2 {
			t.removed[binary.BigEndian.Uint16([]byte(name))] = last
		}
		return nil
	})
	if err == nil {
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

// Moment returns the last moment up to which all changes can be read.
func (s *Store) Moment() kv.Moment { return kv.Moment(s.changes.committed.Load()) }

// Watched has the store note from now on when its records change. It waits for its turn, the
// first time alone.
func (s *Store) Watched() error { return s.Take(kv.SchemaTimes) }

// raiseFloor notes that before a moment, which is now, the disk may have forgotten anything.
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

// nextSeq returns that of the next change.
func (r *round) nextSeq() kv.Moment {
	t := &r.s.changes
	t.assigned = max(t.assigned, kv.FirstMoment(r.s.Starts())) + 1
	return t.assigned
}

// assignSeq notes when an own record changes, and what is forgotten with one that goes.
func (r *round) assignSeq(x *stagedSlot) {
	if x.slot.Target != 0 || !r.s.Takes(kv.SchemaTimes) {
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
		r.recordRemoval(x.slot.Partition, was)
	}
}

// recordRemoval notes when what is removed had changed last.
func (r *round) recordRemoval(partition uint16, was kv.Moment) {
	t := &r.s.changes
	t.mu.Lock()
	defer t.mu.Unlock()
	if was <= max(t.floor, t.removed[partition]) {
		return
	}
	t.removed[partition] = was
	key := removedAddress(partition).Bytes()
	r.plan.entry = append(r.plan.entry, engine.Op{Key: key, Value: keys.Seal(key, append(keys.NewEnvelope(8), encodeSeq(was)...))})
}

// queueChange notes a change that is in the batch now.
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
	r.changes = append(r.changes, kv.News{
		Key: x.slot.Key, At: x.seq, Digest: x.next.digest, NMax: max(x.next.record.NMax, x.old.record.NMax), Clock: x.next.record.Clock,
	})
}

// publishChanges makes the changes of a commit known.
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
	clear(r.changes)
	r.changes, r.changedLeaves, r.lastSeq = r.changes[:0], r.changedLeaves[:0], 0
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

// Floor returns before which moment the disk may have forgotten anything.
func (s *Store) Floor() kv.Moment {
	s.changes.mu.RLock()
	defer s.changes.mu.RUnlock()
	return s.changes.floor
}

// Memory returns since when the disk knows what was removed from it, and by partition when what is
// removed had changed last.
func (s *Store) Memory() (floor kv.Moment, removed map[uint16]kv.Moment) {
	t := &s.changes
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.floor, maps.Clone(t.removed)
}

// Changed lists the leaves of a partition, from one on, in which records may have changed after a
// moment. It reads memory only.
func (s *Store) Changed(partition uint16, from uint8, since kv.Moment) (leaves []uint8) {
	t := &s.changes
	t.mu.RLock()
	defer t.mu.RUnlock()
	s.trees.mu.RLock()
	defer s.trees.mu.RUnlock()
	if len(s.trees.ofPartition(partition)) == 0 {
		return nil
	}
	for leaf := int(from); leaf < merkle.Leaves; leaf++ {
		if newest := t.newestOf(partition, uint8(leaf)); newest != 0 && newest <= since {
			continue
		}
		if _, empty := s.trees.leafCountLocked(partition, uint8(leaf)); !empty {
			leaves = append(leaves, uint8(leaf))
		}
	}
	return leaves
}

func (t *changeTracker) newestOf(partition uint16, leaf uint8) kv.Moment {
	if int(partition) >= len(t.newest) || t.newest[partition] == nil {
		return 0
	}
	return t.newest[partition][leaf]
}

// ScanNews calls fn with the records of a leaf that have changed after a moment, of keys of a bucket with a
// prefix. Records without a moment count as changed at the floor.
func (s *Store) ScanNews(partition uint16, leaf uint8, bucket, prefix string, since kv.Moment, fn func(kv.News) error) error {
	t := &s.changes
	t.mu.RLock()
	floor, newest := t.floor, t.newestOf(partition, leaf)
	t.mu.RUnlock()
	last := kv.Moment(1)
	from, to := keys.LeafRange(partition, leaf)
	d, err := scanReadable(s, from, to, decodeChange, func(at keys.Address, n scannedChange) error {
		last = max(last, n.At, floor)
		if n.At = max(n.At, floor); n.At <= since {
			return nil
		}
		if at.Slot.Key.Bucket != bucket || !strings.HasPrefix(at.Slot.Key.Name, prefix) {
			return nil
		}
		n.Key, n.Digest = at.Slot.Key, kv.Digest(at.Slot.Key, n.canonical)
		return fn(n.News)
	})
	if err == nil && len(d.keys) == 0 && newest == 0 {
		t.setNewestIfUnknown(partition, leaf, last)
	}
	return err
}

// setNewestIfUnknown notes the last change of a leaf, unless there was one since it was read.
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

func decodeChange(payload []byte) (scannedChange, error) {
	d, err := decodeOutlined(payload)
	return scannedChange{kv.News{At: kv.MineOf(payload).At, NMax: d.record.NMax, Clock: slices.Clip(d.record.Clock)}, d.canonical}, err
}

const (
	// maxChangeLogLen is how many changes of a watched bucket are kept in memory, maxWatchedBuckets of how
	// many buckets, and changeLogIdle for how long after somebody asked for them.
	maxChangeLogLen   = 8192
	maxWatchedBuckets = 256
	changeLogIdle     = time.Minute
)

// ErrWatched says that too many buckets are watched at once.
var ErrWatched = errors.New("too many buckets are watched at once")

// changeLog are the last changes in a bucket, in the order of their moments.
type changeLog struct {
	from     kv.Moment // all that came after it are there
	changes  []kv.News
	lastRead time.Time
	wake     chan struct{} // closed with the next change; nil: nobody waits
}

func (r *changeLog) add(n kv.News) {
	if len(r.changes) >= maxChangeLogLen {
		half := len(r.changes) / 2
		r.from = r.changes[half-1].At
		r.changes = append(make([]kv.News, 0, maxChangeLogLen), r.changes[half:]...)
	}
	r.changes = append(r.changes, n)
	if r.wake != nil {
		close(r.wake)
		r.wake = nil
	}
}

// News returns the changes in a bucket after a moment, in their order, and up to when these are all.
// If there are none yet, it waits for the next one until ctx ends; since zero it waits for nothing. whole is false if memory does not
// reach back so far: then the records tell.
func (s *Store) News(ctx context.Context, bucket string, since kv.Moment) (changes []kv.News, until kv.Moment, complete bool, err error) {
	for {
		if err := s.startChangeLog(bucket); err != nil {
			return nil, 0, false, err
		}
		if since == 0 {
			return nil, s.Moment(), true, nil
		}
		found, until, complete, wake := s.changes.changesAfter(bucket, &since, s.opts.Now())
		if !complete || len(found) > 0 {
			return found, until, complete, nil
		}
		select {
		case <-wake:
		case <-ctx.Done():
			return nil, until, true, nil
		}
	}
}

// changesAfter returns the changes after a moment, or what is closed when there is one.
func (t *changeTracker) changesAfter(bucket string, since *kv.Moment, now time.Time) (changes []kv.News, until kv.Moment, complete bool, wake chan struct{}) {
	t.mu.Lock()
	defer t.mu.Unlock()
	r, known := t.logs[bucket], kv.Moment(t.committed.Load())
	if r == nil {
		return nil, known, false, nil
	}
	r.lastRead = now
	if *since >= known { // moments that were given and not committed leave a gap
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

// startChangeLog has the last changes of a bucket kept from now on.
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
			return false, ErrWatched
		}
		t.logs[bucket] = &changeLog{from: t.assigned, lastRead: now}
		t.hasLogs.Store(true)
		return false, nil
	}})
}
