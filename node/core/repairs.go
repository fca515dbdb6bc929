package core

import (
	"cmp"
	"context"
	"encoding/binary"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/starling-kv/starling/antientropy"
	"github.com/starling-kv/starling/hints"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/diagnostics/repairlog"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/internal/rebalance/cleanup"
	"github.com/starling-kv/starling/internal/recovery"
	"github.com/starling-kv/starling/internal/recovery/quarantine"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/replica"
	"github.com/starling-kv/starling/readrepair"
)

// RepairOptions sets the schedule of the repairs. A zero field selects the default of the package that uses
// it.
type RepairOptions struct {
	// Exchange is the time between two anti-entropy exchanges with the same node. SecondLook is how long a
	// difference between replicas must persist before it is repaired. Scrub is the duration of one
	// verification pass over the whole disk.
	Exchange, SecondLook, Scrub time.Duration
	// Chapter is the time within which a checkpoint follows a write. A node reports each checkpoint to the other
	// members, so that they can detect if its disk is later rolled back. A rollback by less than this time
	// may go unnoticed; package recovery lists the other undetectable cases. The default is 10 s.
	Chapter time.Duration
	// Patience is how long a starting node waits for the members that could tell whether its disk was rolled
	// back. Zero means forever. See package recovery.
	Patience time.Duration
	// Reap sets when tombstones, expired values and unused version vector entries are garbage-collected.
	// ReapEvery is the time between two scans for them.
	Reap      reap.Rules
	ReapEvery time.Duration
	// OldWrites is how long writes may still use a bucket's old replication factor after all nodes have
	// learned the new one. The default is the maximum request timeout plus a margin.
	OldWrites time.Duration
	// MinBulkRecords is how many records a nearly empty node must lack to copy them in bulk. With zero, it never does.
	MinBulkRecords uint64
}

// defaultChapter is the default time between the checkpoints that let other members detect a rollback of this
// node's disk.
const defaultChapter = 10 * time.Second

// repairs holds the background components that keep a node consistent with the others. They do not know one
// another, and initRepairs wires them together.
type repairs struct {
	keeper       *recovery.Announcer
	relay        *recovery.Relay
	quarantine   *quarantine.Quarantine
	repairLog    *repairlog.Log
	hintLog      *hints.Log
	replayer     *hints.Replayer
	readRepairer *readrepair.Repairer
	exchanger    *antientropy.Exchanger
	responder    *antientropy.Responder
	reapMember   *reap.Member
	reaper       *reap.Reaper
	rebalancer   *rebalance.Rebalancer
	cleaner      *cleanup.Cleaner
	rivals       *rivalFinder

	// drained maps each node to the time of the latest local data loss for which [repairAdapter.AwaitWrites] has waited for it.
	drained sync.Map

	// onMerged is the callback that [Core.OnMerged] has registered, or nil.
	onMerged func(ctx context.Context, source kv.NodeID, partitions []uint16) error
}

