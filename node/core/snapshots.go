package core

import (
	"cmp"
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/ring"
)

// A backup must show each group of a bucket with homes as it was at one moment. A group lies in one partition, so the
// backup compares and reads that partition in one snapshot of one replica's store.
//
// Not every state of a replica will do, because repairs and other homes deliver records in any order. The node first
// merges what the other replicas hold, and then takes the snapshot. The snapshot is settled if the merge has reached a
// quorum, and no home but this node has changed the store since the merge began:
//
//   - A record that the store had before the merge depends only on changes that a quorum had by then, in a log record
//     or in data records. The merge has fetched those.
//   - This node's own steps reach its store in order, and the log record lists a step until all of it is applied.
//
// Backups read at the first replica that responds. That is normally the home, so client writes do not unsettle a snapshot.
// Otherwise the backup command discards the snapshot, and asks again until the fault is over.

const (
	snapshotAttempts = 5 // after that many, an unsettled snapshot is returned and marked
	// snapshotIdleTime is how long an unused snapshot is kept. The command may wait five minutes for an object store.
	snapshotIdleTime = 10 * time.Minute
	maxSnapshots     = 8192 // a backup needs one for up to 64 partitions
)

var (
	errNoSnapshot = &kv.Error{
		Code: kv.CodeNotReady, RetryAfter: time.Second, Message: "the snapshot has expired, or the node has restarted: take a new one",
	}
	errTooManySnapshots = &kv.Error{
		Code: kv.CodeOverloaded, RetryAfter: time.Minute, Message: "too many backups are reading from this node: try again later",
	}
)

// Snapshot implements [api.Backups].
func (b backupService) Snapshot(ctx context.Context, partitions []uint16) ([]backup.Look, error) {
	settled := make(map[uint16]backup.Look)
	for attempt, unsettled := 1, partitions; len(unsettled) > 0; attempt++ {
		snapshot, looks, err := b.takeSnapshot(ctx, unsettled)
		var id uint64
		if err == nil {
			id, err = b.snapshots.add(snapshot)
		}
		if err != nil {
			for _, l := range settled {
				b.Release(l.Snapshot)
			}
			return nil, err
		}
		unsettled = nil
		for _, l := range looks {
			if l.Snapshot = id; l.Unsettled && !l.NoQuorum && attempt < snapshotAttempts {
				unsettled = append(unsettled, uint16(l.Partition))
			} else {
				settled[uint16(l.Partition)] = l
			}
		}
		if len(unsettled) == len(looks) {
			b.Release(id)
		}
	}
	out := make([]backup.Look, len(partitions))
	for i, p := range partitions {
		out[i] = settled[p]
	}
	return out, nil
}

// Release implements [api.Backups].
func (b backupService) Release(snapshot uint64) { b.snapshots.release(snapshot) }

// takeSnapshot merges partitions from their other replicas, takes a snapshot, and checks in which partitions it is settled.
func (b backupService) takeSnapshot(ctx context.Context, partitions []uint16) (*storage.Snapshot, []backup.Look, error) {
	epochs := make([]uint64, len(partitions))
	for i, p := range partitions {
		epochs[i] = b.coordinator.ActiveEpoch(p)
	}
	before, oldTrees, err := b.store.Snapshot(partitions)
	if err != nil {
		return nil, nil, err
	}
	defer before.Release()
	looks, err := b.Look(ctx, partitions)
	if err != nil {
		return nil, nil, err
	}
	after, trees, err := b.store.Snapshot(partitions)
	if err != nil {
		return nil, nil, err
	}
	replicaCounts := b.homedReplicaCounts()
	for i, p := range partitions {
		looks[i].Tree = trees[i]
		if !b.mergedQuorum(p, replicaCounts, looks[i].Away) {
			looks[i].Unsettled, looks[i].NoQuorum = true, true
			continue
		}
		if b.replica.HomeNumber(p) == 0 { // no home has ever written to it
			continue
		}
		if looks[i].Unsettled, err = changedByOtherHome(ctx, before, after, p, oldTrees[i].Diff(&trees[i]), epochs[i]); err != nil {
			after.Release()
			return nil, nil, err
		}
	}
	return after, looks, nil
}

