package backups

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

// A backup of a linearizable bucket must not contain half of an atomic change to several keys. Such keys
// always lie in one partition, so the backup reads each partition from one snapshot of one replica's store.
//
// An arbitrary snapshot is not enough, because records from other nodes arrive in any order. The node
// therefore first merges the records of the other replicas, and then takes the snapshot. The snapshot is
// consistent ("settled") under two conditions:
//
//   - The merge reached a quorum. Every change that an earlier local record depends on was stored on a
//     quorum, so the merge has fetched it.
//   - Since the merge began, no other node has written to this store as the keys' leader. This node's own
//     changes as the leader are harmless. They arrive in order, and each is kept whole in one record until
//     all its keys are updated.
//
// A backup reads from the first replica that responds. That is normally the leader, so client writes do not
// break the second condition. If a snapshot is inconsistent, the backup command discards it and retries until
// the fault is over.
//
// A bucket's home zone can make another replica the leader. That one lacks any records that were written with a lower n. If there
// are none, the first replica redirects the backup to it. Otherwise, if a snapshot is inconsistent, the leadership briefly moves here.

const (
	// snapshotAttempts is the number of times that a backup tries to take a consistent snapshot. If none is
	// consistent, the backup gets the last one, marked as Unsettled.
	snapshotAttempts = 5
	// snapshotIdleTime is how long an unused snapshot without a lease is kept. It is long because the backup command may
	// stall for five minutes while it waits for an object store.
	snapshotIdleTime = 10 * time.Minute
	// maxSnapshots limits the number of open snapshots. A backup needs one snapshot per batch of up to 64
	// partitions.
	maxSnapshots = 8192
)

var (
	errNoSnapshot = &kv.Error{
		Code: kv.CodeNotReady, RetryAfter: time.Second, Message: "the snapshot has expired, or the node has restarted: take a new one",
	}
	errTooManySnapshots = &kv.Error{
		Code: kv.CodeOverloaded, RetryAfter: time.Minute, Message: "too many backups are reading from this node: try again later",
	}
)

// Snapshot takes snapshots of the partitions for a backup, and retries those that are not consistent. It
// returns the Merkle tree and the snapshot id of each partition.
func (b *Service) Snapshot(ctx context.Context, partitions []uint16) ([]backup.Summary, error) {
	return b.takeSettledSnapshots(ctx, partitions, false)
}

// SnapshotOrRedirect is like [Service.Snapshot], but sets [backup.Summary.Home] for the partitions that the caller should read at
// their home in a preferred zone. Repeated backups then leave that home in place.
func (b *Service) SnapshotOrRedirect(ctx context.Context, partitions []uint16) ([]backup.Summary, error) {
	return b.takeSettledSnapshots(ctx, partitions, true)
}

func (b *Service) takeSettledSnapshots(ctx context.Context, partitions []uint16, mayRedirect bool) ([]backup.Summary, error) {
	b.cfg.Store.KeepRecentChanges()
	settled := make(map[uint16]*backup.Summary)
	for attempt, unsettled := 1, partitions; len(unsettled) > 0; attempt++ {
		if attempt > 1 {
			b.cfg.SuspendHomeZones(ctx, unsettled)
		}
		snapshot, looks, err := b.takeSnapshot(ctx, unsettled, mayRedirect)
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
		for i := range looks {
			l := &looks[i]
			if l.Snapshot = id; isWorthRetrying(l) && attempt < snapshotAttempts {
				unsettled = append(unsettled, uint16(l.Partition))
			} else {
				settled[uint16(l.Partition)] = l
			}
		}
		if len(unsettled) == len(looks) {
			b.Release(id)
		}
	}
	out := make([]backup.Summary, len(partitions))
	for i, p := range partitions {
		out[i] = addQuorumGap(*settled[p])
	}
	return out, nil
}

func isWorthRetrying(s *backup.Summary) bool { return s.Unsettled && s.Home == "" }

// addQuorumGap completes a summary from takeSnapshot. Commands that ignore NoQuorumN must distrust the whole partition.
func addQuorumGap(s backup.Summary) backup.Summary {
	if s.NoQuorum = s.NoQuorumN != 0; s.Unsettled {
		s.NoQuorumN = 0
	}
	s.Unsettled = s.Unsettled || s.NoQuorum
	return s
}

// findRedirect returns the name of a partition's preferred home, if that is another replica and can serve the backup. This node must
// have just merged the partition from all nodes except the missed ones, so that it knows of all records with a low n.
//
// It redirects even if the partition is idle. Replicas apply writes in different orders, so a backup that alternated between them
// would often have to read whole leaves.
func (b *Service) findRedirect(partition uint16, missed []string) string {
	home := b.cfg.PreferredHome(partition)
	if home == 0 || home == b.cfg.Self || slices.Contains(missed, b.cfg.NodeName(home)) {
		return ""
	}
	for _, layout := range b.cfg.View().Active() {
		rank := slices.Index(layout.Owners(ring.Partition(partition)), home)
		if rank < 0 || b.cfg.Store.CountBelow(partition, uint8(rank+1)) > 0 {
			return ""
		}
	}
	return b.cfg.NodeName(home)
}

