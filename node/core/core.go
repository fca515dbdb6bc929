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
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/doctor"
	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/internal/recovery"
	"github.com/starling-kv/starling/internal/recovery/quarantine"
	"github.com/starling-kv/starling/internal/watch"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/admin"
	"github.com/starling-kv/starling/node/membership"
	"github.com/starling-kv/starling/node/peer"
	"github.com/starling-kv/starling/node/replica"
	"github.com/starling-kv/starling/node/resp/lua"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/transport"
	"github.com/starling-kv/starling/ring"
)

// World is what a node sees of the world outside its own code: all of it can be
// put in place by a simulation.
type World struct {
	// Engine keeps the node's data. The core owns it from then on.
	Engine engine.Engine
	// Binder keeps the cluster that the data belong to.
	Binder membership.Binder
	// Now is the clock of the machine, which people may set at any time. Random returns 64
	// uniform bits. Both are safe for concurrent use.
	Now    func() time.Time
	Random func() uint64
	// Clock is what the node makes of the clocks of all members. Nil: a new one.
	Clock *kv.Clock
	// Overloaded reports, at once, whether the machine does not keep up, so that
	// repairs should give way to requests. Nil: never.
	Overloaded func() bool
	// SchedulerLag returns, at once, how late timers are: clients feel it. Nil: never.
	SchedulerLag func() time.Duration
	// OSBoot names this boot of the operating system; empty: unknown.
	OSBoot string
	// Quit is called, perhaps again and again, when this process must end: another one,
	// or another data directory, is the node, or its id is gone for good. It returns at
	// once.
	Quit func(why error)
	Log  *zap.Logger
}

// Options are what a core is told. The zero Repairs stand for the defaults.
type Options struct {
	Storage  storage.Options // Random and Now come from the world
	Defaults coordinator.Defaults
	// Sync acknowledges writes that do not choose when they are on disk.
	Sync bool
	// Emptied says that this directory takes the place of the node's former one,
	// which was lost.
	Emptied bool
	// FormerID is the node that this directory was before, which is gone for good: what it
	// holds goes into quarantine. Zero: none, or that is done.
	FormerID kv.NodeID
	// JoinManual keeps a node that is no member from joining by itself.
	JoinManual bool
	// RequireAuth closes the cluster, unless an operator has ever opened or closed it.
	RequireAuth bool
	Repairs     RepairOptions
	// Runner runs programs of clients on keys of this node. Nil: it runs none.
	Runner coordinator.Runner
	// Turn is that of [coordinator.Config].
	Turn func(place uint64)
	// Scripts keeps the scripts of clients. Nil: an empty cache.
	Scripts *lua.Cache
	// Hub delivers messages to clients of Redis. Nil: there are none.
	Hub peer.Hub
	// Waits has the clients of Redis that wait until something is stored. Nil: there are none.
	Waits Waits
}

// Waits hears of what this node stores.
type Waits interface {
	peer.Waits
	// Stored is called with each record that changes. It returns at once.
	Stored(key kv.Key, r kv.Record)
}

// Core is a node between its disk and its sockets: store, layouts, replica,
// coordinator and the protocol between nodes. A process has one, and so has
// each node of a simulation.
type Core struct {
	id    kv.NodeID
	world World
	opts  Options

	clockSync      clockSync
	store          *storage.Store
	views          *membership.Views
	pendingLayouts *membership.Prospects
	bucketTable    *membership.Shared[bucket.Table] // of buckets
	accessTable    *membership.Shared[access.Table]
	tablesUnknown  atomic.Bool // the node has never heard of either
	ledger         *recovery.Ledger
	admission      *admission
	replica        *replica.Replica
	coordinator    *coordinator.Coordinator
	transport      transport.Transport
	client         *peer.Client
	peers          *peer.Server
	courier        *rebalance.Courier
	feeder         *antientropy.Feeder
	siblings       siblingTracker
	upgraded       upgradedMembers
	watches        *watch.Watches
	pendingLogs    watch.PendingLogs
	repairs        repairs
	backupPacer    pacer
	snapshots      snapshotTable
	restore        restoreState
	discovery      Discovery
	lastViewMu     sync.Mutex // guards told
	lastView       ring.View  // of which recordDepartures drew the consequences

	running  sync.WaitGroup  // what Connect began
	stopping context.Context //nolint:containedctx // ends when Close begins
	stop     context.CancelFunc
}

