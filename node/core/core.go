package core

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/antientropy"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/atomicbatch"
	"github.com/starling-kv/starling/coordinator/collections"
	"github.com/starling-kv/starling/coordinator/wholekey"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/internal/base/budget"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/bucket/migration"
	"github.com/starling-kv/starling/internal/bucket/smalln/tracker"
	"github.com/starling-kv/starling/internal/diagnostics/background"
	"github.com/starling-kv/starling/internal/diagnostics/doctor"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/internal/index/unique"
	"github.com/starling-kv/starling/internal/link"
	"github.com/starling-kv/starling/internal/link/setup"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/internal/reap/pledge/keeper"
	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/internal/recovery"
	"github.com/starling-kv/starling/internal/recovery/quarantine"
	"github.com/starling-kv/starling/internal/redis/lua"
	"github.com/starling-kv/starling/internal/session"
	"github.com/starling-kv/starling/internal/watch"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/backups"
	"github.com/starling-kv/starling/node/membership"
	"github.com/starling-kv/starling/node/peer"
	"github.com/starling-kv/starling/node/replica"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/transport"
	"github.com/starling-kv/starling/ring"
)

// World holds a core's dependencies on its environment. A simulation can replace all of them.
type World struct {
	// Engine stores the node's data. The core takes ownership of it.
	Engine engine.Engine
	// Binder stores the id of the cluster that the data belongs to.
	Binder membership.Binder
	// Now reads the system clock, which may jump at any time. Random returns 64 uniformly random bits. Both
	// must be safe for concurrent use.
	Now    func() time.Time
	Random func() uint64
	// Clock is the hybrid logical clock, which the core synchronizes with the other members. If it is nil,
	// the core creates one.
	Clock *kv.Clock
	// Budget paces the background work. The core reports the calls that it serves for other nodes' clients, and the caller
	// must report the requests of this node's clients. If it is nil, background work never pauses.
	Budget *budget.Budget
	// OSBoot identifies the current boot of the operating system. It is empty if that is unknown.
	OSBoot string
	// Quit is called when the process must exit, because another process or data directory has taken over the
	// node's id, or because the node was removed from the cluster. It may be called several times, and must
	// not block.
	Quit func(why error)
	// Links carries calls to other clusters. LinkAddresses returns the base URLs at which those reach this cluster's members,
	// and must not block. Both may be nil if no bucket is ever linked.
	Links         link.Transport
	LinkAddresses func() []string
	// WaitingAddresses does the same for the live nodes that are not members yet. It may be nil.
	WaitingAddresses func() []string
	Log              *zap.Logger
}

// Options holds the settings of a [Core]. If the field Repairs is zero, the repairs use their default
// schedule.
type Options struct {
	Storage  storage.Options // Open sets Storage.Random and Storage.Now from the World
	Defaults coordinator.Defaults
	// Sync makes the node sync a write to disk before acknowledging it, unless the request chooses otherwise.
	Sync bool
	// Emptied is true if the data directory is an empty replacement for the node's lost directory.
	Emptied bool
	// FormerID is the id of a node that used this data directory and then left the cluster. That node's
	// records are moved to quarantine, where they are not served. FormerID is zero if there was no such node,
	// or if the records have been moved.
	FormerID kv.NodeID
	// Standby means that the core will not be connected, and that package standby writes to its store.
	Standby bool
	// JoinManual prevents a node that is not a member from joining the cluster automatically.
	JoinManual bool
	// IsAntiEntropyOff, if set, reports whether starling dev has turned periodic anti-entropy off.
	IsAntiEntropyOff func() bool
	// AwaitQuotas, if set, blocks until a starting node has tried to fetch the sizes of the buckets that have a quota, or ctx ends.
	AwaitQuotas func(ctx context.Context)
	// RequireAuth turns authentication on for the cluster. It has no effect once an operator has explicitly
	// turned authentication on or off.
	RequireAuth bool
	// Secrets returns the cluster secrets, which encrypt the tokens of links. If it is nil, a fixed secret is used.
	Secrets func() secret.Set
	Repairs RepairOptions
	// Runner executes procedures: Redis commands and scripts that run atomically at one replica. If it is
	// nil, the node executes none.
	Runner coordinator.Runner
	// Turn lets the deterministic simulation fix the order of waiting requests that resume at the same
	// instant. Each such request calls Turn as it resumes, and passes its position in the order of arrival.
	Turn func(place uint64)
	// MaxHedgeDelay lets the simulation force writes to hedge: see [coordinator.Config].
	MaxHedgeDelay time.Duration
	// Scripts caches the Lua scripts of Redis clients. If it is nil, the core creates an empty cache.
	Scripts *lua.Cache
	// Hub delivers pub/sub messages to this node's Redis clients. It is nil if the node has no such clients.
	Hub peer.Hub
	// Waits tracks the Redis clients that are blocked in commands such as BLPOP. It is nil if the node has no
	// such clients.
	Waits Waits
	// CheckDefaultN returns an error while requests must not use Defaults.N. It must not block, and may be nil.
	CheckDefaultN func() error
	// RedisStatus serves [Core.ExchangeRedisStatus]. It must not block, and may be nil.
	RedisStatus func(from kv.NodeID, status []byte) ([]byte, error)
	// Tracer records this node's parts of traces, and Connect attaches it to the cluster. It may be nil only on all nodes.
	Tracer *trace.Tracer
}

