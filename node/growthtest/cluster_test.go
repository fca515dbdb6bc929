package growthtest

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/valyala/fasthttp/fasthttputil"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/atomicbatch"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/auth/audit"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api"
	"github.com/starling-kv/starling/node/api/admin"
	"github.com/starling-kv/starling/node/core"
	"github.com/starling-kv/starling/node/membership/membershiptest"
	"github.com/starling-kv/starling/node/resp"
	"github.com/starling-kv/starling/node/resp/lua"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/badgerengine"
	"github.com/starling-kv/starling/node/storage/datadir"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/recordcache"
	"github.com/starling-kv/starling/node/transport"
	"github.com/starling-kv/starling/node/transport/transporttest"
	"github.com/starling-kv/starling/ring"
	"github.com/starling-kv/starling/vclock"
)

// A deployment is a kind of cluster and bucket. Each has its own read and write paths.
type deployment struct {
	name        string
	nodes       int
	bucket      string
	leaderless  bool
	onlyNewData bool // saves time where another deployment covers the same histories
}

// A cluster runs a deployment inside a synctest bubble. Its first node serves the clients.
type cluster struct {
	deployment

	t           *testing.T
	dir         string
	view        ring.View
	cores       []*core.Core
	redis, http *fasthttputil.InmemoryListener
	closers     []func() error
	serving     sync.WaitGroup
	extraWork   atomic.Int64 // see meteredEngine

	size int // number of items in each collection, and of plain keys
	runs int // number of examples that have run
}

func newCluster(t *testing.T, d deployment) *cluster {
	t.Helper()
	c := &cluster{deployment: d, t: t, dir: t.TempDir()}
	members := make([]ring.Member, d.nodes)
	for i := range members {
		name := fmt.Sprint("n", i+1)
		members[i] = ring.Member{ID: kv.NodeID(i + 1), Name: name, Address: name + ":1", Weight: 1}
	}
	layout, err := ring.Compute(ring.ClusterID{1}, 1, members, 16, nil)
	c.check(err)
	c.view, err = ring.View{}.With(layout)
	c.check(err)
	t.Cleanup(c.stop)
	c.start()
	c.send(fmt.Sprintf(`PUT /buckets/%s {"home":%t,"policy":"lww"}`, d.bucket, !d.leaderless))
	c.pass(5 * time.Second)
	return c
}

func (c *cluster) check(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
}

// pass lets virtual time pass, and returns when the nodes are idle.
func (*cluster) pass(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}

func (c *cluster) start() {
	network := transporttest.NewNetwork()
	for i := range c.nodes {
		c.startNode(kv.NodeID(i+1), network)
	}
	c.pass(20 * time.Second) // the nodes register, and warm their caches and filters
}

func (c *cluster) stop() {
	for _, closePart := range slices.Backward(c.closers) {
		c.check(closePart())
	}
	c.serving.Wait()
	c.cores, c.closers = nil, nil
}

// commitTime is the virtual duration of a commit. Without it, work that continues after a reply, such as freeing the items
// of a deleted key, would finish in the same instant, and count as part of the request.
const commitTime = time.Microsecond

func (c *cluster) startNode(id kv.NodeID, network *transporttest.Network) {
	const cacheBytes, never = 32 << 20, 10000 * time.Hour
	name := fmt.Sprint("n", uint64(id))
	dir, err := datadir.Open(filepath.Join(c.dir, name), name, rand.Uint64)
	c.check(err)
	disk, err := badgerengine.Open(dir, badgerengine.Options{MemTableSize: 16 << 20})
	c.check(err)
	full, ok := disk.(fullEngine)
	if !ok {
		c.t.Fatal("the engine does not implement fullEngine")
	}
	cache, err := recordcache.New(cacheBytes)
	c.check(err)
	clock, scripts, hub := core.NewClock(time.Now), lua.NewCache(), resp.NewHub()
	waits := resp.NewWaits(id, clock)
	runner := resp.NewRunner(scripts, &waits.WaitQueues, clock, zap.NewNop())
	n, err := core.Open(id, core.World{
		Engine: meteredEngine{full, &c.extraWork}, Binder: &membershiptest.Disk{}, Now: time.Now, Clock: clock, Random: rand.Uint64,
		OSBoot: "boot", Log: zap.NewNop(),
	}, core.Options{
		Storage:  storage.Options{Cache: cache, WarmBytes: cacheBytes, RebuildFilters: true, BeforeRound: func() { time.Sleep(commitTime) }},
		Defaults: coordinator.Defaults{N: c.nodes, Timeout: 5 * time.Second},
		Repairs:  core.RepairOptions{Exchange: never, ReapEvery: never, Scrub: never},
		Runner:   runner, Scripts: scripts, Hub: hub, Waits: waits,
	})
	c.check(err)
	c.cores, c.closers = append(c.cores, n), append(c.closers, dir.Close, n.Close)
	c.check(n.Views().Learn(c.view))
	for i := range c.nodes {
		if peer := kv.NodeID(i + 1); peer != id {
			n.NoteRelease(transport.Hello{Node: peer, Release: release.Current, Start: n.Store().Starts()})
		}
	}
	waits.Connect(n.RedisHomes())
	runner.Connect(hub, n.RedisMessages(), n.OldestRelease)
	c.check(n.Connect(allAlive{}, func(h transport.Handler) (transport.Transport, error) { return network.Join(id, h), nil }))
	if id == 1 {
		c.serveClients(n, hub, waits)
	}
}

