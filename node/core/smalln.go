package core

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"slices"
	"sync"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/base/notify"
	"github.com/starling-kv/starling/internal/bucket/smalln"
	"github.com/starling-kv/starling/internal/diagnostics/background"
	"github.com/starling-kv/starling/internal/tablesync"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/membership"
	"github.com/starling-kv/starling/node/storage"
)

// smallNTracker finds the local records that have a smaller n than their bucket, and exchanges the names of those buckets
// with the other nodes: see package smalln. It observes the store, so it also sees the records of repairs and restores.
type smallNTracker struct {
	core    *Core
	table   *membership.SharedTable[smalln.Table]
	changed chan struct{}
	// isComplete is true once holdings covers the records from before this start. While the node runs, only runChecks uses it.
	isComplete bool

	mu        sync.Mutex
	holdings  smalln.Holdings
	migrating string // the bucket whose records this node is migrating, if any
}

type smallNMessage = tablesync.Message[smalln.Table]

const (
	// smallNDelay lets several buckets share one report, and keeps the report from racing with the write that caused it.
	smallNDelay = 13 * time.Millisecond
	// searchPauseFactor is the ratio of the pause after the search of a partition to the duration of that search.
	searchPauseFactor = 9
)

func (c *Core) openSmallN() error {
	table, err := membership.OpenSharedTable("the buckets with a smaller n", metadataEntry{c.metadata(), metadataSmallN}, smalln.DecodeTable,
		func(t smalln.Table) smalln.Table { return t.Without(c.pendingLayouts.IsGone) })
	if err != nil {
		return err
	}
	// A start that left no mark has crashed, or has run an earlier release. It may have stored records without reporting them.
	mark, err := c.store.GetMeta(metadataSmallNStart)
	isComplete := bytes.Equal(mark, binary.AppendUvarint(nil, c.store.Starts()-1))
	c.smallN = &smallNTracker{core: c, table: table, changed: make(chan struct{}, 1), isComplete: isComplete}
	c.smallN.holdings.Adopt(table.Durable()[c.id])
	return err
}

// markComplete spares the next start the search of the store. The node must have stopped storing records.
func (s *smallNTracker) markComplete() {
	if s == nil || s.core.opts.Standby || !s.isComplete || len(s.listCandidates()) == 0 {
		return
	}
	err := s.table.Learn(s.buildOwnTable())
	if err == nil {
		mark := binary.AppendUvarint(nil, s.core.store.Starts())
		err = s.core.UpdateMetadata(metadataSmallNStart, func([]byte) ([]byte, error) { return mark, nil })
	}
	if err != nil {
		s.core.world.Log.Debug("could not store the buckets with a smaller n; the next start searches for them", zap.Error(err))
	}
}

// findLargestN returns the largest n of any bucket. No record with that n or more needs a closer look.
func (s *smallNTracker) findLargestN() int {
	return max(s.core.Buckets().MaxN(), s.core.opts.Defaults.N)
}