// homedReplicaCounts returns every n with which a bucket with homes may have been written.
func (b backupService) homedReplicaCounts() []int {
	var counts bucket.Widths
	for _, e := range b.bucketTable.Current().All() {
		if e.Homed && !e.Deleted {
			counts |= e.Widths | bucket.Width(cmp.Or(e.N, b.opts.Defaults.N))
		}
	}
	return counts.All()
}

// mergedQuorum reports whether a merge that missed some nodes has reached a member of every majority of a partition's
// replicas, for each n and in each active layout. This node's own store does not count while it recovers from data loss.
func (b backupService) mergedQuorum(partition uint16, replicaCounts []int, missed []string) bool {
	if len(missed) == 0 {
		return true
	}
	view := b.views.Current()
	for _, n := range replicaCounts {
		inSync := b.ledger.Standing(partition, view.Owners(ring.Partition(partition), n))
		for _, replicas := range view.OwnersByLayout(ring.Partition(partition), n) {
			lacking := slices.DeleteFunc(slices.Clone(replicas), func(id kv.NodeID) bool {
				return id == b.id && inSync || id != b.id && !slices.Contains(missed, b.NodeName(id))
			})
			if 2*len(lacking) > len(replicas) {
				return false
			}
		}
	}
	return true
}

// changedByOtherHome reports whether the leaves have gained a record between two snapshots that a home wrote in another
// epoch than the given one.
func changedByOtherHome(
	ctx context.Context, before, after *storage.Snapshot, partition uint16, leaves []uint8, epoch uint64,
) (bool, error) {
	errChanged := errors.New("changed")
	check := func(key kv.Key, r kv.Record, digest uint64) error {
		if r.Home == nil || r.HomeNumber() == epoch {
			return ctx.Err()
		}
		old, err := before.Digest(kv.Slot{Partition: partition, Key: key})
		if err == nil && old != digest || errors.Is(err, storage.ErrCorrupt) { // the merge may have repaired it
			return errChanged
		}
		return errors.Join(err, ctx.Err())
	}
	for first, last := range leafRuns(leaves) {
		if err := after.ScanLeaves(partition, first, last, check); errors.Is(err, errChanged) {
			return true, nil
		} else if err != nil {
			return false, err
		}
	}
	return false, nil
}

// scanSnapshot reads leaves from the snapshot that want names.
func (b backupService) scanSnapshot(ctx context.Context, want backup.Want, first, last uint8, visit recordVisitor) error {
	snapshot, ok := b.snapshots.acquire(want.Snapshot)
	if !ok {
		return errNoSnapshot
	}
	return snapshot.ScanLeaves(uint16(want.Partition), first, last, func(key kv.Key, r kv.Record, digest uint64) (err error) {
		values := make([][]byte, len(r.Live))
		for i := 0; i < len(values) && err == nil; i++ {
			values[i], err = snapshot.Value(kv.Slot{Partition: uint16(want.Partition), Key: key}, r.Live[i])
		}
		if err != nil { // the disk has lost a value, which another replica may have
			if values, err = b.readValues(ctx, key, r); err != nil {
				return err
			}
		}
		return visit(key, r, digest, values)
	})
}

// snapshotTable holds the snapshots that backups are reading, by id. The zero value is empty, and safe for concurrent use.
type snapshotTable struct {
	mu   sync.Mutex
	open map[uint64]openSnapshot
}

type openSnapshot struct {
	snapshot *storage.Snapshot
	expiry   *time.Timer // releases the snapshot of a backup that was killed
}

// add takes over a snapshot and returns its id. Ids are random, so that none is valid after a restart.
func (s *snapshotTable) add(snapshot *storage.Snapshot) (uint64, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.open) >= maxSnapshots {
		snapshot.Release()
		return 0, errTooManySnapshots
	}
	if s.open == nil {
		s.open = make(map[uint64]openSnapshot)
	}
	id := rand.Uint64() | 1
	s.open[id] = openSnapshot{snapshot, time.AfterFunc(snapshotIdleTime, func() { s.release(id) })}
	return id, nil
}

// acquire returns a snapshot and postpones its expiry.
func (s *snapshotTable) acquire(id uint64) (*storage.Snapshot, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	o, ok := s.open[id]
	if ok {
		o.expiry.Reset(snapshotIdleTime)
	}
	return o.snapshot, ok
}

func (s *snapshotTable) release(id uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if o, ok := s.open[id]; ok {
		o.expiry.Stop()
		o.snapshot.Release()
		delete(s.open, id)
	}
}
