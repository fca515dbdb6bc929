// Package migration moves the records of a bucket whose replication factor has changed, or whose homes were turned on.
package migration

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/antientropy"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/base/broadcast"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/base/notify"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/diagnostics/background"
	"github.com/starling-kv/starling/internal/tablesync/syncer"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/replica"
	"github.com/starling-kv/starling/ring"
)

// Config holds the dependencies of a [Migrator].
type Config struct {
	Self     kv.NodeID
	Node     Node
	Store    Store
	Replica  Replica
	Buckets  syncer.Syncer[bucket.Table]
	DefaultN int
	// OldWrites is how long writes may still use a bucket's old n after all nodes know the new one. Zero selects a default.
	OldWrites time.Duration
	// ReviewReplicas checks whether a linked bucket has lost a majority of its replicas.
	ReviewReplicas func(ctx context.Context, name string) error
	Log            *zap.Logger
}

// Node is this node's knowledge of the cluster, and its means of copying from the other members.
type Node interface {
	View() ring.View
	// PendingView also includes the proposed next layout.
	PendingView() ring.View
	Alive(id kv.NodeID) bool
	IsGone(id kv.NodeID) bool
	// HasFallbackRecords calls [HasFallbackRecords] at another node.
	HasFallbackRecords(ctx context.Context, at kv.NodeID, name string) (bool, error)
	Repair(ctx context.Context, sel antientropy.Selection, progress func(antientropy.Progress)) error
	// FetchHomeEpochs raises this node's epochs to those that source knows.
	FetchHomeEpochs(ctx context.Context, source kv.NodeID, partitions []uint16) error
}

// Store reads this node's records.
type Store interface {
	FallbackStore

	CountBelow(partition uint16, n uint8) uint64
	ScanLeaves(partition uint16, first, last uint8, after kv.Key, visit func(kv.Key, kv.Record, uint64) error) error
}

// Replica writes this node's records.
type Replica interface {
	ReapNumber(partition uint16) uint64
	MergeParcels(ctx context.Context, fence uint64, parcels []kv.Parcel, values replica.ValueFetcher) []error
	Sync(ctx context.Context) error
}

// Migrator copies a bucket's records to the right replicas after the bucket's replication factor n has
// changed. Until every member has finished, requests need a quorum for both the old and the new n. See
// [bucket.Factors].
//
// Each record stores the n with which it was written. A member first waits until all nodes know the new n and
// all writes with the old n have finished. It then raises the n in its local records, and runs anti-entropy
// on the bucket to copy them to every replica.
//
// Turning homes on runs the same migration. A majority of the bucket's n replicas can lack a value that was written with
// w=1 or another n, and a home's write of that key would discard the value. Until the migration ends, a home therefore
// reads every node that may have the key.
type Migrator struct {
	cfg    Config
	wakeup chan struct{}
	fenced sync.Map // the names for which [Migrator.FenceBucket] has succeeded

	announced map[string]announcement // by bucket name, the latest change of replication factor that has reached all nodes
	attempted map[string]bucket.Stamp // by bucket name, the latest change for which a migration to homes has been tried
}

// announcement records when this node first saw that all nodes know a bucket's new replication factor.
type announcement struct {
	version bucket.Stamp
	since   time.Time
}

const (
	// maxWriteDuration is how long a write that started with a bucket's old replication factor may still be
	// running.
	maxWriteDuration = coordinator.MaxTimeout + 5*time.Second
	// migrationPageSize is the number of records that a migration reads and rewrites at a time.
	migrationPageSize = 500
	// migrationDelay lets changes of the bucket table that arrive together share one pass.
	migrationDelay = 7 * time.Millisecond
	// A request that turns homes on checks every migrationPollInterval whether the migration has ended, for up to migrationWait.
	migrationPollInterval, migrationWait = 20 * time.Millisecond, 5 * time.Second
)

// New returns a migrator, which does nothing until Run is called.
func New(c Config) *Migrator {
	return &Migrator{
		cfg: c, wakeup: make(chan struct{}, 1), announced: make(map[string]announcement), attempted: make(map[string]bucket.Stamp),
	}
}

// Wake tells the migrator that the bucket table may have changed. It does not block.
func (m *Migrator) Wake() { notify.Set(m.wakeup) }

