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
	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/internal/rebalance/cleanup"
	"github.com/starling-kv/starling/internal/recovery"
	"github.com/starling-kv/starling/internal/recovery/quarantine"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/replica"
	"github.com/starling-kv/starling/readrepair"
)

// RepairOptions say when replicas are repaired. A zero field takes the default
// of the package that does it.
type RepairOptions struct {
	// Exchange is the time between two comparisons with one other node,
	// SecondLook how long a difference must last, and Scrub how long one reading
	// of the whole disk takes.
	Exchange, SecondLook, Scrub time.Duration
	// Chapter is how often at most a node tells the others how far it has come: a
	// disk that is set back by less than that may go unnoticed, and see
	// [standing.KeeperConfig] for when by more. Default 10 s.
	Chapter time.Duration
	// Patience is how long a start waits for members that would know if the disk
	// had been set back: see [standing.KeeperConfig]. Zero: for ever.
	Patience time.Duration
	// Reap says what of deletes, expired values and clocks is removed for good,
	// and ReapEvery how often it is looked for.
	Reap      reap.Rules
	ReapEvery time.Duration
	// OldWrites is how long after all nodes have heard of a new n of a bucket writes may go
	// by the old one. Default: the longest time that a request may take, and some more.
	OldWrites time.Duration
}

// defaultChapter costs a synced fact on every member each time.
const defaultChapter = 10 * time.Second

// repairs are all that keeps a node's replicas like those of others. None of
// them knows of another: here they are joined.
type repairs struct {
	keeper       *recovery.Keeper
	quarantine   *quarantine.Quarantine
	admission    *admission
	hintLog      *hints.Log
	replayer     *hints.Replayer
	readRepairer *readrepair.Repairer
	exchanger    *antientropy.Exchanger
	responder    *antientropy.Responder
	reapMember   *reap.Member
	reaper       *reap.Reaper
	rebalancer   *rebalance.Steward
	cleaner      *cleanup.Handover
	rivals       *rivalFinder
	buckets      bucketAdmin
	tokens       accessAdmin
	migration    *migration

	// onMerged, if it is set before Connect, is called when whole partitions have been merged from a
	// source, before that counts toward catching up or rebalancing. If it fails, the merge is repeated.
	onMerged func(ctx context.Context, source kv.NodeID, partitions []uint16) error
}

// initRepairs makes the repairs of a node that can reach the others.
func (c *Core) initRepairs() {
	log := c.world.Log
	adapter := repairAdapter{c, c.store}
	r := &c.repairs
	o := c.opts.Repairs
	r.admission = c.admission
	r.quarantine = quarantine.New(quarantine.Config{
		Self: c.id, Records: replica.Quarantined{Replica: c.replica}, Facts: recoveryMetadata{c.metadata()}, Standing: adapter,
		Requests: c.coordinator, Partition: func(key kv.Key) uint16 { return uint16(c.PartitionOf(key)) }, Owners: adapter.Owners,
		Member: func() bool { _, is := c.views.Current().Member(c.id); return is },
		Latest: adapter.isLastWriteWins, Name: c.NodeName, Now: c.world.Clock.Day, Random: c.world.Random, Log: log.Named("quarantine"),
	})
	r.keeper = recovery.NewKeeper(recovery.KeeperConfig{
		Ledger: c.ledger, Announce: c.admission.announceStart, Connected: c.client.Connected, Quit: c.world.Quit, OnSetBack: c.quarantineAll,
		Patience: o.Patience, Chapter: cmp.Or(o.Chapter, defaultChapter), Acknowledged: c.replica.Acknowledged,
		Random: c.world.Random, Log: log.Named("standing"),
	})
	r.exchanger = antientropy.New(antientropy.Config{
		Self: c.id, View: c.pendingLayouts.Compared, Node: adapter, Doubts: suspectLeaves{c},
		Peers: c.client, Mover: c.client,
		Pressure: c.IsBusy, Replaying: c.isReplayingHints, Late: c.schedulerLag, Now: time.Now, Random: c.world.Random, Log: log.Named("antientropy"),
		Every: o.Exchange, SecondLook: o.SecondLook, Scrub: o.Scrub,
	})
	r.responder = antientropy.NewResponder(antientropy.ResponderConfig{
		Self: c.id, View: c.pendingLayouts.Compared, Local: adapter, Shelf: adapter, Ledger: adapter,
		Starts:  func() uint64 { return c.ledger.Start().Number },
		Suspect: r.exchanger.Suspect, Lacks: r.exchanger.Lacks,
	})
	r.hintLog = hints.NewLog(hints.LogConfig{Store: c.store, Mark: r.exchanger.Mark, Now: c.world.Now, Log: log.Named("hints")})
	r.replayer = hints.NewReplayer(hints.ReplayConfig{
		Self: c.id, Hints: r.hintLog, Store: c.store, Kept: c.store, Peers: c.client, Places: hintPlacement{c.pendingLayouts},
		Now: c.world.Now, Random: forkRandom(c.world.Random), Log: log.Named("hints"),
	})
	r.readRepairer = readrepair.New(readrepair.Config{Owners: c.coordinator, Peers: c.client, Log: log.Named("readrepair")})
	r.reapMember = reap.NewMember(c.replica, adapter, c.world.Clock.Passed)
	r.reaper = reap.New(reap.Config{
		Rules: o.Reap, Self: c.id, Local: adapter, Peers: reapPeers{c.client, c.id, r.reapMember, c.replica.HomeNumber},
		View: adapter.View, Starts: adapter.StartsDigest, Latest: adapter.isLastWriteWins, Now: c.world.Clock.Passed, Random: forkRandom(c.world.Random),
		Log: log.Named("reap"), Every: o.ReapEvery,
	})
	r.cleaner = cleanup.New(cleanup.Config{
		Self: c.id, View: adapter.View, Local: cleanupAdapter{adapter}, Peers: cleanupAdapter{adapter}, Pressure: c.IsBusy, Late: c.schedulerLag, Log: log.Named("handover"),
	})
	r.rebalancer = rebalance.NewSteward(rebalance.StewardConfig{
		Self: c.id, Layouts: rebalancerAdapter{layoutService{c}}, N: c.opts.Defaults.N, Log: log.Named("change"),
	})
	r.rivals = newRivalFinder(c)
	r.buckets, r.tokens = newBucketAdmin(c), newAccessAdmin(c)
	r.migration = &migration{bucketAdmin: r.buckets, announced: make(map[string]announcement)}
}

