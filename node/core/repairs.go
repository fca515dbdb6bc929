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
	keeper     *recovery.Keeper
	quarantine *quarantine.Quarantine
	admission  *admission
	missed     *hints.Log
	replayer   *hints.Replayer
	reader     *readrepair.Repairer
	exchanger  *antientropy.Exchanger
	answers    *antientropy.Responder
	member     *reap.Member
	reaper     *reap.Reaper
	steward    *rebalance.Steward
	handover   *cleanup.Handover
	rivals     *rivals
	buckets    buckets
	tokens     tokens
	migration  *migration

	// onMerged, if it is set before Connect, is called when whole partitions have been merged from a
	// source, before that counts toward catching up or rebalancing. If it fails, the merge is repeated.
	onMerged func(ctx context.Context, source kv.NodeID, partitions []uint16) error
}

// makeRepairs makes the repairs of a node that can reach the others.
func (c *Core) makeRepairs() {
	log := c.world.Log
	ports := repairPorts{c, c.store}
	r := &c.repairs
	o := c.opts.Repairs
	r.admission = c.admission
	r.quarantine = quarantine.New(quarantine.Config{
		Self: c.id, Records: replica.Quarantined{Replica: c.replica}, Facts: standingFacts{c.facts()}, Standing: ports,
		Requests: c.coordinator, Partition: func(key kv.Key) uint16 { return uint16(c.PartitionOf(key)) }, Owners: ports.Owners,
		Member: func() bool { _, is := c.views.Current().Member(c.id); return is },
		Latest: ports.latest, Name: c.NodeName, Now: c.world.Clock.Day, Random: c.world.Random, Log: log.Named("quarantine"),
	})
	r.keeper = recovery.NewKeeper(recovery.KeeperConfig{
		Ledger: c.ledger, Announce: c.admission.announce, Connected: c.client.Connected, Quit: c.world.Quit, OnSetBack: c.putAway,
		Patience: o.Patience, Chapter: cmp.Or(o.Chapter, defaultChapter), Acknowledged: c.replica.Acknowledged,
		Random: c.world.Random, Log: log.Named("standing"),
	})
	r.exchanger = antientropy.New(antientropy.Config{
		Self: c.id, View: c.prospects.Compared, Node: ports, Doubts: doubtedLeaves{c},
		Peers: c.client, Mover: c.client,
		Pressure: c.IsBusy, Replaying: c.replaying, Late: c.late, Now: time.Now, Random: c.world.Random, Log: log.Named("antientropy"),
		Every: o.Exchange, SecondLook: o.SecondLook, Scrub: o.Scrub,
	})
	r.answers = antientropy.NewResponder(antientropy.ResponderConfig{
		Self: c.id, View: c.prospects.Compared, Local: ports, Shelf: ports, Ledger: ports,
		Starts:  func() uint64 { return c.ledger.Start().Number },
		Suspect: r.exchanger.Suspect, Lacks: r.exchanger.Lacks,
	})
	r.missed = hints.NewLog(hints.LogConfig{Store: c.store, Mark: r.exchanger.Mark, Now: c.world.Now, Log: log.Named("hints")})
	r.replayer = hints.NewReplayer(hints.ReplayConfig{
		Self: c.id, Hints: r.missed, Store: c.store, Kept: c.store, Peers: c.client, Places: places{c.prospects},
		Now: c.world.Now, Random: stream(c.world.Random), Log: log.Named("hints"),
	})
	r.reader = readrepair.New(readrepair.Config{Owners: c.coordinator, Peers: c.client, Log: log.Named("readrepair")})
	r.member = reap.NewMember(c.replica, ports, c.world.Clock.Passed)
	r.reaper = reap.New(reap.Config{
		Rules: o.Reap, Self: c.id, Local: ports, Peers: reapPeers{c.client, c.id, r.member, c.replica.HomeNumber},
		View: ports.View, Starts: ports.StartsDigest, Latest: ports.latest, Now: c.world.Clock.Passed, Random: stream(c.world.Random),
		Log: log.Named("reap"), Every: o.ReapEvery,
	})
	r.handover = cleanup.New(cleanup.Config{
		Self: c.id, View: ports.View, Local: surplus{ports}, Peers: surplus{ports}, Pressure: c.IsBusy, Late: c.late, Log: log.Named("handover"),
	})
	r.steward = rebalance.NewSteward(rebalance.StewardConfig{
		Self: c.id, Layouts: stewardship{layouts{c}}, N: c.opts.Defaults.N, Log: log.Named("change"),
	})
	r.rivals = newRivals(c)
	r.buckets, r.tokens = newBuckets(c), newTokens(c)
	r.migration = &migration{buckets: r.buckets, heard: make(map[string]heard)}
}