// serveClients starts the HTTP and Redis servers, with the same data path as package node gives them.
func (c *cluster) serveClients(n *core.Core, hub *resp.Hub, waits *resp.Waits) {
	log, defaults, sampler := zap.NewNop(), n.Options().Defaults, coordinator.Sampler{Coordinator: n.Coordinator()}
	gate := access.NewGate(access.Config{
		Table: func() (access.Table, access.SyncState) { return access.Table{}, access.Synced },
		Admin: func(string) bool { return false }, Now: time.Now,
	})
	keyring := vclock.NewKeyring(make([]byte, 32), []byte("cluster"), time.Now)
	httpServer, err := api.New(api.Options{
		KV: resp.Collections{Sampler: sampler}, BulkKV: sampler, Keys: n.KeyWriter(), Watch: n, Clock: n.Clock(),
		Atomic: atomicbatch.Sender{Coordinator: n.Coordinator()}.Send, Queues: resp.Copier{Procedures: n.Coordinator()},
		Buckets: n.BucketAdmin(), Access: n.AccessAdmin(), Backups: n.Backups(), Gate: gate, Audit: audit.New(log), Log: log,
		Defaults: defaults, Timeout: defaults.Timeout, Keyring: func() *vclock.Keyring { return keyring }, Registry: prometheus.NewRegistry(),
		// No data route uses these.
		Inspector: struct{ admin.Inspector }{}, Repairs: struct{ repairService }{},
		Rebalancer: struct{ admin.Rebalancer }{}, Overview: struct{ admin.Overview }{},
	})
	c.check(err)
	settings, err := resp.Settings{Listen: loopback.String(), Buckets: []string{c.bucket}}.WithDefaults(defaults)
	c.check(err)
	redisServer := resp.New(resp.Options{
		Settings: settings, Gate: gate, Audit: audit.New(log), Hub: hub, Messages: n.RedisMessages(), Waits: waits, Clock: n.Clock(),
		KV: sampler, Procedures: n.Coordinator(), Scripts: n.RedisScripts(), Properties: n.BucketAdmin(),
		Enter: httpServer.Enter, Leave: httpServer.Leave, MaxValue: 4 << 20, Log: log,
	})
	c.redis, c.http = fasthttputil.NewInmemoryListener(), fasthttputil.NewInmemoryListener()
	c.serving.Go(func() { _ = redisServer.Serve(c.redis) }) // the listeners fail only when they are closed
	c.serving.Go(func() { _ = httpServer.Serve(c.http) })
	c.closers = append(c.closers,
		func() error { return httpServer.Close(context.Background()) }, func() error { return redisServer.Close(context.Background()) })
}

// repairService is an alias, because an embedded [admin.Repairs] would hide its own method Repairs.
type repairService = admin.Repairs

// loopback is the address of the in-memory clients. A server without authentication refuses all others.
var loopback = &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: 1}

// allAlive implements [core.Discovery].
type allAlive struct{}

func (allAlive) Alive(kv.NodeID) bool               { return true }
func (allAlive) KnownNodes(ring.View) []ring.Member { return nil }

// countWork returns the number of entries that all nodes have read or written. That includes cached records, and the old
// versions and deleted keys that scans have passed.
func (c *cluster) countWork() int {
	synctest.Wait()
	total := int(c.extraWork.Load())
	for _, n := range c.cores {
		stats := n.Store().Stats()
		total += int(stats.EntriesRead + stats.CacheHits)
	}
	return total
}

// fullEngine lists the abilities of the engine that a store uses for requests. meteredEngine hides any other from the store.
type fullEngine interface {
	engine.Checker
	engine.CountingScanner
	engine.NonBlocking
	engine.ReadCounter
	engine.Sizer
}

// meteredEngine counts the work that a store's statistics leave out: written entries, and the size of large ones.
type meteredEngine struct {
	fullEngine

	work *atomic.Int64
}

// entryBytes is how much of a large entry counts as another entry.
const entryBytes = 4 << 10

func (e meteredEngine) Get(key []byte) ([]byte, error) {
	value, err := e.fullEngine.Get(key)
	e.work.Add(int64(len(value) / entryBytes))
	return value, err
}

func (e meteredEngine) Commit(b *engine.Batch, _ bool) error {
	e.work.Add(int64(b.Len() + b.PayloadSize()/entryBytes))
	return e.fullEngine.Commit(b, false) // no node crashes, so a sync would only take time
}