// Release frees a snapshot that a backup has finished reading.
func (b *Service) Release(snapshot uint64) { b.snapshots.release(snapshot) }

// SetLease frees a snapshot once it has been unused for the given time, counted from now.
func (b *Service) SetLease(snapshot uint64, lease time.Duration) {
	b.snapshots.setLease(snapshot, lease)
}

// takeSnapshot brings partitions up to date from their other replicas, and takes a snapshot of the store. It
// sets NoQuorumN, and sets Unsettled if the snapshot may hold only part of an atomic change in a bucket that has a quorum.
func (b *Service) takeSnapshot(ctx context.Context, partitions []uint16, mayRedirect bool) (*storage.Snapshot, []backup.Summary, error) {
	epochs := make([]uint64, len(partitions))
	for i, p := range partitions {
		epochs[i] = b.cfg.Coordinator.ActiveEpoch(p)
	}
	before, oldTrees, err := b.cfg.Store.Snapshot(partitions)
	if err != nil {
		return nil, nil, err
	}
	defer before.Release()
	looks, err := b.Summarize(ctx, partitions)
	if err != nil {
		return nil, nil, err
	}
	after, trees, err := b.cfg.Store.Snapshot(partitions)
	if err != nil {
		return nil, nil, err
	}
	homed, byBucket := b.findHomedFactors()
	for i, p := range partitions {
		looks[i].Tree = trees[i]
		looks[i].NoQuorumN = widenToBuckets(b.findFactorsWithoutQuorum(p, homed, looks[i].Unreachable), byBucket)
		hasQuorum := looks[i].NoQuorumN == 0
		if !hasQuorum && looks[i].NoQuorumN == homed {
			continue
		}
		if b.cfg.Replica.HomeEpoch(p) == 0 { // only linearizable writes span several keys, and epoch 0 means that the partition never had one
			continue
		}
		if home := b.findRedirect(p, looks[i].Unreachable); mayRedirect && hasQuorum && home != "" {
			looks[i].Unsettled, looks[i].Home = true, home
			continue
		}
		changed := backup.NewChangeWant(&oldTrees[i], &looks[i])
		if looks[i].Unsettled, err = changedByOtherHome(ctx, before, after, changed, epochs[i]); err != nil {
			after.Release()
			return nil, nil, err
		}
	}
	return after, looks, nil
}

// findHomedFactors returns the current and former replication factors of all linearizable buckets, together and for each.
func (b *Service) findHomedFactors() (all bucket.Factors, byBucket []bucket.Factors) {
	for _, e := range b.cfg.Buckets().All() {
		if e.HasHomes && !e.Deleted {
			factors := e.Factors | bucket.FactorsOf(cmp.Or(e.N, b.cfg.DefaultN))
			all, byBucket = all|factors, append(byBucket, factors)
		}
	}
	return all, byBucket
}

// widenToBuckets adds the other factors of each bucket that has one of the given ones. After a change of n, one transaction can cover
// records with the old and the new factor. A restore point that advanced only some of them would split it.
func widenToBuckets(factors bucket.Factors, byBucket []bucket.Factors) bucket.Factors {
	widened := factors
	for _, own := range byBucket {
		if own&factors != 0 {
			widened |= own
		}
	}
	return widened
}

// findFactorsWithoutQuorum returns those of the given replication factors for which mergedQuorum is false.
func (b *Service) findFactorsWithoutQuorum(partition uint16, factors bucket.Factors, missed []string) (without bucket.Factors) {
	for _, n := range factors.All() {
		if !b.mergedQuorum(partition, n, missed) {
			without |= bucket.FactorsOf(n)
		}
	}
	return without
}

// mergedQuorum reports whether this node has copied a partition from at least half of its first n replicas, and so
// has every write that a majority stored. missed names the replicas that it failed to copy from. This node
// counts as a copied replica, unless it is recovering from data loss. The condition must hold in each active ring layout.
func (b *Service) mergedQuorum(partition uint16, n int, missed []string) bool {
	view := b.cfg.View()
	owners := view.Owners(ring.Partition(partition), n)
	if !slices.ContainsFunc(owners, func(id kv.NodeID) bool { return !slices.Contains(missed, b.cfg.NodeName(id)) }) {
		return true // these buckets are unread as a whole, which does not affect the others: see [backup.Unread]
	}
	if !slices.Contains(owners, b.cfg.Self) {
		return false // a merge copies only the records that this node is a replica of
	}
	if len(missed) == 0 {
		return true
	}
	inSync := b.cfg.Tracker.InSync(partition, owners)
	for _, replicas := range view.OwnersByLayout(ring.Partition(partition), n) {
		lacking := slices.DeleteFunc(slices.Clone(replicas), func(id kv.NodeID) bool {
			return id == b.cfg.Self && inSync || id != b.cfg.Self && !slices.Contains(missed, b.cfg.NodeName(id))
		})
		if 2*len(lacking) > len(replicas) {
			return false
		}
	}
	return true
}