// Waits tracks blocked Redis clients, and is notified of stored records so that it can wake them.
type Waits interface {
	peer.Waits
	// Stored is called with each record that changes. It must not block.
	Stored(key kv.Key, r kv.Record)
}

// Core is the part of a node between its disk and its sockets: the store, the layouts, the replica, the
// coordinator, the repairs and the protocol between nodes. A Starling process has one Core, and so does each
// node of a simulation.
type Core struct {
	id    kv.NodeID
	world World
	opts  Options

	clockSync      clockSync
	store          *storage.Store
	views          *membership.Views
	pendingLayouts *membership.PendingLayouts
	bucketTable    *membership.SharedTable[bucket.Table]
	hasBuckets     atomic.Bool // bucketTable is set; the store starts earlier
	linkSetup      *setup.Manager
	links          *link.Service
	throttle       wholekey.Throttle
	linksDue       chan struct{} // signaled when the bucket table has changed
	homeZones      homeZones
	quotaUsage     quotaUsage
	accessTable    *membership.SharedTable[access.Table]
	tablesUnknown  atomic.Bool // whether the node has never received the bucket and access tables
	ledger         *recovery.Tracker
	admission      *admission
	pledges        *keeper.Keeper
	migrator       *migration.Migrator
	uniqueIndexes  *unique.Creator
	replica        *replica.Replica
	coordinator    *coordinator.Coordinator
	transport      transport.Transport
	client         *peer.Client
	storeSender    atomic.Pointer[peer.Client] // the same client, for the commit goroutine, which starts before Connect
	commitReaper   atomic.Pointer[reap.Reaper] // likewise the garbage collector
	commitObserver atomic.Pointer[CommitObserver]
	bulkCopy       atomic.Pointer[bulkCopy] // nil unless one is running
	peers          *peer.Server
	courier        *rebalance.Syncer
	feeder         *antientropy.Feeder
	sessions       *session.Tracker
	damagedScans   atomic.Uint64 // see noteIncompleteScan
	siblings       siblingTracker
	smallN         *tracker.Tracker
	releases       knownReleases
	pubsub         pubsubRelay
	watches        *watch.Hub
	pendingLogs    watch.PendingLogs
	repairs        repairs
	backupState    *backups.State
	backups        *backups.Service
	discovery      Discovery
	lastViewMu     sync.Mutex // guards lastView
	lastView       ring.View  // the ring layouts that recordDepartures last checked for departed nodes

	running  sync.WaitGroup  // the goroutines that Connect started
	stopping context.Context //nolint:containedctx // cancelled when Close begins
	stop     context.CancelFunc
}

