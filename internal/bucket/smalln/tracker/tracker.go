// Package tracker keeps one node's entry in the table of package smalln up to date, and exchanges that table with the other nodes.
package tracker

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"slices"
	"sync"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/base/broadcast"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/base/notify"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/bucket/smalln"
	"github.com/starling-kv/starling/internal/diagnostics/background"
	"github.com/starling-kv/starling/internal/tablesync"
	"github.com/starling-kv/starling/internal/tablesync/syncer"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/membership"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/ring"
)

// Config holds the dependencies of a [Tracker].
type Config struct {
	Self  kv.NodeID
	Node  Node
	Store Store
	// Table stores the reports of all nodes. Mark stores the number of the last start that reported all its records.
	Table, Mark membership.Journal
	DefaultN    int
	Now         func() time.Time
	Log         *zap.Logger
}

// Node is this node's knowledge of the cluster, and its connection to the other trackers.
type Node interface {
	broadcast.Cluster
	View() ring.View
	IsGone(id kv.NodeID) bool
	Buckets() bucket.Table
	SyncSmallN(ctx context.Context, to kv.NodeID, m tablesync.Message[smalln.Table]) (tablesync.Message[smalln.Table], error)
	// AwaitCommits returns once the writes in this node's queue are durable.
	AwaitCommits(ctx context.Context) error
}

// Store holds this node's records.
type Store interface {
	Starts() uint64
	Get(slot kv.Slot) (kv.Record, error)
	Trees(partition uint16) []storage.TreeRoot
	ScanOutlines(partition uint16, first, last uint8, visit func(kv.Key, kv.Record, uint64) error) error
}

// Tracker finds the local records that have a smaller n than their bucket, and exchanges the names of those buckets
// with the other nodes: see package smalln. It observes the store, so it also sees the records of repairs and restores.
type Tracker struct {
	cfg     Config
	table   *membership.SharedTable[smalln.Table]
	changed chan struct{}
	// isComplete is true once holdings covers the records from before this start. While the node runs, only RunChecks uses it.
	isComplete bool

	mu        sync.Mutex
	holdings  smalln.Holdings
	migrating string // the bucket whose records this node is migrating, if any
}

type message = tablesync.Message[smalln.Table]

const (
	// reportDelay lets several buckets share one report, and keeps the report from racing with the write that caused it.
	reportDelay = 13 * time.Millisecond
	// searchPauseFactor is the ratio of the pause after the search of a partition to the duration of that search.
	searchPauseFactor = 9
)

// Open loads the stored table.
func Open(c Config) (*Tracker, error) {
	table, err := membership.OpenSharedTable("the buckets with a smaller n", c.Table, smalln.DecodeTable,
		func(t smalln.Table) smalln.Table { return t.Without(c.Node.IsGone) })
	if err != nil {
		return nil, err
	}
	// A start that left no mark has crashed, or has run an earlier release. It may have stored records without reporting them.
	mark, err := c.Mark.Load()
	isComplete := bytes.Equal(mark, binary.AppendUvarint(nil, c.Store.Starts()-1))
	s := &Tracker{cfg: c, table: table, changed: make(chan struct{}, 1), isComplete: isComplete}
	s.holdings.Adopt(table.Durable()[c.Self])
	return s, err
}

// MarkComplete spares the next start the search of the store. The node must have stopped storing records.
func (s *Tracker) MarkComplete() {
	if !s.isComplete || len(s.listCandidates()) == 0 {
		return
	}
	err := s.table.Learn(s.buildOwnTable())
	if err == nil {
		mark := binary.AppendUvarint(nil, s.cfg.Store.Starts())
		err = s.cfg.Mark.Update(func([]byte) ([]byte, error) { return mark, nil })
	}
	if err != nil {
		s.cfg.Log.Debug("could not store the buckets with a smaller n; the next start searches for them", zap.Error(err))
	}
}

// findLargestN returns the largest n of any bucket. No record with that n or more needs a closer look.
func (s *Tracker) findLargestN() int {
	return max(s.cfg.Node.Buckets().MaxN(), s.cfg.DefaultN)
}