// Run migrates buckets periodically until ctx is done. A migration to homes starts as soon as the bucket table changes,
// because homes need all members meanwhile.
func (m *Migrator) Run(ctx context.Context) {
	interval := min(syncer.Interval, m.drainPeriod())
	for next := time.Now().Add(interval); m.awaitWork(ctx, next) == nil; {
		table, isPeriodic := m.cfg.Buckets.Local.Durable(), !time.Now().Before(next)
		for _, name := range table.Migrating() {
			if e, _ := table.Get(name); !isPeriodic && !e.IsMigratingToHomes() {
				continue
			}
			if err := m.advanceBucket(ctx, name); background.Migration.ReportFor(m.cfg.Log, name, err) != nil && ctx.Err() == nil {
				m.cfg.Log.Info("could not migrate a bucket to its new n or to homes; retrying",
					zap.String("bucket", name), zap.Error(err))
			}
		}
		if isPeriodic {
			next = time.Now().Add(interval)
		}
	}
}

// awaitWork returns at the time next, or shortly after a change of the bucket table.
func (m *Migrator) awaitWork(ctx context.Context, next time.Time) error {
	select {
	case <-m.wakeup:
	case <-time.After(time.Until(next) - migrationDelay):
	case <-ctx.Done():
	}
	err := deadline.Sleep(ctx, migrationDelay)
	select {
	case <-m.wakeup:
	default:
	}
	return err
}

func (m *Migrator) drainPeriod() time.Duration {
	return cmp.Or(m.cfg.OldWrites, maxWriteDuration)
}

// advanceBucket migrates this node's records of a bucket to a new replication factor, once that is safe. It
// records the progress in the bucket table.
func (m *Migrator) advanceBucket(ctx context.Context, name string) error {
	ahead := m.cfg.Node.PendingView()
	if _, member := ahead.Member(m.cfg.Self); !member {
		return nil
	}
	e, _ := m.cfg.Buckets.Local.Durable().Get(name)
	switch {
	case !slices.Contains(e.Migrated, m.cfg.Self):
		if ready, err := m.prepareBucket(ctx, name, e); err != nil || !ready {
			return err
		}
		if err := m.migrateBucket(ctx, name, e.NOrDefault(m.cfg.DefaultN)); err != nil {
			return err
		}
		if err := m.cfg.ReviewReplicas(ctx, name); err != nil { // lost replicas may be a majority only for the old n
			return err
		}
	case len(e.Migrated) < len(ahead.Members()):
		return nil // this node is done, but other members are still migrating
	}
	err := m.cfg.Buckets.Local.Change(func(t bucket.Table) (bucket.Table, error) {
		return t.MarkMigrated(name, e, m.cfg.Self, broadcast.MemberIDs(ahead)), nil
	})
	if err == nil {
		m.cfg.Buckets.SyncAll(ctx)
	}
	return err
}

// prepareBucket reports whether this node may migrate its records of a bucket now.
func (m *Migrator) prepareBucket(ctx context.Context, name string, e bucket.Entry) (ready bool, err error) {
	if e.LeaderlessUntil != 0 {
		if err := m.FenceBucket(ctx, name); err != nil {
			return false, err
		}
	}
	if e.IsMigratingToHomes() {
		// While a member is down, one attempt serves the others, and further ones would only repeat its work.
		isDown := func(o ring.Member) bool { return o.ID != m.cfg.Self && !m.cfg.Node.Alive(o.ID) }
		if m.attempted[name] == e.Last && slices.ContainsFunc(m.cfg.Node.PendingView().Members(), isDown) {
			return false, nil
		}
		m.attempted[name] = e.Last
		// This replica already refuses writes without a home, so it need wait only for those in its own queue.
		return true, m.cfg.Replica.Sync(ctx)
	}
	if !m.oldWritesDrained(ctx, name, e) {
		return false, nil
	}
	if e.HasHomes {
		err = m.adoptHomeEpochs(ctx)
	}
	return true, err
}

// AwaitHomes waits briefly until all members have migrated a bucket that has got homes. A longer migration
// continues in the background.
func (m *Migrator) AwaitHomes(ctx context.Context, name string) {
	for begun := time.Now(); time.Since(begun) < migrationWait; {
		e, _ := m.cfg.Buckets.Local.Current().Get(name)
		if !e.IsMigratingToHomes() || deadline.Sleep(ctx, migrationPollInterval) != nil {
			return
		}
	}
}