// changedByOtherHome reports whether another node, as the leader of linearizable keys, changed a record in
// the given Merkle tree leaves between two snapshots. Each such record carries the term number of the leader
// that wrote it. Any number other than epoch means another leader.
func changedByOtherHome(ctx context.Context, before, after *storage.Snapshot, changed backup.ChangeWant, epoch uint64) (bool, error) {
	partition, errChanged := uint16(changed.Partition), errors.New("changed")
	check := func(key kv.Key, r kv.Record, digest uint64) error {
		if r.Home == nil || r.HomeNumber() == epoch {
			return ctx.Err()
		}
		old, err := before.Digest(kv.Slot{Partition: partition, Key: key})
		// A record that was corrupt in the earlier snapshot counts as changed, because it may have been
		// repaired since.
		if err == nil && old != digest || errors.Is(err, storage.ErrCorrupt) {
			return errChanged
		}
		return errors.Join(err, ctx.Err())
	}
	// Leaves are scanned only if the list of recent changes has overflowed during the merge, or the disk is damaged.
	unknown, err := after.ScanChanges(partition, changed.Leaves, changed.Diffs, kv.Key{}, check)
	for first, last := range leafRuns(unknown) {
		if err == nil {
			err = after.ScanLeaves(partition, first, last, kv.Key{}, check)
		}
	}
	if errors.Is(err, errChanged) {
		return true, nil
	}
	return false, err
}

// scanSnapshot reads a range of Merkle tree leaves from the snapshot with the id want.Snapshot.
func (b *Service) scanSnapshot(ctx context.Context, want backup.Want, first, last uint8, visit recordVisitor) error {
	snapshot, err := b.useSnapshot(want.Snapshot)
	if err != nil {
		return err
	}
	partition := uint16(want.Partition)
	return snapshot.ScanLeaves(partition, first, last, want.After, b.withValues(ctx, snapshot, partition, visit))
}

// useSnapshot returns an open snapshot. It keeps both the snapshot and the list of later changes from expiring.
func (b *Service) useSnapshot(id uint64) (*storage.Snapshot, error) {
	snapshot, ok := b.snapshots.acquire(id)
	if !ok {
		return nil, errNoSnapshot
	}
	b.cfg.Store.KeepRecentChanges()
	return snapshot, nil
}

// withValues returns a function that reads the values of a snapshot's record, and passes them to visit.
func (b *Service) withValues(
	ctx context.Context, snapshot *storage.Snapshot, partition uint16, visit recordVisitor,
) func(kv.Key, kv.Record, uint64) error {
	return func(key kv.Key, r kv.Record, digest uint64) (err error) {
		values := make([][]byte, len(r.Live))
		for i := 0; i < len(values) && err == nil; i++ {
			values[i], err = snapshot.Value(kv.Slot{Partition: partition, Key: key}, r.Live[i])
		}
		if err != nil { // the local disk has lost a value, but another replica may have it
			if values, err = b.readValues(ctx, key, r); err != nil {
				return err
			}
		}
		return visit(key, r, digest, values)
	}
}

// snapshotTable holds the snapshots that backups are reading, by id. The zero value is empty, and safe for
// concurrent use.
type snapshotTable struct {
	mu   sync.Mutex
	open map[uint64]openSnapshot
}

type openSnapshot struct {
	snapshot *storage.Snapshot
	idleTime time.Duration
	expiry   *time.Timer // releases the snapshot if the backup command was killed
}

// add takes ownership of a snapshot and returns its id. Ids are random, so that an old id is not valid after
// a restart.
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
	s.open[id] = openSnapshot{snapshot, snapshotIdleTime, time.AfterFunc(snapshotIdleTime, func() { s.release(id) })}
	return id, nil
}

// acquire returns the snapshot with the given id and postpones its expiry.
func (s *snapshotTable) acquire(id uint64) (*storage.Snapshot, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	o, ok := s.open[id]
	if ok {
		o.expiry.Reset(o.idleTime)
	}
	return o.snapshot, ok
}

func (s *snapshotTable) setLease(id uint64, lease time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if o, ok := s.open[id]; ok {
		o.idleTime = lease
		o.expiry.Reset(lease)
		s.open[id] = o
	}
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