// NoteRecord is called for each record that the store commits, and does not block.
func (s *Tracker) NoteRecord(partition uint16, key kv.Key, n uint8) {
	if int(n) >= s.findLargestN() {
		return
	}
	b, _ := s.cfg.Node.Buckets().Get(key.Bucket)
	if int(n) >= b.NOrDefault(s.cfg.DefaultN) {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	isPassed := s.migrating == key.Bucket || slices.Contains(b.Migrated, s.cfg.Self)
	if !smalln.IsSmall(int(n), &b, s.cfg.DefaultN, isPassed) {
		return
	}
	if s.holdings.Note(kv.Slot{Partition: partition, Key: key}, s.cfg.Now()) {
		notify.Set(s.changed)
	}
}

// SetMigrating names the bucket whose records this node is migrating. An empty name means none.
func (s *Tracker) SetMigrating(name string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.migrating = name
}

// HasBucket reports whether any node is known to store records of the bucket with a smaller n.
func (s *Tracker) HasBucket(name string) bool {
	if s.table.Current().Without(s.cfg.Node.IsGone).Has(name) {
		return true
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.holdings.Has(name)
}

// buildOwnTable returns a table with only this node's current report.
func (s *Tracker) buildOwnTable() smalln.Table {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.holdings.Adopt(s.table.Current()[s.cfg.Self])
	return smalln.Table{s.cfg.Self: s.holdings.BuildReport()}
}

// NeedsAnnouncement reports whether the other nodes may not know yet that this node has such records in the bucket.
func (s *Tracker) NeedsAnnouncement(name string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.holdings.NeedsAnnouncement(name)
}

// Announce sends this node's report to all live nodes on behalf of a write. It ignores failures, because the periodic sync
// reaches the remaining nodes. It does not wait for the local disk, which has no deadline.
func (s *Tracker) Announce(ctx context.Context, name string) {
	own := s.buildOwnTable()
	m := message{Digest: s.table.Current().Merge(own).Digest(), Table: own}
	broadcast.CallOthers(ctx, s.cfg.Node, syncer.Timeout, func(ctx context.Context, id kv.NodeID) (message, error) {
		return s.sendTable(ctx, id, m)
	})
	s.mu.Lock()
	defer s.mu.Unlock()
	s.holdings.MarkAnnounced(name)
}

// sendTable sends nothing while the table is empty, as it is in most clusters.
func (s *Tracker) sendTable(ctx context.Context, to kv.NodeID, m message) (message, error) {
	if m.Digest == 0 {
		return message{Digest: m.Digest}, nil
	}
	return s.cfg.Node.SyncSmallN(ctx, to, m)
}

// NewSyncer returns a syncer for the table of all reports.
func (s *Tracker) NewSyncer() syncer.Syncer[smalln.Table] {
	return syncer.Syncer[smalln.Table]{
		Cluster: s.cfg.Node, Name: "buckets with a smaller n", Local: s.table, Send: s.sendTable, Log: s.cfg.Log,
	}
}

// RunReports stores each new report of this node and sends it to all live nodes, until ctx is done.
func (s *Tracker) RunReports(ctx context.Context) {
	for sent := uint64(0); deadline.Sleep(ctx, reportDelay) == nil; {
		if own := s.buildOwnTable(); own[s.cfg.Self].Version != sent {
			if err := s.table.Learn(own); err != nil {
				s.cfg.Log.Debug("could not store the buckets with a smaller n; retrying", zap.Error(err))
			} else {
				sent = own[s.cfg.Self].Version
				s.NewSyncer().SyncAll(ctx)
			}
		}
		select {
		case <-s.changed:
		case <-ctx.Done():
		}
	}
}

// RunChecks finds the records from before this start, and then withdraws the buckets whose records are gone, until ctx is done.
func (s *Tracker) RunChecks(ctx context.Context) {
	for ctx.Err() == nil {
		if err := s.checkHoldings(ctx); background.RecordScrub.ReportFor(s.cfg.Log, "smaller n", err) != nil {
			s.cfg.Log.Debug("could not search for records with a smaller n; retrying", zap.Error(err))
		}
		notify.Set(s.changed)
		_ = deadline.Sleep(ctx, syncer.Interval) // the loop checks ctx
	}
}

func (s *Tracker) checkHoldings(ctx context.Context) error {
	s.mu.Lock()
	examples := s.holdings.BeginCheck()
	s.mu.Unlock()
	for _, slot := range examples {
		if r, err := s.cfg.Store.Get(slot); err == nil {
			s.NoteRecord(slot.Partition, slot.Key, r.NMax)
		}
	}
	if !s.isConfirmed() { // a record is noted before it is committed, so the search could miss it
		if err := s.cfg.Node.AwaitCommits(ctx); err != nil {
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
	s.holdings.DropUnconfirmed(s.cfg.Now())
	return nil
}

func (s *Tracker) isConfirmed() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.holdings.IsConfirmed()
}

// listCandidates returns the partitions that may hold a record with a smaller n. It reads nothing from disk, because each n
// has a Merkle tree of its own. If all buckets and requests use the same n, there are none.
func (s *Tracker) listCandidates() (partitions []uint16) {
	v, largest := s.cfg.Node.View(), s.findLargestN()
	for p := 0; v.Newest() != nil && p < v.Partitions(); p++ {
		if trees := s.cfg.Store.Trees(uint16(p)); len(trees) > 0 && int(trees[0].NMax) < largest {
			partitions = append(partitions, uint16(p))
		}
	}
	return partitions
}

func (s *Tracker) searchPartition(ctx context.Context, partition uint16) error {
	begun := time.Now()
	err := s.cfg.Store.ScanOutlines(partition, 0, merkle.Leaves-1, func(key kv.Key, r kv.Record, _ uint64) error {
		s.NoteRecord(partition, key, r.NMax)
		return ctx.Err()
	})
	if err != nil && !errors.Is(err, storage.ErrCorrupt) { // a damaged record is noted when it is repaired
		return err
	}
	return errors.Join(ctx.Err(), deadline.Sleep(ctx, searchPauseFactor*time.Since(begun)))
}