// stream returns a source of randomness for one goroutine, seeded from another:
// what several draw from one source depends on who is first.
func stream(random func() uint64) func() uint64 {
	var seed [32]byte
	for i := 0; i < len(seed); i += 8 {
		binary.LittleEndian.PutUint64(seed[i:], random())
	}
	return rand.NewChaCha8(seed).Uint64
}

// stagger bounds how long after the start each of the repairs begins.
const stagger = time.Millisecond

// run starts the repairs; all of them end with ctx. They begin one after the
// other, at times that random draws: the periods of some are multiples of those
// of others, and from one moment they would wake up together for ever.
func (r *repairs) run(ctx context.Context, feeder *antientropy.Feeder, running *sync.WaitGroup, random func() uint64) {
	for _, fn := range []func(context.Context){
		r.keeper.Run, r.admission.Run, r.quarantine.Run, r.missed.Run, r.replayer.Run, r.reader.Run, r.exchanger.Run, r.reaper.Run,
		r.steward.Run, r.handover.Run, feeder.Run, r.rivals.Run, r.buckets.Run, r.tokens.Run, r.migration.Run,
		r.admission.core.clocks.Run,
	} {
		later := time.Duration(random() % uint64(stagger))
		running.Go(func() {
			_ = deadline.Sleep(ctx, later)
			fn(ctx)
		})
	}
}

// Missed implements [message.Repairs].
func (r *repairs) Missed(target kv.NodeID, partition uint16, key kv.Key) {
	r.missed.Missed(target, partition, key)
}

// Behind implements [message.Repairs].
func (r *repairs) Behind(key kv.Key, n int) { r.reader.Behind(key, n) }

// Reaping returns what the node has reaped since it started. It is there after
// Connect.
func (c *Core) Reaping() reap.Stats { return c.repairs.reaper.Stats() }

// putAway is called when the disk was set back, before the node takes part in
// anything.
func (c *Core) putAway(ctx context.Context, beyond uint64) (starts uint64, err error) {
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
	return c.store.Stats().QueueLen > pressure || c.world.Strained != nil && c.world.Strained()
}

// late returns how late timers are, 0 while this node has no clients.
func (c *Core) late() time.Duration {
	if c.world.Late == nil || time.Since(c.client.LastAsked()) > clientsLast {
		return 0
	}
	return max(c.world.Late(), 1)
}

// clientsLast is how long after its last request a node has clients.
const clientsLast = 2 * time.Second

// replaying reports whether hints are on their way from or to this node.
func (c *Core) replaying() bool {
	return time.Since(c.repairs.replayer.Progress()) < lull || time.Since(c.client.LastNudged()) < lull
}

// lull is how long nothing is replayed before that counts as done.
const lull = time.Second

// pressure is how many updates wait in the queue of a busy store.
const pressure = 256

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
		Hints: r.replayer.Stats(), ReadRepair: r.reader.Stats(), AntiEntropy: r.exchanger.Stats(), Reap: r.reaper.Stats(),
		Cleanup: r.handover.Stats(), FedKeys: c.feeder.Told(), Quarantined: r.quarantine.Len(),
	}
}

// OnMerged registers a function that is called when whole partitions have been merged from a source node, before the merge counts toward
// catching up or rebalancing. If fn fails, the merge is repeated. OnMerged must be called before Connect.
func (c *Core) OnMerged(fn func(ctx context.Context, source kv.NodeID, partitions []uint16) error) {
	c.repairs.onMerged = fn
}
