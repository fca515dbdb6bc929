// Package keeper stores, enforces and updates the pledges of one node. Package pledge holds their table and the pure decisions.
package keeper

import (
	"context"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/base/broadcast"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/reap/pledge"
	"github.com/starling-kv/starling/internal/recovery"
	"github.com/starling-kv/starling/internal/tablesync"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/membership"
	"github.com/starling-kv/starling/ring"
)

// Config holds the dependencies of a [Keeper] that exist before the node connects to the others.
type Config struct {
	Self   kv.NodeID
	Node   Node
	Store  Store
	Ledger Ledger
	// Table stores the pledges of all members. State stores the records that this node refuses, in the store's commit order.
	Table, State membership.Journal
	DefaultN     int
	// OnRelease is called when the node accepts records that it had refused. It must not block.
	OnRelease func()
	// HasHiddenRecords reports whether the node may have accepted records that Store does not show yet. It then adds nothing to its
	// pledge.
	HasHiddenRecords func() bool
	Log              *zap.Logger
}

// Node is this node's knowledge of the cluster.
type Node interface {
	broadcast.Cluster
	View() ring.View
	// PendingView also includes the proposed next layout.
	PendingView() ring.View
	IsGone(id kv.NodeID) bool
	Buckets() bucket.Table
	Registered() bool
	RoundTripAcross() time.Duration
}

// Store holds this node's records, fallback copies and quarantine.
type Store interface {
	Starts() uint64
	MarkGaps(ctx context.Context, bucket string, partitions []uint16) error
	ScanOutlines(partition uint16, first, last uint8, visit func(kv.Key, kv.Record, uint64) error) error
	FallbackTargets() []kv.NodeID
	ScanFallback(target kv.NodeID, partition uint16, after kv.Key, visit func(kv.Key, kv.Record, uint64) error) error
	ScanQuarantine(partition uint16, visit func(kv.Key, kv.Record) error) error
}

// Ledger counts this node's starts and data losses. See [recovery.Tracker].
type Ledger interface {
	Start() recovery.Start
	LastDataLoss() (count uint64, cause recovery.Cause)
	AwaitCheckpoint(ctx context.Context) error
}

// Replica stores the reap numbers of this node, by partition.
type Replica interface {
	ReapNumber(partition uint16) uint64
	Numbers() map[uint16]uint64
	ReservedNumbers() map[uint16]uint64
	LearnReapNumbers(ctx context.Context, numbers, reserved map[uint16]uint64) error
}

// Peers calls the keepers of other nodes.
type Peers interface {
	SyncPledges(ctx context.Context, to kv.NodeID, m tablesync.Message[pledge.Table]) (tablesync.Message[pledge.Table], error)
	FetchPledgeReport(ctx context.Context, from kv.NodeID, q pledge.Query) (pledge.Report, error)
}
