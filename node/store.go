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
	if n.dir, err = datadir.OpenDir(n.cfg.Dir, n.cfg.Name, random); err != nil {
		return err
	}
	n.ending(n.dir.Close)
	if n.dir.New() {
		n.log.Info("the data directory is new: if this node has run before, stop it and mount its disk", zap.String("dir", n.cfg.Dir))
	}
	options := badgerengine.Options{MemTableSize: memTableOf(n.dir.Identity().Node), Logger: n.log.Named("badger")}
	options.Compacting = n.cfg.Compacting
	store := storage.Options{Free: n.dir.Free, Warm: n.cfg.RecordCache, Strained: n.strain.high}
	_, disk, err := n.dir.Space()
	if err != nil {
		return err
	}
	n.watermarks(disk, options.Reserve(disk), &store)
	n.serving.Go(func() { n.strain.run(n.running) })
	err = n.openCore(options, store)
	if errors.Is(err, transport.ErrGone) {
		err = n.renew(options, store)
	}
	if err != nil {
		return err
	}
	n.ending(n.Core.Close)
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
		Engine: engine, Binder: binder{n.dir}, Now: time.Now, Clock: core.NewClock(time.Now), Random: random, OSBoot: osBoot(), Log: n.log,
	}
	world.Strained, world.Late = n.strain.high, n.strain.average
	world.Quit = n.yield
	identity := n.dir.Identity()
	var renewed kv.NodeID
	if identity.Renewed {
		renewed = identity.Former
	}
	known := lua.NewCache()
	n.hub, n.waits = resp.NewHub(), resp.NewWaits(identity.Node, world.Clock)
	n.runner = resp.NewRunner(known, &n.waits.Lines, world.Clock, n.log.Named("redis"))
	n.Core, err = core.Open(identity.Node, world, core.Options{
		Storage: store, Defaults: n.cfg.Defaults, Sync: !n.cfg.Async, Repairs: n.cfg.Repairs,
		Emptied: identity.Emptied, Renewed: renewed, Closed: n.cfg.Closed, JoinManual: n.cfg.JoinManual || identity.Former != 0,
		Runner: n.runner, Scripts: known, Hub: n.hub, Waits: n.waits,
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

// osBoot names this boot of the operating system, where it tells.
func osBoot() string {
	id, err := os.ReadFile("/proc/sys/kernel/random/boot_id")
	if err != nil {
		return ""
	}
	return strings.TrimSpace(string(id))
}

// watermarks enters what must stay free on a disk. With less than the reserve, which the engine may
// need at once, a full disk would end the process, so less is raised to that. A node that was told
// less starts with that little, as it did.
func (n *Node) watermarks(disk, reserve uint64, o *storage.Options) {
	asked, least := n.cfg.MinFree, watermark.LeastFree(reserve)
	switch {
	case asked == 0:
		o.LowWater = watermark.Watermark(disk, reserve)
	case asked < least:
		o.LowWater, o.FactWater = least, asked/2
		n.log.Warn("min-free is raised: with less the storage engine can run out of space, which ends the process",
			zap.Uint64("asked", asked), zap.Uint64("used", least))
	default:
		o.LowWater = asked
	}
	o.HighWater = watermark.HighWatermark(disk, o.LowWater)
}

// renew opens a data directory whose node is gone for good as that of a new one.
func (n *Node) renew(options badgerengine.Options, store storage.Options) error {
	former := n.dir.Identity().Node
	if err := n.dir.Renew(random); err != nil {
		return err
	}
	n.log.Warn("the data directory is of a node that is gone for good: it becomes that of a new one, and what it holds goes into quarantine",
		zap.Stringer("former", former), zap.Stringer("id", n.dir.Identity().Node))
	return n.openCore(options, store)
}

// memTable is the most that a table of the engine in memory takes, in bytes.
// Buffers for flushes grow with it, and compactions use them again.
const memTable = 8 << 20

// memTableOf returns the size of a node's tables in memory, from three quarters
// of the most. Replicas store the same writes: with tables of one size they
// would all be full, flushed and compacted at the same moments, and none left to
// answer in time.
func memTableOf(id kv.NodeID) int64 {
	const steps = 8
	return memTable - int64(id%steps)*memTable/(4*steps)
}

// binder keeps the cluster in the marker of the data directory. It implements
// membership.Binder.
type binder struct{ dir *datadir.Dir }

// Cluster returns the cluster of the directory, if it has one.
func (b binder) Cluster() (ring.ClusterID, bool) {
	id := ring.ClusterID(b.dir.Identity().Cluster)
	return id, id != ring.ClusterID{}
}

// Bind makes id the cluster of the directory, for ever.
func (b binder) Bind(id ring.ClusterID) error { return b.dir.BindCluster(id) }