// forkRandom returns a source of randomness for one goroutine, seeded from another:
// what several draw from one source depends on who is first.
func forkRandom(random func() uint64) func() uint64 {
	var seed [32]byte
	for i := 0; i < len(seed); i += 8 {
		binary.LittleEndian.PutUint64(seed[i:], random())
	}
	return rand.NewChaCha8(seed).Uint64
}

// maxStartDelay bounds how long after the start each of the repairs begins.
const maxStartDelay = time.Millisecond

// run starts the repairs; all of them end with ctx. They begin one after the
// other, at times that random draws: the periods of some are multiples of those
// of others, and from one moment they would wake up together for ever.
func (r *repairs) run(ctx context.Context, feeder *antientropy.Feeder, running *sync.WaitGroup, random func() uint64) {
	for _, fn := range []func(context.Context){
		r.keeper.Run, r.admission.Run, r.quarantine.Run, r.hintLog.Run, r.replayer.Run, r.readRepairer.Run, r.exchanger.Run, r.reaper.Run,
		r.rebalancer.Run, r.cleaner.Run, feeder.Run, r.rivals.Run, r.buckets.Run, r.tokens.Run, r.migration.Run,
		r.admission.core.clockSync.Run,
	} {
		delay := time.Duration(random() % uint64(maxStartDelay))
		running.Go(func() {
			_ = deadline.Sleep(ctx, delay)
			fn(ctx)
		})
	}
}

// Missed implements [message.Repairs].
func (r *repairs) Missed(target kv.NodeID, partition uint16, key kv.Key) {
	r.hintLog.Missed(target, partition, key)
}

// Behind implements [message.Repairs].
func (r *repairs) Behind(key kv.Key, n int) { r.readRepairer.Behind(key, n) }

// Reaping returns what the node has reaped since it started. It is there after
// Connect.
func (c *Core) Reaping() reap.Stats { return c.repairs.reaper.Stats() }

// quarantineAll is called when the disk was set back, before the node takes part in
// anything.
func (c *Core) quarantineAll(ctx context.Context, beyond uint64) (starts uint64, err error) {
	c.admission.close()
	if _, err := c.repairs.quarantine.PutAway(ctx); err != nil {
		return 0, err
	}
	if err := c.store.RaiseStarts(beyond + 1); err != nil {
		return 0, err
	}
	return c.store.Starts(), nil
}

// IsBusy reports whether clients keep the store, or the machine, busy: repairs
// give way.
func (c *Core) IsBusy() bool {
	return c.store.Stats().QueueLen > busyQueueLength || c.world.Overloaded != nil && c.world.Overloaded()
}

// schedulerLag returns how late timers are, 0 while this node has no clients.
func (c *Core) schedulerLag() time.Duration {
	if c.world.SchedulerLag == nil || time.Since(c.client.LastAsked()) > clientIdleTime {
		return 0
	}
	return max(c.world.SchedulerLag(), 1)
}

// clientIdleTime is how long after its last request a node has clients.
const clientIdleTime = 2 * time.Second

// isReplayingHints reports whether hints are on their way from or to this node.
func (c *Core) isReplayingHints() bool {
	return time.Since(c.repairs.replayer.Progress()) < replayIdleTime || time.Since(c.client.LastNudged()) < replayIdleTime
}

// replayIdleTime is how long nothing is replayed before that counts as done.
const replayIdleTime = time.Second

// busyQueueLength is how many updates wait in the queue of a busy store.
const busyQueueLength = 256

// RepairStats holds the counters of all repair mechanisms of a node.
type RepairStats struct {
	Hints       hints.Stats
	ReadRepair  readrepair.Stats
	AntiEntropy antientropy.Stats
	Reap        reap.Stats
	Cleanup     cleanup.Stats
	FedKeys     uint64 // number of freshly written keys that were announced to nodes copying from this node
	Quarantined uint64 // number of records in quarantine
}

// RepairStats returns the current counters of all repair mechanisms. It must be called after Connect.
func (c *Core) RepairStats() RepairStats {
	r := &c.repairs
	return RepairStats{
		Hints: r.replayer.Stats(), ReadRepair: r.readRepairer.Stats(), AntiEntropy: r.exchanger.Stats(), Reap: r.reaper.Stats(),
		Cleanup: r.cleaner.Stats(), FedKeys: c.feeder.Told(), Quarantined: r.quarantine.Len(),
	}
}

// OnMerged registers a function that is called when whole partitions have been merged from a source node, before the merge counts toward
// catching up or rebalancing. If fn fails, the merge is repeated. OnMerged must be called before Connect.
func (c *Core) OnMerged(fn func(ctx context.Context, source kv.NodeID, partitions []uint16) error) {
	c.repairs.onMerged = fn
}