// oldWritesDrained reports whether enough time has passed for all writes that used a bucket's old replication
// factor to have finished. The time counts from the first call that finds that all nodes know the new factor.
func (m *Migrator) oldWritesDrained(ctx context.Context, name string, e bucket.Entry) bool {
	if h := m.announced[name]; h.version == e.Last {
		return time.Since(h.since) >= m.drainPeriod()
	}
	if h := m.cfg.Buckets.SyncAll(ctx); len(h.Failed) == 0 {
		m.announced[name] = announcement{e.Last, time.Now()}
	}
	return false
}

// adoptHomeEpochs raises this node's epochs to the highest that any member knows. A home has announced its epoch
// only to a quorum of the old n, so a quorum of the new n might otherwise accept writes from the home that it deposed.
func (m *Migrator) adoptHomeEpochs(ctx context.Context) error {
	view := m.cfg.Node.View()
	partitions := make([]uint16, view.Partitions())
	for p := range partitions {
		partitions[p] = uint16(p)
	}
	for _, r := range broadcast.CallMembers(view.Members(), func(id kv.NodeID) (none struct{}, err error) {
		if id == m.cfg.Self {
			return none, nil
		}
		call, cancel := context.WithTimeout(ctx, coordinator.MaxTimeout)
		defer cancel()
		return none, m.cfg.Node.FetchHomeEpochs(call, id, partitions)
	}) {
		if r.Err != nil {
			return r.Err
		}
	}
	return nil
}

// migrateBucket raises the replication factor of this node's records of a bucket to n, and copies them to
// their other replicas.
func (m *Migrator) migrateBucket(ctx context.Context, name string, n int) error {
	begun, raised := time.Now(), 0
	view := m.cfg.Node.View()
	first, end := bucket.PartitionRange(name, view.Partitions(), view.Partition)
	for p := first; p < end; p++ {
		// The count spares a new linearizable bucket a scan of the whole store.
		for after, more := (kv.Key{}), m.cfg.Store.CountBelow(uint16(p), uint8(n)) > 0; more; {
			page, next, err := m.scanUnmigrated(uint16(p), after, name, n)
			if err != nil {
				return err
			}
			if err := m.mergePage(ctx, page); err != nil {
				return err
			}
			raised += len(page)
			after, more = next, next != kv.Key{}
		}
	}
	err := m.cfg.Node.Repair(ctx, antientropy.Selection{Bucket: name}, func(antientropy.Progress) {})
	if err != nil && !errors.Is(err, antientropy.ErrNothingSelected) {
		return err
	}
	if err := m.cfg.Replica.Sync(ctx); err != nil {
		return err
	}
	m.cfg.Log.Info("migrated this node's records of a bucket", zap.String("bucket", name), zap.Int("n", n),
		zap.Int("raised", raised), zap.Duration("took", time.Since(begun)))
	return nil
}

var errPageFull = errors.New("the page is full")

// scanUnmigrated returns one page of the bucket's records that were written with a replication factor below
// n. The returned copies have their factor set to n. It also returns the key after which to continue, which
// is zero on the last page.
func (m *Migrator) scanUnmigrated(partition uint16, after kv.Key, name string, n int) (page []kv.Parcel, next kv.Key, err error) {
	number := m.cfg.Replica.ReapNumber(partition)
	err = m.cfg.Store.ScanLeaves(partition, 0, merkle.Leaves-1, after, func(key kv.Key, r kv.Record, _ uint64) error {
		if key.Bucket != name || int(r.NMax) >= n {
			return nil
		}
		r.NMax = uint8(n)
		page = append(page, kv.Parcel{Key: key, Reap: number, Record: kv.AppendRecord(nil, r)})
		if len(page) == migrationPageSize {
			next = key
			return errPageFull
		}
		return nil
	})
	if errors.Is(err, errPageFull) {
		err = nil
	}
	return page, next, err
}

// mergePage stores a page of records from scanUnmigrated, and thereby saves their new replication factor.
func (m *Migrator) mergePage(ctx context.Context, page []kv.Parcel) error {
	if len(page) == 0 {
		return nil
	}
	none := func(_ context.Context, key kv.Key, v kv.Version) ([]byte, error) {
		return nil, fmt.Errorf("value %v of %v no longer exists", v.Dot, key)
	}
	errs := m.cfg.Replica.MergeParcels(ctx, m.cfg.Node.View().Digest(), page, none)
	return errors.Join(errs...)
}
