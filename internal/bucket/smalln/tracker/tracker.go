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

	"github.com/starling-kv/starling/antientropy"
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
	Repair(ctx context.Context, sel antientropy.Selection, progress func(antientropy.Progress)) error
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

	mu       sync.Mutex
	holdings smalln.Holdings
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
	if !smalln.IsSmall(int(n), &b, s.cfg.DefaultN) {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.holdings.Note(kv.Slot{Partition: partition, Key: key}, int(n), s.cfg.Now()) {
		notify.Set(s.changed)
	}
}

// FindSmallestN returns the smallest n that any node has reported for the bucket, or 0 if none has. It does not block.
func (s *Tracker) FindSmallestN(name string) int {
	table := s.table.Current()
	if table.FindSmallestN(name) == 0 {
		return 0
	}
	return table.Without(s.cfg.Node.IsGone).FindSmallestN(name) // the stored table is pruned only every few seconds
}

// CollectFactors returns each n that keys may have although their bucket's n is larger.
func (s *Tracker) CollectFactors() (factors bucket.Factors) {
	table := s.table.Current().Without(s.cfg.Node.IsGone)
	for id, report := range table {
		for _, name := range report.Buckets {
			b, _ := s.cfg.Node.Buckets().Get(name)
			limit := b.NOrDefault(s.cfg.DefaultN)
			if name == smalln.AllBuckets {
				limit = s.findLargestN()
			}
			factors |= smalln.ChooseFactors(smalln.Table{id: report}.FindSmallestN(name), limit, false)
		}
	}
	return factors
}

// HasBucket reports whether any node is known to store records of the bucket with a smaller n.
func (s *Tracker) HasBucket(name string) bool {
	if s.FindSmallestN(name) > 0 {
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

// BeginWrite adds a write with a smaller n to this node's report, and returns for how long the report has covered it. If it
// returns true, the caller must call [Tracker.EndWrite]. It does not block.
func (s *Tracker) BeginWrite(name string, n int) (age time.Duration, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := s.cfg.Now()
	addedAt, ok := s.holdings.BeginWrite(name, n, now)
	if ok && !s.holdings.IsAnnounced(name) {
		notify.Set(s.changed)
	}
	return now.Sub(addedAt), ok
}

// EndWrite lets the report drop the bucket again, once this node stores no record of it with a smaller n.
func (s *Tracker) EndWrite(name string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.holdings.EndWrite(name)
}

// IsAnnounced reports whether all nodes have stored a report that covers the writes in progress to the bucket.
func (s *Tracker) IsAnnounced(name string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.holdings.IsAnnounced(name)
}

// SyncWith exchanges the table with a node, even if this node's is empty. A starting node calls it, because it may be new, or
// its disk may have lost reports.
func (s *Tracker) SyncWith(ctx context.Context, with kv.NodeID) error {
	pulling := s.NewSyncer()
	pulling.Send = s.cfg.Node.SyncSmallN
	return pulling.SyncWith(ctx, with)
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

// RunReports stores each new report of this node and sends it to all live nodes, until ctx is done. If some node has missed the
// report, it tries again once all appear to be up, at the next write with a smaller n or the next check.
func (s *Tracker) RunReports(ctx context.Context) {
	var sent, announced uint64
	for deadline.Sleep(ctx, reportDelay) == nil {
		own := s.buildOwnTable()
		if version := own[s.cfg.Self].Version; version != sent || (version != announced && s.areAllAlive()) {
			if sent = version; s.announceReport(ctx, own) {
				announced = version
			}
		}
		select {
		case <-s.changed:
		case <-ctx.Done():
		}
	}
}

func (s *Tracker) areAllAlive() bool {
	return !slices.ContainsFunc(s.cfg.Node.OtherNodes(), func(m ring.Member) bool { return !s.cfg.Node.Alive(m.ID) })
}

// announceReport stores this node's report, sends it to all live nodes, and reports whether every node has stored it.
func (s *Tracker) announceReport(ctx context.Context, own smalln.Table) bool {
	if err := s.table.Learn(own); err != nil { // after a crash, the next report would otherwise withdraw this one
		s.cfg.Log.Debug("could not store the buckets with a smaller n; retrying", zap.Error(err))
		return false
	}
	m := message{Digest: s.table.Durable().Digest(), Table: own}
	replies := broadcast.CallOthers(ctx, s.cfg.Node, syncer.Timeout, func(ctx context.Context, id kv.NodeID) (message, error) {
		return s.cfg.Node.SyncSmallN(ctx, id, m)
	})
	report, isStored := own[s.cfg.Self], true
	for _, r := range replies { // a node ignores the report if it has a later one, which this node's disk has lost
		isStored = r.Err == nil && s.table.Learn(r.Value.Table) == nil && !r.Value.Table[s.cfg.Self].Supersedes(report) && isStored
	}
	if isStored {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.holdings.MarkAnnounced(report.Version)
	}
	return isStored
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
	if s.isComplete && !s.mayWithdraw() {
		return nil
	}
	if len(s.listUnconfirmed()) > 0 { // a record is noted before it is committed, so the search could miss it
		if err := s.cfg.Node.AwaitCommits(ctx); err != nil {
			return err
		}
	}
	for _, p := range s.listCandidates() {
		if err := s.searchPartition(ctx, p); err != nil || (s.isComplete && !s.mayWithdraw()) {
			return err
		}
	}
	if s.isComplete = true; s.mayWithdraw() {
		s.withdrawUnconfirmed(ctx)
	}
	return nil
}

// mayWithdraw reports whether the report has unconfirmed buckets, and the nodes that their withdrawal needs appear to be up.
func (s *Tracker) mayWithdraw() bool { return len(s.listUnconfirmed()) > 0 && s.areAllAlive() }

// withdrawUnconfirmed removes the buckets without such records from the report. It first repairs them. Otherwise:
//
//  1. This node has the only copy of a value with n=1.
//  2. A write with the bucket's n adds a sibling, which raises the record's n. The other replicas receive only that sibling.
//  3. The report is withdrawn, and a read of the other replicas misses the first value.
func (s *Tracker) withdrawUnconfirmed(ctx context.Context) {
	for _, name := range s.listUnconfirmed() {
		err := s.cfg.Node.Repair(ctx, antientropy.Selection{Bucket: name}, func(antientropy.Progress) {})
		if err != nil && !errors.Is(err, antientropy.ErrNothingSelected) {
			s.cfg.Log.Debug("could not repair a bucket that had keys with a smaller n; retrying", zap.String("bucket", name), zap.Error(err))
			return
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.holdings.DropUnconfirmed(s.cfg.Now())
}

func (s *Tracker) listUnconfirmed() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.holdings.ListUnconfirmed()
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