// Open loads a node's state from the engine. If that state shows that the node has left the cluster, the
// error matches [transport.ErrGone]. The caller should then call Open with a new id, and pass the old id as
// [Options.FormerID].
func Open(id kv.NodeID, w World, o Options) (*Core, error) {
	o.Storage.Random, o.Storage.Now = forkRandom(w.Random), w.Now
	o.Storage.OnFailure = func(err error) {
		w.Log.Error("the disk has failed: this node no longer accepts writes", zap.Error(err), doctor.DiskFailed.Field())
	}
	if o.Scripts == nil {
		o.Scripts = lua.NewCache()
	}
	if w.Clock == nil {
		w.Clock = NewClock(w.Now)
	}
	c := &Core{id: id, world: w, opts: o, linksDue: make(chan struct{}, 1)}
	c.clockSync = clockSync{core: c, readings: make(map[kv.NodeID]kv.Reading)}
	c.pubsub = pubsubRelay{core: c, introduced: make(chan struct{})}
	o.Storage.OnIndexStep = func(err error) { _ = background.KeyIndex.Report(w.Log, err) }
	o.Storage.OnSecondaryStep = func(err error) { _ = background.SecondaryIndex.Report(w.Log, err) }
	o.Storage.Indexes = c.listIndexes
	o.Storage.OnSuspect = c.markSuspect
	o.Storage.AllowsLarge = true
	o.Storage.BeforeCommit = func() {
		if client := c.storeSender.Load(); client != nil {
			client.FlushStores()
		}
	}
	c.linkSetup = newLinkSetup(c)
	c.feeder = newFeeder(c)
	c.sessions = session.NewTracker(id, sessionAdapter{c}, w.Clock)
	o.Storage.OnChange = func(partition uint16, key kv.Key, r kv.Record) {
		c.feeder.NoteChange(partition, key)
		c.siblings.noteRecord(key, r, w.Now)
		c.smallN.NoteRecord(partition, key, r.NMax)
		c.pendingLogs.NoteStored(key, r)
		c.linkSetup.NoteRecord(key, &r)
		if o.Waits != nil {
			o.Waits.Stored(key, r)
		}
	}
	o.Storage.OnCommit = c.noteCommit
	if o.Standby { // these callbacks queue work for tasks that only Connect starts
		o.Storage.OnChange, o.Storage.OnSuspect = nil, nil
	}
	store, err := storage.Open(w.Engine, o.Storage)
	if err != nil {
		return nil, err
	}
	c.store = store
	c.loadReleases()
	c.loadQuotaUsage()
	c.stopping, c.stop = context.WithCancel(context.Background())
	for _, step := range []func() error{
		c.openViews, c.openTables, c.openSmallN, c.openLedger, c.openPledges, c.openBackupState, c.openReplica,
	} {
		if err := step(); err != nil {
			return nil, errors.Join(err, c.Close())
		}
	}
	return c, nil
}

// noteCommit passes a change to the garbage collector and the observer. Their first scans find the changes from before they existed.
func (c *Core) noteCommit(partition uint16, key kv.Key, old, next *kv.Record) {
	if reaper := c.commitReaper.Load(); reaper != nil {
		reaper.NoteCommit(partition, key, old, next)
	}
	c.noteQuotaDemand(key.Bucket)
	if observer := c.commitObserver.Load(); observer != nil {
		(*observer).NoteCommit(partition, key, old, next)
	}
}

// A CommitObserver follows the changes of local records.
type CommitObserver interface {
	// NoteCommit is called like [storage.Options.OnCommit].
	NoteCommit(partition uint16, key kv.Key, old, next *kv.Record)
	// Close is called after the last change, while the store is still open.
	Close()
}

// ObserveCommits passes all later changes to o, which replaces any earlier observer.
func (c *Core) ObserveCommits(o CommitObserver) { c.commitObserver.Store(&o) }

func (c *Core) openViews() (err error) {
	if c.opts.FormerID != 0 {
		if err := c.forgetMinorityLayouts(); err != nil {
			return err
		}
	}
	if c.views, err = membership.OpenViews(c.metadata(), c.world.Binder); err != nil {
		return err
	}
	c.lastView = c.views.Durable()
	c.pendingLayouts, err = membership.OpenPendingLayouts(metadataEntry{c.metadata(), metadataPendingLayout}, c.views)
	if err == nil && c.pendingLayouts.IsGone(c.id) {
		err = errGone
	}
	if err == nil {
		c.views.SetSelf(c.id, c.pendingLayouts.Current)
		c.views.SetForeignCheck(func(in ring.View) bool { return c.pendingLayouts.IsForeign(in, c.id) })
	}
	// Register this callback first, so that the other OnChange callbacks run after departed nodes have been
	// recorded.
	c.views.OnChange(func(ring.View) { c.recordDepartures() })
	return err
}