// Open opens what the engine keeps. If that is known to be of a node that is gone
// for good, the error matches [transport.ErrGone]: open it under a new id, as Renewed.
func Open(id kv.NodeID, w World, o Options) (*Core, error) {
	o.Storage.Random, o.Storage.Now = forkRandom(w.Random), w.Now
	o.Storage.Failed = func(err error) {
		w.Log.Error("the node takes no more writes", zap.Error(err), doctor.DiskFailed.Field())
	}
	if o.Scripts == nil {
		o.Scripts = lua.NewCache()
	}
	if w.Clock == nil {
		w.Clock = NewClock(w.Now)
	}
	c := &Core{id: id, world: w, opts: o}
	c.clockSync = clockSync{core: c, readings: make(map[kv.NodeID]kv.Reading)}
	o.Storage.Suspect = c.markSuspect
	c.feeder = newFeeder(c)
	o.Storage.Changed = func(partition uint16, key kv.Key, r kv.Record) {
		c.feeder.Changed(partition, key)
		c.siblings.noteRecord(key, r, w.Now)
		c.pendingLogs.NoteStored(key, r)
		if o.Waits != nil {
			o.Waits.Stored(key, r)
		}
	}
	store, err := storage.Open(w.Engine, o.Storage)
	if err != nil {
		return nil, err
	}
	c.store = store
	c.stopping, c.stop = context.WithCancel(context.Background())
	for _, step := range []func() error{c.openViews, c.openTables, c.openLedger, c.openRestore, c.openReplica} {
		if err := step(); err != nil {
			return nil, errors.Join(err, c.Close())
		}
	}
	return c, nil
}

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
	if c.pendingLayouts, err = membership.OpenProspects(metadataEntry{c.metadata(), metadataPendingLayout}, c.views); err == nil && c.pendingLayouts.Gone(c.id) {
		err = errGone
	}
	if err == nil {
		c.views.Refuse(func(in ring.View) bool { return c.pendingLayouts.Foreign(in, c.id) })
	}
	c.views.OnChange(func(ring.View) { c.recordDepartures() }) // before anybody else draws a conclusion
	return err
}

// openTables opens what the node shares with all others.
func (c *Core) openTables() (err error) {
	c.tablesUnknown.Store(c.views.Current().Newest() == nil)
	all := func(t bucket.Table) bucket.Table { return t }
	c.bucketTable, err = membership.OpenShared("the properties of buckets", metadataEntry{c.metadata(), metadataBuckets}, bucket.Decode, all)
	if err != nil {
		return err
	}
	dropExpired := func(t access.Table) access.Table { return t.Tidied(c.world.Now()) }
	c.accessTable, err = membership.OpenShared("who has access", metadataEntry{c.metadata(), metadataAccess}, access.Decode, dropExpired)
	if err != nil || !c.opts.RequireAuth || c.accessTable.Current().Order() != (access.Order{}) {
		return err
	}
	return c.accessTable.Change(func(t access.Table) (access.Table, error) { return t.SetByDefault(), nil })
}

// openLedger records this start of the node, and lets it fall if its disk was lost.
func (c *Core) openLedger() (err error) {
	c.ledger, err = recovery.Open(recovery.LedgerConfig{
		Self: c.id, Facts: recoveryMetadata{c.metadata()}, Start: recovery.Start{Number: c.store.Starts(), Nonce: c.world.Random()},
		OSBoot: c.world.OSBoot, View: c.pendingLayouts.Present, Ahead: c.pendingLayouts.Ahead, Now: c.world.Now,
	})
	if err == nil && c.opts.Emptied {
		err = c.ledger.Succeed()
	}
	if err == nil && c.opts.FormerID != 0 {
		err = c.ledger.Renew()
	}
	if err != nil {
		return err
	}
	return errors.Join(c.checkLostWrites(), c.store.Damaged(c.ledger.Doubt))
}

// markSuspect has a leaf checked soon, which is doubted until then if its disk has surely
// lost records of it.
func (c *Core) markSuspect(partition uint16, leaf uint8, lost bool) {
	if lost {
		c.ledger.Doubt(partition, leaf)
	}
	c.repairs.exchanger.Suspect(partition, leaf)
}

func (c *Core) openReplica() (err error) {
	c.admission = newAdmission(c)
	c.replica, err = replica.New(replica.Config{
		Self: c.id, Store: c.store, View: c.views.Current, Ahead: c.pendingLayouts.Ahead, Sync: c.opts.Sync, Standing: c.admission,
		Suspect: func(partition uint16, leaf uint8) { c.repairs.exchanger.Suspect(partition, leaf) },
		Homed:   homedBuckets{c},
		Clock:   c.world.Clock,
		Log:     c.world.Log.Named("replica"),
	})
	return err
}