// initRepairs creates the background components. The peer client and the coordinator must already exist.
func (c *Core) initRepairs() {
	log := c.world.Log
	adapter := repairAdapter{c, c.store}
	r := &c.repairs
	o := c.opts.Repairs
	r.quarantine = quarantine.New(quarantine.Config{
		Self: c.id, Records: replica.QuarantineStore{Replica: c.replica}, Metadata: recoveryMetadata{c.metadata()}, Tracker: adapter,
		Requests: restoreRequests{c.coordinator}, Owners: adapter.Owners,
		Partition: func(key kv.Key) uint16 { return uint16(c.PartitionOf(key)) },
		IsMember:  func() bool { _, is := c.views.Current().Member(c.id); return is },
		IsLinked: func(name string) bool {
			e, _ := c.Buckets().Get(name)
			return e.IsLinked() || e.LastUnlinking().At != 0
		},
		LastWriteWins: adapter.isLastWriteWins, Name: c.NodeName, Now: c.world.Clock.Day, Random: c.world.Random, Log: log.Named("quarantine"),
	})
	c.initAnnouncer()
	r.repairLog = repairlog.New(c.id, c.NodeName)
	r.exchanger = antientropy.New(antientropy.Config{
		Self: c.id, View: c.pendingLayouts.AntiEntropyView, Node: adapter, Suspects: suspectLeaves{c},
		Peers: c.client, Mover: c.client, FindCovered: c.store.FindCoveredLeaves,
		BeginBulkCopy: c.beginBulkCopy, MinBulkRecords: o.MinBulkRecords,
		Budget: c.world.Budget, Replaying: c.isReplayingHints, Now: time.Now, Random: c.world.Random,
		Log: log.Named("antientropy"), RepairLog: r.repairLog, IsRestart: c.store.Starts() > 1,
		Interval: o.Exchange, RecheckDelay: o.SecondLook, ScrubPeriod: o.Scrub, Suspended: c.opts.IsAntiEntropyOff,
	})
	r.responder = antientropy.NewResponder(antientropy.ResponderConfig{
		Self: c.id, View: c.pendingLayouts.AntiEntropyView, Local: adapter, Fallback: adapter, Tracker: adapter,
		Starts:        func() uint64 { return c.ledger.Start().Number },
		ScheduleCheck: c.noteIncompleteScan, NeedsMerge: r.exchanger.NeedsMerge, IsSuspect: c.ledger.IsSuspect,
		OnBackup: c.store.KeepRecentChanges,
	})
	r.hintLog = hints.NewLog(hints.LogConfig{
		Store: c.store, MarkDivergent: r.exchanger.MarkDivergent, Now: c.world.Now, Log: log.Named("hints"),
	})
	r.replayer = hints.NewReplayer(hints.ReplayConfig{
		Self: c.id, Hints: r.hintLog, Store: c.store, Fallback: c.store, Peers: c.client, Ownership: hintPlacement{c.pendingLayouts},
		Now: c.world.Now, Random: forkRandom(c.world.Random), Log: log.Named("hints"), RepairLog: r.repairLog,
	})
	r.readRepairer = readrepair.New(readrepair.Config{
		Owners: c.coordinator, Peers: c.client, Log: log.Named("readrepair"), RepairLog: r.repairLog,
	})
	r.reapMember = reap.NewMember(c.replica, adapter, c.world.Clock.Passed)
	peers := reapPeers{c.client, c.id, r.reapMember, c.replica, c.replica.HomeEpoch, new(sync.Map)}
	r.reaper = reap.New(reap.Config{
		Rules: o.Reap, Self: c.id, Local: adapter, Peers: peers, Pledges: adapter.Pledges, Links: adapter,
		View: adapter.View, Starts: adapter.StartsDigest, LastWriteWins: adapter.isLastWriteWins, Now: c.world.Clock.Passed,
		Random: forkRandom(c.world.Random), Log: log.Named("reap"), Interval: o.ReapEvery, RoundTrip: c.RoundTrip, Buckets: c.Buckets,
		OldestRelease: c.OldestRelease, FinishWrites: adapter.finishWrites,
	})
	c.commitReaper.Store(r.reaper)
	r.cleaner = cleanup.New(cleanup.Config{
		Self: c.id, View: adapter.View, Local: cleanupAdapter{adapter}, Peers: cleanupAdapter{adapter},
		Budget: c.world.Budget, Log: log.Named("handover"),
	})
	r.rebalancer = rebalance.New(rebalance.Config{
		Self: c.id, Layouts: rebalancerAdapter{layoutService{c}}, N: c.opts.Defaults.N, Log: log.Named("change"),
	})
	r.rivals = newRivalFinder(c)
}

// initAnnouncer creates the components that send this node's starts and checkpoints to the other members.
func (c *Core) initAnnouncer() {
	r, o := &c.repairs, c.opts.Repairs
	interval := cmp.Or(o.Chapter, defaultChapter)
	r.relay = &recovery.Relay{Tracker: c.ledger, Send: c.client.StoreCheckpoints, CheckpointInterval: interval}
	r.keeper = recovery.NewAnnouncer(recovery.AnnouncerConfig{
		Tracker: c.ledger, Announce: c.admission.announceStart, Connected: c.client.Connected, Quit: c.world.Quit, OnRollback: c.quarantineAll,
		RegisterTimeout: o.Patience, CheckpointInterval: interval, RecordWrites: c.store.RecordWrites,
		Random: c.world.Random, Log: c.world.Log.Named("standing"),
		Relay: func(ctx context.Context, via kv.NodeID, own recovery.Checkpoint) (recovery.NodeIDs, error) {
			if via == c.id {
				return r.relay.Forward(ctx, own)
			}
			return c.client.RelayCheckpoint(ctx, via, own)
		},
	})
}