// openTables loads the bucket table and the access table, which all nodes share.
func (c *Core) openTables() (err error) {
	c.tablesUnknown.Store(c.views.Current().Newest() == nil)
	all := func(t bucket.Table) bucket.Table { return t }
	buckets := notifyingJournal{metadataEntry{c.metadata(), metadataBuckets}, c.linksDue}
	c.bucketTable, err = membership.OpenSharedTable("the bucket properties", buckets, bucket.Decode, all)
	if err != nil {
		return err
	}
	c.hasBuckets.Store(true)
	c.store.SyncIndexes()
	dropExpired := func(t access.Table) access.Table { return t.Tidied(c.world.Now()) }
	c.accessTable, err = membership.OpenSharedTable("the access tokens", metadataEntry{c.metadata(), metadataAccess}, access.Decode,
		dropExpired)
	if err != nil || !c.opts.RequireAuth || c.accessTable.Current().Mode() != (access.Mode{}) {
		return err
	}
	return c.accessTable.Change(func(t access.Table) (access.Table, error) { return t.SetByDefault(), nil })
}

// openLedger opens the recovery tracker and records that the node has started once more. If the disk was
// replaced or has lost writes, it marks the node as needing to catch up.
func (c *Core) openLedger() (err error) {
	c.ledger, err = recovery.Open(recovery.TrackerConfig{
		Self: c.id, Metadata: recoveryMetadata{c.metadata()}, Start: recovery.Start{Number: c.store.Starts(), Nonce: c.world.Random()},
		OSBoot: c.world.OSBoot, View: c.pendingLayouts.ActiveView, PendingView: c.pendingLayouts.PendingView, Now: c.world.Now,
	})
	if err == nil && c.opts.Emptied && !c.opts.Standby { // a standby has acknowledged nothing, and reloads its data
		err = c.ledger.ReplaceDirectory()
	}
	if err == nil && c.opts.FormerID != 0 {
		err = c.ledger.AdoptDirectory()
	}
	if err != nil {
		return err
	}
	return errors.Join(c.checkLostWrites(), c.store.ScanDamagedLeaves(c.ledger.MarkSuspect))
}

// markSuspect schedules a check of a possibly damaged Merkle tree leaf. If lost is true, the disk has
// definitely lost records, and the leaf is also marked as damaged in the recovery tracker until it is
// repaired.
func (c *Core) markSuspect(partition uint16, leaf uint8, lost bool) {
	if lost {
		c.ledger.MarkSuspect(partition, leaf)
	}
	c.repairs.exchanger.ScheduleCheck(partition, leaf)
}

func (c *Core) openReplica() (err error) {
	c.admission = newAdmission(c)
	c.replica, err = replica.New(replica.Config{
		Self: c.id, Store: c.store, View: c.views.Current, PendingView: c.pendingLayouts.PendingView, Sync: c.opts.Sync, Tracker: c.admission,
		ScheduleCheck: func(partition uint16, leaf uint8) { c.repairs.exchanger.ScheduleCheck(partition, leaf) },
		Refuses:       c.pledges.Refuses,
		ListHolders:   c.listHolders,
		Sessions:      c.sessions,
		StableN:       c.findStableN,
		HasSmallN:     c.smallN.HasBucket,
		HomeBuckets:   homedBuckets{c},
		Clock:         c.world.Clock,
		Log:           c.world.Log.Named("replica"),
	})
	return err
}