// Connect joins the core to the other nodes, over the transport that dial makes
// for its handler.
func (c *Core) Connect(discovery Discovery, dial func(transport.Handler) (transport.Transport, error)) (err error) {
	var early deferredHandler
	if c.transport, err = dial(&early); err != nil {
		return err
	}
	c.discovery, c.courier = discovery, rebalance.NewCourier(layoutHolder{layoutService{c}})
	known := clusterView{c.views, discovery.Alive}
	c.client = peer.NewClient(peer.Config{
		Self: c.id, Local: c.replica, Merger: c.replica, Views: known, Transport: c.transport, Pressed: c.IsBusy,
		Member: func(id kv.NodeID) bool { _, is := c.pendingLayouts.Ahead().Member(id); return is },
	})
	c.coordinator = coordinator.New(coordinator.Config{
		Self: c.id, Cluster: known, Replicas: c.client, Local: c.replica, Repairs: &c.repairs, Clock: c.world.Clock, Typed: c.allowItems, Rows: c.allowLists,
		Large: c.allowLarge,
		Turn:  c.opts.Turn, Defaults: c.opts.Defaults, Bucket: c.lookUpBucket, Now: c.world.Clock.Day, Random: c.world.Random,
		Log: c.world.Log.Named("coordinator"),
	}, c.opts.Runner)
	c.watches = watch.New(watchAdapter{c}, c.coordinator, c.replica, &c.pendingLogs, c.opts.Turn)
	c.initRepairs()
	c.watchLayouts()
	c.peers = peer.NewServer(peer.Handlers{
		Replica: c.replica, Coordinator: c.coordinator, Learn: c.views.Follow, Source: recordSource{c.replica, c.feeder}, Nudges: c.client,
		Announcements: c.ledger, Exchanges: c.repairs.responder, ReapRounds: c.repairs.reapMember,
		Layouts: layoutService{c}, Buckets: newBucketAdmin(c).Told, Access: newAccessAdmin(c).Told,
		Late: c.schedulerLag, Takes: c.store.Takes, Scripts: c.opts.Scripts, Hub: c.opts.Hub, Waits: c.opts.Waits, Clocks: c.clockSync.localClocks,
		News: c.watches,
	})
	if err := c.store.Damaged(c.repairs.exchanger.Suspect); err != nil {
		return err
	}
	early.server.Store(c.peers)
	c.repairs.run(c.stopping, c.feeder, &c.running, forkRandom(c.world.Random))
	return nil
}

// ID returns the id of the node.
func (c *Core) ID() kv.NodeID { return c.id }

// Options returns the options that the core was opened with.
func (c *Core) Options() Options { return c.opts }

// Clock returns the node's hybrid logical clock.
func (c *Core) Clock() *kv.Clock { return c.world.Clock }

// PendingLayouts returns the holder of the proposed layout and of the list of nodes that have left the cluster.
func (c *Core) PendingLayouts() *membership.Prospects { return c.pendingLayouts }

// Registered is like [Core.TakesPart], but is also false while a joining node still has to learn the reap numbers (the progress of tombstone
// garbage collection) of all members.
func (c *Core) Registered() bool { return c.admission.Registered() }

// Coordinator takes requests on keys. It is there after Connect.
func (c *Core) Coordinator() *coordinator.Coordinator { return c.coordinator }

// Replica is what the node does of its own records. It is there after Connect.
func (c *Core) Replica() *replica.Replica { return c.replica }

// Store keeps the node's records.
func (c *Core) Store() *storage.Store { return c.store }

// Views holds the layouts that the node knows.
func (c *Core) Views() *membership.Views { return c.views }

// Repair compares what is selected with the other owners, and makes it equal: see
// [antientropy.Exchanger.Repair].
func (c *Core) Repair(ctx context.Context, sel antientropy.Selection, progress func(antientropy.Progress)) error {
	return c.repairs.exchanger.Repair(ctx, sel, progress)
}

// Change returns how far this node is with the present change of the layout.
func (c *Core) Change() rebalance.Status { return layoutService{c}.currentStatus() }

// Quarantine keeps what the disk held when it was set back. It is there after
// Connect.
func (c *Core) Quarantine() *quarantine.Quarantine { return c.repairs.quarantine }

// Backups reads what the node owns for backups, and restores them. It is there after Connect.
func (c *Core) Backups() admin.Backups { return backupService{c} }

// TakesPart reports whether the node takes records: it does once enough members
// know of its start.
func (c *Core) TakesPart() bool { return c.admission.Ready() }

// Standing knows the starts of the node, and whether it is in good standing.
func (c *Core) Standing() *recovery.Ledger { return c.ledger }

// Close ends the core from the outside in. It may be called more than once.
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
	c.recordCleanClose()
	return errors.Join(append(errs, c.store.Close())...)
}

// recordCleanClose records that all that was acknowledged is on the disk. If that
// fails, the next start checks whether unsynced writes may have been lost.
func (c *Core) recordCleanClose() {
	if c.ledger == nil {
		return
	}
	if err := c.ledger.CleanClose(); err != nil {
		c.world.Log.Info("the end of the node was not recorded", zap.Error(err))
	}
}

// deferredHandler refuses what comes before the node can answer.
type deferredHandler struct{ server atomic.Pointer[peer.Server] }

// Handle implements [transport.Handler].
func (h *deferredHandler) Handle(ctx context.Context, req *transport.Request) {
	if s := h.server.Load(); s != nil {
		s.Handle(ctx, req)
		return
	}
	req.Refuse("the node is starting")
}

// clusterView is what the coordinator knows of the others.
type clusterView struct {
	views *membership.Views
	alive func(kv.NodeID) bool
}

func (c clusterView) View() ring.View { return c.views.Current() }

func (c clusterView) Learn(v ring.View) error { return c.views.Follow(v) }

func (c clusterView) Alive(id kv.NodeID) bool { return c.alive(id) }

// PartitionOf returns the partition of a key, 0 before a layout is known.
func (c *Core) PartitionOf(key kv.Key) ring.Partition {
	return c.views.Current().Partition(key.Hash())
}
