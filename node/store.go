package node

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/core"
	"github.com/starling-kv/starling/node/resp"
	"github.com/starling-kv/starling/node/resp/lua"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/badgerengine"
	"github.com/starling-kv/starling/node/storage/datadir"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/recordcache"
	"github.com/starling-kv/starling/node/storage/watermark"
	"github.com/starling-kv/starling/node/transport"
	"github.com/starling-kv/starling/ring"
)

// openStore opens the data directory and the records in it.
func (n *Node) openStore() (err error) {
	if n.dir, err = datadir.OpenDir(n.cfg.Dir, n.cfg.Name, randomUint64); err != nil {
		return err
	}
	n.onClose(n.dir.Close)
	if n.dir.New() {
		n.log.Info("the data directory is new: if this node has run before, stop it and mount its disk", zap.String("dir", n.cfg.Dir))
	}
	options := badgerengine.Options{MemTableSize: memTableSize(n.dir.Identity().Node), Logger: n.log.Named("badger")}
	options.Compacting = n.cfg.Compacting
	store := storage.Options{Free: n.dir.Free, Warm: n.cfg.RecordCache, Strained: n.lag.isHigh}
	_, disk, err := n.dir.Space()
	if err != nil {
		return err
	}
	n.setWatermarks(disk, options.Reserve(disk), &store)
	n.serving.Go(func() { n.lag.run(n.running) })
	err = n.openCore(options, store)
	if errors.Is(err, transport.ErrGone) {
		err = n.reopenAsNewNode(options, store)
	}
	if err != nil {
		return err
	}
	n.onClose(n.Core.Close)
	return n.dir.Recorded()
}

// openCore opens what the data directory holds.
func (n *Node) openCore(options badgerengine.Options, store storage.Options) error {
	engine, err := badgerengine.Open(n.dir, options)
	if err != nil {
		return err
	}
	if store.Cache, err = newCache(n.cfg.RecordCache); err != nil {
		return errors.Join(err, engine.Close())
	}
	world := core.World{
		Engine: engine, Binder: dirBinder{n.dir}, Now: time.Now, Clock: core.NewClock(time.Now), Random: randomUint64, OSBoot: readBootID(), Log: n.log,
	}
	world.Overloaded, world.SchedulerLag = n.lag.isHigh, n.lag.averageLag
	world.Quit = n.quitWithRemedy
	identity := n.dir.Identity()
	var formerID kv.NodeID
	if identity.Renewed {
		formerID = identity.Former
	}
	scripts := lua.NewCache()
	n.hub, n.waits = resp.NewHub(), resp.NewWaits(identity.Node, world.Clock)
	n.runner = resp.NewRunner(scripts, &n.waits.Lines, world.Clock, n.log.Named("redis"))
	n.Core, err = core.Open(identity.Node, world, core.Options{
		Storage: store, Defaults: n.cfg.Defaults, Sync: !n.cfg.Async, Repairs: n.cfg.Repairs,
		Emptied: identity.Emptied, FormerID: formerID, RequireAuth: n.cfg.Closed, JoinManual: n.cfg.JoinManual || identity.Former != 0,
		Runner: n.runner, Scripts: scripts, Hub: n.hub, Waits: n.waits,
	})
	return datadir.Advise(n.cfg.Dir, err)
}

// newCache returns a cache of so many bytes, nil for none.
func newCache(size int) (engine.Cache, error) {
	if size == 0 {
		return nil, nil //nolint:nilnil // a store without a cache is one of its settings
	}
	c, err := recordcache.New(size)
	if err != nil {
		return nil, fmt.Errorf("record cache: %w: give it less", err)
	}
	return c, nil
}

// readBootID names this boot of the operating system, where it tells.
func readBootID() string {
	id, err := os.ReadFile("/proc/sys/kernel/random/boot_id")
	if err != nil {
		return ""
	}
	return strings.TrimSpace(string(id))
}

// setWatermarks enters what must stay free on a disk. With less than the reserve, which the engine may
// need at once, a full disk would end the process, so less is raised to that. A node that was told
// less starts with that little, as it did.
func (n *Node) setWatermarks(disk, reserve uint64, o *storage.Options) {
	requested, minimum := n.cfg.MinFree, watermark.LeastFree(reserve)
	switch {
	case requested == 0:
		o.LowWater = watermark.Watermark(disk, reserve)
	case requested < minimum:
		o.LowWater, o.FactWater = minimum, requested/2
		n.log.Warn("min-free is raised: with less the storage engine can run out of space, which ends the process",
			zap.Uint64("asked", requested), zap.Uint64("used", minimum))
	default:
		o.LowWater = requested
	}
	o.HighWater = watermark.HighWatermark(disk, o.LowWater)
}

// reopenAsNewNode opens a data directory whose node is gone for good as that of a new one.
func (n *Node) reopenAsNewNode(options badgerengine.Options, store storage.Options) error {
	former := n.dir.Identity().Node
	if err := n.dir.Renew(randomUint64); err != nil {
		return err
	}
	n.log.Warn("the data directory is of a node that is gone for good: it becomes that of a new one, and what it holds goes into quarantine",
		zap.Stringer("former", former), zap.Stringer("id", n.dir.Identity().Node))
	return n.openCore(options, store)
}

// maxMemTableSize is the most that a table of the engine in memory takes, in bytes.
// Buffers for flushes grow with it, and compactions use them again.
const maxMemTableSize = 8 << 20

// memTableSize returns the size of a node's tables in memory, from three quarters
// of the most. Replicas store the same writes: with tables of one size they
// would all be full, flushed and compacted at the same moments, and none left to
// answer in time.
func memTableSize(id kv.NodeID) int64 {
	const steps = 8
	return maxMemTableSize - int64(id%steps)*maxMemTableSize/(4*steps)
}

// dirBinder keeps the cluster in the marker of the data directory. It implements
// membership.Binder.
type dirBinder struct{ dir *datadir.Dir }

// Cluster returns the cluster of the directory, if it has one.
func (b dirBinder) Cluster() (ring.ClusterID, bool) {
	id := ring.ClusterID(b.dir.Identity().Cluster)
	return id, id != ring.ClusterID{}
}

// Bind makes id the cluster of the directory, for ever.
func (b dirBinder) Bind(id ring.ClusterID) error { return b.dir.BindCluster(id) }