// Connect attaches the core to the other nodes and starts its background work. It calls dial to create the
// transport, and passes the handler for incoming calls.
func (c *Core) Connect(discovery Discovery, dial func(transport.Handler) (transport.Transport, error)) (err error) {
	var early deferredHandler
	if c.transport, err = dial(&early); err != nil {
		return err
	}
	c.discovery, c.courier = discovery, rebalance.NewSyncer(layoutHolder{layoutService{c}})
	known := clusterView{c.views, discovery.Alive}
	c.client = peer.NewClient(peer.Config{
		Self: c.id, Local: c.replica, Merger: c.replica, Views: known, Transport: c.transport, Budget: c.world.Budget,
		Member:   func(id kv.NodeID) bool { _, is := c.pendingLayouts.PendingView().Member(id); return is },
		OnResume: c.opts.Turn,
	})
	if t := c.opts.Tracer; t != nil {
		t.Self, t.Cluster = c.id, traceAdapter{c}
	}
	c.storeSender.Store(c.client)
	tombstones, expired := c.opts.Repairs.Reap.Retention()
	c.coordinator = coordinator.New(coordinator.Config{
		KeepsTombstones: tombstones, KeepsExpired: expired, HeapBytes: c.opts.Storage.HeapBytes,
		Self: c.id, Cluster: known, Replicas: c.client, Local: c.replica, Repairs: &c.repairs, Clock: c.world.Clock,
		CheckClock: c.checkClock, RoundTrip: c.client.RoundTrip, HomePreference: c.findHomePreference, Matcher: c.client,
		OnResume: c.opts.Turn, Defaults: c.opts.Defaults, Bucket: c.lookUpBucket, Now: c.world.Clock.Day, Random: c.world.Random,
		Log: c.world.Log.Named("coordinator"), Sessions: sessionAdapter{c}, HasPledged: c.hasPledged, OldestRelease: c.OldestRelease,
		SmallN: c.smallN, CountLocalKeys: c.replica.CountKeys, CheckDefaultN: c.opts.CheckDefaultN, FindLinkMode: c.findLinkMode,
		Space: spaceChecker{c}, LastLossTime: c.ledger.LastLossTime, CommitTime: c.store.CommitTime, MaxHedgeDelay: c.opts.MaxHedgeDelay,
		FenceBucket: func(ctx context.Context, name string) error { return c.migrator.FenceBucket(ctx, name) },
	}, wholekey.Runner{Next: atomicbatch.Runner{Next: collections.Runner{Next: c.opts.Runner}}})
	c.watches = watch.New(watchAdapter{c}, c.coordinator, c.replica, &c.pendingLogs, c.opts.Turn)
	c.connectProtocols()
	c.initLinks()
	c.initRepairs()
	c.initBackups()
	c.watchLayouts()
	c.peers = peer.NewServer(peer.Handlers{
		Replica: c.replica, Coordinator: c.coordinator, Learn: c.views.Follow, Source: recordSource{c.replica, c.feeder}, Repairer: c.client,
		Announcements: c.ledger, Relay: c.repairs.relay, AntiEntropy: c.repairs.responder, ReapRounds: c.repairs.reapMember,
		Layouts: layoutService{c}, Buckets: newBucketAdmin(c).Told, Access: newAccessAdmin(c).Told, SuspendHomeZone: c.homeZones.suspend,
		RevokePromises: c.pubsub.serveRevocation, OnResume: c.opts.Turn, Sessions: c.sessions,
		Tracer: c.opts.Tracer, LinkSetup: c.linkSetup.ServeNode, LinkTraffic: c.links, Budget: c.world.Budget,
		Scripts: localScripts{c.opts.Scripts}, Hub: c.opts.Hub, Waits: c.opts.Waits,
		Clocks: c.clockSync.localClocks, Changes: c.watches, ReserveReapNumbers: c.replica.ReserveReapNumbers,
		Releases: c.releases.currentTable, Pledges: c.pledges, RedisStatus: c.opts.RedisStatus, SmallN: c.smallN.NewSyncer().Told,
		IndexBuilds:        c.listIndexBuilds,
		HasFallbackRecords: func(name string) (bool, error) { return migration.HasFallbackRecords(c.store, name) },
	})
	if err := c.store.ScanDamagedLeaves(c.repairs.exchanger.ScheduleCheck); err != nil {
		return err
	}
	early.server.Store(c.peers)
	background.Start(c.stopping, &c.running, c.listWorkers(), forkRandom(c.world.Random))
	return nil
}

// ID returns the id of the node.
func (c *Core) ID() kv.NodeID { return c.id }

// Options returns the options that the core was opened with.
func (c *Core) Options() Options { return c.opts }

// Clock returns the node's hybrid logical clock.
func (c *Core) Clock() *kv.Clock { return c.world.Clock }