// noteRecord is called for each record that the store commits, and does not block.
func (s *smallNTracker) noteRecord(partition uint16, key kv.Key, n uint8) {
	if int(n) >= s.findLargestN() {
		return
	}
	b, _ := s.core.Buckets().Get(key.Bucket)
	if int(n) >= b.NOrDefault(s.core.opts.Defaults.N) {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	isPassed := s.migrating == key.Bucket || slices.Contains(b.Migrated, s.core.id)
	if !smalln.IsSmall(int(n), &b, s.core.opts.Defaults.N, isPassed) {
		return
	}
	if s.holdings.Note(kv.Slot{Partition: partition, Key: key}, s.core.world.Now()) {
		notify.Set(s.changed)
	}
}

func (s *smallNTracker) setMigrating(name string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.migrating = name
}

// hasBucket reports whether any node is known to store records of the bucket with a smaller n.
func (s *smallNTracker) hasBucket(name string) bool {
	if s.table.Current().Without(s.core.pendingLayouts.IsGone).Has(name) {
		return true
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.holdings.Has(name)
}

// buildOwnTable returns a table with only this node's current report.
func (s *smallNTracker) buildOwnTable() smalln.Table {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.holdings.Adopt(s.table.Current()[s.core.id])
	return smalln.Table{s.core.id: s.holdings.BuildReport()}
}

// NeedsAnnouncement reports whether the other nodes may not know yet that this node has such records in the bucket.
func (s *smallNTracker) NeedsAnnouncement(name string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.holdings.NeedsAnnouncement(name)
}

// Announce sends this node's report to all live nodes on behalf of a write. It ignores failures, because the periodic sync
// reaches the remaining nodes. It does not wait for the local disk, which has no deadline.
func (s *smallNTracker) Announce(ctx context.Context, name string) {
	own := s.buildOwnTable()
	m := smallNMessage{Digest: s.table.Current().Merge(own).Digest(), Table: own}
	CallOthers(ctx, s.core, syncTimeout, func(ctx context.Context, id kv.NodeID) (smallNMessage, error) { return s.sendTable(ctx, id, m) })
	s.mu.Lock()
	defer s.mu.Unlock()
	s.holdings.MarkAnnounced(name)
}

// sendTable sends nothing while the table is empty, as it is in most clusters.
func (s *smallNTracker) sendTable(ctx context.Context, to kv.NodeID, m smallNMessage) (smallNMessage, error) {
	if m.Digest == 0 {
		return smallNMessage{Digest: m.Digest}, nil
	}
	return s.core.client.SyncSmallN(ctx, to, m)
}

func (s *smallNTracker) newSyncer() tableSyncer[smalln.Table] {
	return tableSyncer[smalln.Table]{Core: s.core, name: "buckets with a smaller n", table: s.table, send: s.sendTable}
}

// runReports stores each new report of this node and sends it to all live nodes, until ctx is done.
func (s *smallNTracker) runReports(ctx context.Context) {
	for sent := uint64(0); deadline.Sleep(ctx, smallNDelay) == nil; {
		if own := s.buildOwnTable(); own[s.core.id].Version != sent {
			if err := s.table.Learn(own); err != nil {
				s.core.world.Log.Debug("could not store the buckets with a smaller n; retrying", zap.Error(err))
			} else {
				sent = own[s.core.id].Version
				s.newSyncer().syncAll(ctx)
			}
		}
		select {
		case <-s.changed:
		case <-ctx.Done():
		}
	}
}

// runChecks finds the records from before this start, and then withdraws the buckets whose records are gone, until ctx is done.
func (s *smallNTracker) runChecks(ctx context.Context) {
	for ctx.Err() == nil {
		if err := s.checkHoldings(ctx); background.RecordScrub.ReportFor(s.core.world.Log, "smaller n", err) != nil {
			s.core.world.Log.Debug("could not search for records with a smaller n; retrying", zap.Error(err))
		}
		notify.Set(s.changed)
		_ = deadline.Sleep(ctx, syncInterval) // the loop checks ctx
	}
}

func (s *smallNTracker) checkHoldings(ctx context.Context) error {
	s.mu.Lock()
	examples := s.holdings.BeginCheck()
	s.mu.Unlock()
	for _, slot := range examples {
		if r, err := s.core.store.Get(slot); err == nil {
			s.noteRecord(slot.Partition, slot.Key, r.NMax)
		}
	}
	if !s.isConfirmed() { // a record is noted before it is committed, so the search could miss it
		if err := s.core.replica.Sync(ctx); err != nil {
			return err
		}
	} else if s.isComplete {
		return nil
	}
	for _, p := range s.listCandidates() {
		if err := s.searchPartition(ctx, p); err != nil || (s.isComplete && s.isConfirmed()) {
			return err
		}
	}
	s.isComplete = true
	s.mu.Lock()
	defer s.mu.Unlock()
	s.holdings.DropUnconfirmed(s.core.world.Now())
	return nil
}

func (s *smallNTracker) isConfirmed() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.holdings.IsConfirmed()
}

// listCandidates returns the partitions that may hold a record with a smaller n. It reads nothing from disk, because each n
// has a Merkle tree of its own. If all buckets and requests use the same n, there are none.
func (s *smallNTracker) listCandidates() (partitions []uint16) {
	v, largest := s.core.views.Current(), s.findLargestN()
	for p := 0; v.Newest() != nil && p < v.Partitions(); p++ {
		if trees := s.core.store.Trees(uint16(p)); len(trees) > 0 && int(trees[0].NMax) < largest {
			partitions = append(partitions, uint16(p))
		}
	}
	return partitions
}

func (s *smallNTracker) searchPartition(ctx context.Context, partition uint16) error {
	begun := time.Now()
	err := s.core.store.ScanOutlines(partition, 0, merkle.Leaves-1, func(key kv.Key, r kv.Record, _ uint64) error {
		s.noteRecord(partition, key, r.NMax)
		return ctx.Err()
	})
	if err != nil && !errors.Is(err, storage.ErrCorrupt) { // a damaged record is noted when it is repaired
		return err
	}
	return errors.Join(ctx.Err(), deadline.Sleep(ctx, searchPauseFactor*time.Since(begun)))
}