// forkRandom returns a new random source for one goroutine, seeded from the given source. If goroutines
// shared a source, their values would depend on scheduling, and a simulation could not be replayed.
func forkRandom(random func() uint64) func() uint64 {
	var seed [32]byte
	for i := 0; i < len(seed); i += 8 {
		binary.LittleEndian.PutUint64(seed[i:], random())
	}
	return rand.NewChaCha8(seed).Uint64
}

// ReportMissed stores a hint that the target replica has missed a write. It implements [message.Repairs].
func (r *repairs) ReportMissed(target kv.NodeID, partition uint16, key kv.Key) {
	r.hintLog.Missed(target, partition, key)
}

// ReportStale queues a key for read repair. It implements [message.Repairs].
func (r *repairs) ReportStale(ctx context.Context, key kv.Key, n int) {
	r.readRepairer.Enqueue(key, n, trace.From(ctx))
}

// ReapStats returns the counters of tombstone garbage collection since the node started. It must be called
// after Connect.
func (c *Core) ReapStats() reap.Stats {
	return c.repairs.reaper.Stats()
}

// quarantineAll handles a rolled-back disk before the node serves any request. It moves all records to
// quarantine, where they are not served. The rollback also lowered the node's restart counter, so
// quarantineAll raises the counter above the argument beyond, and returns the new count.
func (c *Core) quarantineAll(ctx context.Context, beyond uint64) (starts uint64, err error) {
	c.admission.close()
	if _, err := c.repairs.quarantine.QuarantineAll(ctx); err != nil {
		return 0, err
	}
	if err := c.store.RaiseStarts(beyond + 1); err != nil {
		return 0, err
	}
	return c.store.Starts(), nil
}

// IsBusy reports whether repairs and other background work are slowed down in favor of client requests.
func (c *Core) IsBusy() bool { return c.world.Budget.IsYielding() }

// isReplayingHints reports whether this node has recently sent or received hints.
func (c *Core) isReplayingHints() bool {
	idle := deadline.AddDistance(replayIdleTime, c.coordinator.RoundTripAcross())
	return time.Since(c.repairs.replayer.LastProgress()) < idle || time.Since(c.client.LastRepair()) < idle
}

// replayIdleTime is how long hinted handoff must be inactive before it counts as finished.
const replayIdleTime = time.Second

// RepairStats holds the counters of all repair mechanisms of a node.
type RepairStats struct {
	Hints       hints.Stats
	ReadRepair  readrepair.Stats
	AntiEntropy antientropy.Stats
	Reap        reap.Stats
	Cleanup     cleanup.Stats
	FedKeys     uint64 // number of newly written keys that this node has announced to nodes that are copying its partitions
	Quarantined uint64 // number of records that are set aside after a disk rollback

	HintCounts map[kv.NodeID]map[uint16]int // see [hints.Log.CountByPartition]
	Contact    antientropy.Contact
	Rebuild    *antientropy.Rebuild // nil unless a bulk copy is running
}

// RepairStats returns the current counters of all repair mechanisms. It must be called after Connect.
func (c *Core) RepairStats() RepairStats {
	r := &c.repairs
	return RepairStats{
		Hints: r.replayer.Stats(), ReadRepair: r.readRepairer.Stats(), AntiEntropy: r.exchanger.Stats(), Reap: c.ReapStats(),
		Cleanup: r.cleaner.Stats(), FedKeys: c.feeder.KeysSent(), Quarantined: r.quarantine.Len(),
		HintCounts: r.hintLog.CountByPartition(), Contact: r.exchanger.Contact(), Rebuild: r.exchanger.RebuildProgress(),
	}
}

// RecentRepairs returns the entries of the node's repair log. It must be called after Connect.
func (c *Core) RecentRepairs() (repairs, idle []repairlog.Entry) {
	return c.repairs.repairLog.Entries()
}

// OnMerged registers fn to be called each time this node has merged whole partitions from another node. The
// merge counts as progress in recovery or rebalancing only after fn succeeds, and is repeated if fn fails.
// OnMerged must be called before Connect.
func (c *Core) OnMerged(fn func(ctx context.Context, source kv.NodeID, partitions []uint16) error) {
	c.repairs.onMerged = fn
}