// PendingLayouts returns the stored topology changes: the proposed next ring layout, and the nodes that have
// left the cluster.
func (c *Core) PendingLayouts() *membership.PendingLayouts { return c.pendingLayouts }

// Registered reports whether the node may accept writes. Enough members must have acknowledged its startup. A
// joining node must also have learned how far each member has garbage-collected tombstones.
func (c *Core) Registered() bool { return c.admission.Registered() }

// Coordinator returns the coordinator, which executes client requests. It is nil before Connect.
func (c *Core) Coordinator() *coordinator.Coordinator { return c.coordinator }

// Replica returns the local replica, which reads and writes this node's own records.
func (c *Core) Replica() *replica.Replica { return c.replica }

// Store returns the store that holds the node's records.
func (c *Core) Store() *storage.Store { return c.store }

// Views returns the object that stores the node's ring layouts, which assign partitions to nodes.
func (c *Core) Views() *membership.Views { return c.views }

// Repair runs anti-entropy on the selected data with the other replicas. See [antientropy.Exchanger.Repair].
func (c *Core) Repair(ctx context.Context, sel antientropy.Selection, progress func(antientropy.Progress)) error {
	return c.repairs.exchanger.Repair(ctx, sel, progress)
}

// RebalanceStatus returns this node's progress in the current rebalancing.
func (c *Core) RebalanceStatus() rebalance.Status { return layoutService{c}.currentStatus() }

// Quarantine returns the quarantine, which holds the records found on a rolled-back disk. It is nil before
// Connect.
func (c *Core) Quarantine() *quarantine.Quarantine { return c.repairs.quarantine }

// IsAdmitted reports whether the node accepts records. It does so once enough members have acknowledged its
// startup.
func (c *Core) IsAdmitted() bool { return c.admission.Ready() }

// Tracker returns the recovery tracker, which counts the node's restarts and knows which partitions must
// catch up after data loss.
func (c *Core) Tracker() *recovery.Tracker { return c.ledger }

// Close stops the background work, then the coordinator and the transport, and finally closes the store. It
// may be called more than once.
func (c *Core) Close() error {
	c.stop()
	c.running.Wait()
	var errs []error
	if c.coordinator != nil {
		c.watches.Close()
		c.coordinator.Close()
		c.client.Wait()
	}
	if c.transport != nil {
		errs = append(errs, c.transport.Close())
	}
	if c.peers != nil {
		c.peers.Wait()
	}
	if c.views != nil {
		c.views.Wait()
	}
	if c.smallN != nil && !c.opts.Standby {
		c.smallN.MarkComplete()
	}
	if observer := c.commitObserver.Load(); observer != nil {
		(*observer).Close()
	}
	c.recordCleanClose()
	return errors.Join(append(errs, c.store.Close())...)
}

// recordCleanClose records that all acknowledged writes are on disk. If that fails, the next start checks
// whether unsynced writes may have been lost.
func (c *Core) recordCleanClose() {
	if c.ledger == nil {
		return
	}
	if err := c.ledger.CleanClose(); err != nil {
		c.world.Log.Info("could not record the clean shutdown", zap.Error(err))
	}
}

// deferredHandler rejects calls from other nodes until the peer server has been created, and forwards them to
// that server afterward.
type deferredHandler struct{ server atomic.Pointer[peer.Server] }

// Handle implements [transport.Handler].
func (h *deferredHandler) Handle(ctx context.Context, req *transport.Request) {
	if s := h.server.Load(); s != nil {
		s.Handle(ctx, req)
		return
	}
	req.Refuse("the node is starting")
}

// clusterView gives the coordinator and the peer client access to the ring layouts and to failure detection.
type clusterView struct {
	views *membership.Views
	alive func(kv.NodeID) bool
}

func (c clusterView) View() ring.View { return c.views.Current() }

func (c clusterView) Learn(v ring.View) error { return c.views.Follow(v) }

func (c clusterView) Alive(id kv.NodeID) bool { return c.alive(id) }

// PartitionOf returns the partition of a key. It returns 0 until the node has learned a ring layout.
func (c *Core) PartitionOf(key kv.Key) ring.Partition {
	return c.views.Current().Partition(key.Hash())
}
